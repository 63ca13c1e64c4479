//! A store whose every reply is slow, but within the request timeout, costs no lock (R22). All settings are the
//! defaults. The scenes mostly wait, so they run concurrently, each behind its own proxy.

use std::time::Duration;

use futures_util::future::join_all;
use tenure::engine::{Ends, Moment};
use tenure::{Key, Lease, Lock, Released, Run, Tenure};
use tenure_lab::proxy::Direction;

use super::slow_stores::is_built_in;
use super::tools::clients::within;
use super::tools::keys::key;
use super::tools::network::proxy;
use super::tools::polling::eventually;
use crate::harness::{Harness, LoneClient};

const SLOW_REPLY: Duration = Duration::from_millis(700);
/// Longer than half of a handoff's TTL, and than half of the request timeout.
const SLOWER_REPLY: Duration = Duration::from_millis(1500);
/// Longer than a handoff lasts unless it is renewed.
const BEYOND_HANDOFF: Duration = Duration::from_millis(3500);
/// Longer than any engine trusts an unused connection.
const IDLE_TIME: Duration = Duration::from_secs(11);
/// No scene takes nearly this long unless it is stuck.
const STUCK: Duration = Duration::from_secs(120);

cases! { slow_replies:

/// Leases and waiters survive replies that take a large part of the request timeout.
async fn r22_slow_replies_cost_no_lock(h) needs [Faults] is [Nightly] {
    if !is_built_in(h) {
        return;
    }
    let [idle, cut] = [lone_client(h).await, lone_client(h).await];
    let queue = Queue::new(h).await;
    tokio::join!(
        within(STUCK, "the first connection", first_connection(h)),
        within(STUCK, "the idle client's locks", idle_client(idle)),
        within(STUCK, "each waiter's lock", queue.take_turns(SLOW_REPLY)),
        within(STUCK, "the recovery from a cut", cut_connection(h, cut)),
    );
}

/// The short validity of each handoff has ended before its extension is answered.
async fn r22_three_waiters_get_their_lock_with_slower_replies(h) needs [Faults] is [Nightly] {
    if is_built_in(h) {
        within(STUCK, "each waiter's lock", Queue::new(h).await.take_turns(SLOWER_REPLY)).await;
    }
}

}

async fn lone_client(h: &dyn Harness) -> LoneClient {
    h.faults().expect("the case needs faults").lone_client().await
}

async fn first_connection(h: &dyn Harness) {
    proxy(h).delay(Direction::Reply, SLOW_REPLY);
    let tenure = match h.client_url() {
        Some(url) => h.connect_to(&url).await.expect("the first connection"),
        None => h.tenure().await,
    };
    lock_once(&tenure, "a new client").await;
    if let Some(run) = begin_job(&tenure, &key("first")).await {
        assert_eq!(run.succeed().await.expect("a new client's record"), Released::Released);
    }
}

async fn idle_client(LoneClient { line, tenure }: LoneClient) {
    lock_once(&tenure, "a client of a fast store").await;
    line.delay(Direction::Reply, SLOW_REPLY);
    for _ in 0..2 {
        tokio::time::sleep(IDLE_TIME).await;
        lock_once(&tenure, "an idle client").await;
    }
}

/// A holder and three waiters, each with a client of its own.
struct Queue {
    holder: LoneClient,
    waiters: Vec<LoneClient>,
}

impl Queue {
    async fn new(h: &dyn Harness) -> Queue {
        let mut waiters = Vec::new();
        for _ in 0..3 {
            waiters.push(lone_client(h).await);
        }
        Queue { holder: lone_client(h).await, waiters }
    }

    async fn take_turns(self, reply_time: Duration) {
        let key = key("handoff");
        let first = self.holder.tenure.mutex(&key).acquire().await.expect("the holder's lock");
        let waiters = self.waiters.iter().map(|LoneClient { line, tenure }| async {
            line.delay(Direction::Reply, reply_time);
            let lease = tenure.mutex(&key).acquire().await.expect("a waiter's lock");
            tokio::time::sleep(BEYOND_HANDOFF).await;
            assert!(lease.is_held(), "a waiter has lost its lease: {:?}", lease.renewal_error());
            assert_eq!(lease.release().await.expect("a waiter's release"), Released::Released);
        });
        let holder = async {
            tokio::time::sleep(reply_time * 8).await;
            assert_eq!(first.release().await.expect("the holder's release"), Released::Released);
        };
        tokio::join!(holder, join_all(waiters));
    }
}

/// Cuts the connections of a client that holds two locks, runs a job and waits for another lock.
async fn cut_connection(h: &dyn Harness, LoneClient { line, tenure }: LoneClient) {
    let kept = tenure.mutex(key("kept")).acquire().await.expect("acquired");
    let released = tenure.mutex(key("released")).acquire().await.expect("acquired");
    let job_key = key("job");
    let run = begin_job(&tenure, &job_key).await;
    let other = lone_client(h).await;
    let awaited = other.tenure.mutex(key("awaited")).acquire().await.expect("acquired");
    let waiter = tokio::spawn(acquire_through_cut(tenure.mutex(awaited.key())));
    tokio::time::sleep(SLOW_REPLY).await;
    line.delay(Direction::Reply, SLOW_REPLY);
    line.cut();
    let _ = awaited.release().await.expect("released");
    if tenure.guarantees().ends == Ends::Connection {
        kept.lost().await;
    } else {
        tokio::join!(
            is_renewed(&kept),
            release_arrives(h, released),
            record_arrives(run, &other.tenure, &job_key)
        );
    }
    is_renewed(&waiter.await.expect("no panic")).await;
    if tenure.guarantees().ends == Ends::Connection {
        // Each of its sessions is replaced only when a key needs it.
        is_renewed(&acquire_through_cut(tenure.mutex(key("free"))).await).await;
    } else {
        lock_once(&tenure, "a client that has reconnected").await;
    }
}

async fn acquire_through_cut(lock: Lock) -> Lease {
    loop {
        match lock.acquire().await {
            Ok(lease) => return lease,
            Err(error) => assert!(error.is_unavailable(), "{error}"),
        }
    }
}

async fn release_arrives(h: &dyn Harness, lease: Lease) {
    let key = lease.key().clone();
    let expires_at = lease.valid_until();
    if let Err(error) = lease.release().await {
        assert!(error.is_unavailable(), "{error}");
    }
    let before_expiry = expires_at.since(Moment::now());
    eventually(before_expiry, "the release after a cut", true, || async { h.truth(&key).await.is_empty() })
        .await;
}

async fn record_arrives(run: Option<Run>, observer: &Tenure, key: &Key) {
    let Some(run) = run else { return };
    // The lock may be released only in the background.
    if let Err(error) = run.succeed().await {
        assert!(error.is_unavailable(), "{error}");
    }
    let again = observer.once(key).tick("1").retry_failed(true).begin().await.expect("a reply");
    assert!(again.into_run().is_err(), "a job that has succeeded runs again");
}

async fn begin_job(tenure: &Tenure, key: &Key) -> Option<Run> {
    if !tenure.guarantees().run_records {
        return None;
    }
    let begun = tenure.once(key).tick("1").begin().await.expect("the job's start");
    Some(begun.into_run().expect("it has not run yet"))
}

async fn lock_once(tenure: &Tenure, who: &str) {
    let lease = tenure.mutex(key("free")).acquire().await.unwrap_or_else(|error| panic!("{who}: {error}"));
    let released = lease.release().await.unwrap_or_else(|error| panic!("{who}: {error}"));
    assert_eq!(released, Released::Released, "{who}");
}

async fn is_renewed(lease: &Lease) {
    let before = lease.valid_until();
    while lease.valid_until() == before {
        assert!(lease.is_held(), "the lease of {} was lost: {:?}", lease.key(), lease.renewal_error());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
