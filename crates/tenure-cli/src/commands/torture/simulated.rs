//! Runs with clients inside this process, whose requests are delayed, lost and repeated.
//!
//! On `memory:`, which processes cannot share, they run in virtual time. On a Redis server, they verify that the
//! checker also finds deliberate bugs there.

use std::io::Write as _;
use std::time::Instant;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;
use tenure_lab::broken::Broken;
use tenure_lab::sim::{Report, Setup, Simulation, on_redis};

use super::report::violation;
use super::{Result, Torture};
use crate::args::engine_url::with_parameter;
use crate::exit::Exit;
use crate::output::log;

/// How many runs share a Redis server concurrently. Each of them mostly waits.
const CONCURRENT_RUNS: u64 = 4;

/// Parses the name of a deliberate bug.
pub(super) fn bug_parser() -> impl TypedValueParser<Value = Broken> {
    let names = PossibleValuesParser::new(Broken::ALL.map(Broken::name));
    names.try_map(|name| Broken::by_name(&name).ok_or("unknown bug"))
}

/// Runs consecutive seeds until one finds a violation or the time is up.
pub(super) async fn run(args: &Torture, url: &str) -> Result<Exit> {
    let is_memory = url == "memory:";
    if !is_memory && !url.starts_with("redis://") {
        let reason = "--broken works only on memory: and redis://, or with --local redis";
        return Ok(log::explain(Exit::Usage, reason));
    }
    if args.save.is_some() || args.report.is_some() || args.without_fence {
        let reason = "memory: is simulated, and does not support --save, --report or --without-fence";
        return Ok(log::explain(Exit::Usage, reason));
    }
    let begun = Instant::now();
    let first = args.seed.unwrap_or(0);
    let mut next = first;
    let mut found = None;
    while found.is_none() && begun.elapsed() < args.span {
        let reports = if is_memory {
            vec![in_virtual_time(next, args.broken).await?]
        } else {
            run_concurrently(url, next, args.broken).await?
        };
        next += reports.len() as u64;
        found = reports.into_iter().find(is_finding);
    }
    let text = summary(args, url, next - first, found.as_ref());
    std::io::stdout().lock().write_all(text.as_bytes())?;
    Ok(Exit::Status(u8::from(found.is_some())))
}

/// A deliberate bug counts as found only if it has broken one of its own invariants.
fn is_finding(report: &Report) -> bool {
    let Some(violated) = report.verdict.violated() else { return false };
    report.broken.is_none_or(|bug| bug.invariants().contains(&violated))
}

async fn in_virtual_time(seed: u64, broken: Option<Broken>) -> Result<Report> {
    let simulation = Simulation::new(seed);
    let simulation = broken.map_or(simulation, |broken| simulation.broken(broken));
    // The simulation starts its own runtime, so it needs another thread.
    Ok(tokio::task::spawn_blocking(move || simulation.run()).await?)
}

async fn run_concurrently(url: &str, first: u64, broken: Option<Broken>) -> Result<Vec<Report>> {
    // The keys had no earlier holder, and the wait on a new server would pass for a bug.
    let url = with_parameter(url, "restart_wait", "0");
    let runs =
        (first..first + CONCURRENT_RUNS).map(|seed| on_redis(&url, seed, Setup::live(seed, broken), broken));
    Ok(futures_util::future::try_join_all(runs).await?)
}

/// The summary of all runs. `found` is the first one with a finding.
fn summary(args: &Torture, url: &str, runs: u64, found: Option<&Report>) -> String {
    let (engine, url) = if url == "memory:" { ("memory", "memory:") } else { ("redis", "URL") };
    let bug = args.broken.map(Broken::name);
    let flag = bug.map_or(String::new(), |bug| format!(" --broken {bug}"));
    let again = found.map(|report| format!("tenure torture {url}{flag} --seed {}", report.seed));
    if args.json {
        let object = json!({
            "v": 1, "kind": "torture-simulated", "engine": engine, "broken": bug, "runs": runs, "sound": found.is_none(),
            "violation": found.map(|report| violation(&report.verdict)), "again": again,
        });
        return format!("{object}\n");
    }
    let with = bug.map_or(String::new(), |bug| format!(" with the bug {bug}"));
    let end = match found.zip(again) {
        Some((Report { verdict, .. }, again)) => format!("VIOLATION: {verdict}\nReproduce with: {again}"),
        None if bug.is_some() => format!("The bug was not found within {:?}.", args.span),
        None => format!("All guarantees held for {:?}.", args.span),
    };
    format!("{engine}: {runs} runs{with}\n\n{end}\n")
}
