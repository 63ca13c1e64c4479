//! `tenure doctor`.

use std::time::Duration;

use serde_json::Value;
use tenure_lab::server::KubernetesServer;

use crate::examined::assert_levels;
use crate::site::{KUBERNETES, MINIO, Site};
use crate::support::{Launch, until_within};

on_both!(the_offset_of_the_clock_is_reported);

/// The TTL is so long that the latency of a busy machine is no finding.
pub(crate) const DOCTOR: &str = "doctor --json --ttl 1h";
const PASSED: [&str; 7] = ["store", "line", "listing", "clock", "race", "term", "cleanup"];

pub(crate) fn found<'a>(report: &'a Value, check: &str) -> &'a str {
    let mut findings = report["findings"].as_array().unwrap().iter();
    findings.find(|finding| finding["check"] == check).unwrap()["found"].as_str().unwrap()
}

fn lease_count(site: &Site) -> usize {
    let (_, list) = KUBERNETES.request("GET", &KubernetesServer::leases(&site.name), None).unwrap();
    list["items"].as_array().unwrap().len()
}

#[test]
fn kubernetes_passes_and_keeps_no_lease() {
    let site = Site::kubernetes();
    let report = site.tenure_with("prefix=Team%2F", DOCTOR).exits(0).json();
    assert_levels(&report, &PASSED.map(|check| (check, "ok")));
    assert_levels(&report, &[("deleted", "ok")]);
    assert!(found(&report, "race").contains("5 to create a record, 5 to replace it"), "{report:#}");
    assert_eq!((&report["url"], lease_count(&site)), (&"kubernetes:".into(), 0));
}

#[test]
fn optional_kubernetes_permissions_cause_notes_and_required_ones_an_error() {
    let site = Site::with_role(&["get", "create", "update"]);
    let report = site.tenure(DOCTOR).exits(0).json();
    assert_levels(&report, &[("race", "ok"), ("listing", "note"), ("deleted", "note"), ("cleanup", "note")]);
    assert_eq!(
        found(&report, "cleanup").matches(&format!("{}/tenure-doctor-", site.name)).count(),
        lease_count(&site)
    );
    for (verbs, missing) in [(["get", "create"], "update"), (["get", "update"], "create")] {
        let report = Site::with_role(&verbs).tenure(DOCTOR).exits(1).json();
        assert_levels(&report, &[("rights", "error")]);
        assert!(found(&report, "rights").contains(missing), "{report:#}");
    }
}

#[test]
fn prune_removes_what_doctor_leaves_on_kubernetes() {
    let site = Site::with_role(&["get", "create", "update"]);
    let token = KUBERNETES
        .create_account(&site.name, "pruner", &["get", "create", "update", "list", "delete"])
        .unwrap();
    let url = KUBERNETES.url(site.server, &site.name, &token).unwrap() + "&timeout=60s&prefix=Team%2F";
    site.tenure_with("prefix=Team%2F", DOCTOR).exits(0);
    assert!(lease_count(&site) > 1);
    // Prune keeps every Lease for more than a minute.
    until_within(Duration::from_secs(180), "every Lease is pruned", || {
        std::thread::sleep(Duration::from_secs(5));
        site.tenure("prune --idle 0").env("TENURE_URL", &url).exits(0);
        lease_count(&site) == 0
    });
}

#[test]
fn an_unfinished_race_on_kubernetes_is_a_warning() {
    let report = Site::with_role(&["get", "create"]).tenure(DOCTOR).exits(1).json();
    assert_levels(&report, &[("race", "warning")]);
}

#[test]
fn minio_is_reported_for_replacing_a_deleted_s3_object() {
    let site = Site::s3();
    let report = site.tenure(&format!("{DOCTOR} --fail-on warning")).exits(1).json();
    assert_eq!(MINIO.list(&format!("{}/tenure-doctor", site.name)).unwrap(), [""; 0]);
    assert_levels(&report, &PASSED.map(|check| (check, "ok")));
    assert_levels(&report, &[("deleted", "warning")]);
}

fn the_offset_of_the_clock_is_reported(site: &Site) {
    let mut doctor = site.tenure(DOCTOR);
    std::fs::create_dir(site.file("clock")).unwrap();
    tenure_lab::server::set_clock(&site.file("clock"), 300).unwrap();
    tenure_lab::server::use_clock(&mut doctor, &site.file("clock"));
    let report = doctor.exits(0).json();
    assert_levels(&report, &[("clock", "warning")]);
    assert!(found(&report, "clock").contains("s behind this machine's"), "{report:#}");
}
