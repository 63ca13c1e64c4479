//! Reads the state of processes from `/proc`.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

/// A process, as `/proc/PID/stat` describes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stat {
    pub(super) pid: Pid,
    pub(super) is_running: bool,
    /// The parent and the group are 0 if they refer to a process outside this PID namespace.
    pub(super) parent: i32,
    pub(super) group: i32,
}

impl Stat {
    pub(super) fn read(directory: &Path) -> Option<Stat> {
        let stat = fs::read_to_string(directory.join("stat")).ok()?;
        // The format is `pid (name) state parent group …`. The name may contain anything, including
        // parentheses.
        let pid = parse_pid(stat.split_once(' ')?.0)?;
        let (_, rest) = stat.rsplit_once(')')?;
        let mut fields = rest.split_ascii_whitespace();
        let is_running = !matches!(fields.next()?, "Z" | "X");
        let mut next = || fields.next()?.parse().ok();
        Some(Stat { pid, is_running, parent: next()?, group: next()? })
    }
}

pub(super) fn directory_of(pid: Pid) -> PathBuf {
    Path::new("/proc").join(pid.as_raw_pid().to_string())
}

pub(super) fn this_process() -> &'static Path {
    Path::new("/proc/self")
}

/// The signals that a process ignores, one bit each. This also works for a zombie. The set is empty if it cannot be
/// read.
pub(super) fn ignored_by(directory: &Path) -> u64 {
    let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// The main thread starts the supervisor and the command, and the kernel reparents orphans to it. The children of other
/// threads, such as an engine's credential plugins, must be neither reaped nor killed.
pub(super) fn children_of_main_thread(pid: Pid) -> Vec<Pid> {
    match fs::read_to_string(directory_of(pid).join(format!("task/{}/children", pid.as_raw_pid()))) {
        Ok(list) => list.split_ascii_whitespace().filter_map(parse_pid).collect(),
        Err(_) => children_of(pid),
    }
}

pub(super) fn children_of(pid: Pid) -> Vec<Pid> {
    let Ok(threads) = fs::read_dir(directory_of(pid).join("task")) else { return Vec::new() };
    let mut found = Vec::new();
    for thread in threads.flatten() {
        match fs::read_to_string(thread.path().join("children")) {
            Ok(list) => found.extend(list.split_ascii_whitespace().filter_map(parse_pid)),
            // The thread has exited.
            Err(_) if !thread.path().exists() => {}
            // This kernel does not provide lists of children, so check the parent of every process.
            Err(_) => {
                return processes()
                    .filter(|member| member.parent == pid.as_raw_pid())
                    .map(|member| member.pid)
                    .collect();
            }
        }
    }
    found
}

pub(super) fn processes() -> impl Iterator<Item = Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let are_processes = entries.filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit());
    are_processes.filter_map(|entry| Stat::read(&entry.path()))
}

fn parse_pid(text: &str) -> Option<Pid> {
    text.parse().ok().and_then(Pid::from_raw)
}
