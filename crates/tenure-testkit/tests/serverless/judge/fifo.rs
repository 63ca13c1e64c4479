//! FIFO order (R8): if the engine guarantees it, nobody overtakes a waiter that refreshes its entry.

use tenure::engine::Mode;
use tenure_lab::judge::{Expectations, fifo};

use super::{Script, expectations, permits};

#[test]
fn compatible_waiters_may_be_notified_out_of_order_but_not_skipped() {
    let run = |modes: [Mode; 2], still_waits: bool| {
        let mut script = Script::new();
        for (id, mode) in [1, 2].into_iter().zip(modes) {
            script.requests(0, id, mode, 0);
            script.queued(0, id, 0, 1);
        }
        script.granted(1, 2, 10);
        if still_waits {
            script.queued(0, 1, 15, 20);
        }
        script.granted(0, 1, 21);
        script.passes(fifo::check)
    };
    assert!(run([Mode::Shared, Mode::Shared], false) && !run([Mode::Shared, Mode::Shared], true));
    assert!(run([permits(3), permits(2)], false) && !run([permits(3), permits(2)], true));
    assert!(!run([Mode::Exclusive, Mode::Shared], false) && !run([permits(3), permits(3)], false));
}

fn two_waiters() -> Script {
    let mut script = Script::new();
    script.requests(0, 1, Mode::Exclusive, 0).queued(0, 1, 0, 1);
    script.requests(1, 2, Mode::Exclusive, 2).queued(1, 2, 2, 3);
    script
}

#[test]
fn the_first_is_served_first() {
    assert!(two_waiters().granted(0, 1, 10).granted(1, 2, 20).passes(fifo::check));
    let mut bad = two_waiters();
    bad.granted(1, 2, 10);
    assert!(!bad.passes(fifo::check));
    let without_fifo = Expectations { fifo: false, ..expectations() };
    assert!(fifo::check(&bad.history(), &without_fifo).is_ok());
}

#[test]
fn a_repeated_request_by_the_holder_overtakes_nobody() {
    let mut script = Script::new();
    script.requests(1, 2, Mode::Exclusive, 0).granted(1, 2, 1);
    script.requests(0, 1, Mode::Exclusive, 2).queued(0, 1, 2, 3);
    script.requests(1, 2, Mode::Exclusive, 4).granted(1, 2, 5);
    assert!(script.passes(fifo::check));
}

#[test]
fn a_cancelled_or_expired_waiter_may_be_overtaken() {
    assert!(two_waiters().leaves(0, 1, 5).granted(1, 2, 10).passes(fifo::check));
    // A queue entry lasts three refresh intervals, which is 300 ms here.
    assert!(two_waiters().granted(1, 2, 300).passes(fifo::check));
    assert!(!two_waiters().queued(0, 1, 190, 200).granted(1, 2, 300).passes(fifo::check));
}
