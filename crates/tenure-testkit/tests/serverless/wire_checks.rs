//! The checks of the wire simulator on rare races, in which they must excuse the engine, and no more than that.

use tenure::engine::Released;
use tenure_testkit::wire::{Cause, Role, Script};

const NONE: [&str; 0] = [];

#[test]
fn a_forced_release_of_a_queued_owner_is_not_a_repeated_acquire() {
    let findings = |client| {
        let mut script = Script::begin();
        script.store_has(10, Some(Role::Waiter), Cause::Ordinary);
        script.connection_names_owner(20, client, 1);
        script.acquire_fails(30);
        script.findings()
    };
    assert_eq!(findings(1), NONE);
    assert_eq!(findings(0), ["queued_owner_retried"]);
}

#[test]
fn a_release_may_miss_a_forced_release_only_if_a_failover_has_undone_it() {
    let findings = |after_failover| {
        let mut script = Script::begin();
        script.store_has(10, Some(Role::Holder), Cause::Ordinary);
        script.acquired(20);
        script.store_has(30, None, Cause::Forced);
        script.store_has(40, after_failover, Cause::DataLoss);
        script.release_begins(50);
        script.store_has(60, None, Cause::Ordinary);
        script.release_ends(70, Released::Released);
        script.findings()
    };
    assert_eq!(findings(Some(Role::Holder)), NONE);
    assert_eq!(findings(None), ["false_released"]);
}

#[test]
fn only_a_repeated_release_may_report_a_loss_after_a_failover_that_preceded_a_conversion() {
    let findings = |is_repeated| {
        let mut script = Script::begin();
        script.store_has(10, Some(Role::Holder), Cause::Ordinary);
        script.acquired(20);
        script.server_changes(30);
        script.client_notices_change(40);
        script.downgrades(50);
        script.release_begins(60);
        script.store_has(70, None, Cause::Ordinary);
        if is_repeated {
            script.sends_release(80);
        }
        script.release_ends(90, Released::WasLost);
        script.findings()
    };
    assert_eq!(findings(true), NONE);
    assert_eq!(findings(false), ["false_was_lost"]);
}
