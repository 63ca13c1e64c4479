//! Fencing (R17): the register rejects a write that follows the write of a newer holder.

use tenure::engine::Mode;
use tenure_lab::judge::no_stale_write;

use super::{Script, held_until_100};

#[test]
fn an_older_write_after_a_newer_one_must_be_rejected() {
    for (accepted, passes) in [(false, true), (true, false)] {
        let mut script = Script::new();
        script.lease(0, 1, 10, 0, 50).lease(1, 2, 11, 60, 100);
        script.wrote(1, 2, 11, true, 100).wrote(0, 1, 10, accepted, 101);
        assert_eq!(script.passes(no_stale_write::check), passes);
    }
}

#[test]
fn a_reader_fences_older_writers_but_not_older_readers() {
    let run = |late: Mode| {
        let mut script = Script::new();
        script.attempt(0, 1, late, 0).acquired(0, 1, 10, 0, 100).released(0, 1, 10);
        script.attempt(1, 2, Mode::Shared, 0).acquired(1, 2, 11, 20, 100);
        script.wrote(1, 2, 11, true, 30).wrote(0, 1, 10, true, 31);
        script.passes(no_stale_write::check)
    };
    assert!(run(Mode::Shared) && !run(Mode::Exclusive));
}

#[test]
fn a_valid_holder_must_not_be_rejected() {
    held_until_100().wrote(0, 1, 10, false, 50).fails(no_stale_write::check, "which was valid");
}
