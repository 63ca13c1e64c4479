//! Policies for outages, on a Redis server that is really paused, is down, or loses its connections.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::{ErrorKind, Outage, Policy, Tenure};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::proxy::Direction;
use tenure_lab::server::{Data, RedisOptions, RedisServer};
use tenure_testkit::harness::{Faults, Harness, RedisHarness, RedlockHarness};

use crate::support::{acquiring, assert_refused, in_time};

const PAUSE: Duration = Duration::from_secs(1);
const BREAKER: Policy = Policy::new().breaker(3, PAUSE);

/// Each task acquires its own key. Counts the grants, the failed requests, and the rejections without a request.
async fn attempts(tenure: &Tenure, policy: Policy, tasks: usize) -> (usize, usize, usize) {
    let attempt = async |task| match tenure.mutex(format!("k/{task}")).policy(policy).acquire().await {
        Ok(lease) => {
            let _ = lease.release().await;
            (1, 0, 0)
        }
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            if error.to_string().contains("no request was sent, because earlier requests got no reply") {
                (0, 0, 1)
            } else {
                (0, 1, 0)
            }
        }
    };
    let outcomes = join_all((0..tasks).map(|task: usize| attempt(task))).await;
    outcomes.into_iter().fold((0, 0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1, sum.2 + one.2))
}

async fn nothing_is_left(h: &RedisHarness) {
    let begun = Instant::now();
    until("nothing is left", HANG, async || h.leftovers().await.is_empty()).await;
    check_bound(begun.elapsed(), Duration::from_secs(8));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_the_breaker_opens_in_an_outage_and_closes_after_it() {
    let h = RedisHarness::plain();
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    // A busy reply shows that the store is available.
    let held = other.mutex("held").acquire().await.unwrap();
    let busy = tenure.mutex("held").policy(BREAKER);
    for _ in 0..10 {
        assert!(busy.try_acquire().await.unwrap().is_none());
    }
    let times_out = async || busy.acquire_within(Duration::from_millis(50)).await.unwrap_err().is_timed_out();
    until("a wait in which the server has answered", HANG, times_out).await;
    assert_eq!(attempts(&tenure, BREAKER, 20).await, (20, 0, 0));

    h.pause().await;
    assert_eq!(attempts(&tenure, BREAKER, 20).await, (0, 20, 0));
    assert_eq!(attempts(&tenure, BREAKER, 20).await, (0, 0, 20));
    tokio::time::sleep(PAUSE).await;
    assert_eq!(attempts(&tenure, BREAKER, 20).await, (0, 3, 17), "three find out");

    h.resume().await;
    tokio::time::sleep(PAUSE).await;
    assert_eq!(attempts(&tenure, BREAKER, 1).await, (1, 0, 0));
    assert_eq!(attempts(&tenure, BREAKER, 20).await, (20, 0, 0));
    let _ = held.release().await.unwrap();
    nothing_is_left(&h).await;
}

/// A service starts while its store is down, fails fast until the store is up, and then needs no restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_start_before_its_store() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let url = format!("redis://{}?restart_wait=0", server.address());
    server.kill();
    assert_eq!(tenure::connect(&url).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let tenure = Tenure::builder().url(&url).lazy().connect().await.unwrap();
    let lock = tenure.mutex("k").ttl(Duration::from_secs(6));
    assert_refused(&lock.acquire().await.unwrap_err(), ErrorKind::Unavailable, "not connected yet");
    let waiting = acquiring(lock.policy(Policy::new().outage(Outage::Wait(Duration::from_secs(600)))));
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished());
    server.restart(Data::Kept).unwrap();
    let lease = waiting.await.unwrap();
    // The lease is renewed, and its loss is reported.
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(lease.is_held());
    server.raw(0).unwrap().demand(&["DEL", "k"]).unwrap();
    lease.lost().await;
    tenure.close().await.unwrap();

    let wrong = url.replace("redis://", "redis://nobody:wrong@");
    assert_eq!(
        Tenure::builder().url(wrong + "&timeout=60s").lazy().connect().await.unwrap_err().kind(),
        ErrorKind::Denied
    );
    assert_eq!(
        Tenure::builder().url("redis:").lazy().connect().await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
}

/// A server that closes its connections is available. The next connection works, so no acquire is rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_are_cut_do_not_open_the_breaker() {
    let h = RedisHarness::plain();
    let tenure = h.tenure().await;
    let policy = Policy::new().breaker(1, Duration::from_secs(3600));
    for _ in 0..5 {
        let (outcomes, ()) = tokio::join!(attempts(&tenure, policy, 200), h.kill_connections());
        assert_eq!(outcomes, (200, 0, 0));
    }
    nothing_is_left(&h).await;
}

/// The server is down for 3 s: a caller that waits a minute gets the lock, one that waits 0.5 s gives up then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r13_waiting_ends_with_the_outage_or_at_its_timeout() {
    let h = RedisHarness::plain();
    let tenure = h.tenure().await;
    let lock = |key, limit| tenure.mutex(key).policy(Policy::new().outage(Outage::Wait(limit)));
    let patient = lock("a", HANG);
    let hasty = lock("b", Duration::from_millis(500));
    h.line().refuse(true);
    h.line().cut();
    let begun = Instant::now();
    let patient = acquiring(patient);
    let error = hasty.acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let took = begun.elapsed();
    assert!(took > Duration::from_millis(500), "{took:?}");
    check_bound(took, Duration::from_millis(3500));
    tokio::time::sleep(Duration::from_secs(3).saturating_sub(begun.elapsed())).await;
    assert!(!patient.is_finished());
    h.line().heal();
    let lease = in_time(patient).await.unwrap();
    assert!(lease.is_held() && lease.token().get() > 0);
    let _ = lease.release().await.unwrap();
    nothing_is_left(&h).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voting_servers_get_the_timeout_from_the_url() {
    let h = RedlockHarness::of(3);
    let tenure = tenure::connect(format!("{}&timeout=60s", h.url())).await.unwrap();
    h.line().delay(Direction::Reply, Duration::from_millis(2100));
    let lease = tenure.mutex("k").ttl(HANG * 2).acquire().await.unwrap();
    lease.extend(HANG * 3).await.unwrap();
    assert_eq!(tenure.inspect("k").await.unwrap().holders.len(), 1);
}
