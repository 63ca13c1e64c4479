//! `tenure torture`, for as long as `TENURE_TORTURE_FOR` says.

use serde_json::Value;
use tempfile::TempDir;

use crate::site::isolate;
use crate::support::tenure;
use crate::tortured::{duration, sound_report};

/// Runs a workload on dedicated servers, asserts that all guarantees held, and returns the report.
fn holds_on(store: &str, faults: &str) -> Value {
    let mut torture = tenure(&["torture", "--local", store, "--faults", faults, "--for", &duration()]);
    torture.args(["--kind", "all", "--workers", "4"]);
    let home = TempDir::new().unwrap();
    let report = sound_report(isolate(&mut torture, &home));
    for count in ["turns", "jobs"] {
        assert!(report[count].as_u64().unwrap() > 0, "{report}");
    }
    report
}

fn holds_under_random_faults(store: &str) {
    let report = holds_on(store, "all");
    assert_eq!(report["skipped"], Value::Array(Vec::new()), "{report}");
    assert!(
        report["faults"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>() > 3,
        "{report}"
    );
}

fn holds_across_restarts(store: &str) {
    let report = holds_on(store, "operations");
    assert!(report["faults"]["rolling-restart"].as_u64().unwrap() > 0, "{report}");
}

#[test]
fn kubernetes_under_random_faults() {
    holds_under_random_faults("kubernetes");
}

#[test]
fn kubernetes_across_restarts() {
    holds_across_restarts("kubernetes");
}

#[test]
fn s3_under_random_faults() {
    holds_under_random_faults("s3");
}

#[test]
fn s3_across_restarts() {
    holds_across_restarts("s3");
}
