//! Finds a command's processes without a subreaper.
//!
//! The kernel says exactly whether the command's process group has members. Descendants outside it are *known* only if
//! `ps` has shown them while their parent was known. They stay known until they exit. The descendants are therefore
//! listed regularly, and before a signal can end their parents.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitOptions};
use tenure::engine::Moment;

use super::group_of;
use super::listing::{Listed, Lister};
use crate::platform::Process;

/// The longest wait for `ps` before a signal is sent.
const MAX_SURVEY: Duration = Duration::from_secs(2);
/// How often `ps` runs while the command does.
const LISTING_INTERVAL: Duration = Duration::from_secs(1);

/// Orphans pass to the system's first process.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

#[derive(Default)]
pub(crate) struct Descendants {
    leader: Option<Pid>,
    /// The leader's process group. It is `None` once it has been empty, because its ID may then be reused.
    group: Option<Pid>,
    /// The leader's `wait` status, once it has been reaped.
    status: Option<i32>,
    /// The signal that has suspended the leader, until it is reported.
    suspension: Option<i32>,
    known: HashMap<Pid, Listed>,
    /// The known processes that [`discover`](Descendants::discover) has returned.
    discovered: HashSet<Pid>,
    detached: HashSet<Pid>,
    lister: Lister,
    next_listing: Moment,
}

impl Descendants {
    pub(crate) fn new(supervisor: Option<Pid>) -> Descendants {
        let mut descendants = Descendants::default();
        if let Some(supervisor) = supervisor {
            descendants.include(supervisor);
        }
        descendants
    }

    pub(crate) fn include(&mut self, pid: Pid) {
        self.known.insert(pid, Listed { pid, parent: None, group: None, is_zombie: false, name: None });
    }

    /// Never waits for `ps`.
    pub(crate) fn discover(&mut self) -> Vec<Pid> {
        self.receive_listing(Moment::now());
        if Moment::now() >= self.next_listing {
            self.start_listing();
        }
        let outside =
            self.known.values().filter(|listed| listed.group.is_some() && listed.group != self.leader);
        outside.map(|listed| listed.pid).filter(|pid| self.discovered.insert(*pid)).collect()
    }

    pub(crate) fn leader(&self) -> Option<Pid> {
        self.leader
    }

    pub(crate) fn set_leader(&mut self, leader: Pid) {
        self.leader = Some(leader);
        self.group = Some(leader);
        self.include(leader);
        // A short command needs no `ps`.
        self.next_listing = Moment::now() + LISTING_INTERVAL;
    }

    pub(crate) fn exempt(&mut self, pid: Pid) {
        self.detached.insert(pid);
        self.known.remove(&pid);
        let children = self.known.values().filter(|child| child.parent == Some(pid));
        for child in children.map(|child| child.pid).collect::<Vec<_>>() {
            self.exempt(child);
        }
    }

    /// Lists the descendants now, but waits for at most `timeout`.
    pub(crate) fn survey(&mut self, timeout: Duration) {
        let deadline = Moment::now() + timeout.min(MAX_SURVEY);
        // A listing that has already begun may lack the newest processes.
        self.receive_listing(deadline);
        self.start_listing();
        self.receive_listing(deadline);
    }

    fn start_listing(&mut self) {
        self.next_listing = Moment::now() + LISTING_INTERVAL;
        self.lister.start();
    }

    fn receive_listing(&mut self, deadline: Moment) {
        let Some(listing) = self.lister.receive(deadline.since(Moment::now())) else { return };
        let (zombies, mut others): (Vec<Listed>, Vec<Listed>) =
            listing.into_iter().partition(|listed| listed.is_zombie);
        // A zombie stays in its group until its parent reaps it, which a detached parent may never do.
        self.group.take_if(|group| {
            others.iter().all(|listed| listed.group != Some(*group))
                && process::test_kill_process_group(*group) == Err(Errno::PERM)
        });
        let mut found: HashSet<Pid> = self.known.keys().copied().chain(self.group).collect();
        for zombie in zombies {
            self.known.remove(&zombie.pid);
        }
        others.retain(|listed| !self.detached.contains(&listed.pid));
        loop {
            let belongs = |listed: &mut Listed| {
                [Some(listed.pid), listed.parent, listed.group]
                    .iter()
                    .flatten()
                    .any(|pid| found.contains(pid))
            };
            let members: Vec<Listed> = others.extract_if(.., belongs).collect();
            if members.is_empty() {
                return;
            }
            found.extend(members.iter().map(|member| member.pid));
            self.known.extend(members.into_iter().map(|member| (member.pid, member)));
        }
    }

    /// Forgets the group and the processes that no longer exist, and returns the pids of those processes.
    fn forget_exited(&mut self) -> Vec<Pid> {
        // On macOS, a group of zombies gives `EPERM`, but so does a group of another user's processes.
        self.group.take_if(|group| process::test_kill_process_group(*group) == Err(Errno::SRCH));
        self.detached.retain(|pid| group_of(*pid).is_some());
        self.discovered.retain(|pid| self.known.contains_key(pid));
        self.known.extract_if(|pid, _| group_of(*pid).is_none()).map(|(pid, _)| pid).collect()
    }

    pub(crate) fn signal_group(&self, signal: Signal) {
        if let Some(group) = self.group {
            let _ = process::kill_process_group(group, signal);
        }
    }

    fn signal_all(&mut self, signal: Signal) {
        self.forget_exited();
        self.signal_group(signal);
        for pid in self.known.keys() {
            let _ = process::kill_process(*pid, signal);
        }
    }

    /// The known processes are suspended first. That ends their work without a wait for `ps`, and keeps them from
    /// starting children that their death would hide.
    pub(crate) fn kill(&mut self, valid_until: Moment) {
        let now = Moment::now();
        // Once the lease has expired, finding all processes matters more than haste.
        let deadline =
            now + if now < valid_until { MAX_SURVEY.min(valid_until.since(now) / 2) } else { MAX_SURVEY };
        loop {
            self.signal_all(Signal::STOP);
            let suspended: HashSet<Pid> = self.known.keys().copied().collect();
            self.survey(deadline.since(Moment::now()));
            if self.known.keys().all(|pid| suspended.contains(pid)) || Moment::now() >= deadline {
                return self.signal_all(Signal::KILL);
            }
        }
    }

    pub(crate) fn any_remain(&mut self) -> bool {
        self.forget_exited();
        self.group.is_some() || !self.known.is_empty()
    }

    /// If the leader has exited and no member of its group is known, the group's ID stands for them.
    pub(crate) fn remaining(&mut self) -> Vec<Process> {
        self.forget_exited();
        let as_process = |listed: &Listed| {
            let is_orphan = !listed.parent.is_some_and(|parent| self.known.contains_key(&parent));
            Some(Process { pid: listed.pid, group: group_of(listed.pid)?, is_orphan })
        };
        let descendants = self.known.values().filter(|listed| Some(listed.pid) != self.leader);
        let mut remaining: Vec<Process> = descendants.filter_map(as_process).collect();
        if let Some(group) = self.group
            && !self.known.contains_key(&group)
            && remaining.iter().all(|member| member.group != group.as_raw_pid())
        {
            remaining.push(Process { pid: group, group: group.as_raw_pid(), is_orphan: true });
        }
        remaining
    }

    pub(crate) fn name_of(&self, pid: Pid) -> Option<String> {
        self.known.get(&pid)?.name.clone()
    }

    /// The system reaps the orphans, so this only notices that they are gone.
    pub(crate) fn reap_orphans(&mut self, _except: Option<Pid>) -> Vec<Pid> {
        self.forget_exited()
    }

    /// `waitid` could leave the leader unreaped, but on macOS it reports a suspended child along with exited ones. The
    /// group would also never become empty.
    fn check_leader(&mut self) {
        let Some(leader) = self.leader.filter(|_| self.status.is_none()) else { return };
        let Ok(Some((_, status))) =
            process::waitpid(Some(leader), WaitOptions::NOHANG | WaitOptions::UNTRACED)
        else {
            return;
        };
        self.suspension = status.stopping_signal();
        if status.exited() || status.signaled() {
            self.status = Some(status.as_raw());
            self.known.remove(&leader);
        }
    }

    pub(crate) fn exit_status(&mut self) -> Option<i32> {
        self.check_leader();
        self.status
    }

    pub(crate) fn suspending_signal(&mut self) -> Option<i32> {
        self.check_leader();
        self.suspension.take()
    }

    /// The supervisor has reaped the leader already. If it died first, the system does that.
    pub(crate) fn reap_leader(&mut self) -> bool {
        !self.any_remain()
    }
}
