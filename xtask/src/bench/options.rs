//! The help text, and the options of `peers`, `growth` and `instructions`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::build::work_folder;

pub(super) const HELP: &str = "\
Usage: cargo xtask bench SUBCOMMAND

Subcommands:
  peers [OPTION...] [ROW...]      Compare Tenure with other lock libraries and with hand-written baselines
  growth [OPTION...] [SERIES...]  Measure how costs grow with tasks, permits, waiters and leases
  sale [ARGUMENT...]              Run `seckill bench ARGUMENT...` on temporary servers (requires wrk)
  instructions [--no-build]       Check the instruction count of a lock/unlock cycle on Redis (requires valgrind)
  check format                    Check the formatting of the programs in bench/clients
  check lints                     Lint those programs, and run a short round with every peer

Rows:
  STORE/N             N tasks on separate keys
  STORE/contended     Eight clients on one key
  STORE/hot-MODE      Four clients with 16 tasks each on one key, where MODE is mutex, permits or read
  STORE/hot-MODE-work The same with work; STORE/hot selects all six rows, and `hot` does so on five stores
  STORE/reused-N      N tasks that lock one key each
  redis/current-runtime
                      One task on a single-threaded runtime, which also runs Tenure's requests
  redis/distant       One task, with 0.5 ms added to every round trip
  postgres/distant    32 tasks at that distance, where advisory locks have a pool of ten
  STORE               1, 64 and 256 tasks, and contention
  STORE/handoff       The latency of a handoff; `handoff` selects all engines that have a queue
  STORE/fence         The cost of a fence on sqlite, postgres or mysql; `fence` selects all three
  command/run         The time of `tenure run`
  command/hold        The rate of `tenure hold --many`; `command` selects both rows
  python/threads-N    The Python package on Redis, with N threads
  python/tasks-N      The same with N asyncio tasks; `python` selects 1 and 16 threads, and 64 tasks
  redis/rate-one      64 tasks that try to take from one rate limit
  redis/rate-many     The same with 6,400 rate limits
  redis/rate-waiters  64 tasks that wait for a limit of 1,000 per second
  STORE/rate-distant  New rate limits on postgres or mysql, 10 ms away; `rate` selects the rows of all four kinds

By default, peers measures the rows of docs/benchmarks.md.
A SERIES is STORE/AXIS, STORE or AXIS, where AXIS is tasks, permits, waiters, local-waiters or leases.
The stores are redis, cluster, cluster-6, redlock, sqlite, postgres, postgres-session, mysql, etcd, etcd-3 and zookeeper.

Options of peers and growth:
  --build-only        Build the programs, and measure nothing
  --no-build          Measure the programs that were built before
  --report            Measure nothing, and make the tables and plots from the results file
  --results FILE      Append the raw results to FILE [default: target/bench/peers.jsonl or growth.jsonl]
  --plots DIR         Write the SVG plots into DIR [default: target/bench]
  --round-ms N        Measure in rounds of N milliseconds [default: 2000 for peers, 500 for growth]

Options of peers:
  --runs N            Report the median of N interleaved runs [default: 5]
  --tenure NAME=PATH  Measure this build of the command. Repeat it to compare builds with the first [default: a release build]

Options of growth:
  --counts MIN-MAX    Measure only the points whose count is in this range [default: all]

Environment of peers:
  STORES              The rows to measure if the command line names none
  BASELINE            A commit whose library is measured too. On PostgreSQL, it has its own functions

Environment of sale:
  DATABASE            postgres, mysql or sqlite [default: postgres]
  SECKILL             The program to measure [default: a release build]
";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    BuildAndMeasure,
    Build,
    Measure,
    Report,
}

pub(super) struct Options {
    pub(super) action: Action,
    /// The selected rows or series.
    pub(super) names: Vec<String>,
    pub(super) results: PathBuf,
    pub(super) plots: PathBuf,
    pub(super) round: Duration,
    pub(super) runs: u32,
    /// The points of a series that are measured.
    pub(super) counts: RangeInclusive<u32>,
    /// Builds of the command, with their names.
    pub(super) commands: Vec<(String, PathBuf)>,
    pub(super) baseline: Option<String>,
}

impl Options {
    pub(super) fn parse(root: &Path, subcommand: &str, arguments: &[&str]) -> Result<Options, String> {
        let is_peers = subcommand == "peers";
        let mut options = Options {
            action: Action::BuildAndMeasure,
            names: Vec::new(),
            results: work_folder(root).join(format!("{subcommand}.jsonl")),
            plots: work_folder(root),
            round: Duration::from_millis(if is_peers { 2000 } else { 500 }),
            runs: if is_peers { 5 } else { 1 },
            counts: 1..=u32::MAX,
            commands: Vec::new(),
            baseline: std::env::var("BASELINE").ok().filter(|_| is_peers),
        };
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or_else(|| format!("{argument} must have a value"));
            match argument {
                "--build-only" => options.action = Action::Build,
                "--no-build" => options.action = Action::Measure,
                "--report" => options.action = Action::Report,
                "--results" => options.results = value()?.into(),
                "--plots" => options.plots = value()?.into(),
                "--round-ms" => options.round = Duration::from_millis(positive(argument, value()?)?.into()),
                "--runs" if is_peers => options.runs = positive(argument, value()?)?,
                "--tenure" if is_peers => options.commands.push(named_program(value()?)?),
                "--counts" if !is_peers => options.counts = range(argument, value()?)?,
                _ if argument.starts_with('-') => {
                    return Err(format!("{subcommand} has no option {argument}\n\n{HELP}"));
                }
                name => options.names.push(name.to_owned()),
            }
        }
        if is_peers && options.names.is_empty() {
            let stores = std::env::var("STORES").unwrap_or_default();
            options.names = stores.split_whitespace().map(str::to_owned).collect();
        }
        Ok(options)
    }
}

fn positive(option: &str, text: &str) -> Result<u32, String> {
    let number = text.parse().ok().filter(|number| *number > 0);
    number.ok_or_else(|| format!("{option} must be a positive integer, but is {text}"))
}

fn range(option: &str, text: &str) -> Result<RangeInclusive<u32>, String> {
    let bounds = text.split_once('-').and_then(|(min, max)| Some(min.parse().ok()?..=max.parse().ok()?));
    let bounds = bounds.filter(|bounds| !bounds.is_empty());
    bounds.ok_or_else(|| format!("{option} must be a range such as 1-1000, but is {text}"))
}

fn named_program(text: &str) -> Result<(String, PathBuf), String> {
    let (name, path) =
        text.split_once('=').ok_or_else(|| format!("--tenure must be NAME=PATH, but is {text}"))?;
    let path = std::fs::canonicalize(path).map_err(|error| format!("--tenure {text}: {error}"))?;
    Ok((name.to_owned(), path))
}
