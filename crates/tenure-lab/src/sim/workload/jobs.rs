//! The run-once job of the simulators. Its callers cancel, withdraw and retry as `tenure run` does.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use tenure::engine::{Mode, Moment};
use tenure::{Begun, ErrorKind, Once, Token};
use tokio::time::{sleep, timeout};

use super::{Client, Handle, Held, World, happens, part_of};
use crate::judge::{Annotation, Attempt, Outcome};

/// How often a caller tries its tick.
const MAX_ATTEMPTS: u32 = 3;

/// What the callers know about the job's runs, beyond the history's events.
#[derive(Default)]
pub struct JobRuns {
    /// The token of the latest run, and whether it has tried to record a success.
    latest: Option<(Token, bool)>,
    /// When a run that followed a failure first found its job healthy.
    pub hidden_failure: Option<Moment>,
}

impl World {
    /// Runs the job's current tick, unless it has run. A tick lasts two TTLs.
    pub(super) async fn run_job(&self, client: &Client, random: &mut StdRng) {
        let tick_nanos = u64::try_from(self.setup.term.as_nanos() * 2).unwrap_or(u64::MAX);
        let tick = self.recorder.now().as_nanos() / tick_nanos;
        let retry_failed = self.mix.retry_failed;
        let job = client
            .tenure
            .once(&self.job)
            .ttl(self.ttl(random))
            .tick(tick.to_string())
            .retry_failed(retry_failed);
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.begin_attempt(client, &self.job, Mode::Exclusive);
            let attempt = entry.id;
            self.recorder.annotate(Annotation::Job { attempt, tick, retry_failed });
            let attempted = self.begin_job(&job, random).await;
            let is_retried = match &attempted {
                Ok(outcome) => matches!(outcome, Err(Outcome::Cancelled)),
                Err(error) => error.is_unavailable(),
            };
            if let Some(held) = entry.end_attempt(attempted) {
                return self.end_job(client, attempt, held, random).await;
            }
            if !is_retried {
                return;
            }
        }
    }

    async fn begin_job(&self, job: &Once, random: &mut StdRng) -> super::Attempted {
        let beginning = job.begin_within(self.setup.term);
        let begun = if happens(20, random) {
            // The limits span the scales from one request to a whole wait.
            let limit = part_of(self.setup.term / 10_u32.pow(random.random_range(0..4)), random);
            let Ok(begun) = timeout(limit.max(Duration::from_millis(1)), beginning).await else {
                return Ok(Err(Outcome::Cancelled));
            };
            begun
        } else {
            beginning.await
        };
        // Like a skip, this needs another run as its reason.
        if !self.mix.retry_failed && begun.as_ref().is_err_and(|error| error.kind() == ErrorKind::RunFailed) {
            return Ok(Err(Outcome::Busy));
        }
        Ok(match begun? {
            Begun::Now(run) if run.lease().is_held() && !happens(10, random) => {
                Ok(Handle::Job(Box::new(run)))
            }
            Begun::Now(run) => {
                let _ = run.abandon().await;
                Err(Outcome::Cancelled)
            }
            Begun::Already(_) => Err(Outcome::Busy),
        })
    }

    async fn end_job(&self, client: &Client, attempt: Attempt, held: Held<'_>, random: &mut StdRng) {
        let token = held.lease().token();
        let span = part_of(self.mix.work, random);
        let work = async {
            self.check_that_a_failure_stands(client, token).await;
            sleep(span).await;
        };
        if !held.during(work).await || random.random_bool(0.2) {
            // A run that is dropped has failed.
            held.begin_release();
            return;
        }
        if let Some((_, may_succeed)) =
            self.job_runs.lock().latest.as_mut().filter(|(latest, _)| *latest == token)
        {
            *may_succeed = true;
        }
        if held.release().await.is_some() {
            self.recorder.annotate(Annotation::JobSucceeded { attempt });
        }
    }

    async fn check_that_a_failure_stands(&self, client: &Client, token: Token) {
        let earlier = {
            let mut runs = self.job_runs.lock();
            if runs.latest.is_some_and(|(latest, _)| latest > token) {
                return;
            }
            runs.latest.replace((token, false))
        };
        if !matches!(earlier, Some((_, false))) {
            return;
        }
        let Ok(status) = client.tenure.job_status(&self.job).await else { return };
        let is_healthy = status.is_none_or(|job| !job.needs_attention());
        let mut runs = self.job_runs.lock();
        if is_healthy && runs.latest == Some((token, false)) {
            runs.hidden_failure.get_or_insert(self.recorder.now());
        }
    }
}
