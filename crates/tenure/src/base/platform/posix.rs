//! The backend for macOS, which uses only POSIX interfaces.

use std::path::{Path, PathBuf};

use crate::base::error::Result;

/// How many bytes every POSIX system writes to a pipe atomically.
pub(crate) const ATOMIC_PIPE_BYTES: usize = 512;

/// POSIX cannot tell one boot from another, so all have the same ID. The locks of an earlier boot end like those of any
/// dead client. A random ID would also end the locks of a live client whose liveness file has been deleted.
pub(crate) fn boot_id() -> Result<String> {
    Ok("unknown".to_owned())
}

/// There are no time namespaces.
pub(crate) fn clock_offset() -> i64 {
    0
}

/// POSIX cannot create a file without opening it, so the caller's library creates it with its own permissions.
pub(crate) fn create_unopened(_: &Path) {}

pub(crate) fn temporary_socket(name: &str) -> PathBuf {
    std::env::temp_dir().join(name)
}

/// POSIX has no such option, so the system's own limit applies.
#[cfg(feature = "postgres")]
pub(crate) fn limit_retransmission(_: &tokio::net::TcpStream, _: std::time::Duration) -> std::io::Result<()> {
    Ok(())
}
