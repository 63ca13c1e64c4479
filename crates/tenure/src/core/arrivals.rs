//! A list in order of arrival, from which any entry can leave without moving the others.

use std::collections::VecDeque;

/// An entry that leaves becomes a gap. The first slot is never a gap, and the gaps are closed when they outnumber the
/// entries, so their cost per removal is constant.
pub(super) struct Arrivals<T> {
    /// In order of their IDs.
    slots: VecDeque<(u64, Option<T>)>,
    len: usize,
}

impl<T> Default for Arrivals<T> {
    fn default() -> Arrivals<T> {
        Arrivals { slots: VecDeque::new(), len: 0 }
    }
}

impl<T> Arrivals<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends an entry. Its ID must be greater than all others.
    pub(super) fn push_back(&mut self, id: u64, entry: T) {
        self.slots.push_back((id, Some(entry)));
        self.len += 1;
    }

    pub(super) fn front_id(&self) -> Option<u64> {
        self.slots.front().map(|(id, _)| *id)
    }

    pub(super) fn front(&self) -> Option<&T> {
        self.slots.front()?.1.as_ref()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.slots.iter().filter(|(_, slot)| slot.is_some()).map(|(id, _)| *id)
    }

    pub(super) fn pop_front(&mut self) -> Option<T> {
        self.remove_at(0)
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        if self.front_id() == Some(id) {
            return self.pop_front();
        }
        let index = self.slots.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        self.remove_at(index)
    }

    fn remove_at(&mut self, index: usize) -> Option<T> {
        let entry = self.slots.get_mut(index)?.1.take()?;
        self.len -= 1;
        self.close_gaps();
        Some(entry)
    }

    fn close_gaps(&mut self) {
        while self.slots.pop_front_if(|(_, slot)| slot.is_none()).is_some() {}
        if self.slots.len() > 2 * self.len {
            self.slots.retain(|(_, slot)| slot.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_their_order_and_gaps_stay_bounded() {
        let mut arrivals = Arrivals::default();
        (0..100).for_each(|id| arrivals.push_back(id, id));
        for id in (1..100).filter(|id| id % 10 != 0) {
            assert_eq!(arrivals.remove(id), Some(id));
            assert_eq!(arrivals.remove(id), None);
            assert!(arrivals.slots.len() <= 2 * arrivals.len());
        }
        for id in [0, 20, 40, 60, 80] {
            arrivals.remove(id);
        }
        assert_eq!(arrivals.ids().collect::<Vec<_>>(), [10, 30, 50, 70, 90]);
        assert_eq!(arrivals.front_id(), Some(10));
        assert_eq!(std::iter::from_fn(|| arrivals.pop_front()).collect::<Vec<_>>(), [10, 30, 50, 70, 90]);
        assert!(arrivals.is_empty());
    }
}
