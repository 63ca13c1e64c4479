//! Plots values over the seconds of a run.

use std::path::Path;

use tenure_measure::plot::{Line, LineChart, Scale, stacked};

use crate::Result;

/// Creates a line from one value for each second.
pub(super) fn line(label: &str, color: &'static str, values: impl IntoIterator<Item = f64>) -> Line {
    Line { label: label.to_owned(), color, points: (0..).map(f64::from).zip(values).collect() }
}

pub(super) fn chart(title: &str, lines: Vec<Line>) -> LineChart {
    LineChart {
        title: title.to_owned(),
        x_label: "seconds",
        x_scale: Scale::Linear,
        y_scale: Scale::Linear,
        lines,
    }
}

/// Writes the charts to an SVG file, one below the other.
pub(super) fn write(file: &Path, charts: &[LineChart]) -> Result<()> {
    Ok(std::fs::write(file, stacked(charts)).map_err(|error| format!("{}: {error}", file.display()))?)
}
