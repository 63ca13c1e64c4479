//! The backend for Linux.

mod descendants;
mod procfs;

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{self, SigSet};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{self, Pid, PidfdFlags, Signal};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tenure::engine::Moment;
use tokio::net::unix::pipe;

pub(crate) use self::descendants::{Descendants, adopt_orphans};
use self::procfs::Stat;

/// Whether [`ignores`] can tell.
pub(crate) const SEES_IGNORED_SIGNALS: bool = true;
/// Whether the runtime learns of the end of every pipe.
pub(crate) const POLLS_PIPES: bool = true;

/// Whether a process ignores a signal. Returns false if that cannot be read.
pub(crate) fn ignores(pid: Pid, signal: Signal) -> bool {
    procfs::ignored_by(&procfs::directory_of(pid)) & bit(signal) != 0
}

/// Returns those of `signals` that this process ignores.
pub(crate) fn ignored_among(signals: &[Signal]) -> Vec<Signal> {
    let ignored = procfs::ignored_by(procfs::this_process());
    signals.iter().copied().filter(|signal| ignored & bit(*signal) != 0).collect()
}

/// The signal's bit in the masks that `/proc` shows.
fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// Whether other processes may be in this process's group, as in a pipeline or a calling script.
pub(crate) fn shares_its_group() -> bool {
    let Some(this) = Stat::read(procfs::this_process()) else { return false };
    procfs::processes().any(|other| other.is_running && other.group == this.group && other.pid != this.pid)
}

/// The path that executes the running program, even if its file has been replaced.
pub(crate) fn own_executable() -> PathBuf {
    "/proc/self/exe".into()
}

/// Names this process, which is called `exe` if it was started from [`own_executable`].
pub(crate) fn set_process_name(name: &std::ffi::CStr) {
    let _ = rustix::thread::set_name(name);
}

/// Lets the supervisor sleep until it has something to do. SIGCHLD must be blocked.
pub(crate) struct Waiter {
    children: SignalFd,
    /// Its clock keeps running while the machine is suspended.
    timer: OwnedFd,
}

impl Waiter {
    pub(crate) fn new() -> io::Result<Waiter> {
        let mask = SigSet::from(signal::Signal::SIGCHLD);
        Ok(Waiter {
            children: SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?,
            timer: timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?,
        })
    }

    /// Returns once `channel` is readable, a child has changed its state, or `deadline` has passed. It may return
    /// sooner.
    pub(crate) fn wait(&self, channel: Option<BorrowedFd<'_>>, deadline: Option<Moment>) -> io::Result<()> {
        // Zero disarms the timer, so it is used only when there is no deadline. A time in the past fires immediately.
        let nanos = deadline.map_or(0, |deadline| deadline.as_nanos().max(1));
        let value = Duration::from_nanos(nanos).try_into().map_err(io::Error::other)?;
        let times = Itimerspec { it_interval: Timespec::default(), it_value: value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &times)?;

        let mut watched =
            vec![PollFd::new(&self.children, PollFlags::IN), PollFd::new(&self.timer, PollFlags::IN)];
        watched.extend(channel.map(|channel| PollFd::from_borrowed_fd(channel, PollFlags::IN)));
        match poll(&mut watched, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        while let Ok(Some(_)) = self.children.read_signal() {}
        Ok(())
    }
}

/// A process that is not a child of this one. The handle keeps referring to it, even if its pid is reused.
pub(crate) struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    pub(crate) fn open(pid: Pid) -> Result<ProcessHandle, Errno> {
        process::pidfd_open(pid, PidfdFlags::empty()).map(ProcessHandle)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let _ = process::pidfd_send_signal(&self.0, signal);
    }

    pub(crate) fn has_exited(&self) -> bool {
        // An error says nothing about the process, so it must not count as its exit.
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
    }
}

/// Completes when the parent process has exited. Without pidfds, which Linux has had since 5.3, it never completes.
pub(crate) async fn parent_exited() {
    let parent = process::getppid().and_then(|pid| ProcessHandle::open(pid).ok());
    // A pidfd is polled like a pipe, and becomes readable when its process exits.
    match parent.and_then(|parent| pipe::Receiver::from_owned_fd_unchecked(parent.0).ok()) {
        Some(parent) => drop(parent.readable().await),
        None => std::future::pending().await,
    }
}

/// Whether the reader of standard output is gone.
pub(crate) fn is_output_closed() -> bool {
    output_closes_within(Some(&Timespec::default()))
}

/// Blocks until the reader of standard output is gone. Returns false if that cannot be detected.
pub(crate) fn block_until_output_is_closed() -> bool {
    output_closes_within(None)
}

fn output_closes_within(timeout: Option<&Timespec>) -> bool {
    // Errors and hangups are reported without being requested.
    retry_on_intr(|| poll(&mut [PollFd::new(&io::stdout(), PollFlags::empty())], timeout)) == Ok(1)
}

/// A file that only this user can read, until it is dropped. It is in memory, so not even SIGKILL leaves it behind.
pub(crate) struct SecretFile {
    _file: OwnedFd,
    path: PathBuf,
}

impl SecretFile {
    pub(crate) fn create(text: &str) -> io::Result<SecretFile> {
        let file = rustix::fs::memfd_create("tenure", rustix::fs::MemfdFlags::CLOEXEC)?;
        let number = std::os::fd::AsRawFd::as_raw_fd(&file);
        let path = std::fs::canonicalize("/proc/self")?.join(format!("fd/{number}"));
        std::fs::write(&path, text)?;
        Ok(SecretFile { _file: file, path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}
