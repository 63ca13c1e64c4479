//! Delays grants on a server that has just begun to serve as a primary (restarts, R33 in `DESIGN.md`).
//!
//! Such a server may lack locks whose holders still work. Those holders find out within about a second, through the
//! [`watch`](super::watch), and the rest of the wait is their time to stop.
//!
//! Each handshake dates the server's [`Start`], and records it in the client's [`RestartWait`] before the socket
//! carries a request. A check after a reply therefore covers the server that has sent it. The mutex is taken on any
//! thread, and no other lock is taken under it.

use std::time::Duration;

use super::identity::promotion_in;
use super::options::Options;
use super::resp::{Encoder, Value, field};
use super::server_error::unexpected;
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::{self, Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// The command shows this target even without a terminal, because it explains a delay.
const LOG_TARGET: &str = "tenure::restart";

/// When a server began to serve as a primary.
#[derive(Clone, Copy)]
pub(super) struct Start {
    /// By the server's clock.
    serving_since: Duration,
    /// How long the server had served when it replied.
    age: Duration,
    /// The time before which run records may be missing, by the server's clock.
    records_complete_since: Option<Duration>,
}

impl Start {
    /// The number of words that [`write_arguments`](Start::write_arguments) appends.
    pub(super) const ARGUMENTS: usize = 5;

    /// Appends the arguments of `find_start` in `lua/restart/start.lua` to a script call.
    pub(super) fn write_arguments(info: &str, out: &mut Encoder) {
        let flag = |is_set: bool| u64::from(is_set);
        out.word(field(info, "run_id").unwrap_or_default().as_bytes());
        out.word(promotion_in(info).as_bytes());
        out.word(field(info, "uptime_in_seconds").unwrap_or_default().as_bytes());
        out.number(flag(may_have_loaded_keys(info)));
        out.number(flag(field(info, "aof_enabled") == Some("1")));
    }

    /// Parses the results of `find_start`.
    pub(super) fn read(results: &[Value]) -> Result<Start> {
        let times: Option<Vec<Duration>> =
            results.iter().map(|result| result.count().map(Duration::from_millis)).collect();
        let Some(&[serving_since, age, complete_since]) = times.as_deref() else {
            return Err(unexpected(results));
        };
        let records_complete_since = (!complete_since.is_zero()).then_some(complete_since);
        Ok(Start { serving_since, age, records_complete_since })
    }
}

/// Whether the server may have spent some of its uptime on loading a snapshot.
fn may_have_loaded_keys(info: &str) -> bool {
    match (field(info, "rdb_last_load_keys_loaded"), field(info, "rdb_last_load_keys_expired")) {
        (Some(loaded), Some(expired)) => loaded != "0" || expired != "0",
        // Redis 6 has no such counters, so any key may have been loaded.
        _ => info.contains(":keys=") || !info.contains("# Keyspace"),
    }
}

/// What a client knows about the starts of the servers that its connections have reached.
pub(crate) struct RestartWait {
    background: Background,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Identifies the latest start.
    serving_since: Option<Duration>,
    /// When the wait ends. It is cleared afterwards, so that an acquire on a steady server reads no clock.
    ends_at: Option<Moment>,
    /// Whether the client has seen an earlier server.
    has_changed: bool,
    is_announced: bool,
    records_complete_since: Option<Duration>,
}

impl RestartWait {
    pub(super) fn new(background: &Background) -> RestartWait {
        RestartWait { background: background.clone(), state: Mutex::default() }
    }

    /// Records the result of a handshake. The times only grow, because a reply of the previous server may not have been
    /// checked yet.
    pub(super) fn record(&self, start: Start, options: &Options) {
        let mut state = self.state.lock();
        let previous = state.serving_since.replace(start.serving_since);
        if previous == Some(start.serving_since) {
            return;
        }
        let ends_at = self.background.now() + options.restart_wait.saturating_sub(start.age);
        state.ends_at = state.ends_at.max(Some(ends_at));
        state.has_changed = previous.is_some() || options.follows_change;
        state.is_announced = false;
        state.records_complete_since = state.records_complete_since.max(start.records_complete_since);
    }

    pub(super) fn records_complete_since(&self) -> Option<Duration> {
        self.state.lock().records_complete_since
    }

    pub(super) fn is_active(&self) -> bool {
        self.active().is_some()
    }

    fn active(&self) -> Option<error::RestartWait> {
        let mut state = self.state.lock();
        state.ends_at.take_if(|ends_at| *ends_at <= self.background.now());
        Some(error::RestartWait { ends_at: state.ends_at?, is_first_server: !state.has_changed })
    }

    /// Fails while no lease may be delivered, and logs the reason once.
    pub(super) fn check(&self, options: &Options) -> Result<()> {
        let Some(wait) = self.active() else { return Ok(()) };
        let what = format!(
            "{} has just started or been promoted, so Tenure grants no lock for {:?}, while earlier holders stop",
            options.address(),
            options.restart_wait
        );
        let advice = "on a test server, add restart_wait=0 to the URL";
        if !std::mem::replace(&mut self.state.lock().is_announced, true) {
            let remaining = wait.ends_at.since(self.background.now());
            let message = format!("{what}; {remaining:.1?} remain; {advice}");
            log_off_renewal_thread(move || tracing::warn!(target: LOG_TARGET, "{message}"));
        }
        let error = Error::new(ErrorKind::Unavailable, what);
        Err(error.advice(format!("try again shortly, or, {advice}")).delayed_by(wait))
    }
}
