//! Chooses ballots from estimates of the voters' clocks. The client's wall clock plays no part.

use std::sync::MutexGuard;

use super::protocol::AHEAD;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::engine::redis::lock::requests::micros;

/// Where a candidate ballot comes from. If two candidates would win equally many votes, the later variant is preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// It is one more than a ballot that a voter has seen.
    AfterLastSeen,
    /// It is the estimated time of a voter.
    Clock,
}

/// For each voter, how many microseconds its clock is ahead of the client's monotonic clock, or `None` before its
/// first reply.
#[derive(Debug)]
pub(super) struct Ballots(Mutex<Vec<Option<i128>>>);

impl Ballots {
    pub(super) fn new(voters: usize) -> Ballots {
        Ballots(Mutex::new(vec![None; voters]))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Option<i128>>> {
        self.0.lock()
    }

    /// Records a voter's clock, which was read between `asked` and `answered`. A delayed reply makes the clock look
    /// slow, so an earlier estimate is kept if it is consistent with this reading.
    pub(super) fn observe(&self, voter: usize, clock: u64, asked: Moment, answered: Moment) {
        let lowest = i128::from(clock) - micros_of(answered);
        let highest = i128::from(clock) - micros_of(asked);
        let known = &mut self.lock()[voter];
        *known = Some(match *known {
            Some(before) if (lowest..=highest).contains(&before) => before,
            _ => lowest,
        });
    }

    /// Returns the ballot that the most voters will accept. `last` has the greatest ballot that each voter has
    /// reported.
    ///
    /// The voters' clocks nearly always give a ballot that all of them accept, and give the later of two clients the
    /// greater ballot. A reported ballot is exceeded only if that wins more votes. A voter whose clock is far from
    /// the median contributes neither its clock nor its last ballot, because it would pull all ballots ahead until
    /// the slower voters accept none.
    pub(super) fn next(&self, now: Moment, last: &[Option<u64>]) -> u64 {
        let clock = |ahead: &Option<i128>| u64::try_from((*ahead)? + micros_of(now)).ok();
        let clocks: Vec<Option<u64>> = self.lock().iter().map(clock).collect();
        let accepting_voters = |ballot: u64| {
            let voters = clocks.iter().zip(last);
            voters
                .filter(|(clock, last)| {
                    clock.is_some_and(|clock| ballot <= clock + micros(AHEAD))
                        && last.is_none_or(|last| ballot > last)
                })
                .count()
        };
        let mut sorted: Vec<u64> = clocks.iter().flatten().copied().collect();
        sorted.sort_unstable();
        let is_near_median = |clock: &u64| clock.abs_diff(sorted[sorted.len() / 2]) <= micros(AHEAD);
        let by_clock = clocks
            .iter()
            .flatten()
            .filter(|clock| is_near_median(clock))
            .map(|clock| (*clock, Source::Clock));
        let seen = clocks.iter().zip(last).filter(|(clock, _)| clock.as_ref().is_some_and(is_near_median));
        let after_last = seen.filter_map(|(_, last)| Some((last.as_ref()? + 1, Source::AfterLastSeen)));
        let best = by_clock
            .chain(after_last)
            .max_by_key(|(ballot, source)| (accepting_voters(*ballot), *source, *ballot));
        // Before any reply, the ballot 1 is valid but too old for every voter. Zero is not a ballot.
        best.map_or(1, |(ballot, _)| ballot)
    }
}

fn micros_of(moment: Moment) -> i128 {
    i128::from(moment.as_nanos() / 1_000)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const NOW: u64 = 1_700_000_000_000_000;

    fn ballots(clocks: &[u64]) -> (Ballots, Moment) {
        let ballots = Ballots::new(clocks.len());
        let now = Moment::from_nanos(5_000_000_000);
        for (voter, clock) in clocks.iter().enumerate() {
            ballots.observe(voter, *clock, now, now);
        }
        (ballots, now)
    }

    #[test]
    fn the_clocks_of_the_voters_are_followed() {
        let (ballots, now) = ballots(&[NOW, NOW + 300, NOW - 20]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 300);
        assert_eq!(ballots.next(now + Duration::from_secs(1), &[None; 3]), NOW + 1_000_300);
    }

    #[test]
    fn one_clock_that_is_wrong_does_not_count() {
        let (ballots, now) = ballots(&[NOW + HOUR, NOW, NOW + 7]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 7);
        let (ballots, now) = self::ballots(&[NOW - HOUR, NOW, NOW + 7]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 7);
    }

    #[test]
    fn a_reported_ballot_is_exceeded() {
        let (ballots, now) = ballots(&[NOW, NOW, NOW]);
        assert_eq!(ballots.next(now, &[Some(NOW + 5_000), None, None]), NOW + 5_001);
        // One voter has seen a ballot that the others do not accept yet.
        let far = NOW + HOUR;
        assert_eq!(ballots.next(now, &[Some(far), Some(NOW + 9_000), None]), NOW + 9_001);
    }

    #[test]
    fn a_clock_that_is_far_ahead_does_not_pull_ballots_ahead() {
        // The first voter's clock is an hour ahead, and the last voter's is slightly slow.
        let (ballots, now) = ballots(&[NOW + HOUR, NOW, NOW - 3_000_000]);
        let seen = Some(NOW + 6_000_000);
        assert_eq!(ballots.next(now, &[seen, None, None]), NOW);
        assert_eq!(ballots.next(now, &[seen, Some(NOW + 5), None]), NOW + 6);
    }

    #[test]
    fn a_late_answer_does_not_slow_a_clock() {
        let (ballots, now) = ballots(&[NOW, NOW, NOW]);
        let later = now + Duration::from_secs(2);
        // The clock was read a second before the reply arrived.
        ballots.observe(0, NOW + 1_000_000, now, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW + 2_000_000);
        // A clock that was set back is followed.
        ballots.observe(0, NOW - HOUR, later, later);
        ballots.observe(1, NOW - HOUR, later, later);
        ballots.observe(2, NOW - HOUR, later, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW - HOUR);
    }
}
