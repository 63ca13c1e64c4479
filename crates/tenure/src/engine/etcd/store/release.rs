//! Releasing a lock, or leaving its queue. Both delete the entry, and send the notifications that
//! [`notify`](super::notify) describes.

use super::Store;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::contract::{LockEntry, Mode};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::{Compare, Op, RangeRequest, TxnRequest, TxnResponse};
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::names::Entry;
use crate::engine_common::batch::Reply;

/// The number of entries that a release reads to find the holder and the next waiter.
const HEAD_READ_LIMIT: i64 = 3;

/// An entry that is to be deleted.
#[derive(Clone, Copy)]
pub(super) struct Deletion<'a> {
    key: &'a Key,
    name: &'a [u8],
    create_revision: i64,
    /// Whether a waiter may rely on a notification from this entry.
    notifies: bool,
    /// The known successors, of which the deleting transaction notifies the first.
    successors: &'a [Entry],
}

impl<'a> Deletion<'a> {
    /// A deletion that notifies the entry's first known successor in the same transaction.
    pub(super) fn with_successors(own: &'a OwnEntry) -> Deletion<'a> {
        Deletion { successors: &own.successors, ..Deletion::without_successors(own) }
    }

    /// A deletion that writes to no other entry. Any notification follows in a second transaction.
    pub(super) fn without_successors(own: &'a OwnEntry) -> Deletion<'a> {
        Deletion {
            key: &own.key,
            name: &own.name,
            create_revision: own.create_revision,
            notifies: own.mode == Mode::Exclusive && !own.queue_was_empty,
            successors: &[],
        }
    }
}

impl Store {
    /// Executes a release outside a batch. The owner may belong to another client.
    pub(super) async fn release_alone(&self, lock_entry: &LockEntry) -> Result<Reply> {
        let Some(own) = self.entries.get(lock_entry.owner) else {
            return self.release_unrecorded(lock_entry).await;
        };
        let deleted = self.delete_entry(Deletion::without_successors(&own)).await;
        let existed = deleted.inspect_err(|failure| own.guard_against_late_write(failure))?;
        self.entries.remove(lock_entry.owner);
        Ok(Reply::Released(existed))
    }

    /// Releases an entry that this client has no record of, as in a forced release.
    async fn release_unrecorded(&self, lock_entry: &LockEntry) -> Result<Reply> {
        let queue = self.scan_queue(&lock_entry.key).await?;
        let Some(entry) = queue.entry_of(lock_entry.owner) else { return Ok(Reply::Released(false)) };
        let deletion = Deletion {
            key: &lock_entry.key,
            name: &entry.name,
            create_revision: entry.create_revision,
            notifies: entry.uses_notifications(),
            successors: &[],
        };
        Ok(Reply::Released(self.delete_entry(deletion).await?))
    }

    /// Deletes an entry, and returns whether it existed.
    async fn delete_entry(&self, mut deletion: Deletion<'_>) -> Result<bool, Failure> {
        loop {
            match self.requests.send(&self.deletion_txn(deletion)).await {
                Ok(txn) => return Ok(self.finish_deletion(deletion, txn)),
                // A full store rejects notifications, because they are writes. The next waiter falls back to its watch.
                Err(failure) if failure.is_full() && deletion.notifies => deletion.notifies = false,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// The transaction that deletes an entry and, if necessary, notifies its successor.
    pub(super) fn deletion_txn(&self, deletion: Deletion<'_>) -> TxnRequest {
        let write = if deletion.notifies {
            Op::nested(self.delete_and_notify_txn(deletion))
        } else {
            Op::delete(deletion.name)
        };
        TxnRequest::if_same_entry(deletion.name, deletion.create_revision, write)
    }

    /// Deletes an entry and notifies its known successor. If that successor has changed, or an unknown waiter has
    /// joined, the transaction reads the head of the queue instead.
    fn delete_and_notify_txn(&self, deletion: Deletion<'_>) -> TxnRequest {
        let directory = self.directory(deletion.key);
        let delete = Op::delete(deletion.name);
        let delete_and_read =
            vec![delete.clone(), Op::read(RangeRequest::oldest(HEAD_READ_LIMIT, &directory))];
        let Some((next, later)) = deletion.successors.split_first() else {
            let no_successor = Compare::nothing_created_after(&directory, deletion.create_revision);
            return TxnRequest::conditional(vec![no_successor], vec![delete], delete_and_read);
        };
        // The last known successor gets a hint, which makes it read the queue and learn its own successors.
        let grant = if later.is_empty() { None } else { next.grant_notification(later) };
        let (condition, notification) = match grant {
            Some(grant) => (
                Compare::unmodified_entry(&next.name, next.create_revision),
                Op::set_value(&next.name, grant),
            ),
            None => (Compare::same_entry(&next.name, next.create_revision), Op::touch(&next.name)),
        };
        TxnRequest::conditional(vec![condition], vec![delete, notification], delete_and_read)
    }

    /// Returns whether a [`deletion_txn`](Store::deletion_txn) found its entry. If that transaction read the head of
    /// the queue, sends a hint to the waiter that depended on the deleted entry.
    pub(super) fn finish_deletion(&self, deletion: Deletion<'_>, txn: TxnResponse) -> bool {
        let Some(result) = txn.responses.into_iter().next() else { return false };
        let Some(nested) = result.txn else { return result.has_deleted() };
        let mut results = nested.responses.into_iter();
        let existed = results.next().is_some_and(|result| result.has_deleted());
        let queue = self.parse_queue(deletion.key, results.next());
        // A holder that is newer than the deleted entry has just been admitted. An older holder knows that it holds the
        // lock, but the waiter behind it may have lost the predecessor that would have notified it.
        let mut head = [queue.order.holders().first(), queue.order.waiters().first()].into_iter().flatten();
        let next =
            head.find(|next| next.uses_notifications() && next.create_revision > deletion.create_revision);
        if let Some(Entry { name, create_revision, .. }) = next {
            let hint = TxnRequest::if_same_entry(name, *create_revision, Op::touch(name));
            let connection = self.requests.clone();
            // If the hint fails, the waiter finds out later through its watch or a queue refresh.
            self.background.requests().spawn(async move { connection.send(&hint).await.map(drop) });
        }
        existed
    }
}
