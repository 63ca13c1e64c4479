//! The supervisor process, which sits between `tenure` and the command and stops the command in time.
//!
//! `tenure` re-executes itself as the supervisor, with one end of a socket pair as standard input. Over that socket it
//! sends [`Start`] and two file descriptors: the command's standard input and, with SQLite, the open file that keeps
//! the lock alive. Until then the supervisor is [idle](super::standby).
//!
//! The supervisor blocks all signals. One thread waits for the socket, the next deadline and changes of its children.
//!
//! # States
//!
//! [`Phase`] only moves forward:
//!
//! | From | Event | To |
//! | --- | --- | --- |
//! | `Running` | The lease is about to expire. | `Terminating`, or `Killing` with `--on-lost kill` |
//! | `Running` | `tenure` sends [`Order::Terminate`], or dies. | `Terminating` |
//! | `Running` | The command has exited after a stop request, and no process is cleaning up. | `Terminating` |
//! | `Running` | A terminating signal arrives after the command has exited. | `Terminating` |
//! | `Terminating` | The grace period ends. | `Killing` |
//! | any | `tenure` sends [`Order::Kill`]. | `Killing` |
//!
//! The command's exit is independent of the phase. In any phase, the supervisor sends [`Report::Finished`] and exits
//! once the command has exited and no supervised descendant remains.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{self, SigSet};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal};
use tenure::engine::Moment;

use super::executable;
use super::process_tree::{ProcessTree, Scope};
use super::protocol::{OnLost, Order, Report, Setup, Start, decode, encode};
use crate::exit::Exit;
use crate::output::{log, stderr};
use crate::platform::{self, Process, Waiter};

/// The first argument of the supervisor's command line. It is internal, so `--help` does not list it.
pub(crate) const SUBCOMMAND: &str = "guard--";

/// The longest grace period after `tenure` has died. It leaves time for SIGKILL, so that the command is gone within
/// half a second.
const ORPHAN_GRACE: Duration = Duration::from_millis(400);
/// How often the supervisor checks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The polling interval while processes are being killed, when little time is left.
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest polling interval, which is reached when descendants keep running after the command has exited.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after the command's exit the remaining processes are reported.
const REPORT_LINGERING_AFTER: Duration = Duration::from_secs(10);

/// Returns a command that re-executes the running program.
pub(crate) fn current_executable() -> Command {
    let mut command = Command::new(platform::own_executable());
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "tenure".into()));
    command
}

/// Sends the first message and the file descriptors to the supervisor. The first descriptor is the command's standard
/// input. The message is preceded by its length, so that the supervisor does not consume the orders behind it.
pub(crate) fn send_start(
    mut channel: &UnixStream,
    start: &Start,
    files: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let text = encode(start);
    let message = [text.len().to_ne_bytes().as_slice(), &text].concat();
    let sent = sendmsg(channel, &[IoSlice::new(&message)], &mut control, SendFlags::empty())?;
    channel.write_all(&message[sent..])
}

/// Receives what [`send_start`] sent, or `None` if `tenure` has closed the socket instead. The files are close-on-exec.
fn receive_start(mut channel: &UnixStream) -> io::Result<Option<(Start, Vec<OwnedFd>)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut length = [0; size_of::<usize>()];
    let received = recvmsg(channel, &mut [IoSliceMut::new(&mut length)], &mut control, RecvFlags::empty())?;
    if received.bytes == 0 {
        return Ok(None);
    }
    let mut files = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(sent) = message {
            files.extend(sent);
        }
    }
    files.iter().try_for_each(|file| fcntl_setfd(file, FdFlags::CLOEXEC))?;
    channel.read_exact(&mut length[received.bytes..])?;
    let mut text = vec![0; usize::from_ne_bytes(length)];
    channel.read_exact(&mut text)?;
    Ok(Some((decode(&text).ok_or(io::ErrorKind::InvalidData)?, files)))
}

/// The entry point of the supervisor process.
pub(crate) fn main(command: &[OsString]) -> Exit {
    match serve(command) {
        Ok(()) => Exit::OK,
        // `tenure` takes over only when this process has exited.
        Err(_) if !stderr::is_writable() => Exit::Internal,
        Err(error) => log::explain(Exit::Internal, &format!("the command's supervisor failed: {error}")),
    }
}

fn serve(command: &[OsString]) -> io::Result<()> {
    platform::set_process_name(c"tenure-guard");
    let channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    platform::adopt_orphans()?;
    let mut tree = ProcessTree::new();

    let Some((Start { setup, variables }, files)) = receive_start(&channel)? else { return Ok(()) };
    let mut files = files.into_iter();
    let input = files.next().ok_or(io::ErrorKind::InvalidData)?;
    // The other descriptors stay open until this function returns, which is when no process of the command is left.
    let _liveness: Vec<OwnedFd> = files.collect();
    match start(command, &variables, input) {
        Ok(leader) => {
            // A write error is ignored, because the first read detects that `tenure` is gone.
            let _ = (&channel).write_all(&encode(&Report::Started(leader.as_raw_pid())));
            tree.descendants.set_leader(leader);
        }
        Err(error) => {
            let errno = error.raw_os_error().unwrap_or_else(|| rustix::io::Errno::INVAL.raw_os_error());
            return (&channel).write_all(&encode(&Report::Failed(errno)));
        }
    }
    let mut supervisor = Supervisor::new(channel, setup, tree)?;
    supervisor.run()
}

/// Starts the command as the leader of a new process group.
fn start(argv: &[OsString], variables: &[(String, String)], input: OwnedFd) -> io::Result<Pid> {
    let (program, arguments) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let spawn = |command: &mut Command| {
        command.args(arguments).envs(variables.iter().cloned());
        command.stdin(Stdio::from(input.try_clone()?)).process_group(0).spawn()
    };
    let unknown_format = Some(rustix::io::Errno::NOEXEC.raw_os_error());
    let child = match spawn(&mut Command::new(program)) {
        // The file may be a script without a shebang, which shells also run.
        Err(error) if error.raw_os_error() == unknown_format => {
            spawn(Command::new("/bin/sh").arg(executable::as_script(program).ok_or(error)?))?
        }
        spawned => spawned?,
    };
    Ok(Pid::from_child(&child))
}

/// How far the supervisor has progressed in stopping the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// SIGTERM has been sent.
    Terminating {
        kill_at: Moment,
    },
    /// SIGKILL is sent repeatedly until no process is left.
    Killing,
}

/// How the command itself exited.
struct CommandExit {
    at: Moment,
    /// The command exited without a signal and without a stop request, so detached processes may continue.
    was_voluntary: bool,
    /// Whether ignoring SIGHUP detaches a descendant. It does not if they may have inherited that from the command.
    nohup_detaches: bool,
    /// Whether the remaining processes have been reported.
    lingering_reported: bool,
}

impl CommandExit {
    /// Whether a descendant is meant to outlive the command, as with `setsid` or `nohup`.
    fn is_detached(&self, descendant: &Process) -> bool {
        descendant.has_own_session()
            || (self.nohup_detaches && platform::ignores(descendant.pid, Signal::HUP))
    }
}

struct Supervisor {
    channel: UnixStream,
    /// The bytes of the next order that were read so far.
    buffer: Vec<u8>,
    /// The bytes of the reports for which the socket had no room.
    unsent: Vec<u8>,
    /// Whether `tenure` has closed the socket, which means that it has died or dropped its handle.
    is_orphan: bool,
    setup: Setup,
    tree: ProcessTree,
    phase: Phase,
    /// Whether the command has received a signal that asks it to exit.
    stop_requested: bool,
    command_exit: Option<CommandExit>,
    /// Whether the stop request was SIGINT.
    was_interrupted: bool,
    waiter: Waiter,
}

impl Supervisor {
    fn new(channel: UnixStream, setup: Setup, tree: ProcessTree) -> io::Result<Supervisor> {
        // Signals are blocked only now, because the command would have inherited the mask. Signals from a terminal or a
        // user are meant for `tenure`, which forwards them.
        let mut mask = SigSet::all();
        mask.remove(signal::Signal::SIGABRT);
        mask.thread_block()?;
        channel.set_nonblocking(true)?;
        Ok(Supervisor {
            channel,
            buffer: Vec::new(),
            unsent: Vec::new(),
            is_orphan: false,
            setup,
            tree,
            phase: Phase::Running,
            stop_requested: false,
            command_exit: None,
            was_interrupted: false,
            waiter: Waiter::new()?,
        })
    }

    fn report(&mut self, report: Report) {
        self.unsent.extend(encode(&report));
        self.flush();
    }

    /// Sends what the socket accepts. An error is ignored, because the next read detects that `tenure` is gone.
    fn flush(&mut self) {
        while !self.unsent.is_empty()
            && let Ok(length @ 1..) = (&self.channel).write(&self.unsent)
        {
            self.unsent.drain(..length);
        }
    }

    /// Runs until no process of the command is left.
    fn run(&mut self) -> io::Result<()> {
        loop {
            self.check_command();
            self.terminate_after_cleanup();
            self.enforce_deadlines();
            self.report_discoveries();
            self.flush();
            if self.is_done() {
                // Processes that were just killed would still be visible as zombies.
                self.tree.reap_orphans();
                break;
            }
            let channel = (!self.is_orphan).then(|| self.channel.as_fd());
            self.waiter.wait(channel, self.next_deadline())?;
            self.tree.reap_orphans();
            // The meaning of a signal depends on whether the command has exited, and both may have happened during the
            // wait.
            self.check_command();
            self.read_orders();
        }
        self.tree.descendants.reap_leader();
        // No deadline is left, so the last reports can wait for room.
        self.channel.set_nonblocking(false)?;
        self.report(Report::Finished);
        Ok(())
    }

    fn report_discoveries(&mut self) {
        let pids = self.tree.descendants.discover();
        if !pids.is_empty() {
            self.report(Report::Discovered(raw(&pids)));
        }
    }

    fn check_command(&mut self) {
        if let Some(signal) = self.tree.descendants.suspending_signal() {
            self.report(Report::Suspended(signal));
        }
        if self.command_exit.is_some() {
            return;
        }
        if let Some(status) = self.tree.descendants.exit_status() {
            // The low bits of a `wait` status are the signal that terminated the process.
            let signal = status & 0x7f;
            self.stop_requested |= signal == Signal::HUP.as_raw();
            let was_voluntary = signal == 0 && !self.stop_requested && self.phase == Phase::Running;
            let ignored_hup =
                self.tree.descendants.leader().is_some_and(|leader| platform::ignores(leader, Signal::HUP));
            self.command_exit = Some(CommandExit {
                at: Moment::now(),
                was_voluntary,
                nohup_detaches: self.setup.nohup_detaches && !ignored_hup,
                lingering_reported: false,
            });
            self.report(Report::Exited(status));
        }
    }

    /// After a stop request and the command's exit, terminates the remaining processes once none of them is cleaning
    /// up.
    ///
    /// A shell script dies of the stop request while the program below it is still cleaning up. That program must not
    /// get a second signal, which many programs treat as a request to abort. It needs no deadline either, because the
    /// lock is still being renewed.
    fn terminate_after_cleanup(&mut self) {
        let Some(command_exit) = &self.command_exit else { return };
        if !self.stop_requested || self.phase != Phase::Running {
            return;
        }
        // A script's background jobs ignore SIGINT. Where that cannot be seen, they would seem to clean up forever.
        let is_overdue = !platform::SEES_IGNORED_SIGNALS
            && self.was_interrupted
            && Moment::now() >= command_exit.at + self.setup.grace;
        self.tree.request_stop_of_orphans();
        if is_overdue || !self.tree.is_cleaning_up() {
            self.terminate(self.setup.grace);
        }
    }

    /// Whether the command has exited and no supervised descendant remains. Also reports detached and lingering
    /// descendants.
    fn is_done(&mut self) -> bool {
        let Some(command_exit) = &mut self.command_exit else { return false };
        let ignores_descendants =
            self.setup.release_at_exit && !self.stop_requested && self.phase == Phase::Running;
        if ignores_descendants || !self.tree.descendants.any_remain() {
            return true;
        }
        let mut remaining = self.tree.descendants.remaining();
        if command_exit.was_voluntary && self.phase == Phase::Running {
            remaining.retain(|member| command_exit.is_detached(member));
            self.exempt(&remaining);
            // Scan again, because the descendants of detached processes are exempt too.
            remaining = self.tree.descendants.remaining();
        }
        let Some(command_exit) = &mut self.command_exit else { return false };
        if !remaining.is_empty()
            && !command_exit.lingering_reported
            && Moment::now() >= command_exit.at + REPORT_LINGERING_AFTER
        {
            command_exit.lingering_reported = true;
            self.report(Report::Lingering(self.tree.describe(&pids_of(&remaining))));
        }
        remaining.is_empty()
    }

    fn exempt(&mut self, detached: &[Process]) {
        if detached.is_empty() {
            return;
        }
        let pids = pids_of(detached);
        self.report(Report::Detached { pids: raw(&pids), names: self.tree.describe(&pids) });
        for pid in pids {
            self.tree.descendants.exempt(pid);
        }
    }

    /// The time by which all processes must be dead: 2% of the TTL before the lease expires.
    fn kill_deadline(&self) -> Moment {
        self.setup.valid_until - self.setup.ttl / 50
    }

    /// The time at which stopping must begin unless the lease is renewed.
    fn stop_at(&self) -> Option<Moment> {
        match self.setup.on_lost {
            OnLost::Terminate => Some(self.kill_deadline().min(self.setup.valid_until - self.setup.grace)),
            OnLost::Kill => Some(self.kill_deadline()),
            OnLost::Ignore => None,
        }
    }

    fn enforce_deadlines(&mut self) {
        let now = Moment::now();
        if self.phase == Phase::Running && self.stop_at().is_some_and(|stop_at| now >= stop_at) {
            self.report(Report::Expiring);
            match self.setup.on_lost {
                // With `--on-lost kill`, no SIGTERM precedes the SIGKILL.
                OnLost::Kill => self.phase = Phase::Killing,
                OnLost::Terminate | OnLost::Ignore => self.terminate(self.setup.grace),
            }
        }
        if let Phase::Terminating { kill_at } = self.phase
            && now >= kill_at
        {
            self.phase = Phase::Killing;
            self.report_kill();
        }
        match self.phase {
            Phase::Running => {}
            Phase::Terminating { .. } => {
                let scope = if self.command_exit.is_some() { Scope::All } else { Scope::Orphans };
                self.tree.terminate_outside_group(scope);
            }
            Phase::Killing => self.tree.descendants.kill(self.setup.valid_until),
        }
    }

    fn report_kill(&mut self) {
        let mut pids = pids_of(&self.tree.descendants.remaining());
        if self.command_exit.is_none() {
            pids.extend(self.tree.descendants.leader());
        }
        if !pids.is_empty() {
            self.report(Report::Killed(self.tree.describe(&pids)));
        }
    }

    /// Sends SIGTERM, and schedules SIGKILL after `grace`. A SIGKILL that is already scheduled is never postponed.
    fn terminate(&mut self, grace: Duration) {
        let mut kill_at = Moment::now() + grace;
        if self.setup.on_lost != OnLost::Ignore {
            kill_at = kill_at.min(self.kill_deadline());
        }
        self.phase = match self.phase {
            Phase::Running => {
                self.tree.descendants.survey(kill_at.since(Moment::now()) / 2);
                self.tree.signal_and_resume(Signal::TERM);
                Phase::Terminating { kill_at }
            }
            Phase::Terminating { kill_at: earlier } => Phase::Terminating { kill_at: earlier.min(kill_at) },
            Phase::Killing => Phase::Killing,
        };
    }

    /// Finds the descendants before a forwarded signal ends their parents, without missing a deadline.
    fn survey(&mut self) {
        let timeout = self.next_deadline().map_or(Duration::MAX, |deadline| deadline.since(Moment::now()));
        self.tree.descendants.survey(timeout / 2);
    }

    fn next_deadline(&self) -> Option<Moment> {
        match self.phase {
            Phase::Running => {
                // No event announces that a process has detached, so the supervisor polls.
                let next_poll = self.command_exit.as_ref().map(|command_exit| {
                    let interval = Moment::now().since(command_exit.at) / 8;
                    Moment::now() + interval.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
                });
                [self.stop_at(), next_poll].into_iter().flatten().min()
            }
            Phase::Terminating { kill_at } => Some(kill_at.min(Moment::now() + POLL_INTERVAL)),
            Phase::Killing => Some(Moment::now() + KILL_POLL_INTERVAL),
        }
    }

    fn read_orders(&mut self) {
        let mut chunk = [0; 1024];
        while !self.is_orphan {
            match (&self.channel).read(&mut chunk) {
                Ok(0) => self.is_orphan = true,
                Ok(length) => self.buffer.extend_from_slice(&chunk[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => self.is_orphan = true,
            }
        }
        while let Some(length) = self.buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.buffer.drain(..=length).collect();
            if let Some(order) = decode(&line) {
                self.handle_order(order);
            }
        }
        if self.is_orphan {
            self.terminate(self.setup.grace.min(ORPHAN_GRACE));
        }
    }

    fn handle_order(&mut self, order: Order) {
        match order {
            Order::ValidUntil(until) => self.setup.valid_until = self.setup.valid_until.max(until),
            Order::Signal(signal) => match signal {
                // After the command's exit, the signal applies to all remaining processes.
                Signal::HUP | Signal::INT | Signal::QUIT | Signal::TERM if self.command_exit.is_some() => {
                    self.terminate(self.setup.grace);
                }
                Signal::INT | Signal::TERM => {
                    self.stop_requested = true;
                    self.was_interrupted = signal == Signal::INT;
                    self.survey();
                    self.tree.request_stop(signal);
                }
                // Many programs survive these two on purpose: SIGHUP reloads a configuration, and SIGQUIT dumps a JVM's
                // threads.
                Signal::HUP | Signal::QUIT => {
                    self.stop_requested |= signal == Signal::QUIT;
                    self.survey();
                    self.tree.signal_and_resume(signal);
                }
                other => self.tree.descendants.signal_group(other),
            },
            Order::Terminate => self.terminate(self.setup.grace),
            Order::Kill => self.phase = Phase::Killing,
        }
    }
}

fn pids_of(processes: &[Process]) -> Vec<Pid> {
    processes.iter().map(|member| member.pid).collect()
}

fn raw(pids: &[Pid]) -> Vec<i32> {
    pids.iter().map(|pid| pid.as_raw_pid()).collect()
}
