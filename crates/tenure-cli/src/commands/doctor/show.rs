//! Formats the report as text.

use super::Report;
use super::finding::{Finding, Level};
use crate::output::columns;

const WIDTH: usize = 100;
const INDENT: &str = "         ";

/// Lists the findings in the report's order, followed by a summary.
pub(super) fn text(report: &Report) -> String {
    let mut text = format!("{}\n", report.url);
    for Finding { level, check, found, why, advice, repair } in &report.findings {
        let found = columns::wrap(&format!("{}: {found}", check.display_name()), INDENT, WIDTH);
        text.push_str(&format!("\n{:<9}{}", name(*level), found.trim_start()));
        for detail in [why, advice].into_iter().filter(|detail| !detail.is_empty()) {
            text.push_str(&format!("\n{}", columns::wrap(detail, INDENT, WIDTH)));
        }
        for line in repair.iter().flat_map(|repair| repair.lines()) {
            text.push_str(&format!("\n{INDENT}  {line}"));
        }
    }
    let count = |level| report.findings.iter().filter(|finding| finding.level == level).count();
    let errors = count(Level::Error);
    let warnings = count(Level::Warning);
    text.push_str(&format!("\n\n{}, {}", counted(errors, "error"), counted(warnings, "warning")));
    text
}

fn name(level: Level) -> &'static str {
    match level {
        Level::Ok => "ok",
        Level::Note => "note",
        Level::Warning => "WARNING",
        Level::Error => "ERROR",
    }
}

fn counted(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
