//! Releases in the background: for an acquire request with an unknown outcome, a lost lease, or a release that failed.

use std::sync::Arc;
use std::time::Duration;

use super::Core;
use super::hold::Hold;
use super::releases::PendingRelease;
use crate::base::guarantees::Ends;
use crate::base::time::{DEFAULT_TIMEOUT, Moment};
use crate::contract::LockEntry;

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a request can arrive after it has failed. Linux retransmits for 102 s on a connection that has been closed,
/// and the engines close a silent one within 15 s.
const MAX_DELIVERY_DELAY: Duration = Duration::from_secs(120);
const LATE_UNDO_INTERVAL: Duration = Duration::from_secs(10);
/// How long a renewed lock that ends with its process can remain, whatever `max_ttl` is.
const PROCESS_LOCK_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// When the lock of a lost hold is released.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReleaseTime {
    /// The store no longer has the lock, or no work depends on it.
    Now,
    /// The holder may rely on the lock until its validity ends.
    AfterValidity,
}

/// Removes whatever an acquire request that was sent at `sent` may have left in the store.
pub(crate) fn undo(core: &Arc<Core>, lock_entry: LockEntry, sent: Moment) {
    let lifetime = lock_entry.term;
    core.background.spawn(release_until_expiry(core, lock_entry, sent, lifetime, None));
}

/// Undoes an acquire request that got no reply, and removes its lock if it still arrives.
///
/// After a partition, TCP can deliver the request long after its undo has passed on a new connection. Resetting the
/// old connection would not suffice: some drivers hide their sockets, and a proxy may hold the request.
pub(crate) fn undo_unanswered(core: &Arc<Core>, lock_entry: LockEntry, sent: Moment) {
    undo(core, lock_entry.clone(), sent);
    let client = Arc::downgrade(core);
    let background = core.background.clone();
    let watch_until = background.now() + MAX_DELIVERY_DELAY;
    // This task is not counted as pending, so closing the client does not wait for it.
    core.background.requests().spawn(async move {
        while background.now() < watch_until {
            tokio::time::sleep(LATE_UNDO_INTERVAL).await;
            let Some(core) = client.upgrade().filter(|core| !core.is_closed()) else { return };
            let (engine, limit) = (core.engine.clone(), core.release_limit.clone());
            drop(core);
            let _ = limit.run(watch_until, || engine.release(&lock_entry)).await;
        }
    });
}

/// Removes a lock that could not be released.
pub(crate) fn undo_hold(core: &Arc<Core>, hold: &Hold) {
    core.background.spawn(release_hold(core, hold, None));
}

/// Removes what the store may still have of a lost lock. `pending` lasts until the first attempt has ended.
pub(crate) fn undo_lost_hold(core: &Arc<Core>, hold: &Hold, time: ReleaseTime, pending: PendingRelease) {
    let release_at = match time {
        ReleaseTime::Now => Moment::default(),
        ReleaseTime::AfterValidity => hold.valid_until(),
    };
    let background = core.background.clone();
    if background.has_request_runtime_shut_down() {
        // That runtime would drop the task, and retries cannot help any more.
        let engine = core.engine.clone();
        let lock_entry = hold.lock_entry();
        let owed = background.owe();
        core.background.renewals().spawn(async move {
            background.sleep_until(release_at).await;
            let _ = engine.release(&lock_entry).await;
            drop((pending, owed));
        });
        return;
    }
    let release = release_hold(core, hold, Some(pending));
    core.background.spawn(async move {
        background.sleep_until(release_at).await;
        release.await;
    });
}

fn release_hold(
    core: &Core,
    hold: &Hold,
    pending: Option<PendingRelease>,
) -> impl Future<Output = ()> + use<> {
    let now = core.background.now();
    let lock_entry = hold.lock_entry();
    // The store may have granted more than the current TTL, and it keeps the lock a little longer than the client
    // relies on.
    let lifetime = hold.valid_until().since(now) + lock_entry.term;
    release_until_expiry(core, lock_entry, now, lifetime, pending)
}

/// Retries the release until the store replies, or until the lock entry must have expired after `lifetime`.
///
/// It releases once more after the request timeout, because the release may have overtaken an acquire request on
/// another connection. A paused store executes such a request only when it resumes, so the timeout also counts from its
/// reply.
fn release_until_expiry(
    core: &Core,
    lock_entry: LockEntry,
    sent: Moment,
    lifetime: Duration,
    mut pending: Option<PendingRelease>,
) -> impl Future<Output = ()> + use<> {
    let engine = core.engine.clone();
    let background = core.background.clone();
    let limit = core.release_limit.clone();
    let lifetime = match core.guarantees.ends {
        // A renewed lock outlasts its TTL there, and a renewal may have taken effect without a reply.
        Ends::Process => PROCESS_LOCK_LIFETIME,
        Ends::Ttl | Ends::Connection => lifetime,
    };
    let give_up_at = background.now() + lifetime;
    let unfinished = core.undos.begin_in_background(&lock_entry.key);
    async move {
        let mut delay = FIRST_RETRY_DELAY;
        while let Err(error) = limit.run(give_up_at, || engine.release(&lock_entry)).await {
            drop(pending.take());
            if background.now() >= give_up_at {
                tracing::warn!(key = %lock_entry.key, owner = %lock_entry.owner, %error, "the lock could not be released; it ends with its TTL");
                return;
            }
            background.sleep_until(background.now() + delay).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
        drop(pending);
        drop(unfinished);
        let final_release_at = (sent + DEFAULT_TIMEOUT * 2).max(background.now() + DEFAULT_TIMEOUT);
        // This task is not counted as pending, so closing the client does not wait for it.
        background.requests().clone().spawn(async move {
            background.sleep_until(final_release_at).await;
            let _ = limit.run(give_up_at, || engine.release(&lock_entry)).await;
        });
    }
}
