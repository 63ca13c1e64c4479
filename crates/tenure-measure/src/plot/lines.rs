//! Line charts and their legends.

use super::axis::{Axis, Scale};
use super::svg::{HALF_WIDTH, WIDTH, document, group, heading, text};

const LEFT: f64 = 70.0;
const RIGHT_MARGIN: f64 = 35.0;
const TOP: f64 = 45.0;
const BOTTOM: f64 = 290.0;
const LEGEND_TOP: f64 = 358.0;
const LEGEND_COLUMNS: usize = 4;
const LEGEND_COLUMN_WIDTH: f64 = 210.0;
const LEGEND_ROW_HEIGHT: f64 = 20.0;
/// The points of a longer line are not marked, because the markers would hide it.
const MAX_MARKED_POINTS: usize = 20;

pub struct Line {
    pub label: String,
    pub color: &'static str,
    /// The x and y values. A point that the chart's scales cannot show is left out.
    pub points: Vec<(f64, f64)>,
}

pub struct LineChart {
    pub title: String,
    pub x_label: &'static str,
    pub x_scale: Scale,
    pub y_scale: Scale,
    /// A line without a positive value is neither drawn nor listed in the legend.
    pub lines: Vec<Line>,
}

/// Draws charts one below the other, each with its legend.
pub fn stacked(charts: &[LineChart]) -> String {
    let mut body = String::new();
    let mut top = 0.0;
    for chart in charts {
        body += &group(0.0, top, &(chart.draw(WIDTH) + &chart.legend()));
        top += chart.height();
    }
    document(top, &body)
}

/// Draws two charts next to each other, above the legend of the left one.
pub fn side_by_side(left: &LineChart, right: &LineChart) -> String {
    let mut body = group(0.0, 0.0, &left.draw(HALF_WIDTH));
    body += &group(HALF_WIDTH, 0.0, &right.draw(HALF_WIDTH));
    body += &left.legend();
    document(left.height(), &body)
}

impl LineChart {
    fn visible_points(&self, line: &Line) -> impl Iterator<Item = (f64, f64)> {
        line.points.iter().copied().filter(|(x, y)| self.x_scale.can_show(*x) && self.y_scale.can_show(*y))
    }

    fn visible_lines(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| self.visible_points(line).any(|(_, y)| y > 0.0))
    }

    /// Returns the height of the chart with its legend.
    fn height(&self) -> f64 {
        LEGEND_TOP + LEGEND_ROW_HEIGHT * self.visible_lines().count().div_ceil(LEGEND_COLUMNS) as f64
    }

    fn draw(&self, width: f64) -> String {
        let mut svg = heading(&self.title);
        let (x_values, y_values): (Vec<f64>, Vec<f64>) =
            self.lines.iter().flat_map(|line| self.visible_points(line)).unzip();
        if x_values.is_empty() {
            return svg;
        }
        let right = width - RIGHT_MARGIN;
        let x_axis = Axis::over(x_values, self.x_scale, LEFT, right);
        let y_axis = Axis::over(y_values, self.y_scale, BOTTOM, TOP);
        svg += &text(LEFT.midpoint(right), BOTTOM + 38.0, "middle", self.x_label);
        for (x, label) in x_axis.ticks() {
            svg += &format!("<path d=\"M{x:.1} {TOP}V{BOTTOM}\" stroke=\"#ddd\"/>\n");
            svg += &text(x, BOTTOM + 18.0, "middle", &label);
        }
        for (y, label) in y_axis.ticks() {
            svg += &format!("<path d=\"M{LEFT} {y:.1}H{right}\" stroke=\"#ddd\"/>\n");
            svg += &text(LEFT - 8.0, y + 4.0, "end", &label);
        }
        for line in self.visible_lines() {
            let positions: Vec<(f64, f64)> =
                self.visible_points(line).map(|(x, y)| (x_axis.position(x), y_axis.position(y))).collect();
            svg += &polyline(&positions, line.color);
        }
        svg
    }

    fn legend(&self) -> String {
        let mut svg = String::new();
        for (index, Line { label, color, .. }) in self.visible_lines().enumerate() {
            let x = LEFT + LEGEND_COLUMN_WIDTH * (index % LEGEND_COLUMNS) as f64;
            let y = LEGEND_TOP + LEGEND_ROW_HEIGHT * (index / LEGEND_COLUMNS) as f64;
            svg += &format!("<path d=\"M{x} {}h20\" stroke=\"{color}\" stroke-width=\"3\"/>\n", y - 4.0);
            svg += &text(x + 26.0, y, "start", label);
        }
        svg
    }
}

fn polyline(positions: &[(f64, f64)], color: &str) -> String {
    let mut svg = String::new();
    if positions.len() <= MAX_MARKED_POINTS {
        for (x, y) in positions {
            svg += &format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{color}\"/>\n");
        }
    }
    let points = positions.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect::<Vec<_>>().join(" ");
    svg + &format!("<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plot::BLUE;

    #[test]
    fn points_and_lines_that_cannot_be_shown_are_left_out() {
        let line = |label: &str, points| Line { label: label.to_owned(), color: BLUE, points };
        let svg = stacked(&[LineChart {
            title: "a < b".to_owned(),
            x_label: "tasks",
            x_scale: Scale::Ordinal,
            y_scale: Scale::Logarithmic,
            lines: vec![
                line("measured", vec![(1.0, 5.0), (2.0, 0.0), (3.0, f64::INFINITY), (4.0, f64::NAN)]),
                line("idle", vec![(1.0, 0.0)]),
            ],
        }]);
        assert_eq!(svg.matches("<circle").count(), 1, "{svg}");
        assert!(svg.contains("a &lt; b") && svg.contains("measured"), "{svg}");
        assert!(!["idle", "NaN", "inf"].iter().any(|text| svg.contains(text)), "{svg}");
    }
}
