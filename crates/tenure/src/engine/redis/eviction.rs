//! Keeps a client from acquiring locks on a server that evicts keys when its memory is full (startup, R25).

use std::sync::atomic::{AtomicBool, Ordering};

use super::connection::{Connection, Request};
use super::options::Options;
use super::resp::field;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result};

/// Fails if `INFO` reports an evicting policy, unless the URL accepts that or the server has no memory limit. A managed
/// service can have a limit that it does not report.
pub(super) fn check_policy(options: &Options, info: &str) -> Result<()> {
    let Some(policy) = field(info, "maxmemory_policy") else { return Ok(()) };
    if policy == "noeviction" || field(info, "maxmemory") == Some("0") || options.accepts_eviction {
        return Ok(());
    }
    let what = format!(
        "{} has maxmemory-policy {}, so it can evict held locks and run records when its memory is full",
        options.address(),
        policy.escape_debug()
    );
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("set maxmemory-policy to noeviction, or add accept=eviction to the URL to take that risk"))
}

/// Whether a server of this client has passed [`check_policy`]. The flag is never cleared, because a setting that
/// changes later must not stop a running service.
#[derive(Default)]
pub(crate) struct EvictionCheck(AtomicBool);

impl EvictionCheck {
    /// Records the result of a handshake.
    pub(super) fn record(&self, result: Result<()>) {
        match result {
            Ok(()) => self.0.store(true, Ordering::Relaxed),
            Err(error) if self.0.load(Ordering::Relaxed) => {
                log_off_renewal_thread(move || tracing::warn!("{}", error.what()));
            }
            Err(_) => {}
        }
    }

    /// Reads the policy again unless a server has passed, so that a corrected setting needs no restart of the client.
    pub(super) async fn require(&self, connection: &Connection) -> Result<()> {
        if self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reading = connection.request(Request::command(&[b"INFO", b"memory"]));
        // The acquire request has not been sent.
        let info = reading.await.and_then(|reply| reply.accepted()).map_err(Error::surely)?;
        check_policy(connection.options(), &info.lossy())?;
        self.0.store(true, Ordering::Relaxed);
        Ok(())
    }
}
