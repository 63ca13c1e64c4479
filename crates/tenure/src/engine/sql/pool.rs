//! Connections to a database: made, kept, and used by one request at a time.

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::time::Moment;

/// After this a connection that is being made has probably met a dead route, and another one may be tried beside it.
const ALONE: Duration = Duration::from_millis(400);
/// How long an answer is waited for that nobody wants any more, in limits of a request. A connection costs a server much more than
/// a request: if all who are answered late made new ones, a server with much to do would do nothing else.
const LATE: u32 = 5;
/// The most connections that are kept unused.
const MOST_IDLE: usize = 8;
/// How often a request that met somebody else's lock is tried again.
const TRIES: usize = 3;

/// Speaks with a database.
#[async_trait]
pub(in crate::engine) trait Driver: Send + Sync + 'static {
    type Connection: Send + 'static;
    type Call: Send + Sync + 'static;
    type Row: Send + 'static;

    /// A connection that was unused for so long is asked whether it is there before it is trusted with a request.
    const DOUBTFUL: Duration;

    /// Where the server is, for people.
    fn place(&self) -> String;

    /// Makes a connection to a server that takes writes. Takes as long as it takes.
    async fn connect(&self) -> Result<Self::Connection>;

    /// Whether a connection is there: as far as is known, or, with `asks`, because the server answers.
    async fn lives(&self, connection: &mut Self::Connection, asks: bool) -> bool;

    /// Asks once. Gives the connection back if it can be asked again.
    async fn ask(
        &self,
        connection: Self::Connection,
        call: &Self::Call,
    ) -> (Option<Self::Connection>, Result<Vec<Self::Row>, Refusal>);
}

/// Why there is no answer.
pub(in crate::engine) enum Refusal {
    /// Somebody else was in the way; nothing was done.
    NotAcquired(Error),
    /// Nothing was done, and the same connection does it when it is asked again.
    Again(Error),
    /// Anything else.
    Failed(Error),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        match refusal {
            Refusal::NotAcquired(error) | Refusal::Again(error) | Refusal::Failed(error) => error,
        }
    }
}

/// Connections that are kept, for requests with one time limit.
pub(in crate::engine) struct Pool<D: Driver> {
    runtime: Handle,
    /// Whether an idle connection is asked whether it is there. A renewal that fails is repeated at once, and has no
    /// time to ask first.
    checks: bool,
    kept: Arc<Kept<D>>,
}

struct Kept<D: Driver> {
    driver: D,
    limit: Duration,
    /// How many requests have a connection at the same time, unless one keeps the others waiting for too long.
    turns: Arc<Semaphore>,
    most_idle: usize,
    background: Background,
    idle: Mutex<Vec<(D::Connection, Moment)>>,
    /// Whose turn it is to make a connection.
    dialling: tokio::sync::Mutex<()>,
}

impl<D: Driver> fmt::Debug for Pool<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pool").field(&self.kept.driver.place()).finish()
    }
}

impl<D: Driver> Pool<D> {
    /// For requests. `limit`: how long one may take, and a connect.
    pub(in crate::engine) fn requests(driver: D, limit: Duration, background: &Background) -> Pool<D> {
        let kept = Kept::new(driver, limit, (Semaphore::MAX_PERMITS, MOST_IDLE), background);
        Pool { runtime: background.requests().clone(), checks: true, kept }
    }

    /// For renewals, which are repeated when they fail.
    pub(in crate::engine) fn renewals(driver: D, limit: Duration, background: &Background) -> Pool<D> {
        let kept = Kept::new(driver, limit, (Semaphore::MAX_PERMITS, MOST_IDLE), background);
        Pool { runtime: background.renewals().clone(), checks: false, kept }
    }

    /// For requests and for renewals, which take turns on one connection. It lives where renewals run, and nothing else
    /// stands in its way. Renewals find out when it is dead: to ask before each request made many clients of a busy server
    /// connect anew, which took what was left of it.
    pub(in crate::engine) fn shared(
        driver: D,
        limit: Duration,
        background: &Background,
    ) -> (Pool<D>, Pool<D>) {
        let kept = Kept::new(driver, limit, (1, 1), background);
        let pool = || Pool { runtime: background.renewals().clone(), checks: false, kept: kept.clone() };
        (pool(), pool())
    }

    pub(in crate::engine) fn limit(&self) -> Duration {
        self.kept.limit
    }

    /// Makes a connection before it is needed.
    pub(in crate::engine) async fn open(&self) -> Result<()> {
        let kept = self.kept.clone();
        let open = async move {
            kept.keep(kept.in_time(kept.driver.connect()).await?);
            Ok(())
        };
        on(&self.runtime, open).await
    }

    /// Asks. Dropped, the request goes on. `patient`: it is tried again when it met a lock.
    pub(in crate::engine) async fn call(&self, call: D::Call, patient: bool) -> Result<Vec<D::Row>, Refusal> {
        self.call_within(call, patient, self.kept.limit / 2).await
    }

    /// The same. It lets others have a shared connection for no longer than `wait`.
    pub(in crate::engine) async fn call_within(
        &self,
        call: D::Call,
        patient: bool,
        wait: Duration,
    ) -> Result<Vec<D::Row>, Refusal> {
        let wait = wait.min(self.kept.limit / 2);
        let worked = self.runtime.spawn(self.kept.clone().call(call, patient, self.checks, wait));
        worked.await.unwrap_or_else(|_| Err(Refusal::Failed(closed().maybe())))
    }
}

impl<D: Driver> Kept<D> {
    fn new(driver: D, limit: Duration, most: (usize, usize), background: &Background) -> Arc<Kept<D>> {
        let (turns, background) = (Arc::new(Semaphore::new(most.0)), background.clone());
        let (idle, dialling) = (Mutex::default(), tokio::sync::Mutex::default());
        Arc::new(Kept { driver, limit, turns, most_idle: most.1, background, idle, dialling })
    }

    async fn call(
        self: Arc<Self>,
        call: D::Call,
        patient: bool,
        checks: bool,
        wait: Duration,
    ) -> Result<Vec<D::Row>, Refusal> {
        let (limit, call, begun) = (self.limit, Arc::new(call), self.background.now());
        // Nothing was asked for yet, so nothing can have taken effect.
        let (_turn, made) = self.in_turn(checks, wait).await;
        let mut connection = made.map_err(|error| Refusal::Failed(error.surely()))?;
        let (mut late, mut tries) = (pin!(tokio::time::sleep(limit)), 0);
        let (connection, answer) = loop {
            tries += 1;
            let (kept, call) = (self.clone(), call.clone());
            let mut asking = Box::pin(async move { kept.driver.ask(connection, &call).await });
            let answered = tokio::select! {
                biased;
                answered = &mut asking => answered,
                () = &mut late => {
                    self.distrust(begun);
                    // In the middle of an answer the connection is of no use, and after it, it is.
                    tokio::spawn(async move {
                        if let Ok((Some(whole), _)) = tokio::time::timeout(limit * LATE, asking).await {
                            self.keep(whole);
                        }
                    });
                    let error = Error::new(ErrorKind::Unavailable, format!("no answer within {limit:?}"));
                    let advice = "see whether the server answers, and who has locked its tables";
                    return Err(Refusal::Failed(error.advice(advice).maybe()));
                }
            };
            // After a long wait for a row another one would end as if the server were silent.
            let has_time = tries < TRIES && self.background.now().since(begun) < limit / 3;
            match answered {
                (Some(whole), Err(Refusal::NotAcquired(_))) if patient && has_time => connection = whole,
                (Some(whole), Err(Refusal::Again(_))) => connection = whole,
                answered => break answered,
            }
        };
        if let Some(connection) = connection {
            self.keep(connection);
        }
        answer
    }

    /// Whoever has the connection may wait for a row, or for a dead server: that costs the next one no more than `wait`, unless
    /// the server has no other connection. Then it keeps its place in the queue.
    async fn in_turn(
        &self,
        checks: bool,
        wait: Duration,
    ) -> (Option<OwnedSemaphorePermit>, Result<D::Connection>) {
        let mut queued = Box::pin(self.turns.clone().acquire_owned());
        let turn = tokio::time::timeout(wait, &mut queued).await.ok().and_then(|turn| turn.ok());
        let made = self.in_time(self.connection(checks)).await;
        if turn.is_some() || !made.as_ref().is_err_and(Error::is_crowded) {
            return (turn, made);
        }
        let turn = tokio::time::timeout(self.limit, queued).await.ok().and_then(|turn| turn.ok());
        (turn, self.in_time(self.connection(checks)).await)
    }

    /// Answers with an error when a connection takes longer than it may.
    async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let limit = self.limit;
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
            let what = format!("{}: no connection within {limit:?}", self.driver.place());
            Err(Error::new(ErrorKind::Unavailable, what).advice("see whether the server answers"))
        })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(D::Connection, Moment)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep(&self, connection: D::Connection) {
        let now = self.background.now();
        let mut idle = self.idle();
        idle.push((connection, now));
        let too_many = (idle.len() > self.most_idle).then(|| idle.remove(0));
        drop(idle);
        drop(too_many);
    }

    /// Lets go of what was not used since then: if the route is cut, no other connection of that time is any better.
    fn distrust(&self, then: Moment) {
        let mut idle = self.idle();
        let (fresh, old) = std::mem::take(&mut *idle).into_iter().partition(|(_, used)| *used > then);
        *idle = fresh;
        drop(idle);
        drop::<Vec<_>>(old);
    }

    /// One that was kept and answers, or a new one.
    async fn connection(&self, checks: bool) -> Result<D::Connection> {
        let begun = self.background.now();
        let mut kept = pin!(self.usable(checks));
        match tokio::time::timeout(self.limit / 4, &mut kept).await {
            Ok(Some(connection)) => return Ok(connection),
            Ok(None) => return self.another(checks).await,
            Err(_) => self.distrust(begun),
        }
        // It is dead, or the server has much to do.
        tokio::select! {
            biased;
            Some(connection) = &mut kept => Ok(connection),
            made = self.another(checks) => made,
        }
    }

    /// A connection that was kept, if it is there. Takes as long as the server does to answer.
    async fn usable(&self, checks: bool) -> Option<D::Connection> {
        let (mut connection, used) = self.idle().pop()?;
        let unused = self.background.now().since(used);
        // After a minute a firewall on the way may have forgotten it.
        let asks = unused >= D::DOUBTFUL && (checks || unused >= Duration::from_secs(60));
        self.driver.lives(&mut connection, asks).await.then_some(connection)
    }

    /// One that has become free, or a new one. Requests that are repeated meanwhile do not all dial at once: on a
    /// machine that has much to do, none of them would be there in time.
    async fn another(&self, checks: bool) -> Result<D::Connection> {
        let turn = self.dialling.lock().await;
        if let Ok(Some(connection)) = tokio::time::timeout(self.limit / 4, self.usable(checks)).await {
            return Ok(connection);
        }
        let mut dialling = pin!(self.driver.connect());
        tokio::select! {
            biased;
            made = &mut dialling => return made,
            () = tokio::time::sleep(ALONE) => drop(turn),
        }
        dialling.await
    }
}

/// Carries out work on a runtime. Dropped, it goes on.
pub(in crate::engine) async fn on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.spawn(work).await.unwrap_or_else(|_| Err(closed()))
}

fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A server behind a route that is cut without a word: connections of before are silent.
    struct Cut(AtomicUsize);

    /// So many were made before the route was cut.
    const BEFORE: usize = 6;

    #[async_trait]
    impl Driver for Cut {
        type Connection = usize;
        type Call = ();
        type Row = usize;

        const DOUBTFUL: Duration = Duration::ZERO;

        fn place(&self) -> String {
            "here".to_owned()
        }

        async fn connect(&self) -> Result<usize> {
            Ok(self.0.fetch_add(1, Ordering::Relaxed))
        }

        async fn lives(&self, number: &mut usize, asks: bool) -> bool {
            if asks && *number < BEFORE {
                std::future::pending::<()>().await;
            }
            true
        }

        async fn ask(&self, number: usize, _: &()) -> (Option<usize>, Result<Vec<usize>, Refusal>) {
            if number < BEFORE {
                std::future::pending::<()>().await;
            }
            (Some(number), Ok(vec![number]))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_dead_connection_is_enough_to_distrust_those_of_its_time() {
        let (background, limit) = (Background::on_this_runtime(1), Duration::from_secs(2));
        let driver = || Cut(AtomicUsize::new(0));
        let pools =
            [Pool::requests(driver(), limit, &background), Pool::renewals(driver(), limit, &background)];
        for (pool, asks_first) in pools.into_iter().zip([true, false]) {
            for _ in 0..BEFORE {
                pool.open().await.unwrap();
            }
            let first = pool.call((), false).await;
            assert_eq!(first.is_ok(), asks_first, "a renewal has no time to ask whether the route is there");
            assert!(pool.call((), false).await.is_ok_and(|rows| rows[0] >= BEFORE));
        }
    }
}
