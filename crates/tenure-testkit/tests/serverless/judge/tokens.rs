//! Increasing tokens (R6): a lease has a larger fencing token than the earlier ones that it conflicts with.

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

/// Returns a history in which a lease with token 12 is followed by one with `token`.
fn two_leases(first: Mode, second: Mode, token: u64) -> Script {
    let mut script = Script::new();
    script.attempt(0, 1, first, 0).acquired(0, 1, 12, 5, 100);
    script.attempt(1, 2, second, 6).acquired(1, 2, token, 7, 100);
    script
}

#[test]
fn only_compatible_leases_may_have_tokens_out_of_order() {
    let permits = |take| Mode::Permits { take, of: 3 };
    for (first, second) in [(Mode::Shared, Mode::Shared), (permits(1), permits(2))] {
        assert!(two_leases(first, second, 11).passes(tokens_grow::check));
        assert!(!two_leases(first, second, 12).passes(tokens_grow::check));
    }
    for (first, second) in
        [(Mode::Shared, Mode::Exclusive), (Mode::Exclusive, Mode::Shared), (permits(2), permits(2))]
    {
        assert!(!two_leases(first, second, 11).passes(tokens_grow::check));
    }
}

#[test]
fn a_readers_grant_exceeds_the_leases_before_its_request() {
    let mut script = Script::new();
    script.attempt(0, 1, Mode::Shared, 0).acquired(0, 1, 12, 5, 100);
    script.attempt(1, 2, Mode::Shared, 6).requests(1, 2, Mode::Shared, 6).acquired(1, 2, 11, 7, 100);
    script.fails(tokens_grow::check, "before it had 12");
}
