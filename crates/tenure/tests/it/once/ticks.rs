//! What a caller of a tick learns about the run of another.

use std::time::Duration;

use tenure::{Begun, ErrorKind, RunState};
use tokio::time::sleep;

use super::{expect_run, expect_skip, runs_if_due};
use crate::support::{assert_error, client, ms, settle, two_clients};

#[tokio::test(start_paused = true)]
async fn a_caller_waits_for_the_outcome_of_its_tick() {
    for end in ["succeeds", "fails", "dies", "is withdrawn"] {
        let (one, other, _memory) = two_clients();
        let run = expect_run(&one.once("job").tick("42")).await;
        let job = other.once("job").tick("42");
        assert!(job.begin_within(ms(100)).await.unwrap_err().is_timed_out());
        let waiting = tokio::spawn(job.begin());
        sleep(Duration::from_secs(100)).await;
        assert!(!waiting.is_finished());
        match end {
            "succeeds" => drop(run.succeed().await.unwrap()),
            "fails" => drop(run.fail().await.unwrap()),
            "dies" => drop(run),
            _ => drop(run.abandon().await.unwrap()),
        }
        match (end, waiting.await.unwrap()) {
            ("succeeds", Ok(Begun::Already(last))) => assert_eq!(last.state, RunState::Done),
            ("fails" | "dies", Err(error)) => assert_error(&error, ErrorKind::RunFailed, "--force"),
            ("is withdrawn", Ok(Begun::Now(_))) => {}
            (_, begun) => panic!("the run {end}: {begun:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_tick_is_an_error_until_it_succeeds_or_a_later_one_runs() {
    let (tenure, _) = client();
    let tick = |name| tenure.once("job").tick(name);
    let run = expect_run(&tick("2")).await;
    run.set_exit_status(3);
    let _ = run.fail().await.unwrap();
    let error = tick("2").run(async |_| Ok::<_, ()>(())).await.unwrap_err();
    assert_error(&error, ErrorKind::RunFailed, "has failed with exit status 3");
    expect_skip(&tick("1")).await;

    let later = expect_run(&tick("3")).await;
    expect_skip(&tick("2")).await;
    let _ = later.fail().await.unwrap();
    assert_eq!(runs_if_due(&tick("3").force(true)).await, 1);
    expect_skip(&tick("3")).await;
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_has_succeeded_stays_a_success_during_and_after_forced_runs() {
    let (tenure, _) = client();
    let job = tenure.once("job").tick("1");
    assert_eq!(runs_if_due(&job).await, 1);
    for _ in 0..2 {
        let repeat = expect_run(&job.clone().force(true)).await;
        expect_skip(&job).await;
        drop(repeat);
        settle().await;
        expect_skip(&job).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_tick_that_only_sorts_earlier_is_an_error() {
    let (tenure, _) = client();
    for (last, this, advice) in
        [("9abcdef", "10ffe21", "one key per name"), ("31.12.2026", "01.01.2027", "write the year first")]
    {
        let tick = |name| tenure.once(last).tick(name);
        assert_eq!(runs_if_due(&tick(last)).await, 1);
        assert_error(&tick(this).begin().await.unwrap_err(), ErrorKind::Invalid, advice);
        expect_skip(&tick(last)).await;
        assert_eq!(runs_if_due(&tick(this).rewind(true)).await, 1);
    }
}
