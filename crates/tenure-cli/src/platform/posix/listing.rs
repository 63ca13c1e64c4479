//! Lists the machine's processes with `ps`. It runs on a separate thread, so that a slow `ps` delays no signal.

use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Pid, getpid};

/// A process, as `ps` showed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
    pub(super) is_zombie: bool,
    pub(super) name: Option<String>,
}

/// Runs at most one `ps` at a time.
#[derive(Default)]
pub(super) struct Lister {
    pending: Option<Receiver<Vec<Listed>>>,
}

impl Lister {
    /// Starts `ps`, unless the last one has not been received.
    pub(super) fn start(&mut self) {
        if self.pending.is_none() {
            let (sender, receiver) = mpsc::channel();
            // Any failure drops the sender, which ends the wait for it.
            let _ = std::thread::Builder::new().spawn(move || list().map(|listing| sender.send(listing)));
            self.pending = Some(receiver);
        }
    }

    /// Returns `None` if `ps` was not started, has failed, or needs longer than `timeout`.
    pub(super) fn receive(&mut self, timeout: Duration) -> Option<Vec<Listed>> {
        let received = self.pending.as_ref()?.recv_timeout(timeout);
        if received != Err(RecvTimeoutError::Timeout) {
            self.pending = None;
        }
        received.ok()
    }
}

fn list() -> Option<Vec<Listed>> {
    let mut ps = Command::new("/bin/ps");
    // Variables such as `COLUMNS` and `COMMAND_MODE` would change the output.
    ps.env_clear()
        .arg("-A")
        .args(["pid=", "ppid=", "pgid=", "stat=", "ucomm="].map(|column| ["-o", column]).as_flattened());
    let output = ps.output().ok().filter(|output| output.status.success())?;
    let listing: Vec<Listed> = String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect();
    // Apple's `ps` also exits with status 0 if it could not read the process table.
    listing.iter().any(|listed| listed.pid == getpid()).then_some(listing)
}

fn parse(line: &str) -> Option<Listed> {
    let mut words = line.split_ascii_whitespace();
    let mut next_pid =
        || words.next()?.parse::<i32>().ok().filter(|number| *number > 0).and_then(Pid::from_raw);
    let pid = next_pid()?;
    let parent = next_pid();
    let group = next_pid();
    let is_zombie = words.next()?.starts_with('Z');
    Some(Listed { pid, parent, group, is_zombie, name: Some(words.collect::<Vec<_>>().join(" ")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_ps_is_read() {
        let name = Some("Google Chrome He".to_owned());
        let listed = Listed {
            pid: Pid::from_raw(812).unwrap(),
            parent: None,
            group: Pid::from_raw(7),
            is_zombie: false,
            name,
        };
        assert_eq!(parse("  812     0     7 Ss+  Google Chrome He  "), Some(listed));
        assert!(parse("812 1 7 Z+ (sleep)").unwrap().is_zombie);
        for line in ["0 0 0 Rs kernel_task", "-1 1 1 S x", ""] {
            assert_eq!(parse(line), None, "{line}");
        }
    }
}
