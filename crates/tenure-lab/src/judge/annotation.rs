//! Facts about a run that its events do not express.

use std::time::Duration;

use tenure::engine::Moment;

use super::Attempt;

/// A fact that accompanies the events of a [`History`](super::History).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Annotation {
    /// An attempt asks to run a job once. It ends in a lease if the job runs, and as busy if the job is skipped.
    Job {
        /// The attempt.
        attempt: Attempt,
        /// The tick of the job's schedule.
        tick: u64,
        /// Whether the attempt repeats a run that failed.
        retry_failed: bool,
    },
    /// The store has confirmed the record of a successful run.
    JobSucceeded {
        /// The attempt that ran the job.
        attempt: Attempt,
    },
    /// An attempt failed with an error that does not tell its caller to retry.
    PermanentError {
        /// The attempt.
        attempt: Attempt,
    },
    /// The machine was busy, so a process may have learned of a grant or a loss late.
    Slack {
        /// How late.
        allowed: Duration,
    },
    /// A replica of the store no longer applies the primary's writes.
    ReplicationStopped {
        /// When this was noticed.
        at: Moment,
        /// The server's explanation.
        why: String,
    },
    /// A client's runtime was measured not to run, although no pause was injected.
    Stalled {
        /// The client.
        client: u32,
        /// When one of its timers was due.
        from: Moment,
        /// When that timer fired.
        until: Moment,
    },
}
