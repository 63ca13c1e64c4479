//! Cleanup (R2, R3): a released lock entry never reappears, and the store is empty after a run.

use tenure::engine::Mode;
use tenure_lab::judge::{What, gone_is_gone, nothing_left};

use super::{Script, ms, owner};

fn passes_with_holder(script: &mut Script, at: u64, id: u128) -> bool {
    script.event(9, at, What::Seen { holders: vec![owner(id)] });
    script.passes(gone_is_gone::check)
}

#[test]
fn a_released_entry_must_not_reappear() {
    let mut script = Script::new();
    script.requests(0, 1, Mode::Exclusive, 0).granted(0, 1, 1);
    assert!(passes_with_holder(&mut script, 5, 1));
    script.leaves(0, 1, 10);
    assert!(passes_with_holder(&mut script, 11, 1), "the release is in flight");
    script.left(0, 1, 10, 12);
    assert!(passes_with_holder(&mut script, 13, 2));
    assert!(!passes_with_holder(&mut script, 14, 1));
}

#[test]
fn an_unanswered_acquire_may_outlive_only_an_undo_before_its_timeout() {
    // The request timeout is 1 s here.
    let mut script = Script::new();
    script.requests(0, 1, Mode::Exclusive, 0);
    script.event(0, 50, What::ClaimUnknown { owner: owner(1), sent: ms(0) }).left(0, 1, 51, 60);
    assert!(passes_with_holder(&mut script, 900, 1));
    script.left(0, 1, 1100, 1110);
    assert!(!passes_with_holder(&mut script, 1200, 1));
}

#[test]
fn an_answered_acquire_may_outlive_only_a_forced_release_before_its_first_reply() {
    let may_reappear = |releasing_client, sent| {
        let mut script = Script::new();
        script.requests(0, 1, Mode::Exclusive, 0).queued(0, 1, 0, 20).granted(0, 1, 40);
        passes_with_holder(script.left(releasing_client, 1, sent, 50), 60, 1)
    };
    assert!(may_reappear(1, 10));
    assert!(!may_reappear(1, 30), "the forced release followed the first reply");
    assert!(!may_reappear(0, 10), "a client must order its own release after its request");
}

#[test]
fn the_store_must_be_empty_after_a_run() {
    let end = |holders, waiters, listeners| {
        Script::new().event(0, 9, What::End { holders, waiters, listeners }).passes(nothing_left::check)
    };
    assert!(end(0, 0, 0));
    assert!(!end(1, 0, 0) && !end(0, 1, 0) && !end(0, 0, 1));
}
