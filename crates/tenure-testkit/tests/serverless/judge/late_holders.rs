//! Only its own pause excuses a holder that is notified after the next conflicting grant.

use tenure::engine::Mode;
use tenure_lab::judge::{Annotation, What, late_holders, saved};

use super::{Script, held_until_100, ms, permits};

/// Each stall has a client, a start and an end. The history is saved and loaded, like that of a worker.
fn excused(script: &Script, stalls: &[(u32, u64, u64)]) -> Option<usize> {
    let stalls = stalls.iter().map(|&(client, from, until)| Annotation::Stalled {
        client,
        from: ms(from),
        until: ms(until),
    });
    let history = saved::read_stream(saved::lines(&script.history().annotated(stalls))).unwrap();
    late_holders::check(&history).ok()
}

#[test]
fn a_late_holder_must_stop_before_the_next_grant() {
    let excused = |script: &mut Script| excused(script.lease(1, 2, 11, 120, 130), &[]);
    assert_eq!(excused(held_until_100().notified(0, 1, 99)), Some(0));
    assert_eq!(excused(held_until_100().notified(0, 1, 119)), Some(1));
    assert_eq!(excused(held_until_100().notified(0, 1, 121)), None);
    assert_eq!(excused(held_until_100().released(0, 1, 121)), None);
    assert_eq!(excused(&mut held_until_100()), None);
    assert_eq!(excused(Script::new().acquired(0, 1, 10, 140, 100).notified(0, 1, 140)), None);
    assert_eq!(excused(held_until_100().event(0, 50, What::Died)), Some(1));
}

#[test]
fn a_pause_excuses_only_its_own_holder_and_its_own_length() {
    let mut script = held_until_100();
    script.lease(1, 2, 11, 120, 130).notified(0, 1, 900);
    assert_eq!(excused(&script, &[(0, 100, 500), (0, 505, 895)]), Some(1));
    assert_eq!(excused(&script, &[(1, 100, 900)]), None);
    assert_eq!(excused(&script, &[(0, 100, 500), (0, 900, 2000)]), None);
    script.event(0, 90, What::StandsStill);
    assert_eq!(excused(script.clone().event(0, 890, What::GoesOn), &[]), Some(1));
    assert_eq!(excused(script.event(0, 500, What::GoesOn), &[(0, 90, 500)]), None);
}

#[test]
fn only_a_conflicting_grant_counts() {
    for (modes, expected) in [
        ([Mode::Shared; 3], Some(1)),
        ([permits(2), permits(2), permits(1)], Some(1)),
        ([permits(2); 3], None),
    ] {
        let mut script = Script::new();
        script.attempt(0, 1, modes[0], 0).acquired(0, 1, 10, 0, 100).notified(0, 1, 200);
        script.attempt(1, 2, modes[1], 10).acquired(1, 2, 11, 10, 900);
        script.attempt(2, 3, modes[2], 120).acquired(2, 3, 12, 120, 900);
        assert_eq!(excused(&script, &[]), expected, "{modes:?}");
    }
}
