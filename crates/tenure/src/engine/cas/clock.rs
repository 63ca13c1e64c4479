//! Bounds the store's time from one reading of its clock.

use std::time::Duration;

use crate::base::time::Moment;

/// Two clocks that are each off by 1% drift apart by one part in this many (R1).
const DRIFT_DIVISOR: u32 = 50;

/// A time that the store reported between two moments of the client's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    pub(super) time: Duration,
    pub(super) sent: Moment,
    pub(super) received: Moment,
}

/// The present, by the client's clock and by the store's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub(super) local: Moment,
    /// The store's time is not before this.
    pub(super) earliest: Duration,
    /// The store's time is not after this.
    pub(super) latest: Duration,
    /// The client's wall clock, clamped to those bounds. It refines a clock that counts whole seconds, and is no worse
    /// than any other time within the bounds if the wall clock is wrong. It never decides that a lock has expired.
    pub(super) estimate: Duration,
}

impl ClockReading {
    pub(super) fn at(&self, local: Moment, wall_clock: Duration, tick: Duration) -> Now {
        let since_reply = local.since(self.received);
        let since_request = local.since(self.sent);
        let earliest = self.time + since_reply - since_reply / DRIFT_DIVISOR;
        let latest = self.time + tick + since_request + since_request / DRIFT_DIVISOR;
        Now { local, earliest, latest, estimate: wall_clock.max(earliest).min(latest) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bounds_allow_for_the_round_trip_the_tick_and_drift() {
        let seconds = Duration::from_secs;
        let moment = |count| Moment::default() + seconds(count);
        let reading = ClockReading { time: seconds(1000), sent: moment(0), received: moment(50) };
        let at = |wall_clock| reading.at(moment(100), seconds(wall_clock), seconds(1));
        assert_eq!((at(0).earliest, at(0).latest), (seconds(1049), seconds(1103)));
        assert_eq!([0, 1060, 9999].map(|wall_clock| at(wall_clock).estimate.as_secs()), [1049, 1060, 1103]);
    }
}
