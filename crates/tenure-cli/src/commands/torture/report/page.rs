//! The report as a self-contained HTML page with a timeline.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::engine::Moment;
use tenure_lab::judge::leases::{Lease, leases};
use tenure_lab::judge::{History, Verdict, What};

use super::Report;
use crate::commands::torture::format_counts;
use crate::output::latency::{Latencies, micros};
use crate::output::names::escape_markup;

const TEMPLATE: &str = include_str!("page.html");
/// More bars than this make browsers slow.
const MAX_DRAWN_LEASES: usize = 50_000;

impl Report<'_> {
    /// The report as an HTML page.
    pub(super) fn page(&self, history: &History) -> String {
        let all = leases(history);
        let begun = history.events().first().map_or(Moment::from_nanos(0), |event| event.at);
        let (class, verdict, violation, at) = match &self.verdict {
            Verdict::Sound => ("", "All guarantees held.", String::new(), None),
            unsound @ Verdict::Unsound { violation, .. } => {
                let at = history.events().get(violation.at).map(|event| event.at);
                let what = format!("<pre>{}</pre>", escape_markup(&unsound.to_string()));
                ("bad", "A guarantee was violated.", what, at)
            }
        };
        let drawn = leases_to_draw(&all, at);
        let shown = if drawn.len() == all.len() {
            String::new()
        } else {
            format!("Only {} of {} acquisitions are drawn.", drawn.len(), all.len())
        };
        let summary = format!("{} acquisitions. Faults: {}.", all.len(), format_counts(&self.info.faults));
        let row = |(guarantee, evidence): &(&str, String)| {
            format!("<tr><td>{guarantee}</td><td>{}</td></tr>", escape_markup(evidence))
        };
        let fields = [
            ("engine", escape_markup(&self.info.engine)),
            ("summary", escape_markup(&summary)),
            ("class", class.to_owned()),
            ("verdict", verdict.to_owned()),
            ("violation", violation),
            ("guarantees", self.statistics.guarantees().iter().map(row).collect()),
            ("drawn", shown),
            ("times", self.times().iter().map(|(name, times)| distribution(name, times)).collect()),
            ("again", escape_markup(&self.info.again)),
            // The data is inside a script element, which only `</` could close.
            ("data", data(history, drawn, begun, at).to_string().replace("</", "<\\/")),
        ];
        let mut page = String::new();
        // Substitute in one pass, because an inserted value may itself look like a placeholder.
        let mut rest = TEMPLATE;
        while let Some((before, after)) = rest.split_once("{{") {
            let (name, after) = after.split_once("}}").unwrap_or((after, ""));
            page.push_str(before);
            page.push_str(fields.iter().find(|(known, _)| *known == name).map_or("", |(_, text)| text));
            rest = after;
        }
        page + rest
    }
}

/// Selects as many leases as can be drawn, centered on the violation.
fn leases_to_draw(all: &[Lease], violation: Option<Moment>) -> &[Lease] {
    let center = violation.map_or(0, |at| all.partition_point(|lease| lease.acquired < at));
    let from = center.saturating_sub(MAX_DRAWN_LEASES / 2).min(all.len().saturating_sub(MAX_DRAWN_LEASES));
    &all[from..all.len().min(from + MAX_DRAWN_LEASES)]
}

/// The data for the timeline. Times are microseconds since the start.
fn data(history: &History, leases: &[Lease], begun: Moment, violation: Option<Moment>) -> Value {
    let micros = |at: Moment| micros(at.since(begun));
    let mut names: Vec<String> = Vec::new();
    let mut ends: Vec<Vec<Moment>> = Vec::new();
    let bars: Vec<Value> = leases
        .iter()
        .map(|lease| {
            let name = lease.key.as_str();
            let key = names.iter().position(|known| known == name).unwrap_or_else(|| {
                names.push(name.to_owned());
                ends.push(Vec::new());
                names.len() - 1
            });
            // Concurrent holders are drawn in separate rows.
            let free = ends[key].iter().position(|end| *end <= lease.acquired);
            let row = free.unwrap_or_else(|| {
                ends[key].push(lease.end());
                ends[key].len() - 1
            });
            ends[key][row] = lease.end();
            let is_lost = lease.told.is_some_and(|told| told <= lease.end());
            let from = micros(lease.acquired);
            let to = micros(lease.end());
            json!([key, row, lease.client, from, to, lease.token.to_string(), u8::from(is_lost)])
        })
        .collect();
    let names = names.iter().zip(&ends);
    let keys: Vec<Value> = names.map(|(name, rows)| json!({"name": name, "rows": rows.len()})).collect();
    let (faults, pauses) = faults_and_pauses(history, micros);
    let from = leases.first().map_or(0, |lease| micros(lease.acquired));
    let to = leases.iter().map(|lease| micros(lease.end())).max().unwrap_or(0).max(from + 1);
    json!({
        "keys": keys,
        "leases": bars,
        "faults": faults,
        "still": pauses,
        "from": from,
        "to": to,
        "violation": violation.map(micros),
    })
}

/// The faults, and the intervals in which workers were paused.
fn faults_and_pauses(history: &History, micros: impl Fn(Moment) -> u64) -> (Vec<Value>, Vec<Value>) {
    let mut faults = Vec::new();
    let mut pauses = Vec::new();
    let mut since = HashMap::new();
    for event in history.events() {
        match &event.what {
            What::Fault(what) => {
                let kind = what.split(": ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap_or("other");
                faults.push(json!([micros(event.at), kind, what]));
            }
            What::StandsStill => {
                since.insert(event.client, event.at);
            }
            What::GoesOn => {
                let begun = since.remove(&event.client).unwrap_or(event.at);
                pauses.push(json!([event.client, micros(begun), micros(event.at)]));
            }
            _ => {}
        }
    }
    (faults, pauses)
}

/// A latency histogram as an HTML table, with buckets up to 1, 2, 5, 10, 20 … microseconds.
fn distribution(name: &str, times: &Latencies) -> String {
    let mut counts: Vec<(u64, u64)> = Vec::new();
    for value in times.0.iter_recorded() {
        let upper = round_above(value.value_iterated_to().div_ceil(1000));
        let count = value.count_since_last_iteration();
        match counts.last_mut() {
            Some((last, all)) if *last == upper => *all += count,
            _ => counts.push((upper, count)),
        }
    }
    let most = counts.iter().map(|(_, count)| *count).max().unwrap_or(1);
    let [p50, p99, longest] = times.quantiles();
    let mut table = format!(
        "<p>Latency of the {}: p50 {p50:.1?}, p99 {p99:.1?}, max {longest:.1?}.</p><table>",
        escape_markup(name)
    );
    for (upper, count) in counts {
        let upper = Duration::from_micros(upper);
        let width = count * 100 / most;
        let _ = write!(
            table,
            "<tr><td class=number>up to {upper:?}</td><td class=number>{count}</td>\
             <td width=70%><div class=bar style=\"width:{width}%\"></div></td></tr>"
        );
    }
    table + "</table>"
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn round_above(value: u64) -> u64 {
    let decades = (0..19).map(|power| 10u64.pow(power));
    let mut steps = decades.flat_map(|decade| [decade, decade.saturating_mul(2), decade.saturating_mul(5)]);
    steps.find(|step| *step >= value).unwrap_or(u64::MAX)
}
