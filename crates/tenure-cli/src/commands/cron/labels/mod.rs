//! `tenure cron --label-output`: gives each stream of a job a [`filter`] process.
//!
//! A filter lives until the last process has closed its pipe, so a process that outlives its job, its attempt or the
//! runner can still write. Only the filter waits for a blocked log. The job then waits for its pipe, and its next run
//! for the lines that the job has printed.
//!
//! A filter must neither keep the lock nor be killed with the job. It is therefore no descendant of the supervisor, and
//! no child of the main thread, whose children the attempt kills if the supervisor fails.

pub(crate) mod filter;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Child;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use crate::output::log;
use crate::output::names::{quoted, quoted_if_needed};
use crate::supervisor::process::current_executable;
use crate::supervisor::standby::Output;

/// A filter makes progress this often until it ends, unless the log is blocked or a process still has the pipe.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The two filters of a job.
pub(super) struct Filters {
    key: String,
    /// Carries their [status bytes](filter::PROGRESS). Shutting down the other direction asks them to flush, and
    /// each closes the socket when it has done so or exits.
    status: UnixStream,
}

impl Filters {
    /// Returns the filters, and the pipes that lead to them.
    pub(super) async fn start(key: &str) -> io::Result<(Filters, Output)> {
        let (status, theirs) = UnixStream::pair()?;
        let theirs = OwnedFd::from(theirs.into_std()?);
        let label = quoted_if_needed(key);
        let (sender, started) = oneshot::channel();
        std::thread::Builder::new().name("tenure-labels".to_owned()).spawn(move || {
            let mut filters = Vec::new();
            let _ = sender.send(spawn_both(&label, theirs, &mut filters));
            for mut filter in filters {
                let _ = filter.wait();
            }
        })?;
        Ok((Filters { key: quoted(key), status }, started.await.map_err(io::Error::other)??))
    }

    /// Waits while the job's last lines are being written, so that they precede its result and the end of its
    /// container. The pipes must have been dropped.
    pub(super) async fn drain(&mut self) {
        while tokio::time::timeout(DRAIN_TIMEOUT, self.has_progressed()).await == Ok(true) {}
    }

    /// Waits until the lines that the job has printed so far are in the log. With a blocked log, each further run would
    /// otherwise add two processes.
    pub(super) async fn flush(&mut self) {
        // This fails only if both filters have exited.
        let _ = self.status.shutdown().await;
        while self.has_progressed().await {}
    }

    /// Waits for the next status byte. Returns `false` once both filters have closed the socket.
    async fn has_progressed(&mut self) -> bool {
        let Ok(status) = self.status.read_u8().await else { return false };
        if status == filter::LOSS {
            log::message(&format!(
                "some output of {} was lost, because the log could not be written",
                self.key
            ));
        }
        true
    }
}

fn spawn_both(label: &str, status: OwnedFd, filters: &mut Vec<Child>) -> io::Result<Output> {
    let mut spawn = |log: BorrowedFd<'_>| -> io::Result<OwnedFd> {
        let (reader, writer) = io::pipe()?;
        let mut command = current_executable();
        // In its own process group, a filter receives no keyboard signal while it starts.
        command.args([filter::SUBCOMMAND, label]).process_group(0);
        filters.push(
            command.stdin(reader).stdout(log.try_clone_to_owned()?).stderr(status.try_clone()?).spawn()?,
        );
        Ok(writer.into())
    };
    Ok(Output { stdout: spawn(io::stdout().as_fd())?, stderr: spawn(io::stderr().as_fd())? })
}
