//! Horizontal bar charts.

use super::BLUE;
use super::svg::{HALF_WIDTH, document, group, heading, text};
use crate::format::number;

const MUTED: &str = "#aab2ba";

const BAR_PITCH: f64 = 21.0;
const BARS_LEFT: f64 = 200.0;
const BARS_TOP: f64 = 52.0;
const LONGEST_BAR: f64 = 195.0;

pub struct Bar {
    pub label: String,
    pub value: f64,
    pub is_highlighted: bool,
}

pub struct BarChart {
    pub title: String,
    pub unit: &'static str,
    pub bars: Vec<Bar>,
}

/// Draws charts in rows of two.
pub fn bar_charts(charts: &[BarChart]) -> String {
    let mut body = String::new();
    let mut top = 0.0;
    for pair in charts.chunks(2) {
        for (chart, left) in pair.iter().zip([0.0, HALF_WIDTH]) {
            body += &group(left, top, &bar_chart(chart));
        }
        let bars = pair.iter().map(|chart| chart.bars.len()).max().unwrap_or(0);
        top += BARS_TOP + BAR_PITCH * bars as f64 + 12.0;
    }
    document(top, &body)
}

fn bar_chart(chart: &BarChart) -> String {
    let largest = chart.bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
    let mut svg = heading(&chart.title) + &text(16.0, 42.0, "start", chart.unit);
    for (index, bar) in chart.bars.iter().enumerate() {
        let y = BARS_TOP + BAR_PITCH * index as f64;
        let length = LONGEST_BAR * bar.value / largest;
        let color = if bar.is_highlighted { BLUE } else { MUTED };
        svg += &text(BARS_LEFT - 8.0, y + 12.0, "end", &bar.label);
        svg += &format!(
            "<rect x=\"{BARS_LEFT}\" y=\"{y}\" width=\"{length:.1}\" height=\"16\" fill=\"{color}\"/>\n"
        );
        svg += &text(BARS_LEFT + length + 6.0, y + 12.0, "start", &number(bar.value));
    }
    svg
}
