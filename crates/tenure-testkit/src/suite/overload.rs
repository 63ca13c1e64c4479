//! When an overload ends, new callers are served within seconds (recovery, R30).
//!
//! Callers arrive at a steady rate, wait briefly and never retry. Delays make the store scarce, so the cases need
//! little processor time.

use std::ops::Range;
use std::time::Duration;

use tenure::{Lock, Retry, Tenure};
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::Direction;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::slow_stores::is_built_in;
use super::tools::keys::key;
use super::tools::network::proxy;
use super::tools::runner::omit;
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

/// Each caller takes one of two permits. Replies slow down only a little, so that many callers join the store's queue,
/// and get their handoff after they have left. That queue empties only while handoffs outpace the callers, so the delay
/// that other tests add to each request can prolong the overload.
async fn r30_few_permits(h) needs [Faults, Permits] is [Nightly] alone on ["postgres"] {
    // Behind a pooler or with one connection, PostgreSQL does not recover from this load yet.
    if h.name() != "postgres" {
        return omit("the load is sized for PostgreSQL with its default connections");
    }
    recovers(h, Kind::FewPermits).await;
}

/// Each caller takes a read lock of one key.
async fn r30_read_locks(h) needs [Faults, Shared] is [Nightly] {
    recovers(h, Kind::ReadLocks).await;
}

}

#[derive(Clone, Copy)]
enum Kind {
    MutexPerRequest,
    BusyMutex,
    Permits,
    FewPermits,
    ReadLocks,
}

impl Kind {
    fn lock(self, tenure: &Tenure, key: &str, caller: u32) -> Lock {
        match self {
            Kind::MutexPerRequest => tenure.mutex(format!("{key}-{caller}")),
            Kind::BusyMutex => tenure.mutex(key),
            Kind::Permits => tenure.semaphore(key, 10).permits(1),
            Kind::FewPermits => tenure.semaphore(key, 2).permits(1),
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
    let (calls, ()) = tokio::join!(call_steadily(&tenure, kind, &load, began), slow_down);
    proxy(h).heal();

    let share = |from: Duration| served_share(&calls, from..from + WINDOW);
    let course: Vec<_> =
        (0..END.as_secs()).map(Duration::from_secs).map(|at| served_share(&calls, at..at + SECOND)).collect();
    let course = format!("the share that was served in each second is {course:.2?}");
    let before = share(WARM_UP);
    assert!(before >= 0.9, "the store cannot serve the usual load; {course}");
    assert!(share(OVERLOAD.end - WINDOW - SECOND) < 0.9 * before, "there was no overload; {course}");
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

async fn call_steadily(tenure: &Tenure, kind: Kind, load: &Load, began: Instant) -> Vec<Call> {
    let key = key("load");
    let mut callers = JoinSet::new();
    let arrivals = (0..).map(|caller| (caller, SECOND * caller / load.per_second));
    for (caller, arrived) in arrivals.take_while(|(_, arrived)| *arrived < END) {
        sleep_until(began + arrived).await;
        let acquiring = kind.lock(tenure, key.as_str(), caller).acquire_within(load.wait);
        callers.spawn(async move {
            let lease = acquiring.await;
            sleep(WORK).await;
            Call { arrived, was_served: lease.is_ok() }
        });
    }
    callers.join_all().await
}

fn served_share(calls: &[Call], window: Range<Duration>) -> f64 {
    let arrived = calls.iter().filter(|call| window.contains(&call.arrived));
    arrived.clone().filter(|call| call.was_served).count() as f64 / arrived.count() as f64
}
