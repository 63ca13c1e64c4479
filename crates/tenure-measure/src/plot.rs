//! Draws bar charts and line charts as SVG.
//!
//! A plot has a white background and plain colors, and uses no CSS. It therefore looks the same on a dark page
//! and in a renderer that is not a browser.

mod axis;
mod bars;
mod lines;
mod svg;

pub use self::axis::Scale;
pub use self::bars::{Bar, BarChart, bar_charts};
pub use self::lines::{Line, LineChart, side_by_side, stacked};

pub const BLUE: &str = "#0072b2";
pub const RED: &str = "#d55e00";
pub const GREEN: &str = "#009e73";
pub const PURPLE: &str = "#cc79a7";
pub const ORANGE: &str = "#e69f00";
const LIGHT_BLUE: &str = "#56b4e9";
const GRAY: &str = "#999999";
const BLACK: &str = "#000000";

/// Colors that color-blind readers can distinguish.
const PALETTE: [&str; 8] = [BLUE, RED, GREEN, PURPLE, LIGHT_BLUE, ORANGE, GRAY, BLACK];

/// Returns a color of the palette, which repeats after its last color.
pub fn color(index: usize) -> &'static str {
    PALETTE[index % PALETTE.len()]
}
