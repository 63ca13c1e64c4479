//! What the `ready` event of `tenure hold --many` tells a client about this command.

use serde::Serialize;

/// The protocols that `--protocol` accepts.
const PROTOCOLS: &[u32] = &[1, 2];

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
    pub(super) fn new(
        protocol: u32,
        features: &'static [&'static str],
        line_bytes: usize,
        open_requests: usize,
    ) -> Capabilities {
        let limits = Limits {
            line_bytes,
            open_requests,
            key_bytes: tenure::MAX_KEY_BYTES,
            value_bytes: tenure::MAX_VALUE_BYTES,
            leader_value_bytes: tenure::MAX_LEADER_VALUE_BYTES,
        };
        let version = env!("CARGO_PKG_VERSION");
        let boot_ms = super::boot_millis(tenure::Moment::now());
        Capabilities { protocol, protocols: PROTOCOLS, version, features, limits, boot_ms }
    }
}
