//! `tenure engines`: the capabilities and guarantees of the engines in this build.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tenure::Guarantees;
use tenure::engine::{self, Known, Wakes};

use crate::args::heading;
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::{columns, json, streams};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure engines
  tenure engines --json | jq -r 'select(.fifo).name'

FIFO means that waiters are served in order of arrival. WAKES is how a waiter learns that the lock is free. RUN-ONCE \
means that the engine can store the run records that run-once jobs and `tenure cron` need. SHORTEST and LONGEST are \
the bounds of the TTL, and QUEUE is the maximum number of waiting clients per key. RATES means that Rust programs \
can share rate limits.

This command contacts no server. A URL or a server may restrict the TTL further. The engines kubernetes and s3 are \
Cargo features. If this build lacks one, the text ends with the way to add it.

Exit statuses:
  0      success
  64     invalid usage";

/// The ways to get two holders that do not depend on the store.
const ON_EVERY_ENGINE: &str = "On every engine, two processes can also work at the same time after a forced release, \
    with --on-lost ignore, if a holder is paused for longer than its TTL, or if a clock runs more than 1% fast or \
    slow. Check the fencing token at the resource to protect it in these cases.";

const WIDTH: usize = 100;
const SECONDS_PER_DAY: u64 = 86_400;

/// `tenure engines`.
#[derive(Args)]
pub(crate) struct Engines {
    /// Print one JSON object per line instead of a table.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// An engine in the JSON output.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    urls: &'static [&'static str],
    modes: Vec<&'static str>,
    converts: bool,
    fifo: bool,
    wakes: &'static str,
    #[serde(rename = "notes")]
    run_records: bool,
    token: &'static str,
    exclusion: &'static str,
    #[serde(rename = "shortest_term_ms")]
    shortest_ttl_ms: u64,
    #[serde(rename = "longest_term_ms")]
    longest_ttl_ms: u64,
    longest_queue: usize,
    #[serde(skip)]
    rate_limits: bool,
}

impl From<Known> for Row {
    fn from(known: Known) -> Row {
        let Guarantees {
            engine, shared, permits, converts, fifo, wakes, run_records, token, exclusion, ..
        } = known.guarantees;
        let modes = [("exclusive", true), ("shared", shared), ("permits", permits)];
        Row {
            name: engine,
            urls: known.urls,
            modes: modes
                .into_iter()
                .filter(|(_, is_supported)| *is_supported)
                .map(|(mode, _)| mode)
                .collect(),
            converts,
            fifo,
            wakes: match wakes {
                Wakes::Push => "push",
                Wakes::Watch => "watch",
                _ => "poll",
            },
            run_records,
            token,
            exclusion,
            shortest_ttl_ms: json::millis(known.guarantees.shortest_term),
            longest_ttl_ms: json::millis(known.guarantees.longest_term),
            longest_queue: known.guarantees.longest_queue,
            rate_limits: known.guarantees.rate_limits,
        }
    }
}

/// Runs `tenure engines`.
pub(crate) fn engines(args: &Engines) -> Result<Exit, Failure> {
    let rows: Vec<Row> = engine::known().into_iter().map(Row::from).collect();
    let text = if args.json { json::lines(&rows) } else { table(&rows) + &missing_engines() };
    streams::print(&text)?;
    Ok(Exit::OK)
}

/// The paragraph about the engines that this build lacks, if there are any.
fn missing_engines() -> String {
    let missing: Vec<&str> = cloud::NAMES.into_iter().filter(|name| !cloud::is_built(name)).collect();
    if missing.is_empty() {
        return String::new();
    }
    // Each command has its own line, so that it can be copied.
    let [cargo, pip] = cloud::install_commands(&missing);
    format!(
        "\n\nThis build lacks these engines: {}.\nTo add them, run this in a clone of the \
         repository:\n  {cargo}\nFor the Python package, run:\n  {pip}",
        missing.join(", ")
    )
}

/// A table of capabilities, followed by each engine's URLs and guarantees.
fn table(rows: &[Row]) -> String {
    let yes_or_no = |is_supported: bool| if is_supported { "yes" } else { "no" }.to_owned();
    let headings = ["NAME", "MODES", "FIFO", "WAKES", "RUN-ONCE", "SHORTEST", "LONGEST", "QUEUE", "RATES"];
    let mut lines = vec![headings.map(str::to_owned)];
    lines.extend(rows.iter().map(|row| {
        [
            row.name.to_owned(),
            row.modes.join(", "),
            yes_or_no(row.fifo),
            row.wakes.to_owned(),
            yes_or_no(row.run_records),
            format_ttl(row.shortest_ttl_ms),
            format_ttl(row.longest_ttl_ms),
            row.longest_queue.to_string(),
            yes_or_no(row.rate_limits),
        ]
    }));
    let mut text = columns::align(&lines).join("\n");
    for row in rows {
        text.push_str(&format!("\n\n{}", row.name));
        for url in row.urls {
            text.push_str(&format!("\n  URL: {url}"));
        }
        for (heading, conditions) in condition_lists(row.token, row.exclusion) {
            text.push_str(&format!("\n  {heading}"));
            for condition in conditions {
                text.push_str(&format!("\n{}", columns::hang("  - ", condition, WIDTH)));
            }
        }
    }
    format!("{text}\n\n{}", columns::wrap(ON_EVERY_ENGINE, "", WIDTH))
}

/// Returns an engine's conditions under their headings. The library separates them with semicolons.
pub(crate) fn condition_lists<'a>(token: &'a str, exclusion: &'a str) -> [(&'static str, Vec<&'a str>); 2] {
    let list = |text: &'a str| text.split_terminator("; ").collect();
    let failures = if exclusion.is_empty() {
        "No fault of the store breaks mutual exclusion."
    } else {
        "Mutual exclusion can fail in these cases:"
    };
    [("Fencing tokens increase under these conditions:", list(token)), (failures, list(exclusion))]
}

/// Formats a TTL bound in a single unit.
pub(crate) fn format_ttl(millis: u64) -> String {
    let seconds = millis / 1000;
    match seconds {
        0 => format!("{millis}ms"),
        seconds if seconds >= SECONDS_PER_DAY => format!("{}d", seconds / SECONDS_PER_DAY),
        _ => format!("{:?}", Duration::from_secs(seconds)),
    }
}
