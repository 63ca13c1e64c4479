//! Signals the command's processes, so that each gets one signal for one stop request.

use std::collections::HashSet;

use rustix::process::{self, Pid, Signal};

use crate::output::names::escape_controls;
use crate::platform::{Descendants, Process, ignores};

/// Reading the names of processes delays a kill, so only this many are named.
const MAX_NAMES: usize = 10;

/// The command and its descendants.
pub(crate) struct ProcessTree {
    pub(crate) descendants: Descendants,
    /// The processes outside the group that have been sent SIGTERM.
    terminated: HashSet<Pid>,
    /// The processes that received a stop request and did not ignore it. Those that still run are cleaning up.
    stopping: HashSet<Pid>,
}

/// Which of the processes outside the command's group receive SIGTERM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Only those whose parent has exited. A running parent may forward the signal itself.
    Orphans,
    All,
}

impl ProcessTree {
    pub(crate) fn new() -> ProcessTree {
        ProcessTree {
            descendants: Descendants::new(None),
            terminated: HashSet::new(),
            stopping: HashSet::new(),
        }
    }

    /// Sends a terminating signal to the group, followed by SIGCONT. A suspended process, such as one that read from
    /// the terminal in the background, would not receive the signal otherwise.
    pub(crate) fn signal_and_resume(&self, signal: Signal) {
        self.descendants.signal_group(signal);
        self.descendants.signal_group(Signal::CONT);
    }

    fn is_in_group(&self, member: &Process) -> bool {
        Some(member.group) == self.descendants.leader().map(Pid::as_raw_pid)
    }

    /// Forwards a stop request to the group, and remembers which processes it reaches.
    pub(crate) fn request_stop(&mut self, signal: Signal) {
        // The masks are read first, because a handler may ignore the signal while it cleans up.
        for member in self.descendants.remaining() {
            if self.is_in_group(&member) && !ignores(member.pid, signal) {
                self.stopping.insert(member.pid);
            }
        }
        self.signal_and_resume(signal);
    }

    /// Forwards a stop request to other process groups, once each. A group receives it only when one of its processes
    /// is an orphan, because a parent that is still running may forward the request itself.
    pub(crate) fn request_stop_of_orphans(&mut self) {
        let mut outside = self.descendants.remaining();
        outside.retain(|member| !self.is_in_group(member) && !self.terminated.contains(&member.pid));
        let groups: HashSet<i32> =
            outside.iter().filter(|member| member.is_orphan).map(|member| member.group).collect();
        for member in outside.iter().filter(|member| groups.contains(&member.group)) {
            if !ignores(member.pid, Signal::TERM) {
                self.stopping.insert(member.pid);
            }
            self.terminate_once(member.pid);
        }
    }

    /// Whether a process that received a stop request is still cleaning up.
    pub(crate) fn is_cleaning_up(&mut self) -> bool {
        self.descendants.remaining().iter().any(|member| self.stopping.contains(&member.pid))
    }

    /// Sends SIGTERM, once each, to the processes outside the group that `scope` selects.
    pub(crate) fn terminate_outside_group(&mut self, scope: Scope) {
        for member in self.descendants.remaining() {
            if !self.is_in_group(&member) && (scope == Scope::All || member.is_orphan) {
                self.terminate_once(member.pid);
            }
        }
    }

    /// Sends SIGTERM to a process, unless it was sent before.
    fn terminate_once(&mut self, pid: Pid) {
        if self.terminated.insert(pid) {
            let _ = process::kill_process(pid, Signal::TERM);
            let _ = process::kill_process(pid, Signal::CONT);
        }
    }

    /// Reaps the orphans that have exited, and forgets their pids.
    pub(crate) fn reap_orphans(&mut self) {
        for pid in self.descendants.reap_orphans(None) {
            self.terminated.remove(&pid);
            self.stopping.remove(&pid);
        }
    }

    /// Describes processes for a message, such as `sleep (42)`.
    pub(crate) fn describe(&self, pids: &[Pid]) -> Vec<String> {
        let describe = |pid: &Pid| match self.descendants.name_of(*pid) {
            Some(name) => format!("{} ({pid})", escape_controls(&name)),
            None => pid.to_string(),
        };
        let mut names: Vec<String> = pids.iter().take(MAX_NAMES).map(describe).collect();
        if pids.len() > MAX_NAMES {
            names.push(format!("{} more", pids.len() - MAX_NAMES));
        }
        names
    }
}
