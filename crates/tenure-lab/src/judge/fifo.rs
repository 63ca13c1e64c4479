//! Fairness (R8): an engine that guarantees FIFO order serves waiters in order of arrival.
//!
//! The check compares acquisitions, because the tasks of one client share an acquisition. An acquisition is earlier
//! than another if it learned its queue position before the other sent its acquire request. The later one must not be
//! notified of a grant while the earlier one waits, listens, and has refreshed its queue entry within three queue
//! refresh intervals.
//!
//! This holds in all modes: a reader does not overtake a writer, and a request for few permits does not overtake one
//! for many. Two compatible waiters may be notified in either order, but the earlier one must not keep waiting
//! afterwards.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner, drift};

use super::exclusion::fits;
use super::{Expectations, History, Violation, What};

#[derive(Clone, Copy, Debug)]
struct Acquisition {
    mode: Mode,
    requested_at: usize,
    queued_at: Option<usize>,
    /// When the client sent the last request whose reply confirmed the queue entry.
    refreshed: Moment,
    /// Whether the acquisition has been granted, or has stopped listening for its wakeup.
    may_be_overtaken: bool,
    /// Whether the acquisition has been granted. If so, further `Granted` events are renewals.
    granted: bool,
    /// A later, compatible acquisition that was notified first, and when. This acquisition must have been
    /// granted by then.
    notified_before: Option<(Owner, Moment)>,
}

/// Looks for an acquisition that was granted before an earlier one.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    if !expectations.fifo {
        return Ok(());
    }
    let mut keys: HashMap<&Key, HashMap<Owner, Acquisition>> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let Some(key) = &event.key else { continue };
        let acquisitions = keys.entry(key).or_default();
        match &event.what {
            What::ClaimBegins { owner, mode } => {
                acquisitions.entry(*owner).or_insert(Acquisition {
                    mode: *mode,
                    requested_at: at,
                    queued_at: None,
                    refreshed: event.at,
                    may_be_overtaken: false,
                    granted: false,
                    notified_before: None,
                });
            }
            What::Queued { owner, sent } => {
                let Some(acquisition) = acquisitions.get_mut(owner) else { continue };
                acquisition.queued_at.get_or_insert(at);
                acquisition.refreshed = acquisition.refreshed.max(*sent);
                if let Some((other, since)) = acquisition.notified_before.filter(|(_, since)| sent > since) {
                    let what = format!(
                        "{other} was granted {key:?} at {since:?}, and {owner}, which was queued first, still waits"
                    );
                    return Err(Violation::new(at, what));
                }
            }
            What::Granted { owner } => {
                if let Some(what) = find_overtaken(acquisitions, *owner, event.at, key, expectations) {
                    return Err(Violation::new(at, what));
                }
                if let Some(acquisition) = acquisitions.get_mut(owner) {
                    acquisition.may_be_overtaken = true;
                    acquisition.granted = true;
                }
            }
            What::Gone { owner } | What::GiveBegins { owner } | What::ClaimUnknown { owner, .. } => {
                acquisitions.remove(owner);
            }
            What::StoppedListening { owner } => {
                if let Some(acquisition) = acquisitions.get_mut(owner) {
                    acquisition.may_be_overtaken = true;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Describes the violation if this grant overtakes a conflicting waiter. Compatible earlier waiters are marked instead.
fn find_overtaken(
    acquisitions: &mut HashMap<Owner, Acquisition>,
    granted: Owner,
    now: Moment,
    key: &Key,
    expectations: &Expectations,
) -> Option<String> {
    let newcomer = acquisitions.get(&granted).filter(|acquisition| !acquisition.granted)?;
    // The store expires a queue entry by its own clock, which may run slightly faster than the history's.
    let entry_ttl = expectations.refresh * 3;
    let entry_ttl = entry_ttl.saturating_sub(drift(entry_ttl));
    let mode = newcomer.mode;
    let requested_at = newcomer.requested_at;
    let before = acquisitions.iter_mut().filter(|(owner, acquisition)| {
        let before = acquisition.queued_at.is_some_and(|queued| queued < requested_at);
        **owner != granted
            && before
            && !acquisition.may_be_overtaken
            && now < acquisition.refreshed + entry_ttl
    });
    for (owner, acquisition) in before {
        if fits(mode, [acquisition.mode]) {
            acquisition.notified_before.get_or_insert((granted, now));
            continue;
        }
        return Some(format!(
            "{granted} was granted {key:?} before {owner}, which was queued first and had refreshed its \
             queue entry at {:?}",
            acquisition.refreshed
        ));
    }
    None
}
