//! Two users of one machine share one file of locks.
//!
//! Only root can start processes as two users. For anyone else both processes run as the caller, and the tests rely on
//! the permission bits, which root would bypass.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, getegid, geteuid};
use tempfile::TempDir;

use crate::support::{Launch, Running, shell, until_queued};

const PAGE: &str = include_str!("../../../../docs/engines/sqlite.md");
/// The user and the group `nobody`.
const NOBODY: u32 = 65_534;

#[derive(Clone, Copy)]
enum User {
    Caller,
    Other,
}

/// A folder that every user can enter, with a copy of the command: the clone may be private.
struct Machine {
    folder: TempDir,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine { folder: TempDir::new().unwrap() };
        set_mode(machine.folder.path(), 0o755);
        // Another process copies it, because a file that this one has open for writing cannot be executed.
        shell("install -m 755 \"$0\" \"$1\"").arg(machine.path("tenure")).exits(0);
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts `tenure run` with a umask that leaves other users no access.
    fn run(&self, user: User, file: &Path, words: &[&str]) -> Running {
        let mut command = Command::new("sh");
        command.args(["-c", "umask 077 && exec \"$@\"", "sh"]).arg(self.path("tenure"));
        command.args(["run", "--engine", &format!("sqlite:{}", file.display())]).args(words).current_dir("/");
        if matches!(user, User::Other) && geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.launch()
    }
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Asserts that the members of a group can use everything in a folder.
fn assert_shared(folder: &Path, group: u32) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        // The files of a client that has ended may be removed at any moment.
        let Ok(metadata) = path.metadata() else { continue };
        let needed = if metadata.is_dir() { 0o070 } else { 0o060 };
        assert_eq!((metadata.gid(), metadata.mode() & needed), (group, needed), "{}", path.display());
        if metadata.is_dir() {
            assert_shared(&path, group);
        }
    }
}

#[test]
fn another_user_is_told_every_missing_permission() {
    let machine = Machine::new();
    let file = machine.path("locks");
    let clients = machine.path("locks.clients");
    machine.run(User::Caller, &file, &["k", "--", "true"]).exits(0);
    // The owner gets the same permissions as everybody else, so that it can stand in for the other user.
    let folders = [&clients, machine.folder.path()];
    set_mode(&file, 0o444);
    for folder in folders {
        set_mode(folder, 0o555);
    }
    let end = machine.run(User::Other, &file, &["k", "--", "true"]).end();
    for folder in folders {
        set_mode(folder, 0o755);
    }
    let file = file.display();
    let folder = machine.folder.path().display();
    let all =
        format!("this user may not write {file}, {file}.clients, {folder}; make them writable by a group");
    assert!(end.code() == 69 && end.err.contains(&all) && end.err.lines().count() == 1, "{end:?}");
}

#[test]
fn two_users_share_a_lock_with_the_documented_setup() {
    let machine = Machine::new();
    let place = machine.path("shared");
    let group = if geteuid().is_root() { NOBODY } else { getegid().as_raw() };
    let lines: Vec<&str> = PAGE.lines().filter(|line| line.starts_with("install ")).collect();
    assert_eq!(lines.len(), 2);
    for line in lines {
        let line =
            line.replace("jobs", &group.to_string()).replace("/var/lib/tenure", place.to_str().unwrap());
        shell(&line).exits(0);
    }
    let file = place.join("locks.sqlite");
    for (one, other) in [(User::Caller, User::Other), (User::Other, User::Caller)] {
        let holder = machine.run(one, &file, &["-v", "--ttl=1h", "k", "--", "sleep", "600"]);
        holder.until_stderr_has("acquired");
        machine.run(other, &file, &["--no-wait", "k", "--", "true"]).exits(75);
        let next = machine.run(other, &file, &["--ttl=1h", "k", "--", "true"]);
        until_queued(&format!("sqlite:{}", file.display()), "k");
        assert_shared(&place, group);
        // The other user's process detects the holder's death, too.
        holder.signal(Signal::KILL);
        next.exits(0).is_silent();
    }
}
