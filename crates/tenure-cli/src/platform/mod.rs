//! Everything that the command does differently on Linux and on other systems.
//!
//! The backends `linux` and `posix` have the same items. `--cfg tenure_posix` selects `posix` on Linux too, so that it
//! can be tested there. `docs/reference/platforms.md` lists what it does less well.

use rustix::process::Pid;

#[cfg(all(target_os = "linux", not(tenure_posix)))]
#[path = "linux/mod.rs"]
mod backend;
#[cfg(any(not(target_os = "linux"), tenure_posix))]
#[path = "posix/mod.rs"]
mod backend;

pub(crate) use self::backend::*;

/// Whether the kernel splits the argument of a shebang into words. Linux passes the rest of the line as one argument.
pub(crate) const SPLITS_SHEBANG: bool = cfg!(target_vendor = "apple");

/// The longest write that a pipe never interleaves with those of other processes (`PIPE_BUF`).
pub(crate) const ATOMIC_WRITE_BYTES: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

/// A running descendant of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    /// The process group, or 0 if it is unknown.
    pub(crate) group: i32,
    /// Whether the process that started it has exited.
    pub(crate) is_orphan: bool,
}

impl Process {
    /// Whether the process has left the session of the supervisor and the command, as with `setsid`.
    pub(crate) fn has_own_session(&self) -> bool {
        use nix::unistd::{self, getsid};
        let theirs = getsid(Some(unistd::Pid::from_raw(self.pid.as_raw_pid())));
        theirs.is_ok() && theirs != getsid(None)
    }
}
