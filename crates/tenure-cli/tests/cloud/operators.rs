//! `tenure who`, `release`, `init` and `prune`.

use serde_json::json;
use tenure_lab::server::KubernetesServer;

use crate::site::{KUBERNETES, Site};
use crate::support::Launch;

on_both!(who_names_the_store_and_the_holder, a_forced_release_stops_the_holder, nothing_needs_initialization);

fn who_names_the_store_and_the_holder(site: &Site) {
    let server = site.server.to_string();
    site.tenure("who").exits(0).says("no locks are held").says(&server).says(&site.name);
    let holder = site.holder("");
    site.tenure("who").exits(0).shows(&format!(" {} ", holder.pid())).says(&server).says(&site.name);
    let row = site.tenure("who --json --physical k").exits(0).is_silent().json();
    assert_eq!((&row["engine"], row["holders"][0]["pid"].to_string()), (&site.engine.into(), holder.pid()));
    assert!(row["physical"][0].as_str().unwrap().ends_with(&format!("{}/k", site.name)), "{row}");
}

fn a_forced_release_stops_the_holder(site: &Site) {
    let holder = site.holder(&site.shortest());
    site.tenure("release --force --yes k").exits(0).shows(&format!("process {}", holder.pid()));
    site.tenure("run --no-wait k -- true").exits(0);
    holder.exits(76).says("lost");
    site.tenure("release --force --yes k").exits(1);
}

fn nothing_needs_initialization(site: &Site) {
    site.tenure("init").exits(0).shows("needs no initialization").shows(site.engine).is_silent();
    site.tenure("init --print").exits(0).shows("needs no initialization");
}

#[test]
fn a_client_go_holder_on_kubernetes_is_named_and_left_alone() {
    let site = Site::kubernetes();
    let spec = json!({"holderIdentity": "node-1_4f2a", "leaseDurationSeconds": 3600,
        "renewTime": "2020-01-01T00:00:00.000000Z"});
    let lease = json!({"metadata": {"name": "k"}, "spec": spec});
    KUBERNETES.create(&KubernetesServer::leases(&site.name), &lease).unwrap();
    site.tenure("who").exits(0).shows("node-1_4f2a (not a Tenure client)");
    let holder = &site.tenure("who --json k").exits(0).json()["holders"][0];
    assert_eq!((&holder["owner"], &holder["value"]), (&json!(null), &json!("node-1_4f2a")));
    site.tenure("release --force --yes k").exits(69).says(&format!("{}/k", site.name));
    site.tenure("run --no-wait k -- true").exits(75);
}

#[test]
fn prune_keeps_a_recent_lease_on_kubernetes() {
    let site = Site::kubernetes();
    site.tenure("run k -- true").exits(0);
    site.tenure("prune --idle 0").exits(0).shows("removed 0 keys and 0 expired run records from kubernetes:");
}

#[test]
fn prune_is_rejected_on_s3() {
    Site::s3().tenure("prune").exits(64).says("lifecycle rule");
}
