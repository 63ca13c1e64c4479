//! The results of a benchmark: rows of named figures, the ratios between them, and their medians over several runs.

use std::fmt;

use serde::Serialize;
use tenure_measure::format::grouped;

use super::load::connections;

/// Names and values. The names are those of the JSON fields.
pub(super) type Figures = Vec<(&'static str, f64)>;

/// The kind of a measurement. It is the `kind` field in the JSON output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Plain,
    Raw,
    Pairs,
    OneKey,
    Clients,
    Poller,
    /// The server's own lock service.
    Service,
    HandOver,
    Fence,
    Held,
}

impl Kind {
    /// What the size of a row counts. It is also the name of the size's JSON field.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Kind::Plain => "depth",
            Kind::Raw | Kind::Pairs | Kind::OneKey | Kind::Fence => "tasks",
            Kind::Clients | Kind::Poller | Kind::Service => "clients",
            Kind::HandOver => "hand_overs",
            Kind::Held => "leases",
        }
    }
}

/// One measurement.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) kind: Kind,
    pub(super) size: usize,
    pub(super) figures: Figures,
}

impl Row {
    pub(super) fn get(&self, name: &str) -> Option<f64> {
        self.figures.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }
}

/// The label of the row in a table.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = grouped(&self.size.to_string());
        let s = if self.size == 1 { "" } else { "s" };
        match self.kind {
            Kind::Plain => write!(f, "plain, depth {size}"),
            Kind::Raw => {
                let connections = connections(self.size);
                let many = if connections == 1 { "" } else { "s" };
                write!(f, "raw, {size} task{s} on {connections} connection{many}")
            }
            Kind::Pairs | Kind::OneKey | Kind::Fence => write!(f, "{size} task{s}"),
            Kind::Clients => write!(f, "{size} client{s}"),
            Kind::Poller => write!(f, "{size} poller{s}, 1 ms"),
            Kind::Service => write!(f, "{size} client{s} of the server's lock service"),
            Kind::HandOver => write!(f, "{size} handoff{s}"),
            Kind::Held => write!(f, "{size} leases"),
        }
    }
}

/// Looks up a figure by the row's kind and size. A baseline that is measured at only one depth applies to all sizes.
pub(super) fn value(rows: &[Row], kind: Kind, size: usize, figure: &str) -> Option<f64> {
    let is_for_all = kind == Kind::Plain;
    rows.iter().find(|row| row.kind == kind && (row.size == size || is_for_all))?.get(figure)
}

/// The name of each ratio, the figure that is compared, and the kinds of the two rows.
const RATIOS: [(&str, &str, Kind, Kind); 4] = [
    ("over_plain", "pairs_per_s", Kind::Pairs, Kind::Plain),
    ("over_raw", "pairs_per_s", Kind::Pairs, Kind::Raw),
    ("over_poller", "hand_overs_per_s", Kind::Clients, Kind::Poller),
    ("over_service", "hand_overs_per_s", Kind::Clients, Kind::Service),
];

/// Adds the ratios of one run.
pub(super) fn add_ratios(rows: &mut [Row]) {
    let measured = rows.to_vec();
    for (name, figure, ours, theirs) in RATIOS {
        for row in rows.iter_mut().filter(|row| row.kind == ours) {
            let ratio = row.get(figure).zip(value(&measured, theirs, row.size, figure));
            row.figures.extend(ratio.map(|(ours, theirs)| (name, ours / theirs)));
        }
    }
}

/// The median of each figure over runs with the same measurements.
pub(super) fn medians(runs: &[Vec<Row>]) -> Vec<Row> {
    let Some(first) = runs.first() else { return Vec::new() };
    let median = |row: &Row, name: &str| {
        let mut values: Vec<f64> =
            runs.iter().filter_map(|run| value(run, row.kind, row.size, name)).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    let of_row = |row: &Row| Row {
        figures: row.figures.iter().map(|(name, _)| (*name, median(row, name))).collect(),
        ..*row
    };
    first.iter().map(of_row).collect()
}

/// Formats with three significant digits and thousands separators.
pub(super) fn format_number(value: f64) -> String {
    if !value.is_finite() {
        return if value.is_infinite() { "inf".to_owned() } else { "-".to_owned() };
    }
    let decimals = match value.abs() {
        0.0 => 0,
        v if v < 0.001 => 5,
        v if v < 0.01 => 4,
        v if v < 1.0 => 3,
        v if v < 10.0 => 2,
        v if v < 100.0 => 1,
        _ => 0,
    };
    let text = format!("{value:.decimals$}");
    if decimals == 0 { grouped(&text) } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(kind: Kind, size: usize, figures: &[(&'static str, f64)]) -> Row {
        Row { kind, size, figures: figures.to_vec() }
    }

    #[test]
    fn ratios_are_those_of_one_run() {
        let mut run = vec![
            row(Kind::Plain, 64, &[("pairs_per_s", 100.0)]),
            row(Kind::Pairs, 64, &[("pairs_per_s", 50.0)]),
            row(Kind::Clients, 8, &[("hand_overs_per_s", 60.0)]),
            row(Kind::Poller, 8, &[("hand_overs_per_s", 10.0)]),
            row(Kind::Poller, 64, &[("hand_overs_per_s", 1.0)]),
            row(Kind::Raw, 64, &[("pairs_per_s", 20.0)]),
            row(Kind::Raw, 8, &[("pairs_per_s", 1.0)]),
        ];
        add_ratios(&mut run);
        assert_eq!(run[1].get("over_plain"), Some(0.5));
        assert_eq!(run[1].get("over_raw"), Some(2.5));
        assert_eq!(run[2].get("over_poller"), Some(6.0));
    }

    #[test]
    fn the_median_is_taken_of_each_figure() {
        let run = |a, b| vec![row(Kind::Pairs, 1, &[("a", a), ("b", b)])];
        let all = medians(&[run(3.0, f64::INFINITY), run(1.0, 7.0), run(2.0, 8.0)]);
        assert_eq!(all[0].figures, [("a", 2.0), ("b", 8.0)]);
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let table = [
            (0.0, "0"),
            (0.000_123_4, "0.00012"),
            (0.456_7, "0.457"),
            (1.046, "1.05"),
            (45.67, "45.7"),
            (456.7, "457"),
            (1_234_567.8, "1,234,568"),
            (f64::INFINITY, "inf"),
        ];
        for (value, text) in table {
            assert_eq!(format_number(value), text);
        }
    }
}
