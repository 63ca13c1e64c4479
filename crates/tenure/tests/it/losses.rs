//! The one rule by which every form of `run` and `spawn_blocking` reports a loss.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt as _;
use tenure::engine::memory::Memory;
use tenure::engine::{Clock, Moment};
use tenure::{Background, Error, JobOutcome, Lease, Result, RunState, Tenure};

use crate::support::{client, force_release, ms, two_clients};

/// A clock that work can advance without yielding, as if the process had been paused.
#[derive(Debug, Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn now(&self) -> Moment {
        Moment::from_nanos(self.0.load(Ordering::SeqCst))
    }
}

/// Returns a client, and a step that outlasts its leases. The store's clock stands still.
fn pausing_client() -> (Tenure, impl Fn() + Clone + Send + 'static) {
    let clock = Arc::new(ManualClock::default());
    let background = Background::on_this_runtime_with(1, clock.clone());
    let store = Memory::new(&Background::on_this_runtime(2));
    let pause = move || {
        clock.0.fetch_add(3_600_000_000_000, Ordering::SeqCst);
    };
    (Tenure::with_background(Arc::new(store), background), pause)
}

#[track_caller]
fn assert_lost_after_start<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    assert!(error.is_lost() && error.may_have_taken_effect(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_loss_during_the_last_step_is_reported_by_every_form() {
    let (tenure, pause) = pausing_client();
    let wait = ms(1000);
    assert_lost_after_start(tenure.mutex("a").run(async |_| pause()).await);
    assert_lost_after_start(tenure.mutex("b").try_run(async |_| pause()).await);
    assert_lost_after_start(tenure.mutex("c").run_within(wait, async |_| pause()).await);
    assert_lost_after_start(tenure.semaphore("d", 2).run(async |_| pause()).await);
    assert_lost_after_start(tenure.election("e").run("me", async |_| pause()).await);
    let set = tenure.lock_set([tenure.mutex("f"), tenure.mutex("g")]);
    assert_lost_after_start(set.run(async |_| pause()).await);

    let lease = tenure.mutex("h").acquire().await.unwrap();
    assert_lost_after_start(lease.run(async { pause() }).await);
    let leadership = tenure.election("i").campaign("me").await.unwrap();
    assert_lost_after_start(leadership.run(async { pause() }).await);
    let run = tenure.once("j").tick("1").begin().await.unwrap().into_run().unwrap();
    assert_lost_after_start(run.run(async { pause() }).await);
    let lease = tenure.mutex("k").acquire().await.unwrap();
    assert_lost_after_start(lease.spawn_blocking(move |_| pause()).await);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_outlasts_its_lease_is_lost_but_is_recorded_if_the_store_has_the_lock() {
    let (tenure, pause) = pausing_client();
    let job = tenure.once("job").tick("1").retry_failed(true);
    let work = async |_: &tenure::Lease| {
        pause();
        Ok::<_, Error>(())
    };
    assert_lost_after_start(job.run(work).await);
    let again = job.run(async |_| Ok::<_, Error>(())).await.unwrap();
    assert!(matches!(&again, JobOutcome::Skipped(last) if last.state == RunState::Done), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_work_may_have_taken_effect_unless_it_never_started() {
    let (ours, theirs, _) = two_clients();
    let lease = ours.mutex("k").acquire().await.unwrap();
    let work = async {
        force_release(&theirs, "k").await;
        pending::<()>().await;
    };
    assert_lost_after_start(lease.run(work).await);
    let error = lease.run(async { panic!("the work must not start") }).await.unwrap_err();
    assert!(error.is_lost() && !error.may_have_taken_effect(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn work_that_ends_in_time_returns_its_own_error() {
    let (tenure, _) = client();
    assert_eq!(tenure.mutex("k").run(async |_| Err::<(), _>("full")).await.unwrap(), Err("full"));
}

#[tokio::test(start_paused = true)]
async fn a_job_records_a_success_only_if_it_was_not_told_of_its_loss() {
    type Check = fn(&Lease) -> bool;
    let checks: [(Check, RunState); 8] = [
        (|_| true, RunState::Done),
        (Lease::should_stop, RunState::Failed),
        (|lease| !lease.is_held(), RunState::Failed),
        (|lease| lease.remaining().is_zero(), RunState::Failed),
        (|lease| lease.reenter().is_err(), RunState::Failed),
        (|lease| lease.lost().now_or_never().is_some(), RunState::Failed),
        (|lease| !lease.watch().is_held(), RunState::Failed),
        (|lease| lease.watch().ended().now_or_never().is_some(), RunState::Failed),
    ];
    for (number, (check, state)) in checks.into_iter().enumerate() {
        for blocks in [false, true] {
            let (tenure, pause) = pausing_client();
            let work = move |lease: &Lease| {
                pause();
                assert!(check(lease));
                Ok::<_, Error>(())
            };
            let job = tenure.once("job").tick("1");
            assert_lost_after_start(if blocks {
                job.run_blocking(work).await
            } else {
                job.run(async |lease| work(lease)).await
            });
            // The renewer runs alongside a blocking thread, and may release the lock before the record is written.
            if !blocks || state == RunState::Failed {
                tokio::time::sleep(ms(2000)).await;
                assert_eq!(tenure.job_status("job").await.unwrap().unwrap().state, state, "check {number}");
            }
        }
    }
}
