//! The invariants that depend on annotations.

use std::time::Duration;

use tenure::engine::Mode;
use tenure_lab::judge::{Annotation, Outcome, What, judge, saved};

use super::{Script, expectations, held_until_100, ms};

/// The invariant that a history violates, after it was saved and read again.
fn violated(script: &Script, annotations: &[Annotation]) -> Option<&'static str> {
    let lines: Vec<String> = saved::lines(&script.history().annotated(annotations.to_vec())).collect();
    let history = saved::read(lines.iter().map(String::as_str)).unwrap();
    assert_eq!(history.annotations(), annotations);
    judge(&history, &expectations()).violated()
}

fn job(attempt: u64, tick: u64) -> Annotation {
    Annotation::Job { attempt, tick, retry_failed: false }
}

fn retrying(attempt: u64, tick: u64) -> Annotation {
    Annotation::Job { attempt, tick, retry_failed: true }
}

fn succeeded(attempt: u64) -> Annotation {
    Annotation::JobSucceeded { attempt }
}

/// The attempts 1 and 2 get a lease, one after the other.
fn two_runs() -> Script {
    let mut script = Script::new();
    script.lease(0, 1, 10, 0, 10).lease(1, 2, 11, 20, 30);
    script
}

#[test]
fn a_tick_runs_once_even_if_it_fails() {
    assert_eq!(violated(&two_runs(), &[job(1, 5), job(2, 6)]), None);
    assert_eq!(violated(&two_runs(), &[job(1, 5), job(2, 5)]), Some("run_once"));
}

#[test]
fn only_a_failed_run_is_retried() {
    assert_eq!(violated(&two_runs(), &[retrying(1, 5), retrying(2, 5), succeeded(2)]), None);
    assert_eq!(violated(&two_runs(), &[retrying(1, 5), retrying(2, 5), succeeded(1)]), Some("run_once"));
}

#[test]
fn a_failure_of_a_later_tick_excuses_no_second_run() {
    let with_later_tick = |outcome| {
        let mut script = Script::new();
        script.lease(0, 1, 10, 0, 10).attempt(2, 3, Mode::Exclusive, 12);
        script.event(2, 15, What::AcquireEnds { attempt: 3, outcome }).lease(1, 2, 11, 20, 30);
        violated(&script, &[retrying(1, 5), succeeded(1), retrying(3, 6), retrying(2, 5)])
    };
    assert_eq!(with_later_tick(Outcome::Unknown("no reply".to_owned())), Some("run_once"));
}

#[test]
fn a_skip_needs_a_run_that_its_client_has_not_withdrawn() {
    let skip_after = |client, annotations: &[Annotation]| {
        let mut script = Script::new();
        let outcome = Outcome::Unknown("no reply".to_owned());
        script.attempt(client, 1, Mode::Exclusive, 0).event(
            client,
            5,
            What::AcquireEnds { attempt: 1, outcome },
        );
        script.attempt(0, 2, Mode::Exclusive, 10);
        script.event(0, 15, What::AcquireEnds { attempt: 2, outcome: Outcome::Busy });
        violated(&script, annotations)
    };
    assert_eq!(skip_after(1, &[job(1, 5), job(2, 5)]), None);
    assert_eq!(skip_after(1, &[retrying(1, 6), retrying(2, 5)]), None);
    assert_eq!(skip_after(0, &[job(1, 5), job(2, 5)]), Some("run_once"));
    assert_eq!(skip_after(1, &[job(1, 4), job(2, 5)]), Some("run_once"));
    assert_eq!(skip_after(1, &[retrying(1, 5), retrying(2, 5)]), Some("run_once"));
}

#[test]
fn a_permanent_error_is_a_violation() {
    let mut script = Script::new();
    let outcome = Outcome::Failed("the procedure does not exist".to_owned());
    script.attempt(0, 1, Mode::Exclusive, 0).event(0, 5, What::AcquireEnds { attempt: 1, outcome });
    assert_eq!(violated(&script, &[]), None);
    assert_eq!(violated(&script, &[Annotation::PermanentError { attempt: 1 }]), Some("errors_are_outages"));
}

#[test]
fn stopped_replication_is_a_violation() {
    let stopped = Annotation::ReplicationStopped { at: ms(15), why: "duplicate entry".to_owned() };
    assert_eq!(violated(&two_runs(), &[stopped]), Some("replication_runs"));
}

#[test]
fn slack_excuses_a_late_notification_but_no_second_holder() {
    let slack = |millis| [Annotation::Slack { allowed: Duration::from_millis(millis) }];
    let mut late = held_until_100();
    late.notified(0, 1, 120);
    assert_eq!(violated(&late, &slack(10)), Some("loss_told"));
    assert_eq!(violated(&late, &slack(20)), None);
    let mut overlapping = held_until_100();
    overlapping.lease(1, 2, 11, 99, 100).notified(0, 1, 120);
    assert_eq!(violated(&overlapping, &slack(20)), Some("exclusion"));
}

#[test]
fn two_skips_explain_each_other_only_if_the_tick_runs_before_the_second_ends() {
    let jobs = [1, 2, 3].map(|attempt| Annotation::Job { attempt, tick: 7, retry_failed: false });
    let skipped = |attempt| What::AcquireEnds { attempt, outcome: Outcome::Busy };
    let mut script = Script::new();
    script.attempt(0, 1, Mode::Exclusive, 0).attempt(1, 2, Mode::Exclusive, 1).event(1, 2, skipped(2));
    assert_eq!(violated(script.clone().lease(1, 3, 10, 3, 4).event(0, 5, skipped(1)), &jobs), None);
    assert_eq!(violated(script.event(0, 5, skipped(1)), &jobs), Some("run_once"));
    assert_eq!(violated(script.lease(1, 3, 10, 6, 7), &jobs), Some("run_once"));
}

#[test]
fn a_withdrawn_run_explains_the_skip_of_an_earlier_tick_but_not_of_a_later_one() {
    let skipped = |attempt| What::AcquireEnds { attempt, outcome: Outcome::Busy };
    let mut script = Script::new();
    script.attempt(0, 1, Mode::Exclusive, 0).attempt(1, 2, Mode::Exclusive, 1).event(1, 2, skipped(2));
    script.lease(1, 3, 10, 3, 4).event(0, 5, skipped(1));
    assert_eq!(violated(&script, &[job(1, 7), job(2, 6), job(3, 7)]), None);
    assert_eq!(violated(&script, &[job(1, 7), job(2, 8), job(3, 7)]), Some("run_once"));
    assert_eq!(violated(&script, &[retrying(1, 7), retrying(2, 6), retrying(3, 7)]), None);
    assert_eq!(violated(&script, &[retrying(1, 7), retrying(2, 7), retrying(3, 7)]), Some("run_once"));
    // The earlier tick's run cannot be the reason for the skip of the later one.
    assert_eq!(violated(&script, &[job(1, 7), job(2, 6), job(3, 6)]), Some("run_once"));
}
