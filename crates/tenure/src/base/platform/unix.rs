//! What Linux and macOS have in common.

use std::fs::Metadata;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

#[cfg(not(target_vendor = "apple"))]
const SUSPEND_AWARE_CLOCK: ClockId = ClockId::Boottime;
#[cfg(target_vendor = "apple")]
const SUSPEND_AWARE_CLOCK: ClockId = ClockId::Monotonic;

/// The name of libpq's password file in the [`libpq_directory`].
pub(crate) const LIBPQ_PASSWORDS: &str = ".pgpass";
/// The name of libpq's certificate authority in the [`libpq_directory`].
pub(crate) const LIBPQ_AUTHORITY: &str = ".postgresql/root.crt";
/// What messages call that file.
pub(crate) const LIBPQ_AUTHORITY_LABEL: &str = "~/.postgresql/root.crt";

/// Reads the monotonic clock that keeps running while the machine is suspended.
pub(crate) fn suspend_aware_clock() -> Duration {
    clock_gettime(SUSPEND_AWARE_CLOCK).try_into().unwrap_or_default()
}

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the permission bits of a file's group and of other users.
pub(crate) fn permissions_of_others(file: &Metadata) -> u32 {
    file.permissions().mode() & 0o077
}

/// Returns the directory in which libpq looks for a user's files.
pub(crate) fn libpq_directory() -> Option<PathBuf> {
    std::env::home_dir()
}
