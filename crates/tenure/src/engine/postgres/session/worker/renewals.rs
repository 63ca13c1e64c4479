//! Renews locks and refreshes queue entries, in batches.
//!
//! Any successful statement proves that the session is alive, and therefore that it still has its locks. The client
//! tracks the expiry itself. The expiry that a renewal writes to the database is for other clients to see.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Renewal, Worker, queue_entry_ttl, unusable};
use crate::base::key::Owner;
use crate::contract::{Renewed, Wake};
use crate::engine::postgres::failure::is_read_only;
use crate::engine::postgres::session::backend::Session;
use crate::engine_common::batch::Blocker;

/// Whether a renewal writes the new expiry to the database. Writing needs free space there, whereas proving that the
/// session is alive does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Publish,
    Skip,
}

impl Worker {
    /// Adds a lock's renewal or a queue entry's refresh to the next batch.
    pub(super) fn renew(&mut self, lock: i64, owner: Owner, ttl: Duration, done: oneshot::Sender<Renewed>) {
        if let Some(key) = self.hold(lock, owner).map(|held| held.key.clone()) {
            return self.renewals.push(Renewal { lock, key, owner, ttl, done });
        }
        let Some(waiter) = self.locks.get_mut(&lock).and_then(|entry| entry.waiting.get_mut(&owner)) else {
            let _ = done.send(Renewed::Lost);
            return;
        };
        let ttl = queue_entry_ttl(waiter.request.ttl);
        // The server may refresh the entry, so keep it until the reply says otherwise.
        waiter.expires_at = waiter.expires_at.max(self.shared.background.now() + ttl);
        self.refreshes.push(Renewal { lock, key: waiter.request.key.clone(), owner, ttl, done });
    }

    /// Sends the pending renewals as one batch, and the pending refreshes as another.
    pub(super) fn flush_renewals(&mut self) {
        let holds = std::mem::take(&mut self.renewals);
        let entries = std::mem::take(&mut self.refreshes);
        // A stalled session may only be slow, and no other session can renew its locks.
        if let Some(error) = &self.retired {
            answer_all(holds, |_| Renewed::Unknown(unusable(error)));
        } else if !holds.is_empty() {
            self.send_renewal(holds, Expiry::Publish);
        }
        if let Some(error) = self.unusable_reason() {
            answer_all(entries, |_| Renewed::Unknown(unusable(&error)));
        } else if !entries.is_empty() {
            self.send_refresh(entries);
        }
    }

    /// Sends a batch of renewals, or a heartbeat if `holds` is empty. If publishing the expiry fails, the batch is
    /// retried without it.
    pub(super) fn send_renewal(&mut self, holds: Vec<Renewal>, expiry: Expiry) {
        let longest = holds.iter().map(|hold| hold.ttl).max().unwrap_or_default();
        self.extend_idle_timeout(longest);
        let renew = move |session: Arc<Session>| async move {
            let published = if expiry == Expiry::Publish { &holds[..] } else { &[] };
            let reply = session.renew(published).await;
            (reply, holds)
        };
        self.send(renew, move |worker, (reply, holds)| {
            match reply {
                Ok(()) => answer_all(holds, |hold| worker.renewed(hold)),
                Err(error) if is_read_only(&error) => {
                    answer_all(holds, |_| Renewed::Unknown(error.clone()));
                    return Err(error);
                }
                Err(_) if expiry == Expiry::Publish && worker.connection.is_some() => {
                    worker.send_renewal(holds, Expiry::Skip);
                }
                Err(error) => answer_all(holds, |_| Renewed::Unknown(error.clone())),
            }
            Ok(())
        });
    }

    /// Extends a lock after the server has replied, unless it was released in the meantime. A renewal never shortens
    /// the TTL.
    fn renewed(&mut self, renewal: &Renewal) -> Renewed {
        let now = self.now();
        let Some(held) = self.hold(renewal.lock, renewal.owner) else { return Renewed::Lost };
        held.until = held.until.max(now + renewal.ttl);
        Renewed::Kept(held.until.since(now))
    }

    /// Refreshes queue entries in one call, because a client may have thousands. This does not check whether a lock is
    /// free, which only the first waiter does.
    fn send_refresh(&mut self, entries: Vec<Renewal>) {
        let refresh = |session: Arc<Session>| async move { (session.refresh(&entries).await, entries) };
        self.send(refresh, |worker, (reply, entries)| {
            match reply {
                Ok(blockers) => {
                    for (Renewal { lock, owner, done, .. }, blocker) in entries.into_iter().zip(blockers) {
                        let _ = done.send(worker.refreshed(lock, owner, blocker));
                        worker.schedule_check(lock);
                    }
                }
                Err(error) => {
                    answer_all(entries, |_| Renewed::Unknown(error.clone()));
                    if is_read_only(&error) {
                        return Err(error);
                    }
                }
            }
            Ok(())
        });
    }

    /// Applies the reply to a refresh. The owner may have left the queue or acquired the lock since the refresh was
    /// sent.
    fn refreshed(&mut self, lock: i64, owner: Owner, blocker: Option<Blocker>) -> Renewed {
        let now = self.now();
        if let Some(held) = self.hold(lock, owner) {
            return Renewed::Kept(held.until.since(now));
        }
        let Some(entry) = self.locks.get_mut(&lock) else { return Renewed::Lost };
        let (Some(waiter), Some(blocker)) = (entry.waiting.get_mut(&owner), blocker) else {
            entry.dismiss(owner);
            return Renewed::Lost;
        };
        let retries =
            entry.head_retry.is_some_and(|(_, head)| head == owner) || entry.acquires.contains_key(&owner);
        if blocker.ahead == Some(0) && !retries {
            // The waiter is now first. Those ahead of it may have died without a notification, so it retries
            // immediately.
            entry.head_retry = Some((now, owner));
        }
        // The wakeup from the first reply remains valid as long as the waiter listens to it.
        let has_wake = waiter.wake.as_ref().is_some_and(|wake| !wake.is_closed());
        let wake = if has_wake { Wake::never() } else { waiter.new_wake() };
        Renewed::Waiting(waiter.busy(blocker, wake))
    }
}

/// Replies to each renewal with the result of `answer`.
pub(super) fn answer_all(
    renewals: impl IntoIterator<Item = Renewal>,
    mut answer: impl FnMut(&Renewal) -> Renewed,
) {
    for renewal in renewals {
        let answer = answer(&renewal);
        let _ = renewal.done.send(answer);
    }
}
