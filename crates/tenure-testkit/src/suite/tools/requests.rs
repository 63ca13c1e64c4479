//! Requests at the engine interface. Each helper panics unless it gets the reply that it expects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use rand::RngExt;
use tenure::engine::{
    AcquireRequest, Busy, Engine, Grant, LockEntry, Mode, Owner, Released, RenewRequest, Renewed, Wakes,
    Woken,
};
use tenure::{Guarantees, Key};
use tenure_lab::patience::HANG;

use super::clients::{busy_of, grant_of, within};
use super::polling::eventually;
use crate::harness::Harness;

/// The limit on concurrent requests in a case that needs many locks.
const MAX_CONCURRENT_ACQUIRES: usize = 32;

/// Returns an acquire request of a new owner, which joins the queue if the key is busy.
pub(crate) fn waiting_request(key: &Key, ttl: Duration) -> AcquireRequest {
    let owner = Owner::from_id(rand::rng().random());
    AcquireRequest::new(key.clone(), owner, Mode::Exclusive, ttl).with_join(true)
}

/// Returns an acquire request of a new owner, which does not wait.
pub(crate) fn single_attempt(key: &Key, ttl: Duration) -> AcquireRequest {
    waiting_request(key, ttl).with_join(false)
}

/// Acquires a key that must be free.
pub(crate) async fn acquire_free(engine: &dyn Engine, key: &Key, ttl: Duration) -> LockEntry {
    let request = waiting_request(key, ttl);
    let grant = grant_of(engine.acquire(&request).await);
    LockEntry { raw: Some(grant.raw), ..request.lock_entry() }
}

/// Acquires many free keys concurrently. In sequence, they would take a busy machine longer than a TTL.
pub(crate) async fn acquire_all_free(
    engine: &dyn Engine,
    keys: impl IntoIterator<Item = Key>,
    ttl: Duration,
) -> Vec<LockEntry> {
    let takes = keys.into_iter().map(|key| async move { acquire_free(engine, &key, ttl).await });
    stream::iter(takes).buffered(MAX_CONCURRENT_ACQUIRES).collect().await
}

/// Acquires a key with a client that then sends nothing more. The store cannot notice that the client is dead
/// while the caller keeps the returned engine.
pub(crate) async fn acquire_and_die(
    h: &dyn Harness,
    key: &Key,
    mode: Mode,
    ttl: Duration,
) -> Arc<dyn Engine> {
    let engine = h.engine().await;
    grant_of(engine.acquire(&waiting_request(key, ttl).with_mode(mode)).await);
    engine
}

/// Joins the queue of a key that must be busy.
pub(crate) async fn join_queue(engine: &dyn Engine, key: &Key, ttl: Duration) -> (LockEntry, Busy) {
    let request = waiting_request(key, ttl);
    (request.lock_entry(), busy_of(engine.acquire(&request).await))
}

/// Renews one lock entry.
///
/// On ZooKeeper, a refresh moves a waiter to a shorter session in the background, and a renewal that overlaps the move
/// has no answer. Such a renewal is repeated, as the core does.
pub(crate) async fn renew(engine: &dyn Engine, entry: &LockEntry) -> Renewed {
    let moves_entries = engine.guarantees().engine == "zookeeper";
    let start = Instant::now();
    loop {
        let mut replies = engine.renew(&RenewRequest::new(std::slice::from_ref(entry))).await;
        assert_eq!(replies.len(), 1, "{replies:?}");
        match replies.remove(0) {
            Renewed::Unknown(error) if moves_entries && error.is_contended() && start.elapsed() < HANG => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            reply => return reply,
        }
    }
}

/// Renews a lock that must be held, and returns its remaining TTL.
pub(crate) async fn renew_held(engine: &dyn Engine, entry: &LockEntry) -> Duration {
    match renew(engine, entry).await {
        Renewed::Kept(ttl) => ttl,
        other => panic!("the lock should have been renewed: {other:?}"),
    }
}

/// Asserts that a renewal reports the lock entry as lost.
pub(crate) async fn assert_lost(engine: &dyn Engine, entry: &LockEntry) {
    let reply = renew(engine, entry).await;
    assert!(matches!(reply, Renewed::Lost), "should have been lost: {reply:?}");
}

/// Releases a lock entry that must still exist.
pub(crate) async fn release(engine: &dyn Engine, entry: &LockEntry) {
    assert_eq!(engine.release(entry).await.expect("released"), Released::Released);
}

/// Waits until a lock that was just granted for the harness's TTL has expired, even for a client that has not
/// watched it.
pub(crate) async fn wait_for_expiry(h: &dyn Harness, engine: &dyn Engine, key: &Key) {
    h.spread(key).await;
    let takeover_delay = engine.takeover_delay().expect("the suite needs locks that end by themselves");
    tokio::time::sleep(h.ttl() + takeover_delay + Duration::from_millis(20)).await;
    // The client expires a session lock itself, and that request takes time.
    if h.name() == "postgres-session" {
        eventually(HANG, "the expired lock", Vec::new(), || h.truth(key)).await;
    }
}

/// Waits for the wakeup that announces a handoff. It polls instead if the store cannot notify waiters.
pub(crate) async fn wait_for_handoff(engine: &dyn Engine, entry: &LockEntry, busy: Busy) -> Grant {
    if engine.guarantees().wakes == Wakes::Poll {
        // These engines poll inside their wakeups, whereas another engine's may never resolve.
        if ["mysql", "postgres"].contains(&engine.guarantees().engine)
            && let Woken::Granted(grant) = within(HANG, "the handoff", busy.wake).await
        {
            return grant;
        }
        return within(HANG, "the handoff", poll_for_grant(engine, entry)).await;
    }
    match within(HANG, "the handoff", busy.wake).await {
        Woken::Granted(grant) => grant,
        Woken::Ask => panic!("the waiter was woken without a grant"),
    }
}

/// Refreshes a queue entry until it holds the lock, and then repeats the acquire request to get the token.
pub(crate) async fn poll_for_grant(engine: &dyn Engine, entry: &LockEntry) -> Grant {
    loop {
        match renew(engine, entry).await {
            Renewed::Kept(_) => break,
            Renewed::Waiting(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            other => panic!("a queue entry was lost: {other:?}"),
        }
    }
    let LockEntry { key, owner, mode, term: ttl, .. } = entry.clone();
    grant_of(engine.acquire(&AcquireRequest::new(key, owner, mode, ttl)).await)
}

/// Returns whether a grant's token is that of its queue entry. If so, a repeated acquire request issues no
/// new token.
pub(crate) fn has_token_per_entry(guarantees: &Guarantees) -> bool {
    guarantees.wakes == tenure::engine::Wakes::Watch
}
