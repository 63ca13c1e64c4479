//! Workers whose wall clock is wrong, and their results.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tenure_lab::register::Counter;
use tenure_lab::server::{Process, clock_library};

use crate::support::wait_for;

/// Starts a worker whose clock is ahead by the given number of seconds.
pub(crate) fn worker(task: &str, url: &str, folder: &Path, ahead: i64) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure-worker"));
    command.args([task, url, "clock/worker"]).arg(folder).arg("1000");
    let library = clock_library().expect("libfaketime is installed");
    command.env("LD_PRELOAD", library).env("FAKETIME", format!("{ahead:+}"));
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    Process::start(command, &folder.join("log"), None).unwrap()
}

/// Returns the number of additions in the journal of each worker that has started.
pub(crate) fn additions(folder: &Path) -> Vec<usize> {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let journals = paths.filter(|path| path.to_string_lossy().contains("/journal-"));
    let done = |text: String| text.lines().filter(|line| line.starts_with("done ")).count();
    journals.map(|path| done(std::fs::read_to_string(path).unwrap())).collect()
}

/// Lets the workers add until the condition holds, and then stops them. No addition may be lost.
pub(crate) fn add_until(enough: impl Fn(&[usize]) -> bool, mut workers: Vec<Process>, folder: &Path) {
    wait_for("enough additions", Duration::from_secs(30), || enough(&additions(folder)).then_some(()));
    std::fs::write(folder.join("stop"), "").unwrap();
    let have_ended = || workers.iter_mut().all(|worker| worker.ended().unwrap().is_some()).then_some(());
    wait_for("the end of the workers", Duration::from_secs(20), have_ended);
    let done: usize = additions(folder).iter().sum();
    assert_eq!(Counter::within(folder).read().unwrap(), done as u64, "additions were lost");
}
