//! The handle through which `tenure` controls a supervisor process.

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream as Socket;
use std::process::Child;
use std::time::Duration;

use rustix::net::{SendFlags, send};
use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions};
use tenure::engine::Moment;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use super::process::send_start;
use super::protocol::{Order, Report, Start, decode, encode};
use super::standby::IdleSupervisor;
use crate::platform::Descendants;

/// How long to wait for killed processes to exit before that is reported.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its deadline a supervisor is considered stalled, so that `tenure` takes over.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A running supervisor. If the handle is dropped before the last report, the supervisor stops the command.
pub(crate) struct SupervisorHandle {
    supervisor: Child,
    reports: Lines<BufReader<OwnedReadHalf>>,
    orders: OwnedWriteHalf,
    tree: Descendants,
}

impl SupervisorHandle {
    /// Tells a supervisor to start its command, with `input` as the standard input. `liveness` is a file that keeps the
    /// lock alive for as long as any process has it open.
    pub(super) fn start(
        supervisor: IdleSupervisor,
        start: &Start,
        input: BorrowedFd<'_>,
        liveness: Option<BorrowedFd<'_>>,
    ) -> io::Result<SupervisorHandle> {
        let IdleSupervisor { process, channel } = supervisor;
        let tree = Descendants::new(Some(Pid::from_child(&process)));
        let files: Vec<_> = std::iter::once(input).chain(liveness).collect();
        send_start(&channel, start, &files)?;
        SupervisorHandle::from_parts(channel, process, tree)
    }

    fn from_parts(ours: Socket, supervisor: Child, tree: Descendants) -> io::Result<SupervisorHandle> {
        ours.set_nonblocking(true)?;
        let (reports, orders) = UnixStream::from_std(ours)?.into_split();
        Ok(SupervisorHandle { supervisor, reports: BufReader::new(reports).lines(), orders, tree })
    }

    /// The supervisor's next report, or `None` if the supervisor has died. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Report> {
        loop {
            let line = self.reports.next_line().await.ok()??;
            let Some(report) = decode(line.as_bytes()) else { continue };
            match &report {
                Report::Started(pid) => self.tree.set_leader(Pid::from_raw(*pid)?),
                Report::Discovered(pids) => from_raw(pids).for_each(|pid| self.tree.include(pid)),
                Report::Detached { pids, .. } => from_raw(pids).for_each(|pid| self.tree.exempt(pid)),
                _ => {}
            }
            return Some(report);
        }
    }

    /// The command's process group, once the command has started.
    pub(crate) fn group(&self) -> Option<Pid> {
        self.tree.leader()
    }

    /// Sends an order without blocking. Orders are short, and the supervisor reads them immediately. The socket can
    /// fill up only if the supervisor has stalled, and the caller then [takes over](SupervisorHandle::take_over).
    pub(crate) fn order(&self, order: Order) {
        // This bypasses tokio, which does not write until its next poll has found the new socket writable.
        let _ = send(self.orders.as_ref(), &encode(&order), SendFlags::empty());
    }

    /// Resumes a suspended supervisor, which would notice neither the command's exit nor a deadline. Also reaps any
    /// exited processes of an earlier command.
    pub(crate) fn resume_if_suspended(&mut self) {
        let supervisor = Pid::from_child(&self.supervisor);
        self.tree.reap_orphans(Some(supervisor));
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        if matches!(process::waitid(WaitId::Pid(supervisor), options), Ok(Some(_))) {
            let _ = process::kill_process(supervisor, Signal::CONT);
        }
    }

    /// Waits for the supervisor's exit, which immediately follows its last report.
    pub(crate) fn finish(mut self) {
        let _ = self.supervisor.wait();
    }

    /// Kills a failed or stalled supervisor and all of the command's processes. Returns false if a process is still
    /// running after [`KILL_TIMEOUT`].
    pub(crate) fn take_over(&mut self, valid_until: Moment) -> bool {
        // Without a subreaper, the command of a stalled supervisor may be found only while that supervisor lives.
        self.tree.kill(valid_until);
        let _ = self.supervisor.kill();
        let _ = self.supervisor.wait();
        let deadline = Moment::now() + KILL_TIMEOUT;
        while !self.kill_remaining(valid_until) {
            if Moment::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Sends SIGKILL to the processes that are left after a takeover. Returns true once there are none, after which it
    /// must not be called again.
    pub(crate) fn kill_remaining(&mut self, valid_until: Moment) -> bool {
        self.tree.kill(valid_until);
        self.tree.reap_orphans(None);
        self.tree.remaining().is_empty() && self.tree.reap_leader()
    }
}

fn from_raw(pids: &[i32]) -> impl Iterator<Item = Pid> {
    pids.iter().copied().filter_map(Pid::from_raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_order_sent_immediately_is_not_lost() {
        let (ours, theirs) = Socket::pair().unwrap();
        let supervisor = SupervisorHandle::from_parts(
            ours,
            std::process::Command::new("true").spawn().unwrap(),
            Descendants::new(None),
        )
        .unwrap();
        supervisor.order(Order::Terminate);
        supervisor.finish();
        assert_eq!(io::read_to_string(theirs).unwrap().into_bytes(), encode(&Order::Terminate));
    }
}
