//! Liveness (R7, R13): every attempt ends, and it ends within a time bound if no fault is active.

use tenure::engine::Mode;
use tenure_lab::judge::{Outcome, What, served};

use super::{Script, permits};

#[test]
fn every_attempt_ends_unless_its_client_died() {
    let mut script = Script::new();
    script.attempt(0, 1, Mode::Exclusive, 0);
    assert!(!script.passes(served::check));
    assert!(script.clone().event(0, 5, What::Died).passes(served::check));
    script.event(0, 9, What::AcquireEnds { attempt: 1, outcome: Outcome::Cancelled });
    assert!(script.passes(served::check));
}

#[test]
fn without_faults_no_attempt_may_fail_or_starve() {
    let run = |calm: bool, outcome: Outcome, at: u64| {
        let mut script = Script::new();
        if calm {
            script.event(9, 0, What::Calm);
        }
        script.attempt(0, 1, Mode::Exclusive, 1).event(0, at, What::AcquireEnds { attempt: 1, outcome });
        script.passes(served::check)
    };
    let unknown = || Outcome::Unknown("cut".to_owned());
    assert!(run(false, unknown(), 10) && !run(true, unknown(), 10));
    assert!(run(false, Outcome::TimedOut, 20_000) && !run(true, Outcome::TimedOut, 20_000));
}

#[test]
fn a_waiter_that_is_compatible_with_the_holders_must_be_admitted() {
    let run = |held: Mode, wanted: Mode| {
        let mut script = Script::new();
        script.event(9, 0, What::Calm);
        script.requests(0, 1, held, 1).granted(0, 1, 1);
        script.requests(1, 2, wanted, 2).queued(1, 2, 1, 2).granted(1, 2, 900);
        script.passes(served::check)
    };
    assert!(run(Mode::Shared, Mode::Exclusive) && run(permits(3), permits(3)));
    assert!(!run(Mode::Shared, Mode::Shared) && !run(permits(3), permits(2)));
}

#[test]
fn a_dead_waiter_may_delay_a_handoff_by_three_refresh_intervals() {
    // The queue refresh interval is 100 ms here, and the slack is 50 ms.
    let run = |dead: bool, granted_at: u64| {
        let mut script = Script::new();
        script.event(9, 0, What::Calm);
        script.granted(0, 1, 1).queued(1, 2, 1, 2).queued(2, 3, 1, 3);
        if dead {
            script.event(1, 4, What::Died);
        }
        script.left(0, 1, 9, 10).granted(2, 3, granted_at).passes(served::check)
    };
    assert!(run(false, 150) && !run(false, 200));
    assert!(run(true, 450) && !run(true, 500));
}
