//! How this process configures its servers.
//!
//! Tests tune their servers to be small and quick. The [launcher](super::launcher) keeps each store's
//! default settings instead, because benchmarks measure its servers. The choice applies to the whole
//! process, because all SQL servers of a process copy one template.

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};

use super::ports::{free_port, loopback};
use super::process::run;

/// Only the launcher sets this.
static PROFILE: OnceLock<Profile> = OnceLock::new();

struct Profile {
    next_port: Option<AtomicU16>,
    seed: Option<PathBuf>,
}

/// Gives all later servers their default settings, consecutive client ports, and a copy of the folder `seed`.
pub(super) fn use_defaults(first_port: Option<u16>, seed: Option<PathBuf>) -> io::Result<()> {
    let profile = Profile { next_port: first_port.map(AtomicU16::new), seed };
    PROFILE.set(profile).map_err(|_| io::Error::other("a process can launch only one store"))
}

/// Returns whether servers are tuned for tests.
pub(super) fn is_tuned() -> bool {
    PROFILE.get().is_none()
}

/// Returns the client port for a new server.
pub(super) fn client_port() -> io::Result<u16> {
    let Some(next_port) = PROFILE.get().and_then(|profile| profile.next_port.as_ref()) else {
        return free_port();
    };
    let port = next_port.fetch_add(1, Ordering::Relaxed);
    // Without this check, a readiness probe could reach an unrelated server.
    TcpListener::bind(loopback(port)).map(|_| port).map_err(|error| {
        io::Error::other(format!("port {port}: {error}; set PORT to 0, or to the first of six free ports"))
    })
}

/// Copies the seed, if there is one, into the folder of a new server.
pub(super) fn copy_seed(folder: &Path) -> io::Result<()> {
    let Some(seed) = PROFILE.get().and_then(|profile| profile.seed.as_ref()) else { return Ok(()) };
    let mut copy = Command::new("cp");
    copy.args(["-R", "--"]).arg(seed.join(".")).arg(folder);
    run(copy)
}
