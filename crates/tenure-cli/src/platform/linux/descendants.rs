//! Finds and reaps a command's processes.
//!
//! The calling process is a *subreaper*: when a process below it dies, it inherits that process's children. Everything
//! that the command starts therefore stays below it, regardless of process group or session.

use std::collections::HashSet;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions};
use tenure::engine::Moment;

use super::procfs::{Stat, children_of, children_of_main_thread, directory_of, this_process};
use crate::platform::Process;

/// Makes this process a subreaper.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    Ok(process::set_child_subreaper(Some(process::getpid()))?)
}

/// The command and its descendants.
pub(crate) struct Descendants {
    /// The command, which leads its process group. `None` before it has started and after it has been reaped.
    leader: Option<Pid>,
    /// Children of this process that existed before the command, and do not belong to it.
    unrelated: HashSet<Pid>,
    /// Processes that continue without the lock. Their descendants are exempt too.
    detached: HashSet<Pid>,
}

impl Descendants {
    /// Starts without a leader. All current children of this process are excluded, except for `supervisor`.
    pub(crate) fn new(supervisor: Option<Pid>) -> Descendants {
        let unrelated = children().into_iter().filter(|child| Some(*child) != supervisor).collect();
        Descendants { leader: None, unrelated, detached: HashSet::new() }
    }

    pub(crate) fn leader(&self) -> Option<Pid> {
        self.leader
    }

    pub(crate) fn set_leader(&mut self, leader: Pid) {
        self.leader = Some(leader);
    }

    /// Excludes a process and its descendants.
    pub(crate) fn exempt(&mut self, pid: Pid) {
        self.detached.insert(pid);
    }

    /// Returns the descendants that only this process knows of so far. Both subreapers find all of them.
    pub(crate) fn discover(&mut self) -> Vec<Pid> {
        Vec::new()
    }

    /// Adds a descendant that the supervisor has discovered.
    pub(crate) fn include(&mut self, _: Pid) {}

    /// Prepares for a signal that may create orphans. A subreaper finds them without that.
    pub(crate) fn survey(&mut self, _timeout: Duration) {}

    /// Sends a signal to the group. An empty group is not an error.
    pub(crate) fn signal_group(&self, signal: Signal) {
        if let Some(group) = self.leader {
            let _ = process::kill_process_group(group, signal);
        }
    }

    /// Kills the group and all other descendants. A process that is forked meanwhile is missed, so the caller must
    /// repeat this until none is left. The signal is sent before the lease expires.
    pub(crate) fn kill(&mut self, _valid_until: Moment) {
        self.signal_group(Signal::KILL);
        for member in self.remaining() {
            let _ = process::kill_process(member.pid, Signal::KILL);
        }
    }

    /// Whether any descendant remains after the leader has exited. Every orphan is a child of this process.
    pub(crate) fn any_remain(&mut self) -> bool {
        // The kernel's list of children can omit a child while another one exits, so an empty list is read twice.
        !self.own_children().is_empty() || !self.own_children().is_empty()
    }

    /// The children of this process that belong to the tree, except the leader.
    fn own_children(&self) -> Vec<Pid> {
        let mut all = children();
        all.retain(|pid| {
            Some(*pid) != self.leader && !self.unrelated.contains(pid) && !self.detached.contains(pid)
        });
        all
    }

    /// The running processes of the tree, except the leader. The list is empty only if none is left.
    pub(crate) fn remaining(&mut self) -> Vec<Process> {
        let remaining = self.scan();
        // A single scan may miss the children of an exiting process while they are reparented.
        if remaining.is_empty() { self.scan() } else { remaining }
    }

    /// Walks the tree of descendants, so the cost does not depend on the number of processes on the machine.
    fn scan(&self) -> Vec<Process> {
        let Some(this) = Stat::read(this_process()) else { return Vec::new() };
        let mut pending = children_of_main_thread(this.pid);
        let mut remaining = Vec::new();
        while let Some(pid) = pending.pop() {
            if self.unrelated.contains(&pid) || self.detached.contains(&pid) {
                continue;
            }
            // A process without a readable entry runs as another user under `hidepid`, or has just exited. It is
            // assumed to be running.
            let hidden = Stat { pid, is_running: true, parent: this.pid.as_raw_pid(), group: 0 };
            let Stat { is_running, parent, group, .. } = Stat::read(&directory_of(pid)).unwrap_or(hidden);
            if is_running && Some(pid) != self.leader {
                remaining.push(Process { pid, group, is_orphan: parent == this.pid.as_raw_pid() });
            }
            pending.extend(children_of(pid));
        }
        remaining
    }

    pub(crate) fn name_of(&self, pid: Pid) -> Option<String> {
        Some(fs::read_to_string(directory_of(pid).join("comm")).ok()?.trim_end().to_owned())
    }

    /// Reaps the orphans that have exited, which would otherwise remain zombies for as long as this process lives.
    /// `except` is a child that other code waits for. Returns the pids that may be reused from now on.
    pub(crate) fn reap_orphans(&mut self, except: Option<Pid>) -> Vec<Pid> {
        if !has_exited_child() {
            return Vec::new();
        }
        let mut reaped = children();
        reaped.retain(|pid| Some(*pid) != self.leader && Some(*pid) != except && try_reap(*pid));
        for pid in &reaped {
            self.detached.remove(pid);
            self.unrelated.remove(pid);
        }
        reaped
    }

    /// The leader's `wait` status, if it has exited. The leader is not reaped, so that its process group id cannot be
    /// reused.
    pub(crate) fn exit_status(&mut self) -> Option<i32> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = process::waitid(WaitId::Pid(self.leader?), options).ok().flatten()?;
        let code = status.exit_status().map(|code| (code & 0xff) << 8);
        Some(code.or(status.terminating_signal()).unwrap_or(0))
    }

    /// The signal that has suspended the leader. Each suspension is returned once.
    pub(crate) fn suspending_signal(&mut self) -> Option<i32> {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        process::waitid(WaitId::Pid(self.leader?), options).ok().flatten()?.stopping_signal()
    }

    /// Reaps the leader if it has exited. Returns whether it is gone, after which its pid may be reused.
    pub(crate) fn reap_leader(&mut self) -> bool {
        self.leader.take_if(|leader| try_reap(*leader));
        self.leader.is_none()
    }
}

/// Reaps a child if it has exited. Returns true if it is no longer a child of this process.
fn try_reap(pid: Pid) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    matches!(process::waitid(WaitId::Pid(pid), options), Ok(Some(_)) | Err(rustix::io::Errno::CHILD))
}

/// Whether a child is waiting to be reaped. This takes one system call, while listing the children takes several.
fn has_exited_child() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(process::waitid(WaitId::All, options), Ok(None) | Err(rustix::io::Errno::CHILD))
}

/// The children of this process that may belong to a command.
fn children() -> Vec<Pid> {
    children_of_main_thread(process::getpid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_of_another_thread_does_not_belong_to_the_tree() {
        let check = || {
            let mut tree = Descendants::new(None);
            let mut plugin = std::process::Command::new("sleep").arg("600").spawn().unwrap();
            let pid = Pid::from_child(&plugin);
            let is_member =
                children().contains(&pid) || tree.remaining().iter().any(|member| member.pid == pid);
            plugin.kill().unwrap();
            plugin.wait().unwrap();
            is_member
        };
        assert!(!std::thread::spawn(check).join().unwrap());
    }
}
