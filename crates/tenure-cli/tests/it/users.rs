//! Two users of one machine, and one file of locks. Only root can be both.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use crate::support::{Launch, Running, shell, tenure, until_queued};

const PAGE: &str = include_str!("../../../../docs/engines/sqlite.md");
const ROOT: u32 = 0;
const OTHER: u32 = 65_534;

fn run(user: u32, file: &Path, words: &[&str]) -> Running {
    let mut command = tenure(&["run", "--engine", &format!("sqlite:{}", file.display())]);
    command.args(words).current_dir("/").uid(user).gid(user);
    command.launch()
}

fn folder() -> TempDir {
    let folder = TempDir::new().unwrap();
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    folder
}

#[test]
fn another_user_is_told_at_once_all_that_is_missing() {
    if !geteuid().is_root() {
        return;
    }
    let folder = folder();
    let file = folder.path().join("locks");
    run(ROOT, &file, &["k", "--", "true"]).exits(0);
    let end = run(OTHER, &file, &["k", "--", "true"]).end();
    let (file, folder) = (file.display(), folder.path().display());
    let all =
        format!("this user may not write {file}, {file}.clients, {folder}; give write access to all of them");
    assert!(end.code() == 69 && end.err.contains(&all) && end.err.lines().count() == 1, "{end:?}");
}

#[test]
fn two_users_share_a_lock_as_the_page_says() {
    if !geteuid().is_root() {
        return;
    }
    let folder = folder();
    let place = folder.path().join("shared");
    let lines: Vec<&str> = PAGE.lines().filter(|line| line.starts_with("install ")).collect();
    assert_eq!(lines.len(), 2);
    for line in lines {
        let line =
            line.replace("/var/lib/tenure", place.to_str().unwrap()).replace("jobs", &OTHER.to_string());
        shell(&line).exits(0);
    }
    let file = place.join("locks.sqlite");
    for (one, other) in [(ROOT, OTHER), (OTHER, ROOT)] {
        let holder = run(one, &file, &["-v", "--ttl=1h", "k", "--", "sleep", "600"]);
        holder.until_stderr_has("granted");
        run(other, &file, &["--no-wait", "k", "--", "true"]).exits(75);
        let next = run(other, &file, &["--ttl=1h", "k", "--", "true"]);
        until_queued(&format!("sqlite:{}", file.display()), "k");
        // The other user's process detects the holder's death, too.
        holder.signal(Signal::KILL);
        next.exits(0).is_silent();
    }
}
