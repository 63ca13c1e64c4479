//! The backend for macOS, which uses only POSIX interfaces. The backend for Linux documents what each item does.

mod descendants;
mod listing;

use std::io::{self, IsTerminal as _};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::io::Errno;
use rustix::process::{self, Pid, Signal};
use tenure::engine::Moment;

pub(crate) use self::descendants::{Descendants, adopt_orphans};

pub(crate) const SEES_IGNORED_SIGNALS: bool = false;
/// macOS does not report the end of a named pipe to `poll` or kqueue.
pub(crate) const POLLS_PIPES: bool = false;

/// The supervisor's shortest and longest sleep.
const MIN_SLEEP: Duration = Duration::from_millis(1);
const MAX_SLEEP: Duration = Duration::from_millis(20);
/// How often the parent process and the reader of standard output are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A shell cannot trap a signal that was ignored when it started. This script prints the signals that it did not catch.
const PRINT_IGNORED_SIGNALS: &str =
    r#"for n; do caught=; trap caught=yes "$n"; kill -"$n" $$; [ "$caught" ] || echo "$n"; done"#;

pub(crate) fn ignores(_: Pid, _: Signal) -> bool {
    false
}

/// Reading a disposition directly would need unsafe code, so a shell that inherits them does it.
pub(crate) fn ignored_among(signals: &[Signal]) -> Vec<Signal> {
    let number = |signal: &Signal| signal.as_raw().to_string();
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", PRINT_IGNORED_SIGNALS, "sh"]).args(signals.iter().map(number)).env_clear();
    let printed = shell.output().map(|output| output.stdout).unwrap_or_default();
    let printed = String::from_utf8_lossy(&printed);
    signals.iter().copied().filter(|signal| printed.lines().any(|line| line == number(signal))).collect()
}

/// A script's process does not lead its group, and the leader of a pipeline does not write to the terminal.
pub(crate) fn shares_its_group() -> bool {
    process::getpgrp() != process::getpid() || !io::stdout().is_terminal()
}

pub(crate) fn own_executable() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| "tenure".into())
}

pub(crate) fn set_process_name(_: &std::ffi::CStr) {}

/// Sleeps only briefly, because macOS discards a blocked SIGCHLD, and its timeouts stop while the machine is suspended.
pub(crate) struct Waiter {
    created: Moment,
}

impl Waiter {
    pub(crate) fn new() -> io::Result<Waiter> {
        Ok(Waiter { created: Moment::now() })
    }

    pub(crate) fn wait(&self, channel: Option<BorrowedFd<'_>>, deadline: Option<Moment>) -> io::Result<()> {
        let now = Moment::now();
        // The exit of a short command is noticed sooner.
        let sleep = (now.since(self.created) / 8).clamp(MIN_SLEEP, MAX_SLEEP);
        let sleep = deadline.map_or(sleep, |deadline| sleep.min(deadline.since(now)));
        let Some(channel) = channel else {
            std::thread::sleep(sleep);
            return Ok(());
        };
        let timeout = Timespec::try_from(sleep).map_err(io::Error::other)?;
        // The caller looks at everything after each wait, so an error is only an early end.
        let _ = poll(&mut [PollFd::from_borrowed_fd(channel, PollFlags::IN)], Some(&timeout));
        Ok(())
    }
}

/// Only the pid identifies the process.
pub(crate) struct ProcessHandle(Pid);

impl ProcessHandle {
    pub(crate) fn open(pid: Pid) -> Result<ProcessHandle, Errno> {
        group_of(pid).map(|_| ProcessHandle(pid)).ok_or(Errno::SRCH)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let _ = process::kill_process(self.0, signal);
    }

    pub(crate) fn has_exited(&self) -> bool {
        group_of(self.0).is_none()
    }
}

/// Returns `None` if the process does not exist, and 0 if its group is unknown. Unlike signal 0, this does not find a
/// zombie on macOS.
fn group_of(pid: Pid) -> Option<i32> {
    match nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid()))) {
        Ok(group) => Some(group.as_raw()),
        Err(nix::Error::ESRCH) => None,
        Err(_) => Some(0),
    }
}

pub(crate) async fn parent_exited() {
    let parent = process::getppid();
    while process::getppid() == parent {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(crate) fn is_output_closed() -> bool {
    let output = io::stdout();
    // macOS reports a hangup only if an event was requested.
    let mut polled = [PollFd::new(&output, PollFlags::OUT)];
    has_reader()
        && poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Whether standard output is a pipe or a socket. macOS cannot poll devices.
fn has_reader() -> bool {
    let kind = rustix::fs::fstat(io::stdout()).map(|status| FileType::from_raw_mode(status.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

pub(crate) fn block_until_output_is_closed() -> bool {
    if !has_reader() {
        return false;
    }
    while !is_output_closed() {
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// A file that only this user can read, until it is dropped.
pub(crate) struct SecretFile(tempfile::NamedTempFile);

impl SecretFile {
    pub(crate) fn create(text: &str) -> io::Result<SecretFile> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), text)?;
        Ok(SecretFile(file))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}
