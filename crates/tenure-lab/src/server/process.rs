//! Runs programs, and pauses, resumes and kills them together with their children.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::wait::poll;
use super::watchdog::Watchdog;
use crate::patience::HANG;

/// A child process. It is killed with its children when this value is dropped, or when the test process exits
/// for any reason.
#[derive(Debug)]
pub struct Process {
    child: Child,
    watchdog: Option<Watchdog>,
}

impl Process {
    /// Starts a program, and appends its output to `log`. The folder `home` is deleted if the test process
    /// exits without dropping this value.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn start(mut command: Command, log: &Path, home: Option<&Path>) -> io::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().map_err(|error| spawn_error(&command, &error))?;
        let mut process = Process { child, watchdog: None };
        process.watchdog = Some(Watchdog::start(Some(process.id()), home)?);
        Ok(process)
    }

    /// Returns the process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the process has exited.
    ///
    /// # Errors
    /// If the status cannot be read.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Pauses the process and its children (SIGSTOP).
    ///
    /// # Errors
    /// If the process no longer exists.
    pub fn pause(&self) -> io::Result<()> {
        // Stop the parent first, so that it starts no more children.
        self.signal(Signal::STOP)?;
        self.signal_children(Signal::STOP);
        // A thread keeps serving until the signal reaches it, which takes a while on a busy machine.
        let all = || self.children().into_iter().chain([Pid::from_child(&self.child)]);
        poll(HANG, || all().all(|process| is_in_state(process, "TtZX")).then_some(()));
        Ok(())
    }

    /// Resumes the process and its children (SIGCONT).
    ///
    /// # Errors
    /// If the process no longer exists.
    pub fn resume(&self) -> io::Result<()> {
        self.signal_children(Signal::CONT);
        self.signal(Signal::CONT)
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.ended(), Ok(None))
    }

    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    fn children(&self) -> Vec<Pid> {
        let lists = read_thread_files(Pid::from_child(&self.child), "children").join(" ");
        lists.split_whitespace().filter_map(|number| Pid::from_raw(number.parse().ok()?)).collect()
    }

    fn signal_children(&self, signal: Signal) {
        for child in self.children() {
            // A child that has exited needs no signal.
            let _ = kill_process(child, signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() {
            // Pausing keeps the list of children complete. An error means that the process has already
            // exited.
            let _ = self.pause();
            let children = self.children();
            self.signal_children(Signal::KILL);
            let _ = self.child.kill();
            let _ = self.child.wait();
            // The children release their shared resources when they exit, even if they remain as zombies.
            poll(Duration::from_secs(5), || {
                children.iter().all(|child| is_in_state(*child, "ZX")).then_some(())
            });
        }
        let _ = self.child.wait();
        // libfaketime (see `use_clock`) leaves these files behind when the process is killed.
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            let _ = std::fs::remove_file(format!("/dev/shm/{name}{}", self.id()));
        }
    }
}

/// Reads a file in `/proc` for each thread of a process.
fn read_thread_files(process: Pid, file: &str) -> Vec<String> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten();
    threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join(file)).ok()).collect()
}

/// Returns whether every remaining thread of a process is in one of `states`, which are the letters that
/// `/proc` uses.
fn is_in_state(process: Pid, states: &str) -> bool {
    let state = |stat: &String| stat.rsplit_once(") ")?.1.chars().next();
    read_thread_files(process, "stat").iter().filter_map(state).all(|state| states.contains(state))
}

/// Whether a program prints its version, which shows that it can be started.
pub(super) fn is_installed(program: impl AsRef<Path>, version_flag: &str) -> bool {
    Command::new(program.as_ref()).arg(version_flag).output().is_ok_and(|output| output.status.success())
}

/// Runs a program to completion. If it fails, the error includes its output.
pub(super) fn run(mut command: Command) -> io::Result<()> {
    let Output { status, stdout, stderr } =
        command.output().map_err(|error| spawn_error(&command, &error))?;
    if status.success() {
        return Ok(());
    }
    let stdout = String::from_utf8_lossy(&stdout);
    let stderr = String::from_utf8_lossy(&stderr);
    Err(io::Error::other(format!("{:?}: {status}\n{stdout}{stderr}", command.get_program())))
}

fn spawn_error(command: &Command, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{:?}: {error}", command.get_program()))
}

/// The last lines of a log.
pub fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}
