//! A client's metrics, through the `metrics` facade. Metric names are stable, and tests compare them with golden
//! values.
//!
//! Handles are created once per class, so a request does no lookup, and metrics cost nothing when no recorder is
//! installed. Install the recorder before the client connects.

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// The default class of a lock.
pub(crate) const DEFAULT_CLASS: &str = "default";

/// The metrics of the locks of one class.
#[derive(Debug)]
pub(crate) struct ClassMeters {
    pub(crate) granted: Counter,
    pub(crate) busy: Counter,
    pub(crate) timed_out: Counter,
    pub(crate) error: Counter,
    pub(crate) degraded: Counter,
    pub(crate) wait: Histogram,
    pub(crate) hold: Histogram,
    pub(crate) holders: Gauge,
    pub(crate) waiters: Gauge,
    pub(crate) lost_taken: Counter,
    pub(crate) lost_expired: Counter,
    pub(crate) lost_closed: Counter,
}

impl ClassMeters {
    pub(crate) fn new(engine: &'static str, class: &'static str) -> ClassMeters {
        let acquires = |outcome| {
            let labels = [("engine", engine), ("class", class), ("outcome", outcome)];
            counter!("tenure_acquires_total", &labels)
        };
        let losses =
            |cause| counter!("tenure_losses_total", "engine" => engine, "class" => class, "cause" => cause);
        ClassMeters {
            granted: acquires("granted"),
            busy: acquires("busy"),
            timed_out: acquires("timed_out"),
            error: acquires("error"),
            degraded: acquires("degraded"),
            wait: histogram!("tenure_acquire_wait_seconds", "engine" => engine, "class" => class),
            hold: histogram!("tenure_hold_seconds", "engine" => engine, "class" => class),
            holders: gauge!("tenure_holders", "engine" => engine, "class" => class),
            waiters: gauge!("tenure_waiters", "engine" => engine, "class" => class),
            lost_taken: losses("taken"),
            lost_expired: losses("expired"),
            lost_closed: losses("closed"),
        }
    }
}

/// The metrics of the policy of one class.
#[derive(Debug)]
pub(crate) struct PolicyMeters {
    pub(crate) refused_breaker: Counter,
    pub(crate) refused_waiting: Counter,
    pub(crate) refused_rate: Counter,
    pub(crate) breaker_open: Gauge,
}

impl PolicyMeters {
    pub(crate) fn new(engine: &'static str, class: &'static str) -> PolicyMeters {
        let refused =
            |cause| counter!("tenure_refused_total", "engine" => engine, "class" => class, "cause" => cause);
        PolicyMeters {
            refused_breaker: refused("breaker"),
            refused_waiting: refused("waiting"),
            refused_rate: refused("rate"),
            breaker_open: gauge!("tenure_breaker_open", "engine" => engine, "class" => class),
        }
    }
}

/// The outcomes of a client's renewals and queue refreshes.
#[derive(Debug)]
pub(crate) struct RenewalMeters {
    pub(crate) kept: Counter,
    pub(crate) unknown: Counter,
    pub(crate) lost: Counter,
}

impl RenewalMeters {
    pub(crate) fn new(engine: &'static str) -> RenewalMeters {
        let renewals = |outcome| counter!("tenure_renewals_total", "engine" => engine, "outcome" => outcome);
        RenewalMeters { kept: renewals("kept"), unknown: renewals("unknown"), lost: renewals("lost") }
    }
}
