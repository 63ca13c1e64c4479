//! The reference model: who holds a key, who waits for it, and who must be admitted next.

use std::collections::VecDeque;

use tenure::Key;
use tenure::engine::{Busy, LockEntry, Mode};
use tenure_lab::judge::fits;
use tokio::time::Instant;

/// The expected state of one key.
pub(super) struct KeyModel {
    pub(super) key: Key,
    /// Whether its holders take permits.
    pub(super) permits: bool,
    pub(super) holders: Vec<Participant>,
    pub(super) waiting: VecDeque<Participant>,
    /// The greatest raw token so far.
    pub(super) last: u64,
    /// The participant that left most recently.
    pub(super) departed: Option<LockEntry>,
}

impl KeyModel {
    pub(super) fn participants(&self) -> impl Iterator<Item = &Participant> {
        self.holders.iter().chain(&self.waiting)
    }

    /// Returns whether a new request is granted immediately. It never overtakes a waiter.
    pub(super) fn grants_immediately(&self, mode: Mode) -> bool {
        fits(mode, self.participants().map(|participant| participant.lock_entry.mode))
    }

    /// Removes the waiters that can now be granted from the queue, and returns them in order.
    pub(super) fn admit(&mut self) -> Vec<Participant> {
        let mut admitted: Vec<Participant> = Vec::new();
        while let Some(head) = self.waiting.front()
            && fits(
                head.lock_entry.mode,
                self.holders.iter().chain(&admitted).map(|participant| participant.lock_entry.mode),
            )
        {
            admitted.extend(self.waiting.pop_front());
        }
        admitted
    }
}

/// A holder or a waiter.
pub(super) struct Participant {
    pub(super) lock_entry: LockEntry,
    pub(super) client: usize,
    pub(super) busy: Option<Busy>,
    /// The raw token, or 0 until it is known.
    pub(super) raw: u64,
    /// Whether it learned of its grant by a refresh.
    pub(super) granted_by_refresh: bool,
    /// The earliest and the latest time of its expiry, if the participant dies.
    pub(super) expiry: Option<(Instant, Instant)>,
}
