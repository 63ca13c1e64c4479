//! The backend for Linux.

use std::io;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};

/// How many bytes the kernel writes to a pipe atomically.
pub(crate) const ATOMIC_PIPE_BYTES: usize = 4096;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the ID of this boot of the machine.
pub(crate) fn boot_id() -> Result<String> {
    match std::fs::read_to_string(BOOT_ID) {
        Ok(id) => Ok(id.trim().to_owned()),
        Err(error) => Err(Error::new(ErrorKind::Unsupported, "the machine's boot ID cannot be read")
            .advice(boot_id_advice(&error))
            .source_error(error)),
    }
}

fn boot_id_advice(error: &io::Error) -> String {
    let remedy = if !Path::new("/proc/self").exists() {
        "mount /proc"
    } else if error.kind() == io::ErrorKind::NotFound {
        "/proc is mounted without /proc/sys, so remove subset=pid from the mount (ProcSubset=pid in a systemd unit)"
    } else {
        "allow this process to read that file"
    };
    format!(
        "SQLite locks need {BOOT_ID} to recognize an earlier boot; {remedy}, or use an engine with a server"
    )
}

/// Returns the nanoseconds by which this process's time namespace is ahead of the machine's clock.
pub(crate) fn clock_offset() -> i64 {
    boottime_offset(&std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default())
}

fn boottime_offset(offsets: &str) -> i64 {
    let line = offsets.lines().find_map(|line| line.strip_prefix("boottime"));
    let mut numbers =
        line.unwrap_or_default().split_whitespace().map(|word| word.parse::<i64>().unwrap_or(0));
    let seconds = numbers.next().unwrap_or(0);
    let nanos = numbers.next().unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// Creates a missing file with the permissions that the umask allows, without opening it.
#[cfg(feature = "sqlite")]
pub(crate) fn create_unopened(path: &Path) {
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    let _ = mknodat(CWD, path, FileType::RegularFile, Mode::from_raw_mode(0o666), 0);
}

/// Returns an abstract name, which needs no writable directory.
pub(crate) fn temporary_socket(name: &str) -> PathBuf {
    format!("\0{name}").into()
}

/// Makes the kernel close a connection whose data stays unacknowledged for `timeout`.
#[cfg(feature = "postgres")]
pub(crate) fn limit_retransmission(
    stream: &tokio::net::TcpStream,
    timeout: std::time::Duration,
) -> io::Result<()> {
    let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Ok(rustix::net::sockopt::set_tcp_user_timeout(stream, millis)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_of_a_time_namespace_is_read() {
        assert_eq!(boottime_offset("monotonic           0         0\nboottime            0         0\n"), 0);
        assert_eq!(boottime_offset("monotonic  1 2\nboottime  -5  7\n"), -5_000_000_000 + 7);
        assert_eq!(boottime_offset(""), 0);
    }
}
