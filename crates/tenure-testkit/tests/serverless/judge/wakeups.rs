//! No thundering herd (R7): a release wakes only the waiters that it admits.

use tenure_lab::judge::{Expectations, no_herd};

use super::{Script, expectations};

#[test]
fn spurious_wakeups_are_limited_per_release() {
    let mut script = Script::new();
    script.leaves(0, 9, 0).woken(1, 1, 1).queued(1, 1, 0, 2);
    let allowed = |woken_in_vain| Expectations { woken_in_vain, ..expectations() };
    assert!(no_herd::check(&script.history(), &allowed(0)).is_err());
    assert!(no_herd::check(&script.history(), &allowed(1)).is_ok());
    script.woken(1, 2, 3).queued(1, 2, 0, 4);
    assert!(no_herd::check(&script.history(), &allowed(1)).is_err());
}

#[test]
fn a_wakeup_that_leads_to_a_grant_is_not_spurious() {
    assert!(Script::new().woken(1, 1, 1).granted(1, 1, 2).queued(1, 1, 0, 3).passes(no_herd::check));
}
