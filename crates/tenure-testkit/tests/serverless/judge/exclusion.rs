//! Mutual exclusion (R1): two conflicting leases are never valid at the same time.

use tenure::engine::Mode;
use tenure_lab::judge::{What, exclusion};

use super::{Script, held_until_100, permits};

#[test]
fn exclusive_leases_must_not_overlap() {
    assert!(Script::new().lease(0, 1, 10, 0, 50).lease(1, 2, 11, 50, 90).passes(exclusion::check));
    held_until_100().lease(1, 2, 11, 99, 120).fails(exclusion::check, "client 0 was inside");
}

#[test]
fn a_lease_ends_at_its_loss_or_at_its_latest_deadline() {
    assert!(held_until_100().notified(0, 1, 40).lease(1, 2, 11, 41, 50).passes(exclusion::check));
    assert!(held_until_100().lease(1, 2, 11, 100, 110).passes(exclusion::check));
    assert!(!held_until_100().stated(0, 1, 60, 160).lease(1, 2, 11, 110, 120).passes(exclusion::check));
}

#[test]
fn readers_and_permits_fit_together_up_to_the_total() {
    let pair = |mode: Mode, other: Mode| {
        let mut script = Script::new();
        script.attempt(0, 1, mode, 0).acquired(0, 1, 10, 0, 100);
        script.attempt(1, 2, other, 1).acquired(1, 2, 11, 1, 100);
        script.passes(exclusion::check)
    };
    assert!(pair(Mode::Shared, Mode::Shared) && pair(permits(3), permits(2)));
    assert!(!pair(Mode::Shared, Mode::Exclusive) && !pair(permits(3), permits(3)));
    assert!(!pair(permits(3), Mode::Permits { take: 1, of: 6 }) && !pair(permits(1), Mode::Shared));
}

#[test]
fn a_conversion_has_no_gap() {
    let run = |other: Mode| {
        let mut script = held_until_100();
        script.event(0, 20, What::ConversionBegins { attempt: 3, lease: 1, mode: Mode::Shared });
        // Another client acquires and releases the lock before the conversion completes.
        script.attempt(1, 2, other, 21).acquired(1, 2, 12, 22, 100).released(1, 2, 30);
        script.acquired(0, 3, 11, 40, 100);
        script.passes(exclusion::check)
    };
    assert!(run(Mode::Shared) && !run(Mode::Exclusive));
}
