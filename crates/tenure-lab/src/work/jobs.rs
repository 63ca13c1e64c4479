//! A worker that competes with others to run a job once per tick.

use std::time::Duration;

use tenure::engine::Mode;
use tenure::{Begun, ErrorKind, Key, Once, Run};

use super::Worker;
use super::pace::share_of;
use crate::judge::{Annotation, Attempt, Outcome, What};

/// The interval of the job's schedule, by the clock that all workers share.
const TICK_MILLIS: u64 = 400;
const TICK: Duration = Duration::from_millis(TICK_MILLIS);

/// What becomes of a tick whose run has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedRuns {
    /// The tick is not run again.
    Count,
    /// The next caller runs the tick again.
    AreRetried,
}

impl Worker {
    /// Repeatedly tries to run the current tick of `job`, whose key is `key`, until the run is over.
    ///
    /// `slack` lengthens each wait, because one that ends before a slow store has replied counts as a failure.
    pub async fn run_jobs(
        &self,
        job: &Once,
        key: &Key,
        failed_runs: FailedRuns,
        slack: Duration,
        is_over: impl Fn() -> bool,
    ) {
        let retry_failed = failed_runs == FailedRuns::AreRetried;
        while !is_over() {
            let attempt = self.recorder.next_id();
            let tick = self.recorder.now().as_nanos() / 1_000_000 / TICK_MILLIS;
            self.recorder.annotate(Annotation::Job { attempt, tick, retry_failed });
            self.record(key, What::AcquireBegins { attempt, mode: Mode::Exclusive });
            let job = job.clone().tick(tick.to_string()).retry_failed(retry_failed);
            let ends = |outcome| self.record(key, What::AcquireEnds { attempt, outcome });
            match job.begin_within(self.longest_term / 2 + slack).await {
                Ok(Begun::Now(run)) if run.lease().is_held() => self.run(key, attempt, run).await,
                // `Run::run` would not start the job.
                Ok(Begun::Now(run)) => {
                    let _ = run.abandon().await;
                    ends(Outcome::Unknown("the lease was lost before the job began".to_owned()))
                }
                Ok(Begun::Already(_)) => ends(Outcome::Busy),
                // Like a skip, this needs another run as its reason.
                Err(error) if error.kind() == ErrorKind::RunFailed && !retry_failed => ends(Outcome::Busy),
                Err(error) if error.kind() == ErrorKind::TimedOut => ends(Outcome::TimedOut),
                Err(error) => self.record_error(key, attempt, &error),
            }
            tokio::time::sleep(share_of(TICK, 0.05, 0.4)).await;
        }
    }

    async fn run(&self, key: &Key, attempt: Attempt, run: Run) {
        let lease = self.record_grant(key, attempt, run.lease());
        let work = run.run(tokio::time::sleep(share_of(TICK, 0.0, 0.6)));
        let is_lost = self.record_renewals_during(key, lease, run.lease(), work).await.is_err();
        if is_lost {
            self.record(key, What::ToldLost { lease });
        }
        self.record(key, What::Stated { lease, valid_until: run.lease().valid_until() });
        self.record(key, What::ReleaseBegins { lease });
        let answer = if is_lost { run.fail().await.ok() } else { run.succeed().await.ok() };
        if answer.is_some() && !is_lost {
            self.recorder.annotate(Annotation::JobSucceeded { attempt });
        }
        self.record(key, What::ReleaseEnds { lease, answer });
    }
}
