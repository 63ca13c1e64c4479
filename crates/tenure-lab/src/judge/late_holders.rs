//! Tells a late loss notification from two holders, in a history that was recorded in real time.
//!
//! [`exclusion`](super::exclusion) ends a lease with its validity, but a holder works until it is notified. That must
//! happen before the next conflicting grant, unless the holder's own pauses account for the difference.

use std::ops::Range;

use tenure::engine::Moment;

use super::leases::{Lease, leases};
use super::{Annotation, History, Violation, fits, loss_told};
use crate::stalls;

/// Returns the number of holders that were excused for outlasting their validity.
///
/// # Errors
/// The first holder that has no excuse.
pub fn check(history: &History) -> Result<usize, Violation> {
    let Some(last) = history.events().last() else { return Ok(0) };
    let stopped = |lease: &Lease| lease.told.into_iter().chain(lease.given_back).min().unwrap_or(last.at);
    let leases = leases(history);
    let mut excused = 0;
    for late in leases.iter().filter(|lease| stopped(lease) > lease.valid_until) {
        let delay =
            stalls::unexplained(late.valid_until, stopped(late), pauses(history, late.client, last.at));
        let unexplained = late.valid_until..late.valid_until + delay;
        let others = || leases.iter().filter(|other| other.key == late.key && other.id != late.id);
        for next in others().filter(|next| unexplained.contains(&next.acquired)) {
            let holders =
                others().filter(|other| other.acquired_at < next.acquired_at && other.end() > next.acquired);
            if !fits(next.mode, holders.chain([late]).map(|holder| holder.mode)) {
                let what = format!(
                    "two holders: lease {} of {:?} was granted at {:?}, but the holder of lease {} went on until \
                     {:?}, and no pause explains {delay:?} of its delay",
                    next.id,
                    next.key,
                    next.acquired,
                    late.id,
                    stopped(late),
                );
                return Err(Violation::new(next.acquired_at, what));
            }
        }
        excused += 1;
    }
    Ok(excused)
}

/// Returns the injected and the measured pauses of a client.
fn pauses(history: &History, holder: u32, end: Moment) -> Vec<Range<Moment>> {
    let injected = loss_told::pauses(history).into_iter().filter(|(client, ..)| *client == holder);
    let measured = history.annotations().iter().filter_map(|annotation| match *annotation {
        Annotation::Stalled { client, from, until } if client == holder => Some(from..until),
        _ => None,
    });
    injected.map(|(_, from, until)| from..until.unwrap_or(end)).chain(measured).collect()
}
