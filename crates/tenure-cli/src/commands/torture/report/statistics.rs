//! Counts and latencies in a recorded history.

use std::collections::HashMap;
use std::time::Duration;

use tenure::engine::Mode;
use tenure_lab::judge::leases::leases;
use tenure_lab::judge::{Annotation, History, Outcome, What, exclusion};

use crate::output::latency::Latencies;

/// The statistics of a history.
#[derive(Default)]
pub(super) struct Statistics {
    pub(super) acquisitions: usize,
    /// How many of them came while a conflicting lease was valid, and its holder had not been notified.
    pub(super) overlaps: usize,
    pub(super) failed: usize,
    pub(super) abandoned: usize,
    /// How many run-once jobs succeeded.
    pub(super) jobs: usize,
    /// How many holders were notified of a loss.
    pub(super) notified: usize,
    /// How long before the lease expired each loss was reported, in ascending order.
    pub(super) notice_times: Vec<Duration>,
    pub(super) accepted: usize,
    pub(super) rejected: usize,
    pub(super) waits: Latencies,
    pub(super) handoffs: Latencies,
    /// The longest wait among the acquires that began after the last fault had ended.
    pub(super) longest_wait_after_faults: Duration,
}

impl Statistics {
    pub(super) fn in_history(history: &History) -> Statistics {
        let mut statistics =
            Statistics { overlaps: exclusion::violations(history).count(), ..Statistics::default() };
        let events = history.events();
        let calm = events.iter().position(|event| event.what == What::Calm).unwrap_or(events.len());
        for event in events {
            match &event.what {
                What::Wrote { accepted: true, .. } => statistics.accepted += 1,
                What::Wrote { accepted: false, .. } => statistics.rejected += 1,
                What::AcquireEnds { outcome: Outcome::Failed(_) | Outcome::Unknown(_), .. } => {
                    statistics.failed += 1
                }
                What::AcquireEnds { outcome: Outcome::Cancelled, .. } => statistics.abandoned += 1,
                _ => {}
            }
        }
        let is_success = |annotation: &&Annotation| matches!(annotation, Annotation::JobSucceeded { .. });
        statistics.jobs = history.annotations().iter().filter(is_success).count();
        let mut last_releases = HashMap::new();
        for lease in leases(history) {
            let asked = events[lease.asked_at].at;
            let waited = lease.acquired.since(asked);
            statistics.acquisitions += 1;
            statistics.waits.record(waited);
            if lease.asked_at > calm {
                statistics.longest_wait_after_faults = statistics.longest_wait_after_faults.max(waited);
            }
            // This is a handoff if the client was already waiting when the previous holder released.
            let before = last_releases.get(&lease.key).copied().flatten();
            if let Some(before) = before.filter(|before| *before > asked && lease.mode == Mode::Exclusive) {
                statistics.handoffs.record(lease.acquired.since(before));
            }
            if let Some(told) = lease.told {
                statistics.notified += 1;
                if told <= lease.valid_until {
                    statistics.notice_times.push(lease.valid_until.since(told));
                }
            }
            last_releases.insert(lease.key, lease.given_back);
        }
        statistics.notice_times.sort_unstable();
        statistics
    }

    /// The median of `notice_times`.
    pub(super) fn median_notice(&self) -> Option<Duration> {
        self.notice_times.get(self.notice_times.len() / 2).copied()
    }

    /// Each guarantee, with the evidence for it in this run.
    pub(super) fn guarantees(&self) -> Vec<(&'static str, String)> {
        let early = match (self.notice_times.first(), self.median_notice()) {
            (Some(least), Some(median)) => {
                format!(", {median:.0?} early at p50 and at least {least:.0?} early")
            }
            _ => String::new(),
        };
        let mut guarantees = vec![
            ("mutual exclusion", format!("{} acquisitions", self.acquisitions)),
            ("a holder is notified before the next grant", format!("{} grants came first", self.overlaps)),
            ("fencing tokens increase", format!("{} tokens", self.acquisitions)),
            (
                "stale holders are rejected",
                format!("{} writes rejected, {} accepted", self.rejected, self.accepted),
            ),
            ("a loss is reported before the lease expires", format!("{} reported{early}", self.notified)),
            (
                "every waiter is served",
                format!("longest wait after the faults: {:.0?}", self.longest_wait_after_faults),
            ),
            ("no lock is left behind", format!("{} waits cancelled", self.abandoned)),
        ];
        if self.jobs > 0 {
            guarantees.push(("a job runs once", format!("{} successful runs", self.jobs)));
        }
        guarantees
    }
}
