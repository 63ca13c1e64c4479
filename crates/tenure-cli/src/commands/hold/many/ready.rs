//! What the `ready` event of `tenure hold --many` tells a client about this command.

use serde::Serialize;

use super::fields::MAX_LINE_BYTES;
use super::{MAX_REQUESTS, PROTOCOL};
use crate::commands::hold::boot_millis;

const FEATURES: &[&str] = &[
    "acquire",
    "campaign",
    "once",
    "next_run",
    "run_now",
    "job_status",
    "validate_schedule",
    "check",
    "extend",
    "downgrade",
    "proclaim",
    "inspect",
    "list",
    "force_release",
    "observe",
    "prune",
    "ping",
    "program",
    "max_hold",
    "catch_up",
    "cause",
    "retries",
    "hand_back",
    "retry",
    "policy",
    "test_store",
];

#[derive(Serialize)]
pub(super) struct Capabilities {
    /// The protocol in use.
    protocol: u32,
    protocols: &'static [u32],
    /// The version of the command.
    version: &'static str,
    features: &'static [&'static str],
    limits: Limits,
    /// The current time on the boot clock, for a client that cannot read that clock.
    boot_ms: u64,
}

#[derive(Serialize)]
struct Limits {
    line_bytes: usize,
    open_requests: usize,
    key_bytes: usize,
    value_bytes: usize,
    leader_value_bytes: usize,
}

impl Capabilities {
    pub(super) fn current() -> Capabilities {
        Capabilities {
            protocol: PROTOCOL,
            protocols: &[PROTOCOL],
            version: env!("CARGO_PKG_VERSION"),
            features: FEATURES,
            limits: Limits {
                line_bytes: MAX_LINE_BYTES,
                open_requests: MAX_REQUESTS,
                key_bytes: tenure::MAX_KEY_BYTES,
                value_bytes: tenure::MAX_VALUE_BYTES,
                leader_value_bytes: tenure::MAX_LEADER_VALUE_BYTES,
            },
            boot_ms: boot_millis(tenure::engine::Moment::now()),
        }
    }
}
