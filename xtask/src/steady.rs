//! Checks that the tests pass on a busy machine.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// The load of a busy process: it computes, or it writes and syncs. The process ends with its standard input.
pub(crate) const WORK: [&str; 2] = ["busy", "sync"];

/// Runs the tests again and again beside as many busy processes as there are processors, and one that writes and syncs; an
/// error names each test that ever failed.
pub(crate) fn steady(root: &Path, runs: u32) -> Result<(), String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut load = Vec::new();
    for task in std::iter::repeat_n(WORK[0], cores).chain([WORK[1]]) {
        load.push(Load::start(root, task)?);
    }
    let mut failed: BTreeMap<String, u32> = BTreeMap::new();
    let mut broken = 0;
    for run in 1..=runs {
        let begun = Instant::now();
        let (passed, names) = test(root)?;
        let seconds = begun.elapsed().as_secs();
        eprintln!(
            "steady: run {run} of {runs}: {} after {seconds} s",
            if passed { "passed" } else { "FAILED" }
        );
        broken += u32::from(!passed);
        for name in names {
            *failed.entry(name).or_default() += 1;
        }
    }
    drop(load);
    for (name, times) in &failed {
        eprintln!("steady: {name} failed in {times} of {runs} runs");
    }
    if broken == 0 { Ok(()) } else { Err(format!("{broken} of {runs} runs failed")) }
}

/// Returns whether all tests passed, and the names of those that failed.
fn test(root: &Path) -> Result<(bool, Vec<String>), String> {
    let mut tests = crate::as_typed(root.join("scripts/test.sh"));
    let mut tests =
        tests.current_dir(root).stdout(Stdio::piped()).spawn().map_err(|error| error.to_string())?;
    let mut names = Vec::new();
    for line in BufReader::new(tests.stdout.take().into_iter().next().ok_or("no output")?).lines() {
        let line = line.map_err(|error| error.to_string())?;
        println!("{line}");
        if let Some(name) =
            line.strip_prefix("test ").and_then(|rest| rest.trim_end().strip_suffix("... FAILED"))
        {
            names.push(name.trim_end().to_owned());
        }
    }
    let status = tests.wait().map_err(|error| error.to_string())?;
    Ok((status.success(), names))
}

/// A process that generates load. It ends when this is dropped, or when its parent exits.
struct Load(Child);

impl Load {
    fn start(root: &Path, task: &str) -> Result<Load, String> {
        let this = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::new(this);
        command.arg(task).current_dir(root.join("target")).stdin(Stdio::piped());
        command.spawn().map(Load).map_err(|error| format!("{task}: {error}"))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Generates load until the standard input ends.
pub(crate) fn be_load(task: &str) -> Result<(), String> {
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    if task == WORK[0] {
        loop {
            std::hint::spin_loop();
        }
    }
    // The file has no name, so nothing is left behind.
    let place = std::env::current_dir()
        .map_err(|error| error.to_string())?
        .join(format!("steady-{}", std::process::id()));
    let mut file = std::fs::File::create(&place).map_err(|error| error.to_string())?;
    std::fs::remove_file(&place).map_err(|error| error.to_string())?;
    let piece = vec![1; 1 << 20];
    for number in 0_u64.. {
        let written = match number % 64 {
            0 => file.set_len(0).and_then(|()| std::io::Seek::rewind(&mut file)),
            _ => file.write_all(&piece).and_then(|()| file.sync_all()),
        };
        written.map_err(|error| error.to_string())?;
    }
    Ok(())
}
