//! The wait task, which watches a waiter's predecessors until the waiter is admitted.
//!
//! Each waiting entry has at most one wait task on the request runtime. The task goes through these states:
//!
//! 1. **Sleeping.** A waiter that expects a [notification](super::notify), or that is far back in the queue, sleeps
//!    first. Most such tasks end without a request.
//! 2. **Far from the head.** The task watches a single predecessor some positions ahead, because watching every
//!    deletion in a long queue would produce too many events.
//! 3. **Near the head.** The task watches all deletions in the directory, and reads its predecessors once. It then
//!    removes each deleted one from that list, so it needs no further read to know that it is admitted.
//!
//! After a failure the task returns to the second state. It only reads, so it can be aborted at any time, and it is
//! aborted when the entry's record is removed.

use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;

use super::Store;
use crate::base::key::Owner;
use crate::base::time::handoff_ttl;
use crate::contract::{Mode, StoreEvent};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::RangeRequest;
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::names::{self, Entry, prefix_end};
use crate::engine::etcd::watches::{Watch, Watches, concerns};
use crate::engine_common::admission;

/// The random delay after a failed watch or read, which keeps the waiters from all retrying together.
const RETRY_DELAY: Range<Duration> = Duration::from_millis(20)..Duration::from_millis(200);
/// How long a waiter relies on a notification, for each predecessor. The limit is needed because one of them may be
/// dead.
const NOTIFICATION_DELAY_PER_ENTRY: Duration = Duration::from_millis(250);
/// How long a waiter that is far from the head sleeps before it starts watching, for each predecessor.
const FAR_DELAY_PER_ENTRY: Duration = Duration::from_millis(2);
/// An exclusive waiter with fewer predecessors than this is near the head.
const NEAR_HEAD: usize = 8;
/// One deletion can make every waiter of a long queue read that queue. Without a limit, those reads would time out and
/// be repeated, and would crowd out the releases that shorten the queue (bounded requests, R23).
pub(super) const MAX_CONCURRENT_READS: usize = 16;

/// How a waiter expects to learn that it has been admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitFor {
    /// Its predecessor will notify it, so it starts watching only if that takes too long.
    Notification,
    /// It watches for the deletion of its predecessors.
    Deletions,
}

/// The outcome of one round of watching.
enum Outcome {
    Admitted,
    /// The waiter's own entry was deleted.
    Deleted,
    /// The watch or the read failed, or the waiter turned out to be far from the head.
    Retry,
}

impl Store {
    /// Starts the wait task of an owner, unless one is running.
    pub(super) fn start_wait_task(&self, owner: Owner, predecessors: &[Entry], wait_for: WaitFor) {
        self.entries.update(owner, |own| {
            if own.wait_task.as_ref().is_none_or(AbortHandle::is_finished) {
                let store = self.weak_self.clone();
                let task = run(store, self.watches.clone(), owner, own.mode, predecessors.to_vec(), wait_for);
                own.wait_task = Some(self.background.requests().spawn(task).abort_handle());
            }
        });
    }

    /// Tells an admitted owner that it holds the lock, unless it is already known to hold it.
    ///
    /// The lock gets a short TTL, because the owner may have gone away. A live owner renews it.
    pub(super) fn hand_over(&self, owner: Owner) {
        let now = self.background.now();
        let message = self.entries.update(owner, |own| {
            if own.holds {
                return None;
            }
            own.holds = true;
            let ttl = handoff_ttl(own.ttl);
            own.expires_at = now + ttl;
            // The owner counts the validity from its last request that found it waiting, which began before `own.sent`.
            let validity_ms = own.validity_from(own.sent, ttl).as_millis();
            Some(format!("g1:{owner}:{}:{validity_ms}:{}{}", own.create_revision, self.prefix, own.key))
        });
        if let Some(message) = message.flatten()
            && let Some(mailboxes) = self.mailboxes.get()
        {
            mailboxes.deliver(message.as_bytes(), 0);
        }
    }

    /// Reads the entries ahead of `own`. Returns `None` if `own` is gone.
    async fn read_predecessors(&self, own: &OwnEntry) -> Result<Option<Vec<Entry>>, Failure> {
        let directory = RangeRequest::directory(&self.directory(&own.key));
        let range = RangeRequest { max_create_revision: own.create_revision, ..directory };
        let queue = self.read_queue(&own.key, range).await?;
        Ok(queue.index_of(&own.name).map(|index| queue.order.predecessors(Some(index)).to_vec()))
    }
}

async fn run(
    weak_store: Weak<Store>,
    watches: Watches,
    owner: Owner,
    mode: Mode,
    mut predecessors: Vec<Entry>,
    wait_for: WaitFor,
) {
    let ahead = u32::try_from(predecessors.len()).unwrap_or(u32::MAX);
    if wait_for == WaitFor::Notification {
        tokio::time::sleep(NOTIFICATION_DELAY_PER_ENTRY * ahead).await;
    } else if predecessors.len() > far_threshold(mode) {
        // Many waiters this far back give up before a watch would matter.
        tokio::time::sleep(FAR_DELAY_PER_ENTRY * ahead).await;
    }
    loop {
        let own = weak_store.upgrade().and_then(|store| store.entries.get(owner)).filter(|own| !own.holds);
        let Some(own) = own else { return };
        if let Some(index) = predecessors.len().checked_sub(far_threshold(own.mode)) {
            let far_ahead = &predecessors[index];
            // Each read follows the confirmation of its watch, so no deletion is missed.
            match watches.deletions(&far_ahead.name, Vec::new()).await {
                Some(mut watch) if still_exists(&weak_store, far_ahead).await => {
                    watch.next_events().await;
                }
                Some(_) => {}
                None => back_off(&weak_store).await,
            }
        }
        let (directory, _) = names::split(&own.name);
        let watch = watches.deletions(directory, prefix_end(directory)).await;
        let permit = read_permit(&weak_store).await;
        let Some(store) = weak_store.upgrade() else { return };
        let read = store.read_predecessors(&own).await;
        drop(store);
        drop(permit);
        let outcome = match (watch, read) {
            (_, Ok(None)) => Outcome::Deleted,
            (Some(watch), Ok(Some(current))) => {
                predecessors = current;
                wait_near_head(watch, &mut predecessors, &own).await
            }
            _ => {
                back_off(&weak_store).await;
                Outcome::Retry
            }
        };
        let Some(store) = weak_store.upgrade() else { return };
        match outcome {
            Outcome::Admitted => return store.hand_over(owner),
            Outcome::Deleted => return store.events.send(StoreEvent::LossHint(owner)),
            Outcome::Retry => {}
        }
    }
}

/// The number of predecessors from which a waiter is far from the head, and cannot be admitted yet.
fn far_threshold(mode: Mode) -> usize {
    match mode {
        Mode::Exclusive => NEAR_HEAD,
        // The holders of permits are predecessors too.
        Mode::Permits { of, .. } => NEAR_HEAD + of as usize,
        // A reader can be admitted alongside any number of other readers.
        Mode::Shared => usize::MAX,
    }
}

/// Waits until this task may read, without keeping the store alive. Returns `None` if the store is gone.
async fn read_permit(store: &Weak<Store>) -> Option<OwnedSemaphorePermit> {
    let reads = store.upgrade()?.wait_reads.clone();
    reads.acquire_owned().await.ok()
}

/// Whether a read confirms that `entry` exists. Returns false if the read fails.
async fn still_exists(store: &Weak<Store>, entry: &Entry) -> bool {
    let _permit = read_permit(store).await;
    let Some(connection) = store.upgrade().map(|store| store.requests.clone()) else { return false };
    let Ok(response) = connection.send(&RangeRequest::name(&entry.name)).await else { return false };
    // The name may have been reused for a newer entry, which is behind the waiter.
    response.kvs.first().is_some_and(|stored| stored.create_revision == entry.create_revision)
}

async fn back_off(store: &Weak<Store>) {
    if let Some(delay) = store.upgrade().map(|store| store.background.jitter(RETRY_DELAY)) {
        tokio::time::sleep(delay).await;
    }
}

/// Removes deleted entries from `predecessors` until the remaining ones admit `own`.
async fn wait_near_head(mut watch: Watch, predecessors: &mut Vec<Entry>, own: &OwnEntry) -> Outcome {
    while !admission::fits(predecessors.iter().map(|entry| entry.mode), own.mode) {
        // The earlier read was limited, so the queue may be longer than the waiter knew.
        if predecessors.len() > far_threshold(own.mode).saturating_mul(2) {
            return Outcome::Retry;
        }
        let Some(deletions) = watch.next_events().await else { return Outcome::Retry };
        let was_deleted = |name: &[u8], create_revision| {
            deletions.iter().any(|event| concerns(event, name, create_revision))
        };
        if was_deleted(&own.name, own.create_revision) {
            return Outcome::Deleted;
        }
        predecessors.retain(|entry| !was_deleted(&entry.name, entry.create_revision));
    }
    Outcome::Admitted
}
