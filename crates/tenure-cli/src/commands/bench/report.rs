//! Formats the results as text, as Markdown or as JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::Results;
use super::figures::{Kind, Row, format_number};
use super::goals::{self, Bound};

/// The title of each table, and the kinds of its rows.
const GROUPS: [(&str, &[Kind]); 6] = [
    ("Uncontended: each task locks and unlocks its own key", &[Kind::Plain, Kind::Raw, Kind::Pairs]),
    ("One key, tasks of one client", &[Kind::OneKey]),
    ("One key, separate clients on two workers", &[Kind::Clients, Kind::Poller, Kind::Service]),
    ("Handoff after 20 to 70 ms of idleness", &[Kind::HandOver]),
    ("A transaction that updates one row, alternately without and with a fence", &[Kind::Fence]),
    ("Leases held and renewed", &[Kind::Held]),
];

/// The column title of each figure.
const TITLES: [(&str, &str); 38] = [
    ("pairs_per_s", "cycles/s"),
    ("pair_p50_ms", "p50 ms"),
    ("pair_p99_ms", "p99 ms"),
    ("pair_p999_ms", "p99.9 ms"),
    ("over_plain", "/ plain"),
    ("over_raw", "/ raw"),
    ("grants_per_s", "grants/s"),
    ("hand_overs_per_s", "handoffs/s"),
    ("wait_p50_ms", "wait p50 ms"),
    ("wait_p99_ms", "wait p99 ms"),
    ("most_over_fewest", "most/fewest"),
    ("fewest_grants", "fewest"),
    ("over_poller", "/ poller"),
    ("over_service", "/ lock service"),
    ("client_cpu_us", "client CPU us"),
    ("hand_over_p50_ms", "p50 ms"),
    ("hand_over_p99_ms", "p99 ms"),
    ("publish_p50_ms", "PUBLISH p50 ms"),
    ("publish_p99_ms", "PUBLISH p99 ms"),
    ("over_publish", "/ PUBLISH"),
    ("notify_p50_ms", "NOTIFY p50 ms"),
    ("notify_p99_ms", "NOTIFY p99 ms"),
    ("over_notify", "/ NOTIFY"),
    ("sight_p50_ms", "watch p50 ms"),
    ("sight_p99_ms", "watch p99 ms"),
    ("over_sight", "/ watch"),
    ("unfenced_p50_ms", "without p50 ms"),
    ("unfenced_p99_ms", "without p99 ms"),
    ("fenced_p50_ms", "with p50 ms"),
    ("fenced_p99_ms", "with p99 ms"),
    ("added_p50_ms", "added p50 ms"),
    ("over_unfenced", "/ without"),
    ("acquired_in_ms", "acquired in ms"),
    ("client_cpu_percent", "client CPU %"),
    ("memory_mb", "memory MB"),
    ("lowest_remaining_of_term", "min remaining/TTL"),
    ("lost", "lost"),
    ("commands_per_s", "commands/s"),
];

/// A title and rows of cells. The first row is the header.
type Table = (String, Vec<Vec<String>>);

fn tables(results: &Results) -> Vec<Table> {
    let mut tables = Vec::new();
    for (title, kinds) in GROUPS {
        let rows: Vec<&Row> = results.rows.iter().filter(|row| kinds.contains(&row.kind)).collect();
        let is_in = |name: &str| rows.iter().any(|row| row.get(name).is_some());
        let columns: Vec<_> = TITLES.iter().filter(|(name, _)| is_in(name)).collect();
        if rows.is_empty() {
            continue;
        }
        let head = std::iter::once(String::new()).chain(columns.iter().map(|(_, title)| (*title).to_owned()));
        let mut cells = vec![head.collect::<Vec<_>>()];
        for row in rows {
            let values = columns.iter().map(|(name, _)| row.get(name).map_or("-".to_owned(), format_number));
            cells.push(std::iter::once(row.to_string()).chain(values).collect());
        }
        tables.push((title.to_owned(), cells));
    }
    tables
}

/// The title of the report, and the description of the machine.
fn heading(results: &Results) -> (String, String) {
    let runs =
        if results.runs == 1 { "1 run".to_owned() } else { format!("median of {} runs", results.runs) };
    let Results { engine, place, span, machine, .. } = results;
    let facts: Vec<_> = machine.iter().map(|(name, value)| format!("{name} {value}")).collect();
    (format!("{engine}, {place}: {runs} of {span:?} each, ratios within one run"), facts.join(", "))
}

/// The report as aligned text.
pub(super) fn text(results: &Results) -> String {
    let (title, facts) = heading(results);
    let mut text = format!("{title}\n{facts}\n");
    for (title, cells) in tables(results) {
        let _ = writeln!(text, "\n{title}");
        let width = |column: usize| cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..cells[0].len()).map(width).collect();
        for row in &cells {
            let mut line = format!("  {:<width$}", row[0], width = widths[0]);
            for (cell, width) in row.iter().zip(&widths).skip(1) {
                let _ = write!(line, "  {cell:>width$}");
            }
            let _ = writeln!(text, "{}", line.trim_end());
        }
    }
    for note in &results.notes {
        let _ = writeln!(text, "\n{note}");
    }
    text
}

/// The report as a Markdown section.
pub(super) fn markdown(results: &Results) -> String {
    let (title, facts) = heading(results);
    let mut text = format!("## {title}\n\n{facts}.\n");
    for (title, cells) in tables(results) {
        let _ = writeln!(text, "\n### {title}\n");
        for (at, row) in cells.iter().enumerate() {
            let _ = writeln!(text, "| {} |", row.join(" | "));
            if at == 0 {
                let _ = writeln!(text, "| --- |{}", " ---: |".repeat(row.len() - 1));
            }
        }
    }
    for note in &results.notes {
        let _ = writeln!(text, "\n{note}");
    }
    text.push('\n');
    text
}

/// The report as JSON lines: the machine, then the rows, then the goals.
pub(super) fn json_lines(results: &Results) -> String {
    let mut text = String::new();
    let mut add = |kind: Value, fields: Value| {
        let _ = writeln!(text, "{{\"v\":1,\"kind\":{kind},{}", &fields.to_string()[1..]);
    };
    let mut machine = json!({
        "engine": results.engine, "place": results.place, "runs": results.runs,
        "span_ms": results.span.as_secs_f64() * 1e3,
    });
    for (name, value) in &results.machine {
        machine[*name] = json!(value);
    }
    add(json!("machine"), machine);
    for row in &results.rows {
        let mut fields = json!({ row.kind.unit(): row.size });
        for (name, value) in &row.figures {
            // A ratio with a zero denominator becomes null.
            fields[*name] = json!(value);
        }
        add(json!(row.kind), fields);
    }
    for (goal, value) in goals::measured(results) {
        let (field, bound) = match goal.bound {
            Bound::AtLeast(bound) => ("at_least", bound),
            Bound::AtMost(bound) => ("at_most", bound),
        };
        let fields =
            json!({ "what": goal.name, "measured": value, field: bound, "met": goal.is_met_by(value) });
        add(json!("goal"), fields);
    }
    text
}
