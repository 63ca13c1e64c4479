//! A job as a line of `tenure jobs --json`.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;
use tenure::JobStatus;

use crate::output::holder::Host;
use crate::output::json;

#[derive(Serialize)]
pub(crate) struct Line<'a> {
    key: &'a str,
    state: String,
    handed_back: bool,
    attempt: Option<u32>,
    consecutive_failures: u32,
    exit_status: Option<u8>,
    cause: Option<&'a str>,
    started_at: Option<String>,
    duration_ms: Option<u64>,
    #[serde(flatten)]
    host: Host,
    tick: Option<&'a str>,
    last_success_at: Option<String>,
    schedule: Option<&'a str>,
    next_due_at: Option<String>,
    overdue: bool,
    from_future: bool,
}

pub(super) fn line(job: &JobStatus) -> String {
    json::line(&fields(job))
}

pub(crate) fn fields(job: &JobStatus) -> Line<'_> {
    Line {
        key: job.key.as_str(),
        state: if job.has_run { job.state.to_string() } else { "registered".to_owned() },
        handed_back: job.is_handed_back,
        attempt: job.attempt,
        consecutive_failures: job.consecutive_failures,
        exit_status: job.exit_status,
        cause: job.cause.as_deref(),
        started_at: job.started_at.and_then(timestamp),
        duration_ms: job.duration.map(json::millis),
        host: Host::parse(job.has_run.then_some(&job.host)),
        tick: job.tick.as_deref(),
        last_success_at: job.succeeded_at.and_then(timestamp),
        schedule: job.schedule.as_deref(),
        next_due_at: job.next_due.and_then(timestamp),
        overdue: job.is_overdue,
        from_future: job.is_from_future,
    }
}

fn timestamp(time: SystemTime) -> Option<String> {
    json::timestamp(json::millis(time.duration_since(UNIX_EPOCH).ok()?))
}
