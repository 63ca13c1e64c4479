//! Decides when a client that waits for a key bids next. It does no I/O.
//!
//! If all waiters bid as soon as they heard of a release, they would split the vote. Each therefore estimates how many
//! clients have waited longer, and delays its bid accordingly: by 0, 1, 3, 6, 10 or more *slots*. The gaps grow, so
//! that few waiters bid in vain during a long hold. The estimate starts at the number of earlier subscribers, and falls
//! by one with every release. The servers store no order, and a wrong estimate costs only a delay or a lost bid.

use std::collections::VecDeque;
use std::time::Duration;

use super::protocol::Notice;
use crate::base::time::Moment;

/// The shortest slot. It covers the scheduling delays of the client whose turn comes first.
const MIN_SLOT: Duration = Duration::from_millis(5);
/// The longest delay. A poll comes much earlier, unless further releases follow.
const MAX_DELAY: Duration = Duration::from_secs(60);
/// How many split votes in a row are retried before the next poll.
const MAX_EARLY_RETRIES: u32 = 3;
/// How often the wait for the remaining voters doubles. The vote's own deadline comes earlier.
const MAX_DOUBLINGS: u32 = 16;
/// How many releases are remembered, because the voters' hints of one release arrive at different times.
const REMEMBERED_RELEASES: usize = 16;

/// One client's turn for one key.
pub(super) struct Turn {
    majority: usize,
    /// Whether each voter has confirmed the subscription.
    subscribed: Vec<bool>,
    /// The latest releases, oldest first.
    releases: VecDeque<Release>,
    /// The estimated number of clients that bid before this one after the next release.
    ahead: usize,
    /// How long a majority took to reply to this client's last bid.
    round_trip: Duration,
    /// The number of split votes since the last release.
    splits: u32,
    /// When this client learned of the last release.
    released_at: Option<Moment>,
    /// When to bid, if there is a reason to bid before the next poll.
    due: Option<Moment>,
}

/// A release, and the voters that have announced it.
struct Release {
    ballot: u64,
    voters: Vec<usize>,
}

impl Turn {
    pub(super) fn new(voters: usize) -> Turn {
        Turn {
            majority: voters / 2 + 1,
            subscribed: vec![false; voters],
            releases: VecDeque::new(),
            ahead: usize::MAX,
            round_trip: Duration::ZERO,
            splits: 0,
            released_at: None,
            due: None,
        }
    }

    pub(super) fn due(&self) -> Option<Moment> {
        self.due
    }

    /// Whether enough voters send hints for a release to be noticed.
    pub(super) fn is_listening(&self) -> bool {
        self.subscribed.iter().filter(|subscribed| **subscribed).count() >= self.majority
    }

    /// Records that a bid is about to be sent. It covers every release that was announced before.
    ///
    /// Returns how long its vote, if it is split, waits for the voters that have not replied. That doubles with every
    /// split, so a slow voter is heard in the end.
    pub(super) fn begin_bid(&mut self) -> Duration {
        self.due = None;
        self.slot() * 2 * 2_u32.pow(self.splits.min(MAX_DOUBLINGS))
    }

    pub(super) fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    /// Records a split vote. Its bidders undo their bids without a hint, so each retries after a random delay.
    pub(super) fn vote_was_split(&mut self, now: Moment, jitter: impl FnOnce(Duration) -> Duration) {
        self.splits = self.splits.saturating_add(1);
        if self.is_listening() && self.splits <= MAX_EARLY_RETRIES {
            self.due.get_or_insert(now + jitter(self.slot() * self.splits));
        }
    }

    /// Lets the `waiters` that heard of this client's own release bid first.
    pub(super) fn give_way(&mut self, waiters: usize, released_at: Moment) {
        self.released_at = Some(released_at);
        self.bid_after(waiters, released_at);
    }

    /// Returns the age of the last release, if this client's turn after it is still to come.
    pub(super) fn pending_for(&self, now: Moment) -> Option<Duration> {
        let released_at = self.released_at?;
        (self.due? > now).then(|| now.since(released_at))
    }

    /// Makes this client the last, because it was granted the key while more of its tasks wait.
    pub(super) fn go_last(&mut self) {
        self.ahead = usize::MAX;
    }

    /// Handles a voter's notice.
    pub(super) fn hear(&mut self, voter: usize, notice: Notice, now: Moment) {
        match notice {
            Notice::Subscribed { waiters } => {
                let was_listening = self.is_listening();
                self.subscribed[voter] = true;
                // The key may have been released between the last bid and the subscription.
                if !was_listening && self.is_listening() {
                    self.schedule(waiters, now);
                }
            }
            Notice::Unsubscribed => self.subscribed[voter] = false,
            Notice::Released { ballot, waiters } => {
                if self.completes_majority(voter, ballot) {
                    self.splits = 0;
                    self.released_at = Some(now);
                    self.schedule(waiters, now);
                    self.ahead = self.ahead.saturating_sub(1);
                }
            }
        }
    }

    /// Schedules the next bid. `waiters` includes this client.
    fn schedule(&mut self, waiters: usize, now: Moment) {
        self.ahead = self.ahead.min(waiters.saturating_sub(1));
        self.bid_after(self.ahead, now);
    }

    fn bid_after(&mut self, others: usize, start: Moment) {
        let others = u32::from(u16::try_from(others).unwrap_or(u16::MAX));
        self.due = Some(start + (self.slot() * (others * (others + 1) / 2)).min(MAX_DELAY));
    }

    /// Counts a voter's hint. Returns true once per release, when a majority has announced it. An earlier bid would
    /// find the key still held on some of the voters that it needs.
    fn completes_majority(&mut self, voter: usize, ballot: u64) -> bool {
        let index = self.releases.iter().position(|release| release.ballot == ballot).unwrap_or_else(|| {
            if self.releases.len() == REMEMBERED_RELEASES {
                self.releases.pop_front();
            }
            self.releases.push_back(Release { ballot, voters: Vec::new() });
            self.releases.len() - 1
        });
        let voters = &mut self.releases[index].voters;
        if voters.contains(&voter) {
            return false;
        }
        voters.push(voter);
        voters.len() == self.majority
    }

    /// Returns the time in which the client ahead can hear of a release and complete its bid.
    fn slot(&self) -> Duration {
        MIN_SLOT.max(self.round_trip * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Moment = Moment::from_nanos(1_000_000_000);

    /// Returns the turn of a client that was the third to subscribe to three voters.
    fn third() -> Turn {
        let mut turn = Turn::new(3);
        for voter in 0..3 {
            turn.hear(voter, Notice::Subscribed { waiters: 3 }, NOW);
        }
        assert_eq!(turn.due(), Some(NOW + MIN_SLOT * 3), "a release may have been missed");
        turn.begin_bid();
        turn
    }

    fn announce(turn: &mut Turn, voters: &[usize], ballot: u64, waiters: usize) -> Option<Moment> {
        turn.begin_bid();
        for voter in voters {
            turn.hear(*voter, Notice::Released { ballot, waiters }, NOW);
        }
        turn.due()
    }

    #[test]
    fn each_release_moves_a_waiter_forward() {
        let mut turn = third();
        for (ballot, slots) in [(1, 3), (2, 1), (3, 0), (4, 0)] {
            assert_eq!(announce(&mut turn, &[0, 1, 2], ballot, 9), Some(NOW + MIN_SLOT * slots));
        }
    }

    #[test]
    fn waiters_that_have_left_cause_no_delay() {
        assert_eq!(announce(&mut third(), &[0, 1], 1, 1), Some(NOW));
    }

    #[test]
    fn a_release_counts_once_and_only_with_a_majority() {
        let mut turn = third();
        assert_eq!(announce(&mut turn, &[0, 0], 1, 3), None);
        assert_eq!(announce(&mut turn, &[0], 2, 3), None);
        assert!(announce(&mut turn, &[1], 1, 3).is_some());
        assert_eq!(announce(&mut turn, &[2], 1, 3), None);
    }

    #[test]
    fn split_votes_are_retried_early_only_a_few_times() {
        let mut turn = third();
        let first_timeout = turn.begin_bid();
        for split in 1..100 {
            turn.vote_was_split(NOW, |longest| longest);
            assert_eq!(turn.due().is_some(), split <= MAX_EARLY_RETRIES);
            assert!(turn.begin_bid() > first_timeout);
        }
    }
}
