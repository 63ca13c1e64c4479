//! Linearizability: each request to the protected register takes effect at a single instant.

use tenure_lab::judge::{Violation, What, linearizable};

use super::{Script, expectations};

/// Checks events in which each lease's id is also its token.
fn run(events: &[What]) -> Result<(), Violation> {
    let mut script = Script::new();
    for (at, what) in events.iter().enumerate() {
        script.event(0, at as u64, what.clone());
    }
    linearizable::check(&script.history(), &expectations())
}

fn enters(lease: u64) -> What {
    What::Enters { lease, token: lease }
}

fn entered(lease: u64, value: u64) -> What {
    What::Entered { lease, value: Some(value) }
}

fn writes(lease: u64, value: u64) -> What {
    What::Writes { lease, token: lease, value }
}

fn written(lease: u64, accepted: bool) -> What {
    What::Written { lease, accepted }
}

#[test]
fn a_read_must_return_the_last_write() {
    let prefix = [enters(1), entered(1, 0), writes(1, 5), written(1, true), enters(2)];
    assert!(run(&[&prefix[..], &[entered(2, 5)]].concat()).is_ok());
    let violation = run(&[&prefix[..], &[entered(2, 0)]].concat()).unwrap_err();
    assert_eq!(violation.at, 5);
}

#[test]
fn a_stale_write_must_fail_but_a_concurrent_write_may_succeed() {
    let late =
        |accepted| [enters(1), entered(1, 0), enters(2), entered(2, 0), writes(1, 5), written(1, accepted)];
    assert!(run(&late(false)).is_ok() && run(&late(true)).is_err());
    let together =
        |seen| [enters(1), entered(1, 0), writes(1, 5), enters(2), entered(2, seen), written(1, true)];
    assert!(run(&together(5)).is_ok());
    assert!(run(&together(0)).is_err(), "the accepted write came first, so the read must see it");
}

#[test]
fn an_unanswered_write_may_have_taken_effect() {
    let dead_writer = [enters(1), entered(1, 0), writes(1, 5)];
    let then_read = |second, third| {
        run(&[&dead_writer[..], &[enters(2), entered(2, second), enters(3), entered(3, third)]].concat())
    };
    assert!(then_read(0, 0).is_ok() && then_read(5, 5).is_ok());
    assert!(then_read(0, 5).is_err(), "the write cannot take effect after a newer token");
}
