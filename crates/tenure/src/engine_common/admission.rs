//! Decides which waiters of a queue may hold the key. The functions are pure, so they can be tested exhaustively.
//!
//! One rule yields a mutex, a read-write lock that does not starve writers, and a FIFO semaphore. Each mode has a
//! weight, and a waiter is admitted when its weight fits within the capacity, together with the weights of all
//! holders and of all waiters ahead of it.

use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::base::time::refresh_interval;
use crate::contract::Mode;
use crate::contract::permits::other_total;

/// The capacity of a key that is not a semaphore. An exclusive holder takes all of it.
const LOCK_CAPACITY: u64 = u64::MAX / 2;

/// Added to a remaining TTL so that a waiter refreshes after the lock has expired, even though times are rounded down
/// to milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(2);

/// Returns a mode's weight, and the capacity against which it counts.
pub(crate) const fn weight(mode: Mode) -> (u64, u64) {
    match mode {
        Mode::Exclusive => (LOCK_CAPACITY, LOCK_CAPACITY),
        Mode::Shared => (1, LOCK_CAPACITY),
        Mode::Permits { take, of } => (take as u64, of as u64),
    }
}

/// Whether a mode fits together with all the modes `ahead` of it.
pub(crate) fn fits(ahead: impl IntoIterator<Item = Mode>, mode_to_add: Mode) -> bool {
    let (amount, total) = weight(mode_to_add);
    let taken = ahead.into_iter().fold(0u64, |sum, mode| sum.saturating_add(weight(mode).0));
    taken.saturating_add(amount) <= total
}

/// Returns how many waiters at the front of `waiting` are admitted, given the modes that are `held`.
///
/// Weights accumulate along the queue, so a waiter that does not fit blocks all behind it. The admitted waiters are
/// therefore always a prefix of the queue.
pub(crate) fn admitted(
    held: impl IntoIterator<Item = Mode>,
    waiting: impl IntoIterator<Item = Mode>,
) -> usize {
    let mut taken = held.into_iter().fold(0u64, |sum, mode| sum.saturating_add(weight(mode).0));
    let is_admitted = |mode: &Mode| {
        let (amount, total) = weight(*mode);
        taken = taken.saturating_add(amount);
        taken <= total
    };
    waiting.into_iter().take_while(is_admitted).count()
}

/// Rejects a mode that is incompatible with the mode in which the key is in use.
pub(crate) fn check(mode: Mode, in_use: Option<Mode>) -> Result<()> {
    let reject = |what: String| Err(Error::new(ErrorKind::Invalid, what).mode_conflict());
    match (mode, in_use) {
        (Mode::Permits { of, .. }, Some(Mode::Permits { of: stored, .. })) if of != stored => {
            Err(other_total(stored, of))
        }
        (Mode::Permits { .. }, Some(Mode::Exclusive | Mode::Shared)) => {
            reject("the key is in use as a lock, not as a semaphore".to_owned())
        }
        (Mode::Exclusive | Mode::Shared, Some(Mode::Permits { of, .. })) => {
            reject(format!("the key is in use as a semaphore with {of} permits, not as a lock"))
        }
        _ => Ok(()),
    }
}

/// Returns the mode in which a key is in use. A lock of `owner` itself does not count, because an owner may convert
/// its own lock.
pub(crate) fn in_use(all: impl IntoIterator<Item = (Owner, Mode)>, owner: Owner) -> Option<Mode> {
    let mut used = all.into_iter();
    used.find(|(user, mode)| *user != owner || matches!(mode, Mode::Permits { .. })).map(|(_, mode)| mode)
}

/// Returns how long a waiter may wait before it refreshes its entry. The first waiter also refreshes when the
/// earliest holder's TTL runs out.
pub(crate) fn ask_within(
    ahead: Option<usize>,
    remaining_ttls: impl IntoIterator<Item = Duration>,
    ttl: Duration,
) -> Duration {
    let recheck = refresh_interval(ttl);
    match (ahead, remaining_ttls.into_iter().min()) {
        (Some(0), Some(soonest)) => (soonest + EXPIRY_MARGIN).min(recheck),
        _ => recheck,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lock_mode() -> impl Strategy<Value = Mode> {
        prop_oneof![1 => Just(Mode::Exclusive), 3 => Just(Mode::Shared)]
    }

    fn modes() -> impl Strategy<Value = Vec<Mode>> {
        let locks = proptest::collection::vec(lock_mode(), 0..12);
        let permits = (1u32..8).prop_flat_map(|of| {
            proptest::collection::vec((1..=of).prop_map(move |take| Mode::Permits { take, of }), 0..12)
        });
        prop_oneof![locks, permits]
    }

    /// A reachable state of a queue: the owners arrived in order and none has left.
    fn arrived(all: &[Mode]) -> (Vec<Mode>, Vec<Mode>) {
        let inside = admitted([], all.iter().copied());
        (all[..inside].to_vec(), all[inside..].to_vec())
    }

    fn fit_together(held: &[Mode]) -> bool {
        let sum: u64 = held.iter().map(|mode| weight(*mode).0).sum();
        held.first().is_none_or(|mode| sum <= weight(*mode).1)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_release_admits_exactly_the_waiters_that_fit(
            all in modes(),
            leaving in proptest::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let (mut held, mut waiting) = arrived(&all);
            for leaver in leaving {
                if held.is_empty() { break; }
                held.remove(leaver.index(held.len()));
                let inside = admitted(held.iter().copied(), waiting.iter().copied());
                held.extend(waiting.drain(..inside));
                prop_assert!(fit_together(&held));
                if let Some(head) = waiting.first() {
                    prop_assert!(!fits(held.iter().copied(), *head), "the first waiter fits but was not admitted");
                }
            }
            prop_assert!(!held.is_empty() || waiting.is_empty(), "a free key has no waiters");
        }

        #[test]
        fn a_release_wakes_at_most_those_it_admits(all in modes()) {
            let (held, waiting) = arrived(&all);
            for leaver in 0..held.len() {
                let mut rest = held.clone();
                let freed = weight(rest.remove(leaver)).0;
                let woken = admitted(rest, waiting.iter().copied());
                let taken: u64 = waiting[..woken].iter().map(|mode| weight(*mode).0).sum();
                let spare = held.first().map_or(0, |mode| {
                    weight(*mode).1 - held.iter().map(|mode| weight(*mode).0).sum::<u64>()
                });
                prop_assert!(taken <= freed + spare);
            }
        }

        #[test]
        fn a_newcomer_never_passes_a_waiter(all in modes(), newcomer in lock_mode()) {
            let (held, waiting) = arrived(&all);
            let lock = all.iter().all(|mode| matches!(mode, Mode::Exclusive | Mode::Shared));
            if lock && !waiting.is_empty() {
                prop_assert!(!fits(held.iter().chain(&waiting).copied(), newcomer));
            }
        }
    }

    #[test]
    fn one_key_has_one_total_and_the_message_names_it() {
        let stored = Some(Mode::Permits { take: 1, of: 5 });
        let error = check(Mode::Permits { take: 1, of: 4 }, stored).unwrap_err();
        assert!(error.to_string().contains("total of 5 permits, not 4"), "{error}");
        assert!(check(Mode::Permits { take: 5, of: 5 }, stored).is_ok());
        assert!(check(Mode::Exclusive, stored).is_err());
        assert!(check(Mode::Permits { take: 1, of: 1 }, Some(Mode::Shared)).is_err());
        assert!(check(Mode::Shared, Some(Mode::Exclusive)).is_ok());
    }
}
