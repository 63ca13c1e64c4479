//! Checks the history of a run, and reports the result as text, as JSON or as an HTML page.

mod page;
mod statistics;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

use serde_json::{Value, json};
use tenure_lab::judge::{History, Verdict, judge as verdict_on};

use self::statistics::Statistics;
use super::judge::RunInfo;
use super::{Result, format_counts};
use crate::exit::Exit;
use crate::output::latency::{Latencies, micros};
use crate::output::names::escape_for_terminal;

/// How the report is printed.
#[derive(Clone, Copy)]
pub(super) enum Format {
    Text,
    Json,
}

/// Checks a history and prints the report. Also writes the HTML page, if requested.
pub(super) fn show(info: &RunInfo, history: &History, format: Format, page: Option<&Path>) -> Result<Exit> {
    let verdict = verdict_on(history, &info.expectations());
    let report = Report { info, statistics: Statistics::in_history(history), verdict };
    if let Some(file) = page {
        std::fs::write(file, report.page(history))
            .map_err(|error| format!("cannot write the report to {}: {error}", file.display()))?;
    }
    let text = match format {
        // A saved history may come from anywhere.
        Format::Text => escape_for_terminal(&report.text()),
        Format::Json => report.json(),
    };
    std::io::stdout().lock().write_all(text.as_bytes())?;
    Ok(Exit::Status(u8::from(!report.verdict.is_sound())))
}

struct Report<'a> {
    info: &'a RunInfo,
    statistics: Statistics,
    verdict: Verdict,
}

impl Report<'_> {
    /// The measured latencies, with their names.
    fn times(&self) -> [(&'static str, &Latencies); 2] {
        [
            ("wait for the lock", &self.statistics.waits),
            ("handoff from a release to the next waiter", &self.statistics.handoffs),
        ]
    }

    fn text(&self) -> String {
        let faults = if self.info.faults.is_empty() {
            "no faults were injected".to_owned()
        } else {
            format_counts(&self.info.faults)
        };
        let mut text = format!("{}: {faults}\n", self.info.engine);
        for why in &self.info.spared {
            let _ = writeln!(text, "skipped: {why}");
        }
        let _ = writeln!(text, "\n  {:<46}  observed", "guarantee");
        for (guarantee, evidence) in self.statistics.guarantees() {
            let _ = writeln!(text, "  {guarantee:<46}  {evidence}");
        }
        let _ = writeln!(text, "\n  {:<46}  p50, p99, max", "latency");
        for (name, times) in self.times() {
            let [p50, p99, longest] = times.quantiles();
            let _ = writeln!(text, "  {name:<46}  {p50:.1?}, {p99:.1?}, {longest:.1?}");
        }
        let _ = match &self.verdict {
            Verdict::Sound => writeln!(text, "\nAll guarantees held."),
            unsound => writeln!(text, "\nVIOLATION: {unsound}"),
        };
        let _ = writeln!(text, "To repeat the same faults in the same order: {}", self.info.again);
        text
    }

    /// The report as one JSON object.
    fn json(&self) -> String {
        let times = |times: &Latencies| {
            let [p50, p99, longest] = times.quantiles().map(micros);
            json!({ "p50_us": p50, "p99_us": p99, "max_us": longest })
        };
        let statistics = &self.statistics;
        let object = json!({
            "v": 1,
            "kind": "torture",
            "engine": self.info.engine,
            "again": self.info.again,
            "sound": self.verdict.is_sound(),
            "violation": violation(&self.verdict),
            "faults": self.info.faults,
            "turns": statistics.acquisitions,
            "overlaps": statistics.overlaps,
            "failed": statistics.failed,
            "told": statistics.notified,
            "told_least_before_us": statistics.notice_times.first().map(|least| micros(*least)),
            "told_half_before_us": statistics.median_notice().map(micros),
            "writes_accepted": statistics.accepted,
            "writes_refused": statistics.rejected,
            "wait": times(&statistics.waits),
            "hand_over": times(&statistics.handoffs),
            "longest_wait_after_us": micros(statistics.longest_wait_after_faults),
            "abandoned": statistics.abandoned,
            "jobs": statistics.jobs,
            "skipped": self.info.spared,
        });
        format!("{object}\n")
    }
}

/// The violated guarantee as JSON, or null.
pub(super) fn violation(verdict: &Verdict) -> Value {
    match verdict {
        Verdict::Sound => Value::Null,
        Verdict::Unsound { violation, .. } => {
            json!({"invariant": violation.invariant, "what": violation.what})
        }
    }
}
