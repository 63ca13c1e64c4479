//! The queue of a lock, as one read returned it.

use super::client::proto::RangeResponse;
use super::names::{Entry, split};
use crate::base::key::Owner;
use crate::engine_common::batch::Blocker;
use crate::engine_common::ordered::{Ordered, Position};

/// The holders and waiters of a key, ordered by create revision. A read with a limit returns only the oldest.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) order: Ordered<Entry>,
    /// The number of entries beyond the read's limit. It is unknown if the directory also contains other keys.
    unread: Option<usize>,
    /// The store's revision at the time of the read.
    pub(super) revision: i64,
}

impl Queue {
    /// Parses a read of `directory`. Ignores foreign keys, and entries in subdirectories, which belong to other locks.
    pub(super) fn parse(directory: &[u8], response: RangeResponse) -> Queue {
        let returned = response.kvs.len();
        let total = usize::try_from(response.count).unwrap_or(0);
        let is_direct_child = |entry: &Entry| split(&entry.name).0.len() == directory.len();
        let mut entries: Vec<Entry> =
            response.kvs.into_iter().filter_map(Entry::parse).filter(is_direct_child).collect();
        entries.sort_by_key(|entry| entry.create_revision);
        let revision = response.header.map_or(0, |header| header.revision);
        let unread = if !response.more {
            Some(0)
        } else if returned == entries.len() {
            total.checked_sub(returned)
        } else {
            None
        };
        Queue { order: Ordered::new(entries, |entry| entry.mode), unread, revision }
    }

    pub(super) fn index_of(&self, name: &[u8]) -> Option<usize> {
        self.order.entries.iter().position(|entry| entry.name == name)
    }

    pub(super) fn position(&self, name: &[u8]) -> Position {
        self.order.position(self.index_of(name))
    }

    /// The position of an entry that was created by the transaction that read the queue. If the read's limit cut the
    /// entry off, it is the last one.
    pub(super) fn position_of_newest(&self, name: &[u8]) -> Position {
        let waiters = self.order.waiters().len();
        match (self.position(name), self.unread) {
            (Position::Gone, Some(unread @ 1..)) if waiters > 0 => {
                Position::Waits(waiters.saturating_add(unread - 1))
            }
            (position, _) => position,
        }
    }

    /// The entries ahead of `name`, or all entries if the read did not return `name`.
    pub(super) fn predecessors(&self, name: &[u8]) -> &[Entry] {
        self.order.predecessors(self.index_of(name))
    }

    pub(super) fn create_revision(&self, name: &[u8]) -> Option<i64> {
        Some(self.order.entries[self.index_of(name)?].create_revision)
    }

    /// The entry of an owner. The read must have included values, because most entries keep their owner there.
    pub(super) fn entry_of(&self, owner: Owner) -> Option<&Entry> {
        self.order.entries.iter().find(|entry| entry.owner == Some(owner))
    }

    /// Describes what blocks a request that has `ahead` waiters before it, or that is not queued.
    pub(super) fn blocker(&self, ahead: Option<usize>) -> Blocker {
        let holder = self.order.entries.first().and_then(Entry::host).map(str::to_owned);
        Blocker { ahead, ends_in: None, holder }
    }
}

#[cfg(test)]
mod tests {
    use super::super::client::proto::KeyValue;
    use super::super::names::unique_name;
    use super::*;
    use crate::contract::Mode;

    fn queue(modes: &[Mode]) -> (Queue, Vec<Vec<u8>>) {
        let name = |(at, mode): (usize, &Mode)| {
            unique_name(b"k/", 5, Owner::from_id(9 - at as u128), *mode, 1, "1@h")
        };
        let names: Vec<_> = modes.iter().enumerate().map(name).collect();
        let stored =
            |(key, create_revision)| KeyValue { key, create_revision, lease: 5, ..KeyValue::default() };
        let mut kvs: Vec<KeyValue> = names.iter().cloned().zip(3..).map(stored).collect();
        // etcd returns keys in the order of their names.
        kvs.sort_by(|one, other| one.key.cmp(&other.key));
        let nested = unique_name(b"k/longer/", 5, Owner::from_id(1), Mode::Exclusive, 1, "1@h");
        kvs.push(stored((nested, 1)));
        (Queue::parse(b"k/", RangeResponse { kvs, ..RangeResponse::default() }), names)
    }

    #[test]
    fn the_oldest_entry_holds_and_subdirectories_are_ignored() {
        let (queue, names) = queue(&[Mode::Exclusive, Mode::Exclusive, Mode::Shared]);
        let positions: Vec<_> = names.iter().map(|name| queue.position(name)).collect();
        assert_eq!(positions, [Position::Holds, Position::Waits(0), Position::Waits(1)]);
        assert_eq!((queue.order.holders().len(), queue.order.waiters().len()), (1, 2));
        assert_eq!(queue.predecessors(&names[1]).len(), 1);
        assert_eq!(queue.position(b"k/5.x"), Position::Gone);
    }
}
