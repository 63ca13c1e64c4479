//! The pool on servers that are slow, or behind a route that was cut.

use std::sync::atomic::AtomicUsize;

use super::*;
use crate::contract::interest::InterestGuard;

/// A server behind a route that was silently cut, so that older connections never reply.
struct Cut(AtomicUsize);

/// The number of connections that were opened before the route was cut.
const BEFORE: usize = 6;

#[async_trait]
impl SqlDriver for Cut {
    type Connection = usize;
    type Call = ();
    type Row = usize;

    const PING_AFTER_IDLE: Duration = Duration::ZERO;

    fn address(&self) -> String {
        "here".to_owned()
    }

    async fn connect(&self) -> Result<usize> {
        Ok(self.0.fetch_add(1, Ordering::Relaxed))
    }

    async fn is_alive(&self, number: &mut usize, ping: bool) -> bool {
        if ping && *number < BEFORE {
            std::future::pending::<()>().await;
        }
        true
    }

    async fn count_running_calls(&self, _: &mut usize) -> usize {
        0
    }

    async fn execute(
        &self,
        number: usize,
        _: &(),
        _: &Notify,
    ) -> (Option<usize>, Result<Vec<usize>, CallError>) {
        if number < BEFORE {
            std::future::pending::<()>().await;
        }
        (Some(number), Ok(vec![number]))
    }
}

#[tokio::test(start_paused = true)]
async fn one_dead_connection_discards_the_other_idle_ones() {
    let background = Background::on_this_runtime(1);
    let timeout = Duration::from_secs(2);
    let pools = Pools::new(Sharing::Separate(BEFORE), |_| Cut(AtomicUsize::new(0)), timeout, &background);
    for (pool, pings_first) in [(pools.requests, true), (pools.renewals, false)] {
        for _ in 0..BEFORE {
            pool.open().await.unwrap();
        }
        let first = pool.call((), OnConflict::Fail).await;
        assert_eq!(first.is_ok(), pings_first, "a renewal has no time for a ping");
        assert!(pool.call((), OnConflict::Fail).await.is_ok_and(|rows| rows[0] >= BEFORE));
    }
}

#[tokio::test(start_paused = true)]
async fn connections_that_were_dropped_while_idle_fail_no_request_and_no_renewal() {
    let background = Background::on_this_runtime(1);
    let timeout = Duration::from_secs(2);
    let pools = |sharing| Pools::new(sharing, |_| Cut(AtomicUsize::new(0)), timeout, &background);
    let separate = pools(Sharing::Separate(BEFORE));
    let shared = pools(Sharing::OneConnection);
    for pool in [separate.requests, separate.renewals, shared.requests] {
        for _ in 0..BEFORE {
            pool.open().await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        let started = background.now();
        assert!(pool.call((), OnConflict::Fail).await.is_ok());
        assert!(background.now().since(started) < timeout / 3, "only one of them is waited for");
    }
}

/// A server behind a route that was silently cut while the first logins were in progress.
struct CutDuringLogins(AtomicUsize);

#[async_trait]
impl SqlDriver for CutDuringLogins {
    type Connection = ();
    type Call = ();
    type Row = ();

    const PING_AFTER_IDLE: Duration = Duration::MAX;

    fn address(&self) -> String {
        "here".to_owned()
    }

    async fn connect(&self) -> Result<()> {
        if self.0.fetch_add(1, Ordering::Relaxed) < BEFORE {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn is_alive(&self, (): &mut (), _: bool) -> bool {
        true
    }

    async fn count_running_calls(&self, (): &mut ()) -> usize {
        0
    }

    async fn execute(&self, (): (), (): &(), _: &Notify) -> (Option<()>, Rows<Self>) {
        (Some(()), Ok(Vec::new()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_logs_in_after_all_earlier_logins_have_failed() {
    let driver = |_| CutDuringLogins(AtomicUsize::new(0));
    let timeout = Duration::from_secs(2);
    let pool =
        Pools::new(Sharing::Separate(BEFORE), driver, timeout, &Background::on_this_runtime(1)).requests;
    for _ in 0..BEFORE {
        drop(pool.start_login());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(pool.call((), OnConflict::Fail).await.is_ok());
}

/// A server whose login takes several slow replies.
#[derive(Default)]
struct Slow {
    logins: AtomicUsize,
    calls: AtomicUsize,
    prepares: bool,
}

const REPLY_TIME: Duration = Duration::from_millis(700);

#[async_trait]
impl SqlDriver for Slow {
    type Connection = ();
    type Call = ();
    type Row = ();

    const PING_AFTER_IDLE: Duration = Duration::MAX;

    fn address(&self) -> String {
        "here".to_owned()
    }

    async fn connect(&self) -> Result<()> {
        self.logins.fetch_add(1, Ordering::Relaxed);
        for _ in 0..8 {
            tokio::time::sleep(REPLY_TIME).await;
        }
        Ok(())
    }

    async fn is_alive(&self, (): &mut (), _: bool) -> bool {
        true
    }

    async fn count_running_calls(&self, (): &mut ()) -> usize {
        0
    }

    async fn execute(&self, (): (), (): &(), prepared: &Notify) -> (Option<()>, Rows<Self>) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if self.prepares {
            tokio::time::sleep(REPLY_TIME).await;
            prepared.notify_one();
        }
        tokio::time::sleep(REPLY_TIME).await;
        (Some(()), Ok(Vec::new()))
    }
}

fn slow_pools(sharing: Sharing) -> Pools<Slow> {
    Pools::new(sharing, |_| Slow::default(), Duration::from_secs(2), &Background::on_this_runtime(1))
}

#[tokio::test(start_paused = true)]
async fn a_login_outlives_its_call_and_serves_a_later_one() {
    let pool = slow_pools(Sharing::Separate(3)).requests;
    for _ in 0..2 {
        let started = pool.background.now();
        let error = Error::from(pool.call((), OnConflict::Fail).await.unwrap_err());
        assert!(error.is_outage() && !error.may_have_taken_effect(), "{error}");
        assert_eq!(pool.background.now().since(started), pool.timeout);
    }
    assert!(pool.call((), OnConflict::Fail).await.is_ok());
    tokio::time::sleep(Duration::from_secs(60)).await;
    let Slow { logins, calls, .. } = &pool.driver;
    assert_eq!((logins.load(Ordering::Relaxed), calls.load(Ordering::Relaxed)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_preparation_of_a_call_has_its_own_timeout() {
    for (timeout, succeeds) in [(REPLY_TIME * 3 / 2, true), (REPLY_TIME / 2, false)] {
        let driver = |_| Slow { prepares: true, ..Slow::default() };
        let pool =
            Pools::new(Sharing::OneConnection, driver, timeout, &Background::on_this_runtime(1)).requests;
        pool.put_idle(());
        assert_eq!(pool.call((), OnConflict::Fail).await.is_ok(), succeeds, "{timeout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_share_an_open_connection_while_another_is_opened() {
    for sharing in [Sharing::Separate(3), Sharing::OneConnection] {
        let pool = slow_pools(sharing).requests;
        pool.put_idle(());
        let calls = (0..3).map(|_| pool.call((), OnConflict::Fail));
        assert!(futures_util::future::join_all(calls).await.iter().all(Result::is_ok));
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_attempt_that_opens_the_spare_connection_delays_no_renewal() {
    for sharing in [Sharing::Separate(1), Sharing::OneConnection] {
        assert_eq!(
            renewal_times(sharing, InterestGuard::new(AttemptKind::Second).into()).await,
            [REPLY_TIME; 2]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn another_call_delays_a_renewal_by_its_reply_and_not_by_its_login() {
    for sharing in [Sharing::Separate(1), Sharing::OneConnection] {
        assert_eq!(renewal_times(sharing, None).await, [REPLY_TIME, REPLY_TIME * 2]);
    }
}

/// Times two consecutive renewals. During the first, another call takes the spare permit.
async fn renewal_times(sharing: Sharing, overtaking: Option<InterestGuard>) -> [Duration; 2] {
    let pool = slow_pools(sharing).renewals;
    pool.put_idle(());
    let renew = async || {
        let attempt = InterestGuard::new(AttemptKind::First);
        let started = pool.background.now();
        assert!(attempt.interest().scope(pool.renew((), &[])).await.is_ok());
        pool.background.now().since(started)
    };
    let overtake = async {
        tokio::time::sleep(REPLY_TIME / 2).await;
        let interest = overtaking.as_ref().map(InterestGuard::interest).unwrap_or_default();
        let _ = interest.scope(pool.renew((), &[])).await;
    };
    tokio::join!(async { [renew().await, renew().await] }, overtake).0
}
