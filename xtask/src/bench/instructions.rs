//! Guards the speed of the Redis path by counting the client's instructions, which do not depend on the machine's load.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::build::{Program, Programs};
use super::options::{Action, Options};
use super::store::Store;
use crate::process::output;

/// The limit on the instructions of one uncontended lock/unlock cycle through `connect`, in all threads of the client.
/// It is about 15% above the count on x86-64. Lower it after an optimization.
const MAX_INSTRUCTIONS_PER_CYCLE: u64 = 44_000;

/// The difference between two runs of these lengths excludes the cost of starting and connecting.
const CYCLES: [u64; 2] = [200, 2_200];

pub(super) fn check(root: &Path, options: &Options) -> Result<(), String> {
    let programs = Programs::new(root, options);
    if options.action != Action::Measure {
        programs.build_rust()?;
    }
    let store = Store::start(root, "redis")?;
    let [short, long] = CYCLES;
    let difference = count(&programs, &store, long)?.saturating_sub(count(&programs, &store, short)?);
    let per_cycle = difference / (long - short);
    println!("{per_cycle} instructions per cycle on Redis; the limit is {MAX_INSTRUCTIONS_PER_CYCLE}");
    if per_cycle > MAX_INSTRUCTIONS_PER_CYCLE {
        let profile = programs.folder.join(format!("callgrind.{long}"));
        return Err(format!(
            "a cycle on Redis needs too many instructions; the profile is {}",
            profile.display()
        ));
    }
    Ok(())
}

/// Returns the instructions of a whole process that runs `cycles` cycles in one task.
fn count(programs: &Programs, store: &Store, cycles: u64) -> Result<u64, String> {
    let profile = programs.folder.join(format!("callgrind.{cycles}"));
    let request = programs.folder.join("callgrind.request");
    let input =
        fs::write(&request, format!("tenure counted {cycles} 0\n")).and_then(|()| fs::File::open(&request));
    // Valgrind slows the client down so much that a busy machine could cause timeouts.
    let client = programs.command(Program::Rust, &format!("{}?timeout=60s", store.url));
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=callgrind"]).arg(format!("--callgrind-out-file={}", profile.display()));
    valgrind.arg(client.get_program()).args(client.get_args());
    output(valgrind.stdin(input.map_err(|error| format!("{}: {error}", request.display()))?))?;
    let text = fs::read_to_string(&profile).map_err(|error| format!("{}: {error}", profile.display()))?;
    let total = text.lines().find_map(|line| line.strip_prefix("summary:")?.trim().parse().ok());
    total.ok_or_else(|| format!("{} has no summary", profile.display()))
}
