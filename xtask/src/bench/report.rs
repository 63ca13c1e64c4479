//! The table and the plots of each row of the comparison.

use std::cmp::Ordering;

use tenure_measure::format::number;
use tenure_measure::plot::{self, Bar, BarChart};

use super::failure::Failure;
use super::results::{Results, median};
use super::rows::{Row, TENURE, Workload};
use super::table::{cell, section};

/// The columns of a row's table, as figures and titles. The contenders are compared by the first.
fn columns(workload: Workload) -> &'static [(&'static str, &'static str)] {
    match workload {
        Workload::Tasks(_)
        | Workload::CurrentRuntime
        | Workload::Reused(_)
        | Workload::PythonThreads(_)
        | Workload::PythonTasks(_) => &[
            ("per_second", "Cycles/s"),
            ("p99_ms", "p99 acquire, ms"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
        ],
        Workload::Distant(_) => &[
            ("per_second", "Cycles/s"),
            ("added_ms", "Added to a round trip, ms"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
        ],
        Workload::Contended => &[
            ("per_second", "Handoffs/s"),
            ("p99_ms", "p99 wait, ms"),
            ("max_ms", "Longest wait, ms"),
            ("fairness", "Fairness"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
        ],
        Workload::HotKey(_) => &[
            ("per_second", "Cycles/s"),
            ("p99_ms", "p99 wait, ms"),
            ("fairness", "Fairness"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
        ],
        Workload::RateOne | Workload::RateMany | Workload::RateWaiters | Workload::RateDistant => &[
            ("per_second", "Grants/s"),
            ("overloaded_share", "Share kept under overload"),
            ("p99_ms", "p99 take, ms"),
            ("fairness", "Fairness"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
        ],
        Workload::Handoff => &[
            ("hand_over_p50_ms", "Median, ms"),
            ("hand_over_p99_ms", "p99, ms"),
            ("notification_p50_ms", "Notification median, ms"),
            ("notification_p99_ms", "Notification p99, ms"),
            ("over_notification", "Handoff / notification"),
        ],
        Workload::Fence => &[
            ("added_p50_ms", "Added, ms"),
            ("unfenced_p50_ms", "Unfenced median, ms"),
            ("fenced_p50_ms", "Fenced median, ms"),
        ],
        Workload::Run => &[("wall_ms", "Median, ms")],
        Workload::Hold => &[
            ("per_second", "Cycles/s"),
            ("client_cpu_us", "Client CPU, µs"),
            ("server_cpu_us", "Server CPU, µs"),
            ("megabytes", "Size, MB"),
        ],
    }
}

pub(super) fn tables(rows: &[Row], results: &Results) -> String {
    rows.iter().map(|row| table(row, results)).collect()
}

fn table(row: &Row, results: &Results) -> String {
    let name = row.name();
    let mut columns = columns(row.workload).to_vec();
    let (compared, _) = columns[0];
    let subjects = results.subjects(&name);
    let is_measured =
        |figure| subjects.iter().any(|subject| results.median(&name, subject, figure).is_some());
    columns.retain(|(figure, _)| *figure == compared || is_measured(*figure));
    let mut lines = Vec::new();
    for subject in &subjects {
        let mut line = vec![label(&name, subject, results)];
        line.extend(columns.iter().map(|(figure, _)| cell(results.median(&name, subject, figure))));
        let ratios = results.ratios(&name, subjects[0], subject, compared);
        let runs = range(&results.values(&name, subject, compared), number);
        line.insert(2, runs.unwrap_or_default());
        line.insert(3, comparison(compared, ratios).filter(|_| *subject != subjects[0]).unwrap_or_default());
        lines.push(line);
    }
    let mut header = vec!["Client", columns[0].1, "Range", "First row / this row"];
    header.extend(columns[1..].iter().map(|(_, title)| title));
    section(&row.title(), &header, &lines)
}

fn range(values: &[f64], format: fn(f64) -> String) -> Option<String> {
    let low = values.iter().copied().reduce(f64::min)?;
    let high = values.iter().copied().reduce(f64::max)?;
    Some(format!("{} to {}", format(low), format(high)))
}

/// Describes the first contender's ratios to another. A contender is ahead if it has won every round.
fn comparison(figure: &str, ratios: Vec<f64>) -> Option<String> {
    let win = if figure == "per_second" { Ordering::Greater } else { Ordering::Less };
    let is_always = |outcome| ratios.iter().all(|ratio| ratio.total_cmp(&1.0) == outcome);
    let verdict = if is_always(win) {
        "ahead"
    } else if is_always(win.reverse()) {
        "behind"
    } else {
        "level"
    };
    let range = range(&ratios, |ratio| format!("{ratio:.2}"))?;
    Some(format!("{:.2} ({range}), {verdict}", median(ratios)?))
}

/// Returns the subject's name, with the reasons to distrust its figures.
fn label(row: &str, subject: &str, results: &Results) -> String {
    let mut label = subject.to_owned();
    let failures = results.errors(row).filter(|(failed, _)| *failed == subject);
    let (hung, failed): (Vec<_>, Vec<_>) =
        failures.partition(|(_, failure)| matches!(failure, Failure::Hung(_)));
    for (kind, runs) in [("hung", hung), ("failed", failed)] {
        if !runs.is_empty() {
            label.push_str(&format!(" ({kind} runs: {})", runs.len()));
        }
    }
    if results.median(row, subject, "steady") == Some(0.0) {
        label.push_str(" (JVM not yet steady)");
    }
    label
}

/// Returns the file name and the SVG text of each plot.
pub(super) fn plots(rows: &[Row], results: &Results) -> Vec<(String, String)> {
    let uncontended = |stores: &[&str]| {
        let rows = rows
            .iter()
            .filter(|row| stores.contains(&row.store) && matches!(row.workload, Workload::Tasks(_)));
        rows.filter_map(|row| chart(row, "per_second", "cycles per second", results)).collect()
    };
    let mut contended = Vec::new();
    for row in rows.iter().filter(|row| row.workload == Workload::Contended) {
        contended.extend(chart(row, "per_second", "handoffs per second", results));
        contended.extend(chart(row, "max_ms", "longest wait in ms (less is better)", results));
    }
    let plots: [(&str, Vec<BarChart>); 3] = [
        ("peers-redis.svg", uncontended(&["redis", "redlock"])),
        (
            "peers-other-stores.svg",
            uncontended(&["etcd", "etcd-3", "zookeeper", "postgres", "postgres-session", "mysql"]),
        ),
        ("peers-contended.svg", contended),
    ];
    let drawn = plots.into_iter().filter(|(_, charts)| !charts.is_empty());
    drawn.map(|(name, charts)| (name.to_owned(), plot::bar_charts(&charts))).collect()
}

fn chart(row: &Row, figure: &str, unit: &'static str, results: &Results) -> Option<BarChart> {
    let name = row.name();
    let bar = |subject: &str| {
        let value = results.median(&name, subject, figure)?;
        Some(Bar { label: subject.to_owned(), value, is_highlighted: subject.starts_with(TENURE) })
    };
    let bars: Vec<Bar> = results.subjects(&name).into_iter().filter_map(bar).collect();
    (!bars.is_empty()).then(|| BarChart { title: row.title(), unit, bars })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contenders_are_compared_within_each_round() {
        let lines = r#"{"setup":"a machine that gets faster"}
            {"row":"redis/1","subject":"x","figures":{"per_second":12}}
            {"row":"redis/1","subject":"y","figures":{"per_second":10}}
            {"row":"redis/1","subject":"y","hung":"no reply"}
            {"row":"redis/1","subject":"x","figures":{"per_second":20}}
            {"row":"redis/1","subject":"x","figures":{"per_second":140}}
            {"row":"redis/1","subject":"y","figures":{"per_second":100}}"#;
        let row = Row { store: "redis", workload: Workload::Tasks(1) };
        let table = table(&row, &Results::parse(lines).unwrap());
        assert!(table.contains("1.30 (1.20 to 1.40), ahead"), "{table}");
        assert!(table.contains("y (hung runs: 1)"), "{table}");
    }

    #[test]
    fn only_the_winner_of_every_round_is_ahead() {
        assert_eq!(comparison("per_second", vec![3.0, 0.9, 2.0]).unwrap(), "2.00 (0.90 to 3.00), level");
        assert!(comparison("per_second", vec![0.5, 0.9]).unwrap().ends_with("behind"));
        assert!(comparison("wall_ms", vec![0.5, 0.9]).unwrap().ends_with("ahead"));
        assert_eq!(comparison("per_second", Vec::new()), None);
    }
}
