//! Waits until a job is due, by checking it whenever the last [decision](super::decision) says.
//!
//! Each check is a single attempt to [`begin`], so the caller has no lock and no queue entry while it sleeps. The
//! store's clock decides at each check, so a sleep that ends too early or too late starts no wrong run.

use std::time::Duration;

use super::backoff::{DEFAULT_CATCH_UP, FIRST_DELAY, SHORT_DELAY};
use super::begin::{begin, check};
use super::decision::{Pace, Skip};
use super::record::RunState;
use super::run::Run;
use super::schedule::Rule;
use super::{LOG_TARGET, Once, kept_result};
use crate::base::error::{Error, ErrorKind, Result};
use crate::primitives::work_loop::RepeatedError;

/// A timer misses a suspend and a step of the store's clock, so the job is checked at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(60);

pub(super) async fn next_run(once: &Once, mut report: impl FnMut(Option<&Error>)) -> Result<Run> {
    let mut once = without_early_starts(once.clone())?;
    let core = once.lock.tenure().core().clone();
    let mut logged = RepeatedError::default();
    let mut logged_unknown = None;
    loop {
        let begun = check_once(&once).await;
        if let Ok(Err(Skip { error: Some(error), .. })) = &begun
            && logged_unknown.replace(error.what().to_owned()) != logged_unknown
        {
            let key = once.lock.key()?;
            tracing::warn!(target: LOG_TARGET, %key, %error, "the job waits for its next scheduled time");
        }
        let mut outage = None;
        let delay = match begun {
            Ok(Ok(run)) => return Ok(run.keeping_its_result()),
            // Only the holder of the job's lock can register a schedule, and the lock was busy.
            Ok(Err(skip)) if skip.amendment.is_some() => skip.next_check.delay.min(SHORT_DELAY),
            Ok(Err(skip)) => {
                logged = RepeatedError::default();
                once.request.pace = Some(skip.next_check.pace);
                // A run in progress may fail, or be handed back.
                let is_running = skip.last.state == RunState::Running;
                skip.next_check.delay.min(if is_running { once.lock.current_ttl() } else { MAX_SLEEP })
            }
            // Another caller is beginning a run, or holds the key as an ordinary lock.
            Err(error) if error.is_timed_out() => FIRST_DELAY,
            // A lock that is lost before the start leaves the job due.
            Err(error) if error.is_unavailable() || error.is_lost() => {
                if logged.is_due(&error, core.background.now()) {
                    let key = once.lock.key()?;
                    tracing::warn!(target: LOG_TARGET, %key, %error, "the job could not be checked or started; retrying");
                }
                outage = Some(error);
                core.background.jitter(FIRST_DELAY / 2..FIRST_DELAY)
            }
            Err(error) => return Err(error),
        };
        report(outage.as_ref());
        let _ = tokio::time::timeout(delay.min(MAX_SLEEP), core.closed()).await;
        core.check_open()?;
    }
}

/// A result that this client has kept comes first, because its run would otherwise look failed and be retried.
async fn check_once(once: &Once) -> Result<Result<Run, Skip>> {
    kept_result::record(&once.lock).await?;
    begin(once, Some(Duration::ZERO)).await
}

pub(super) fn validate(once: &Once) -> Result<()> {
    check(&without_early_starts(once.clone())?)
}

fn without_early_starts(mut once: Once) -> Result<Once> {
    let invalid = |what: &str, advice: &str| Err(Error::new(ErrorKind::Invalid, what).advice(advice));
    let request = &mut once.request;
    match request.schedule.rule {
        _ if request.force => {
            return invalid("a forced job is always due", "call `run` or `begin` once instead");
        }
        Rule::Tick(_) => {
            return invalid("a tick has no time to wait for", "call `run` or `begin` once instead");
        }
        Rule::Unset => return invalid("the job has no schedule", "set `every`, `daily_at` or `schedule`"),
        _ if request.schedule.is_calendar() => {
            request.schedule.catch_up.get_or_insert(DEFAULT_CATCH_UP);
        }
        _ => request.schedule.slack = Some(Duration::ZERO),
    }
    request.pace = Some(Pace::default());
    Ok(once)
}
