//! Runs `tenure torture` on a correct engine, with a new seed and without any allowance for delays.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::NamedTempFile;
use tenure_lab::judge::{Annotation, late_holders, saved};
use tenure_lab::patience::{MAX_DELAY, miss_bound};
use tenure_lab::stalls::keep_history;
use tenure_testkit::seeds;

use crate::support::{Launch, tenure};

/// Detects a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns for how long a run injects random faults.
pub(crate) fn duration() -> String {
    std::env::var("TENURE_TORTURE_FOR").unwrap_or_else(|_| "30s".to_owned())
}

/// Asserts that all guarantees hold, and returns the report.
pub(crate) fn sound_report(torture: &mut Command) -> Value {
    let history = NamedTempFile::new().unwrap();
    torture.args(["--json", "--seed", &seeds::first().to_string(), "--save"]).arg(history.path());
    // The variable makes the workers measure their stalls.
    let end = torture.env("TENURE_FIGURES", "1").launch().end_within(TIMEOUT);
    let text = std::fs::read_to_string(history.path()).unwrap();
    let late_holders = late_holders::check(&saved::read(text.lines().skip(1)).unwrap());
    if end.code() == 1 || !matches!(late_holders, Ok(0)) {
        keep_history(&text);
    }
    late_holders.unwrap();
    if end.code() != 1 {
        return end.exits(0).json();
    }
    // The report has only the earliest violation. A delay must not hide a later violation of safety.
    std::fs::write(history.path(), with_delays(&text)).unwrap();
    tenure(&["judge"]).arg(history.path()).exits(0);
    let report = end.json();
    miss_bound(&report["violation"]["what"]);
    report
}

/// Changes a saved history as `--slack` would have.
fn with_delays(text: &str) -> String {
    let (header, events) = text.split_once('\n').unwrap();
    let mut header: Value = serde_json::from_str(header).unwrap();
    header["patience_ms"] = (header["patience_ms"].as_u64().unwrap() + MAX_DELAY.as_secs() * 1000).into();
    let slack = saved::annotation_line(&Annotation::Slack { allowed: MAX_DELAY });
    format!("{header}\n{events}{slack}\n")
}
