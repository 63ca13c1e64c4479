//! The time limit of a run.

use std::future::pending;
use std::io;
use std::time::Duration;

use tenure::testing::Store;
use tenure::{ErrorKind, JobOutcome, LossCause, Once, RunState, Tenure};
use tokio::time::{Instant, sleep};

use super::HOUR;
use crate::support::assert_error;

const TTL: Duration = Duration::from_secs(30);
const LIMIT: Duration = Duration::from_secs(100);

fn job(tenure: &Tenure) -> Once {
    tenure.once("job").every(HOUR).ttl(TTL).max_hold(LIMIT)
}

#[tokio::test(start_paused = true)]
async fn a_job_that_hangs_is_cancelled_and_recorded_as_failed() {
    let tenure = Store::new().client();
    let begun = Instant::now();
    let error = job(&tenure).run(async |_| pending::<io::Result<()>>().await).await.unwrap_err();
    assert_error(&error, ErrorKind::Lost, "max_hold was reached");
    assert_eq!(begun.elapsed().as_secs(), LIMIT.as_secs());
    let status = tenure.job_status("job").await.unwrap().unwrap();
    assert_eq!(status.state, RunState::Failed);
    assert_eq!(status.cause.as_deref(), Some("max_hold was reached"));
    assert!(tenure.mutex("job").try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_job_that_does_not_stop_ends_with_its_validity() {
    let store = Store::new();
    let run = job(&store.client()).next_run().await.unwrap();
    let begun = Instant::now();
    let _next = store.client().mutex("job").acquire_within(LIMIT + TTL * 2).await.unwrap();
    assert!(begun.elapsed() > LIMIT + TTL / 2, "the job had no time to stop");
    assert_eq!(run.lease().lost().await, LossCause::MaxHold);
    assert_error(&run.succeed().await.unwrap_err(), ErrorKind::Lost, "lost");
}

#[tokio::test(start_paused = true)]
async fn the_limit_of_one_run_does_not_affect_the_next() {
    let tenure = Store::new().client();
    for _ in 0..3 {
        let outcome = job(&tenure).force(true).run(async |_| {
            sleep(LIMIT - TTL).await;
            io::Result::Ok(())
        });
        assert!(matches!(outcome.await.unwrap(), JobOutcome::Succeeded(())));
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_zero_is_rejected() {
    let error = job(&Store::new().client()).max_hold(Duration::ZERO).validate_schedule().unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "max_hold must be greater than zero");
}

#[tokio::test]
async fn a_job_that_blocks_its_thread_beyond_the_limit_has_failed() {
    let tenure = tenure::connect("memory:").await.unwrap();
    let job = job(&tenure).ttl(HOUR).max_hold(Duration::from_millis(500));
    let outcome = job.run(async |lease| {
        // Asking the lease would tell the job of its loss, which fails a run in any case.
        while !format!("{lease:?}").contains("remaining: 0ns") {
            std::thread::sleep(Duration::from_millis(10));
        }
        io::Result::Ok(())
    });
    assert_error(&outcome.await.unwrap_err(), ErrorKind::Lost, "max_hold was reached");
    assert_eq!(tenure.job_status("job").await.unwrap().unwrap().state, RunState::Failed);
}
