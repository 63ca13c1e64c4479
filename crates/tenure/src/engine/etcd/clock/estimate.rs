//! Estimates a member's clock from replies that have only whole seconds. This module performs no I/O.
//!
//! An estimate is an *offset*: the member's Unix time minus the client's monotonic time.

use std::time::Duration;

use super::{RESOLUTION, Reading};
use crate::base::time::Moment;

/// How long an estimate counts as precise. Clocks that differ by 100 ppm drift apart by 60 ms in this time.
const PRECISE_FOR: Duration = Duration::from_secs(600);
/// A larger correction means that the clock was stepped, or that it is another member's.
const MAX_PRECISE_CORRECTION: Duration = Duration::from_millis(100);

/// One reply. At some moment between `sent` and `received`, the member's clock was in the second that begins at `date`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) date: Duration,
    pub(super) sent: Moment,
    pub(super) received: Moment,
}

impl Sample {
    fn min_offset(self) -> Duration {
        self.date.saturating_sub(as_duration(self.received))
    }

    fn max_offset(self) -> Duration {
        (self.date + RESOLUTION).saturating_sub(as_duration(self.sent))
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate {
    offset: Duration,
    precise_until: Option<Moment>,
}

impl Estimate {
    /// The approximate estimate that one reply allows.
    pub(super) fn from_sample(sample: Sample) -> Estimate {
        Estimate { offset: (sample.min_offset() + sample.max_offset()) / 2, precise_until: None }
    }

    /// The precise estimate from two consecutive replies with different dates.
    pub(super) fn from_change(before: Sample, after: Sample) -> Estimate {
        // If the clock was stepped between the replies, only the second one is valid.
        let max_offset = before.max_offset().clamp(after.min_offset(), after.max_offset());
        let offset = (after.min_offset() + max_offset) / 2;
        let is_consistent = before.max_offset() >= after.min_offset() && after.date > before.date;
        Estimate { offset, precise_until: is_consistent.then_some(after.received + PRECISE_FOR) }
    }

    /// Changes the estimate as little as a new reply requires, so that a client's own readings stay consistent.
    pub(super) fn corrected_by(self, sample: Sample) -> Estimate {
        let offset = self.offset.clamp(sample.min_offset(), sample.max_offset());
        if offset.abs_diff(self.offset) > MAX_PRECISE_CORRECTION {
            return Estimate::from_sample(sample);
        }
        Estimate { offset, ..self }
    }

    pub(super) fn reading(self, now: Moment) -> Reading {
        let is_precise = self.precise_until.is_some_and(|until| now < until);
        Reading { unix: self.offset + as_duration(now), is_precise }
    }
}

fn as_duration(moment: Moment) -> Duration {
    Duration::from_nanos(moment.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH_MS: u64 = 1_800_000_000_000;

    fn moment(millis: u64) -> Moment {
        Moment::from_nanos(millis * 1_000_000)
    }

    /// The reply to a request that is sent at `sent_ms` and takes 2 ms, from a clock with this offset.
    fn sample(offset_ms: u64, sent_ms: u64) -> Sample {
        let date = Duration::from_secs((offset_ms + sent_ms + 1) / 1000);
        Sample { date, sent: moment(sent_ms), received: moment(sent_ms + 2) }
    }

    fn error_ms(estimate: Estimate, offset_ms: u64) -> u128 {
        estimate.reading(moment(0)).unix.abs_diff(Duration::from_millis(offset_ms)).as_millis()
    }

    fn precise(offset_ms: u64) -> Estimate {
        let samples: Vec<Sample> = (0..60).map(|number| sample(offset_ms, 5000 + number * 20)).collect();
        let change = samples.windows(2).find(|pair| pair[0].date != pair[1].date).unwrap();
        Estimate::from_change(change[0], change[1])
    }

    #[test]
    fn one_reply_gives_half_a_second_and_a_change_of_second_half_the_poll_interval() {
        for offset in EPOCH_MS..EPOCH_MS + 1000 {
            assert!(error_ms(Estimate::from_sample(sample(offset, 5000)), offset) <= 501, "{offset}");
            let estimate = precise(offset);
            assert!(error_ms(estimate, offset) <= 11, "{offset}");
            for sent in (7000..8000).step_by(7) {
                let checked = estimate.corrected_by(sample(offset, sent));
                assert!(error_ms(checked, offset) <= 11 && checked.reading(moment(sent)).is_precise);
            }
            assert!(!estimate.reading(moment(7000) + PRECISE_FOR).is_precise);
        }
    }

    #[test]
    fn a_step_of_the_clock_is_followed_and_ends_the_precision() {
        for stepped in [EPOCH_MS + 3_600_000, EPOCH_MS - 3_600_000, EPOCH_MS + 2000, EPOCH_MS - 2000] {
            let checked = precise(EPOCH_MS).corrected_by(sample(stepped, 9000));
            let changed = Estimate::from_change(sample(EPOCH_MS, 9000), sample(stepped, 9020));
            for estimate in [checked, changed] {
                assert!(error_ms(estimate, stepped) <= 1002, "{stepped}");
                assert!(!estimate.reading(moment(9100)).is_precise, "{stepped}");
            }
        }
    }
}
