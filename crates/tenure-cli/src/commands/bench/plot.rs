//! The charts that `--plot` writes.

use std::collections::BTreeSet;
use std::path::Path;

use tenure_measure::plot::{Line, LineChart, Scale, color, stacked};

use super::figures::{Kind, Row, value};

/// The label of a line, the kind of its rows, and the figure that it shows.
type Series = (&'static str, Kind, &'static str);

struct Chart {
    file: &'static str,
    title: &'static str,
    x_label: &'static str,
    /// The sizes of the rows of these kinds make up the horizontal axis.
    x_kinds: &'static [Kind],
    y_scale: Scale,
    series: &'static [Series],
}

const CHARTS: [Chart; 3] = [
    Chart {
        file: "pairs.svg",
        title: "Uncontended lock/unlock cycles/s",
        x_label: "tasks",
        x_kinds: &[Kind::Pairs],
        y_scale: Scale::Linear,
        series: &[
            ("tenure", Kind::Pairs, "pairs_per_s"),
            ("plain, depth 64", Kind::Plain, "pairs_per_s"),
            ("raw", Kind::Raw, "pairs_per_s"),
        ],
    },
    Chart {
        file: "latency.svg",
        title: "Latency of an uncontended cycle, ms",
        x_label: "tasks",
        x_kinds: &[Kind::Pairs],
        y_scale: Scale::Logarithmic,
        series: &[
            ("p50", Kind::Pairs, "pair_p50_ms"),
            ("p99", Kind::Pairs, "pair_p99_ms"),
            ("p99.9", Kind::Pairs, "pair_p999_ms"),
        ],
    },
    Chart {
        file: "waits.svg",
        title: "Wait for one key, ms",
        x_label: "tasks or clients",
        x_kinds: &[Kind::OneKey, Kind::Clients, Kind::Poller],
        y_scale: Scale::Logarithmic,
        series: &[
            ("one client p50", Kind::OneKey, "wait_p50_ms"),
            ("one client p99", Kind::OneKey, "wait_p99_ms"),
            ("clients p50", Kind::Clients, "wait_p50_ms"),
            ("clients p99", Kind::Clients, "wait_p99_ms"),
            ("1 ms pollers p50", Kind::Poller, "wait_p50_ms"),
            ("1 ms pollers p99", Kind::Poller, "wait_p99_ms"),
        ],
    },
];

/// Writes the charts, and returns their file names.
pub(super) fn write(folder: &Path, rows: &[Row]) -> std::io::Result<Vec<&'static str>> {
    std::fs::create_dir_all(folder)?;
    let mut written = Vec::new();
    for chart in &CHARTS {
        if let Some(svg) = chart.draw(rows) {
            std::fs::write(folder.join(chart.file), svg)?;
            written.push(chart.file);
        }
    }
    Ok(written)
}

impl Chart {
    /// Returns `None` if none of the chart's rows was measured.
    fn draw(&self, rows: &[Row]) -> Option<String> {
        let sizes: BTreeSet<usize> =
            rows.iter().filter(|row| self.x_kinds.contains(&row.kind)).map(|row| row.size).collect();
        if sizes.is_empty() {
            return None;
        }
        let mut lines = Vec::new();
        for (index, &(label, kind, figure)) in self.series.iter().enumerate() {
            let point = |size: &usize| Some((*size as f64, value(rows, kind, *size, figure)?));
            let points = sizes.iter().filter_map(point).collect();
            lines.push(Line { label: label.to_owned(), color: color(index), points });
        }
        Some(stacked(&[LineChart {
            title: self.title.to_owned(),
            x_label: self.x_label,
            x_scale: Scale::Ordinal,
            y_scale: self.y_scale,
            lines,
        }]))
    }
}
