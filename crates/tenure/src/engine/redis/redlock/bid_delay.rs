//! Decides when a client that waits for a key bids next. It does no I/O.
//!
//! If all waiters bid as soon as they heard of a release, they would split the vote. Each therefore estimates how many
//! clients have waited longer, and delays its bid accordingly: by 0, 1, 3, 6, 10 or more *slots*. The gaps grow, so
//! that few waiters bid in vain during a long hold. The estimate starts at the number of earlier subscribers, and falls
//! by one with every release. The servers store no order, and a wrong estimate costs only a delay or a lost bid.
//!
//! A slot follows a client's own round trip, so a near client does not wait long enough for a distant one. A distant
//! client that was overtaken in its turn therefore *reserves* the next one. The voters announce the length of its slot
//! with the next release, and all other turns begin that much later. The length also identifies the reservation. Only
//! a turn that nobody had reserved counts as missed, so distant clients cannot starve the near ones either.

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
/// The longest time for which a free key waits for a client that has reserved it, and may have left since.
const MAX_RESERVED_PERIOD: Duration = Duration::from_secs(1);
/// How long the voters keep a reservation. Its client repeats it after half of that.
pub(super) const RESERVATION_TTL: Duration = Duration::from_secs(10);

/// Returns when the turns of the other clients begin after a release.
pub(super) fn end_of_reservation(released_at: Moment, period: Duration) -> Moment {
    released_at + period.min(MAX_RESERVED_PERIOD)
}

/// When one client bids next for one key.
pub(super) struct BidDelay {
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
    /// When this client learned of the last release, plus the period that another client had reserved.
    released_at: Option<Moment>,
    /// When to bid, if there is a reason to bid before the next poll.
    due: Option<Moment>,
    standing: Standing,
}

/// How close a waiter is to reserving a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// Its turn has not come yet.
    Behind,
    /// Its turn has come, and it has not bid since.
    First,
    /// It has bid since. If the key is held, it was overtaken.
    Bidding,
    /// It has sent a reservation, which no release has used up yet.
    Reserved { period: Duration, at: Moment },
}

/// A release, and the voters that have announced it.
struct Release {
    ballot: u64,
    voters: Vec<usize>,
    /// The longest reservation that they have announced.
    reserved: Duration,
}

impl BidDelay {
    pub(super) fn new(voters: usize) -> BidDelay {
        BidDelay {
            majority: voters / 2 + 1,
            subscribed: vec![false; voters],
            releases: VecDeque::new(),
            ahead: usize::MAX,
            round_trip: Duration::ZERO,
            splits: 0,
            released_at: None,
            due: None,
            standing: Standing::Behind,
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
        if self.standing == Standing::First {
            self.standing = Standing::Bidding;
        }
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

    /// Records that a bid found the key held. Returns the period to reserve, if this client should send a reservation.
    pub(super) fn reserve(&mut self, now: Moment) -> Option<Duration> {
        let period = match self.standing {
            // A client that can bid within the shortest slot did not lose because of its distance.
            Standing::Bidding if self.slot() > MIN_SLOT => self.slot(),
            Standing::Reserved { period, at } if now.since(at) >= RESERVATION_TTL / 2 => period,
            _ => return None,
        };
        self.standing = Standing::Reserved { period, at: now };
        Some(period)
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
        self.standing = Standing::Behind;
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
                if let Some(reserved) = self.count_hint(voter, ballot, Duration::ZERO) {
                    self.advance(waiters, reserved, now);
                }
            }
            Notice::Reserved { ballot, waiters, period } => {
                if let Some(reserved) = self.count_hint(voter, ballot, period) {
                    self.advance(waiters, reserved, now);
                }
            }
        }
    }

    /// Handles a release that a majority has announced.
    fn advance(&mut self, waiters: usize, reserved: Duration, now: Moment) {
        let is_own = matches!(self.standing, Standing::Reserved { period, .. } if period == reserved);
        self.splits = 0;
        self.released_at = Some(if is_own { now } else { end_of_reservation(now, reserved) });
        self.schedule(waiters, now);
        self.standing = match self.standing {
            Standing::Behind if self.ahead == 0 && reserved.is_zero() => Standing::First,
            // The release has used up this client's reservation, or a longer one that won against it.
            Standing::Reserved { period, .. } if reserved >= period => Standing::First,
            unchanged => unchanged,
        };
        self.ahead = self.ahead.saturating_sub(1);
    }

    /// Schedules the next bid. `waiters` includes this client.
    fn schedule(&mut self, waiters: usize, now: Moment) {
        self.ahead = self.ahead.min(waiters.saturating_sub(1));
        // Without another waiter, the client that made a reservation has left.
        let start = self.released_at.filter(|_| waiters > 1).map_or(now, |at| at.max(now));
        self.bid_after(self.ahead, start);
    }

    fn bid_after(&mut self, others: usize, start: Moment) {
        let others = u32::from(u16::try_from(others).unwrap_or(u16::MAX));
        self.due = Some(start + (self.slot() * (others * (others + 1) / 2)).min(MAX_DELAY));
    }

    /// Counts a voter's hint. Returns the reserved period once per release, when a majority has announced it. An
    /// earlier bid would find the key still held on some of the voters that it needs.
    fn count_hint(&mut self, voter: usize, ballot: u64, reserved: Duration) -> Option<Duration> {
        let index = self.releases.iter().position(|release| release.ballot == ballot).unwrap_or_else(|| {
            if self.releases.len() == REMEMBERED_RELEASES {
                self.releases.pop_front();
            }
            self.releases.push_back(Release { ballot, voters: Vec::new(), reserved });
            self.releases.len() - 1
        });
        let release = &mut self.releases[index];
        if release.voters.contains(&voter) {
            return None;
        }
        release.voters.push(voter);
        release.reserved = release.reserved.max(reserved);
        (release.voters.len() == self.majority).then_some(release.reserved)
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
    fn third() -> BidDelay {
        let mut bid_delay = BidDelay::new(3);
        for voter in 0..3 {
            bid_delay.hear(voter, Notice::Subscribed { waiters: 3 }, NOW);
        }
        assert_eq!(bid_delay.due(), Some(NOW + MIN_SLOT * 3), "a release may have been missed");
        bid_delay.begin_bid();
        bid_delay
    }

    fn announce(bid_delay: &mut BidDelay, voters: &[usize], ballot: u64, waiters: usize) -> Option<Moment> {
        bid_delay.begin_bid();
        for voter in voters {
            bid_delay.hear(*voter, Notice::Released { ballot, waiters }, NOW);
        }
        bid_delay.due()
    }

    #[test]
    fn each_release_moves_a_waiter_forward() {
        let mut bid_delay = third();
        for (ballot, slots) in [(1, 3), (2, 1), (3, 0), (4, 0)] {
            assert_eq!(announce(&mut bid_delay, &[0, 1, 2], ballot, 9), Some(NOW + MIN_SLOT * slots));
        }
    }

    #[test]
    fn waiters_that_have_left_cause_no_delay() {
        assert_eq!(announce(&mut third(), &[0, 1], 1, 1), Some(NOW));
    }

    #[test]
    fn a_release_counts_once_and_only_with_a_majority() {
        let mut bid_delay = third();
        assert_eq!(announce(&mut bid_delay, &[0, 0], 1, 3), None);
        assert_eq!(announce(&mut bid_delay, &[0], 2, 3), None);
        assert!(announce(&mut bid_delay, &[1], 1, 3).is_some());
        assert_eq!(announce(&mut bid_delay, &[2], 1, 3), None);
    }

    #[test]
    fn a_reservation_delays_other_clients_once_and_within_a_bound() {
        let mut bid_delay = third();
        bid_delay.hear(0, Notice::Reserved { ballot: 1, waiters: 3, period: MAX_DELAY }, NOW);
        assert_eq!(announce(&mut bid_delay, &[1], 1, 3), Some(NOW + MAX_RESERVED_PERIOD + MIN_SLOT * 3));
        assert_eq!(announce(&mut bid_delay, &[0, 1], 2, 3), Some(NOW + MIN_SLOT));
    }

    #[test]
    fn only_a_distant_client_that_was_overtaken_reserves() {
        let mut bid_delay = third();
        bid_delay.set_round_trip(MIN_SLOT * 10);
        for ballot in 1..=3 {
            announce(&mut bid_delay, &[0, 1], ballot, 3);
            assert_eq!(bid_delay.reserve(NOW), None, "it has not bid in its turn");
        }
        bid_delay.begin_bid();
        bid_delay.set_round_trip(MIN_SLOT / 10);
        assert_eq!(bid_delay.reserve(NOW), None);
        bid_delay.set_round_trip(MIN_SLOT * 10);
        let period = bid_delay.reserve(NOW).unwrap();
        assert_eq!(bid_delay.reserve(NOW), None);
        assert_eq!(bid_delay.reserve(NOW + RESERVATION_TTL / 2), Some(period));
        bid_delay.hear(0, Notice::Reserved { ballot: 4, waiters: 3, period }, NOW);
        assert_eq!(announce(&mut bid_delay, &[1], 4, 3), Some(NOW));
    }

    #[test]
    fn split_votes_are_retried_early_only_a_few_times() {
        let mut bid_delay = third();
        let first_timeout = bid_delay.begin_bid();
        for split in 1..100 {
            bid_delay.vote_was_split(NOW, |longest| longest);
            assert_eq!(bid_delay.due().is_some(), split <= MAX_EARLY_RETRIES);
            assert!(bid_delay.begin_bid() > first_timeout);
        }
    }
}
