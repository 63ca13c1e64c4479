//! The limits and signals of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::Result;

/// The soft limit to ask for if there is no hard limit. Some systems reject an unlimited one.
const FALLBACK_OPEN_FILES: u64 = 10_240;

/// Raises the soft limit on open files to the hard limit. The usual 1,024 would allow only that many buyers.
pub(crate) fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(FALLBACK_OPEN_FILES);
    if open_file_limit() < wanted
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })
    {
        tracing::warn!(%error, "the limit on open files stays at {}", open_file_limit());
    }
}

pub(super) fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Catches SIGHUP, which would otherwise end the process. Signals that arrive between two reads count as one.
pub(super) fn reload_signal() -> Result<Signal> {
    Ok(signal(SignalKind::hangup())?)
}

/// Returns a future that completes on SIGTERM or SIGINT.
pub(super) fn shutdown_signal() -> Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
