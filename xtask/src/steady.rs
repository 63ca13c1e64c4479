//! Finds flaky tests by running the quick tests repeatedly on a loaded machine.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use crate::runner::{failed_tests, quick};

/// The task with which xtask starts itself to keep one core busy.
pub(crate) const CPU_LOAD_TASK: &str = "cpu-load";
/// The task with which xtask starts itself to keep the disk busy.
pub(crate) const DISK_LOAD_TASK: &str = "disk-load";

/// Runs the quick tests `runs` times while all cores and the disk are busy, and reports every test that failed.
pub(crate) fn run(root: &Path, runs: u32) -> Result<(), String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut load = Vec::new();
    for task in std::iter::repeat_n(CPU_LOAD_TASK, cores).chain([DISK_LOAD_TASK]) {
        load.push(LoadProcess::start(root, task)?);
    }
    let mut failures_by_test: BTreeMap<String, u32> = BTreeMap::new();
    let mut failed_runs = 0;
    for run in 1..=runs {
        let started = Instant::now();
        let outcome = quick::TESTS.run(root, &[]);
        let verdict = if outcome.is_ok() { "passed" } else { "FAILED" };
        eprintln!("steady: run {run} of {runs}: {verdict} after {} s", started.elapsed().as_secs());
        if let Err(failures) = outcome {
            eprintln!("{failures}");
            failed_runs += 1;
            for name in failed_tests(&failures) {
                *failures_by_test.entry(name.to_owned()).or_default() += 1;
            }
        }
    }
    drop(load);
    for (name, failures) in &failures_by_test {
        eprintln!("steady: {name} failed in {failures} of {runs} runs");
    }
    if failed_runs == 0 { Ok(()) } else { Err(format!("{failed_runs} of {runs} runs failed")) }
}

/// A process that generates load. It ends when this value is dropped, or when its parent exits.
struct LoadProcess(Child);

impl LoadProcess {
    fn start(root: &Path, task: &str) -> Result<LoadProcess, String> {
        let xtask = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::new(xtask);
        command.arg(task).current_dir(root.join("target")).stdin(Stdio::piped());
        command.spawn().map(LoadProcess).map_err(|error| format!("{task}: {error}"))
    }
}

impl Drop for LoadProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Spins until standard input is closed.
pub(crate) fn generate_cpu_load() -> ! {
    exit_when_input_closes();
    loop {
        std::hint::spin_loop();
    }
}

/// Writes and syncs a file of bounded size until standard input is closed.
pub(crate) fn generate_disk_load() -> io::Result<()> {
    const MAX_FILE_MEBIBYTES: usize = 63;

    exit_when_input_closes();
    // The file is unlinked immediately, so that nothing is left behind.
    let path = format!("steady-{}", std::process::id());
    let mut file = std::fs::File::create(&path)?;
    std::fs::remove_file(&path)?;
    let mebibyte = vec![1; 1 << 20];
    loop {
        file.set_len(0)?;
        file.rewind()?;
        for _ in 0..MAX_FILE_MEBIBYTES {
            file.write_all(&mebibyte)?;
            file.sync_all()?;
        }
    }
}

/// The parent holds the other end of standard input, so the load ends even if the parent is killed.
fn exit_when_input_closes() {
    std::thread::spawn(|| {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
}
