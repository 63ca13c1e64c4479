//! When an overload ends, new callers are served within seconds (recovery, R30).
//!
//! Callers arrive at a steady rate, wait briefly and never retry. Delays make the store scarce, so the cases need
//! little processor time.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::{Lease, Lock, Retry, Tenure};
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::Direction;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::slow_stores::is_built_in;
use super::tools::keys::key;
use super::tools::network::proxy;
use crate::harness::Harness;

const SECOND: Duration = Duration::from_secs(1);
/// The first callers also open the connections.
const WARM_UP: Duration = Duration::from_secs(4);
/// A share is measured over the callers that arrive within this time.
const WINDOW: Duration = Duration::from_secs(4);
const OVERLOAD: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(20);
const END: Duration = Duration::from_secs(32);
const MAX_RECOVERY: Duration = Duration::from_secs(5);
/// The lease that is held all along is renewed during the overload.
const TTL: Duration = Duration::from_secs(15);
const WORK: Duration = Duration::from_millis(5);

cases! { overload:

/// Each caller locks a new key. On a compare-and-swap store, the usual load takes 80% of the client's requests, so a
/// stall that another test causes would be an overload too.
async fn r30_a_mutex_per_request(h) needs [Faults] is [Nightly] alone on ["kubernetes", "s3"] {
    recovers(h, Kind::MutexPerRequest).await;
}

/// All callers lock one key.
async fn r30_one_busy_mutex(h) needs [Faults] is [Nightly] {
    recovers(h, Kind::BusyMutex).await;
}

/// Each caller takes one of ten permits.
async fn r30_permits(h) needs [Faults, Permits] is [Nightly] {
    recovers(h, Kind::Permits).await;
}

/// Each caller takes one of two permits, and replies slow down only a little. With an entry for each caller, the
/// store's queue would grow, and its handoffs would reach callers that have left.
async fn r30_few_permits(h) needs [Faults, Permits] is [Nightly] {
    recovers(h, Kind::FewPermits).await;
}

/// Each caller takes a read lock of one key.
async fn r30_read_locks(h) needs [Faults, Shared] is [Nightly] {
    recovers(h, Kind::ReadLocks).await;
}

/// For 2 s, the holders of ten permits need 2 s each, so the eight clients queue at the store. It is healthy
/// throughout.
async fn r30_slow_holders(h) needs [Faults, Permits] is [Nightly] {
    if !is_built_in(h) {
        return;
    }
    let clients = join_all((0..8).map(|_| h.tenure())).await;
    let key = key("slow-holders");
    proxy(h).delay(Direction::Reply, Duration::from_millis(30));
    let slow_spell = WARM_UP..WARM_UP + 2 * SECOND;
    let recovered = slow_spell.end + MAX_RECOVERY;
    let arrivals = Arrivals { began: Instant::now(), per_second: 40, until: recovered + WINDOW };
    let calls = arrivals.call(|caller, arrived| {
        let semaphore = clients[caller as usize % clients.len()].semaphore(&key, 10);
        let work = if slow_spell.contains(&arrived) { 2 * SECOND } else { 2 * WORK };
        (semaphore.acquire_within(Duration::from_millis(900)), work)
    });
    let calls = calls.await;
    proxy(h).heal();
    assert!(served_share(&calls, slow_spell) < 0.9, "there was no overload");
    let share = served_share(&calls, recovered..recovered + WINDOW);
    assert!(share >= 0.9, "only {share:.2} of the callers are served");
}

/// Three times the callers get at least as many of 100 permits, or of a read lock. Both loads run concurrently, on
/// separate clients and keys, so that the machine's speed is the same for them.
async fn r30_more_callers_get_no_fewer_grants(h) needs [Faults, Permits, Shared] is [Nightly] {
    if !is_built_in(h) {
        return;
    }
    let quiet = h.tenure().await;
    let busy = h.tenure().await;
    proxy(h).delay(Direction::Reply, Duration::from_millis(20));
    for kind in [Kind::ManyPermits, Kind::ReadLocks] {
        let grants = async |tenure: &Tenure, per_second| {
            let lock = kind.lock(tenure, key("grants").as_str(), 0);
            let arrivals = Arrivals { began: Instant::now(), per_second, until: WINDOW };
            let calls = arrivals.call(|_, _| (lock.acquire_within(Duration::from_millis(200)), 4 * WORK)).await;
            calls.iter().filter(|call| call.was_served).count()
        };
        let (of_few, of_many) = tokio::join!(grants(&quiet, 40), grants(&busy, 120));
        println!("{kind:?}: {of_few} and {of_many} grants");
        assert!(of_few >= 40 && of_many >= of_few, "{kind:?}: {of_few} and {of_many} grants");
    }
    proxy(h).heal();
}

/// The requests of a burst on one key may have to follow each other, for longer than the TTL. With its own value, each
/// task has its own local queue.
async fn r30_a_burst_on_one_key_loses_no_lease(h) needs [Faults, Permits, Shared] is [Nightly] {
    if !is_built_in(h) {
        return;
    }
    let tenure = h.tenure().await;
    let permit = tenure.semaphore(key("permits"), 1000).permits(1);
    let reader = tenure.rw_lock(key("read")).read_lock();
    proxy(h).delay(Direction::Reply, Duration::from_millis(50));
    let with_values = (0..60).map(|number: u32| reader.clone().value(number.to_string())).collect();
    for locks in [vec![permit; 700], vec![reader; 700], with_values] {
        let cycle = async |lock: Lock| lock.ttl(4 * SECOND).acquire().await?.release().await?.or_lost();
        let failures: Vec<_> = join_all(locks.into_iter().map(cycle)).await.into_iter().filter_map(Result::err).collect();
        assert!(failures.is_empty(), "{} failures, such as: {}", failures.len(), failures[0]);
    }
    proxy(h).heal();
}

}

#[derive(Clone, Copy, Debug)]
enum Kind {
    MutexPerRequest,
    BusyMutex,
    Permits,
    FewPermits,
    ManyPermits,
    ReadLocks,
}

impl Kind {
    fn lock(self, tenure: &Tenure, key: &str, caller: u32) -> Lock {
        match self {
            Kind::MutexPerRequest => tenure.mutex(format!("{key}-{caller}")),
            Kind::BusyMutex => tenure.mutex(key),
            Kind::Permits => tenure.semaphore(key, 10).permits(1),
            Kind::FewPermits => tenure.semaphore(key, 2).permits(1),
            Kind::ManyPermits => tenure.semaphore(key, 100).permits(1),
            Kind::ReadLocks => tenure.rw_lock(key).read_lock(),
        }
    }

    /// Returns how long a reply takes during the overload. That is within the default request timeout.
    fn slow_reply(self) -> Duration {
        Duration::from_millis(if matches!(self, Kind::FewPermits) { 150 } else { 1500 })
    }
}

/// A load that uses much of what a client can send to a store at this distance.
struct Load {
    usual_reply: Duration,
    per_second: u32,
    /// It exceeds the poll interval of an engine that polls.
    wait: Duration,
}

impl Load {
    fn of(h: &dyn Harness, kind: Kind) -> Load {
        let (reply_ms, per_second, wait_ms) = match kind {
            // A client has 64 concurrent requests, and each caller needs three.
            Kind::MutexPerRequest if h.is_cas() => (700, 24, 2500),
            _ if h.is_cas() => (30, 12, 2500),
            // The requests for one key may have to follow each other, and each caller needs two. That leaves a busy
            // machine 25 ms for each.
            _ => (58, 6, 1000),
        };
        Load {
            usual_reply: Duration::from_millis(reply_ms),
            per_second,
            wait: Duration::from_millis(wait_ms),
        }
    }
}

async fn recovers(h: &dyn Harness, kind: Kind) {
    if !is_built_in(h) {
        return;
    }
    let tenure = h.tenure().await;
    let held =
        tenure.mutex(key("held")).ttl(TTL).acquire_retrying(&Retry::default()).await.expect("acquired");
    let load = Load::of(h, kind);
    let began = Instant::now();
    let slow_down = async {
        proxy(h).delay(Direction::Reply, load.usual_reply);
        sleep_until(began + OVERLOAD.start).await;
        proxy(h).delay(Direction::Reply, kind.slow_reply());
        sleep_until(began + OVERLOAD.end).await;
        proxy(h).delay(Direction::Reply, load.usual_reply);
    };
    let key = key("load");
    let arrivals = Arrivals { began, per_second: load.per_second, until: END };
    let calls =
        arrivals.call(|caller, _| (kind.lock(&tenure, key.as_str(), caller).acquire_within(load.wait), WORK));
    let (calls, ()) = tokio::join!(calls, slow_down);
    proxy(h).heal();

    let share = |from: Duration| served_share(&calls, from..from + WINDOW);
    let course: Vec<_> =
        (0..END.as_secs()).map(Duration::from_secs).map(|at| served_share(&calls, at..at + SECOND)).collect();
    let course = format!("the share that was served in each second is {course:.2?}");
    let before = share(WARM_UP);
    assert!(before >= 0.9, "the store cannot serve the usual load; {course}");
    let during = share(OVERLOAD.end - WINDOW - SECOND);
    let at_first = served_share(&calls, OVERLOAD.start..OVERLOAD.start + SECOND);
    match kind {
        Kind::FewPermits => {
            assert!(during >= 0.9 * before, "replies within the wait were an overload; {course}")
        }
        // Later callers inherit the slow requests of the first, which may serve all of them.
        Kind::Permits | Kind::ManyPermits | Kind::ReadLocks => {
            assert!(at_first < 0.9 * before, "there was no overload; {course}");
        }
        Kind::MutexPerRequest | Kind::BusyMutex => {
            assert!(during < 0.9 * before, "there was no overload; {course}")
        }
    }
    assert!(held.is_held(), "the lease was lost; {course}");
    let mut delays =
        (0..).map(|step| SECOND / 2 * step).take_while(|delay| OVERLOAD.end + *delay + WINDOW <= END);
    let recovery = delays.find(|delay| share(OVERLOAD.end + *delay) >= 0.9 * before);
    let recovery = recovery.unwrap_or_else(|| panic!("the callers are still not served; {course}"));
    println!("recovered after {recovery:?}; {course}");
    check_bound(recovery, MAX_RECOVERY);
}

struct Call {
    arrived: Duration,
    was_served: bool,
}

/// Callers that arrive at a steady rate.
struct Arrivals {
    began: Instant,
    per_second: u32,
    until: Duration,
}

impl Arrivals {
    /// `start` gets a caller's number and time of arrival, and returns its acquire and the length of its work.
    async fn call<F>(self, start: impl Fn(u32, Duration) -> (F, Duration)) -> Vec<Call>
    where
        F: Future<Output = tenure::Result<Lease>> + Send + 'static,
    {
        let mut callers = JoinSet::new();
        let arrivals = (0..).map(|caller| (caller, SECOND * caller / self.per_second));
        for (caller, arrived) in arrivals.take_while(|(_, arrived)| *arrived < self.until) {
            sleep_until(self.began + arrived).await;
            let (acquiring, work) = start(caller, arrived);
            callers.spawn(async move {
                let lease = acquiring.await;
                sleep(work).await;
                Call { arrived, was_served: lease.is_ok() }
            });
        }
        callers.join_all().await
    }
}

fn served_share(calls: &[Call], window: Range<Duration>) -> f64 {
    let arrived = calls.iter().filter(|call| window.contains(&call.arrived));
    arrived.clone().filter(|call| call.was_served).count() as f64 / arrived.count() as f64
}
