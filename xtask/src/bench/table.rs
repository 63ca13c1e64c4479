//! Formats Markdown tables.

use tenure_measure::format::number;

/// Formats a section with one table, or nothing if there are no rows. The first column is text, and the others are
/// aligned to the right.
pub(super) fn section(title: &str, header: &[&str], rows: &[Vec<String>]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut text =
        format!("### {title}\n\n| {} |\n| --- |{}\n", header.join(" | "), " ---: |".repeat(header.len() - 1));
    for row in rows {
        text.push_str(&format!("| {} |\n", row.join(" | ")));
    }
    text + "\n"
}

/// Formats a figure, or nothing if it was not measured.
pub(super) fn cell(value: Option<f64>) -> String {
    value.filter(|value| value.is_finite()).map(number).unwrap_or_default()
}
