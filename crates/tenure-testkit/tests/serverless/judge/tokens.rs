//! Increasing tokens (R6): each grant of a key has a larger fencing token than the previous one.

use tenure::engine::Mode;
use tenure_lab::judge::tokens_grow;

use super::Script;

#[test]
fn tokens_must_increase_strictly() {
    let followed_by = |token| Script::new().lease(0, 1, 10, 0, 50).lease(1, 2, token, 60, 90).clone();
    assert!(followed_by(11).passes(tokens_grow::check));
    for token in [10, 9] {
        followed_by(token).fails(tokens_grow::check, "before it had 10");
    }
}

#[test]
fn an_expired_grant_may_arrive_out_of_order() {
    let mut before = Script::new();
    before.attempt(0, 1, Mode::Exclusive, 0).lease(1, 2, 11, 60, 90).acquired(0, 1, 10, 100, 50);
    assert!(before.passes(tokens_grow::check));
    let mut after = Script::new();
    after.lease(1, 2, 11, 60, 90).attempt(0, 1, Mode::Exclusive, 95).acquired(0, 1, 10, 100, 50);
    assert!(!after.passes(tokens_grow::check));
}

#[test]
fn only_concurrent_readers_may_receive_tokens_out_of_order() {
    let mut together = Script::new();
    together.attempt(0, 1, Mode::Shared, 0).attempt(1, 2, Mode::Shared, 0);
    together.acquired(1, 2, 12, 5, 100).acquired(0, 1, 11, 6, 100);
    assert!(together.passes(tokens_grow::check));
    let mut after = Script::new();
    after.attempt(0, 1, Mode::Shared, 0).acquired(0, 1, 12, 5, 100);
    after.attempt(1, 2, Mode::Shared, 6).acquired(1, 2, 11, 7, 100);
    assert!(!after.passes(tokens_grow::check));
}
