//! Starts the supervisor process ahead of its command.
//!
//! Loading the executable takes about as long as connecting to a local store, so `tenure run` does both concurrently.
//! A supervisor on standby only waits for its [`Start`](super::protocol::Start) message. It has no access to the lock,
//! and exits if `tenure` dies.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use rustix::process::{self, Pid, WaitId, WaitIdOptions};

use super::process::{SUBCOMMAND, current_executable};
use crate::platform;

/// The streams of a command, in place of those of `tenure`.
pub(crate) struct Output {
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
}

/// A supervisor that has not been told to start its command.
pub(super) struct IdleSupervisor {
    pub(super) process: Child,
    pub(super) channel: UnixStream,
}

impl IdleSupervisor {
    /// Starts a supervisor for the command `argv`.
    pub(super) fn spawn(argv: &[OsString], output: Option<&Output>) -> io::Result<IdleSupervisor> {
        // If the supervisor dies, this process inherits its children.
        platform::adopt_orphans()?;
        let (channel, theirs) = UnixStream::pair()?;
        let mut command = current_executable();
        command.arg(SUBCOMMAND).arg("--").args(argv);
        if let Some(Output { stdout, stderr }) = output {
            command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        }
        // The supervisor gets its own process group, so that keyboard signals do not reach it. It stays in this
        // session. Otherwise the command's group would be orphaned, and its terminal reads would fail instead of
        // suspending it.
        let process = command.process_group(0).stdin(Stdio::from(OwnedFd::from(theirs))).spawn()?;
        Ok(IdleSupervisor { process, channel })
    }

    /// Whether the process has neither exited nor been suspended.
    fn is_running(&self) -> bool {
        let changes = WaitIdOptions::EXITED | WaitIdOptions::STOPPED;
        let options = changes | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        matches!(process::waitid(WaitId::Pid(Pid::from_child(&self.process)), options), Ok(None))
    }
}

/// Keeps a supervisor until its command may start. Dropping it kills and reaps an unused supervisor.
#[derive(Default)]
pub(crate) struct Standby(Option<IdleSupervisor>);

impl Standby {
    /// Starts a supervisor for the command `argv`. A failure is not reported, because the job tries again.
    ///
    /// Signals must already be [caught](crate::signals::Signals::catch). Otherwise the supervisor could inherit an
    /// ignored SIGCHLD, and would never see its command's exit status.
    pub(crate) fn start(argv: &[OsString]) -> Standby {
        Standby(IdleSupervisor::spawn(argv, None).ok())
    }

    /// Returns the supervisor, or a new one if it was killed or suspended during the wait for the lock, or if
    /// the command has its own output.
    pub(super) fn take_or_spawn(
        mut self,
        argv: &[OsString],
        output: Option<&Output>,
    ) -> io::Result<IdleSupervisor> {
        match self.0.take_if(|supervisor| output.is_none() && supervisor.is_running()) {
            Some(supervisor) => Ok(supervisor),
            None => IdleSupervisor::spawn(argv, output),
        }
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        if let Some(supervisor) = &mut self.0 {
            let _ = supervisor.process.kill();
            let _ = supervisor.process.wait();
        }
    }
}
