//! The arithmetic of a rate limit, which `docs/internals/rate-limits.md` explains. The Lua script and both SQL routines
//! repeat it, and one test compares all four.

use std::time::Duration;

use crate::contract::{RateReply, RateTake};

const NANOS_PER_MICRO: i64 = 1000;

/// What a store keeps for one name. Times are microseconds by the store's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RateState {
    /// When the latest grant falls due, which may be in the future.
    pub(crate) at: i64,
    /// The units that are in use at that time.
    pub(crate) used: i64,
    /// The nanoseconds that have been earned toward the next unit by then.
    pub(crate) carry: i64,
    /// When nothing remains in use. From then on, the state may be deleted.
    pub(crate) empty: i64,
}

/// A take as integers: the interval in nanoseconds, the burst, the cost, and the longest delay in microseconds.
pub(crate) fn numbers(take: &RateTake) -> [i64; 4] {
    let number = |value: u128| i64::try_from(value).unwrap_or(i64::MAX);
    [
        number(take.interval.as_nanos()),
        take.burst.into(),
        take.cost.into(),
        number(take.max_delay.as_micros()),
    ]
}

/// Reads a decision from two integers. The delay is in microseconds, and is negated for a denial, whose delay is never
/// zero.
pub(crate) fn reply(delay: i64, remaining: i64) -> RateReply {
    RateReply {
        is_granted: delay >= 0,
        delay: Duration::from_micros(delay.unsigned_abs()),
        remaining: u32::try_from(remaining).unwrap_or(0),
    }
}

/// Converts positive nanoseconds to microseconds, rounding up.
fn ceil_micros(nanos: i64) -> i64 {
    (nanos + NANOS_PER_MICRO - 1) / NANOS_PER_MICRO
}

impl RateState {
    /// Decides a take that has passed its check.
    pub(crate) fn take(&mut self, take: &RateTake, now: i64) -> RateReply {
        let [interval, burst, cost, max_delay] = numbers(take);
        // Time that was earned at a lower rate must not become several units at a higher one.
        let carry = self.carry.min(interval - 1);
        // This many units certainly reach `empty`, so more would only overflow.
        let missing = (self.used + cost - burst).min((self.empty - self.at) * NANOS_PER_MICRO / interval + 2);
        let due = if missing > 0 {
            self.empty.min(self.at + ceil_micros(missing * interval - carry))
        } else {
            self.at
        };
        let is_granted = due - now <= max_delay;

        let time = if is_granted { now.max(due) } else { now };
        if time < self.at {
            return reply(now - due, 0);
        }
        let (used, carry) = self.in_use_at(time, interval, carry);
        if !is_granted {
            return reply(now - due, burst - used);
        }
        let used = used + cost;
        *self = RateState { at: time, used, carry, empty: time + ceil_micros(used * interval - carry) };
        reply(time - now, burst - used)
    }

    /// Returns the units in use and the carry at a time that is not before `at`.
    fn in_use_at(&self, time: i64, interval: i64, carry: i64) -> (i64, i64) {
        if time >= self.empty {
            return (0, 0);
        }
        let earned = (time - self.at) * NANOS_PER_MICRO + carry;
        let used = self.used - earned / interval;
        if used > 0 { (used, earned % interval) } else { (0, 0) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn settings() -> impl Strategy<Value = (u64, u32)> {
        (1000..50_000_u64, 1..8_u32)
    }

    proptest! {
        /// Up to three settings share a name, as during a deployment.
        #[test]
        fn no_interval_has_more_than_its_bound(
            settings in prop::collection::vec(settings(), 1..=3),
            steps in prop::collection::vec((0..3_usize, 0..8_u32, 0..40_i64, 0..3_u64), 1..80),
        ) {
            let mut state = RateState::default();
            let mut now = 1_800_000_000_000_000;
            let mut grants = Vec::new();
            for (client, cost, pause, patience) in steps {
                now += pause;
                let (interval, burst) = settings[client % settings.len()];
                let max_delay = Duration::from_micros(patience * 100);
                let take = RateTake { interval: Duration::from_nanos(interval), burst, cost: cost % burst + 1, max_delay };
                let before = state;
                let reply = state.take(&take, now);
                let due = now + i64::try_from(reply.delay.as_micros()).unwrap();
                if reply.is_granted {
                    grants.push((due, take));
                } else {
                    prop_assert_eq!(state, before);
                    prop_assert!(reply.remaining < take.cost);
                    let try_at = |time| { before }.take(&RateTake { max_delay: Duration::ZERO, ..take }, time).is_granted;
                    prop_assert!(try_at(due) && !try_at(due - 1));
                }
            }
            for first in 0..grants.len() {
                let mut total = 0;
                let mut burst = 0;
                let mut interval = i64::MAX;
                for (due, take) in &grants[first..] {
                    total += i64::from(take.cost);
                    burst = burst.max(i64::from(take.burst));
                    interval = interval.min(numbers(take)[0]);
                    prop_assert!((total - burst) * interval <= (due - grants[first].0) * NANOS_PER_MICRO);
                }
            }
        }
    }
}
