//! The manifests in the engine's page.

use serde_json::{Value, json};
use tenure::{ErrorKind, JobOutcome};
use tenure_lab::patience::{HANG, until};

use crate::process::Holder;
use crate::site::{HOUR, Site, acquire, assert_error, connect};

const PAGE: &str = include_str!("../../../../docs/engines/kubernetes.md");

fn apply_manifests(site: &Site) {
    let blocks = PAGE.split("```yaml\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, blocks.collect::<Vec<_>>().join("---\n")).unwrap();
    site.kubectl(&["apply", "--validate=strict", "--filename", file.path().to_str().unwrap()]);
}

/// Returns the service account and the URL of the only workload of a kind. `pod` is the pointer to its pod's spec.
fn workload(site: &Site, kind: &str, pod: &str) -> (String, String) {
    let list: Value = serde_json::from_str(&site.kubectl(&["get", kind, "--output=json"])).unwrap();
    let pod = list["items"][0].pointer(pod).unwrap();
    let command: Vec<String> = serde_json::from_value(pod["containers"][0]["command"].clone()).unwrap();
    let url = command.iter().skip_while(|word| *word != "--engine").nth(1).unwrap();
    (pod["serviceAccountName"].as_str().unwrap().to_owned(), url.clone())
}

#[tokio::test]
async fn the_manifests_apply_and_their_role_is_enough() {
    let site = Site::new().await;
    site.kubectl(&["delete", "serviceaccounts,roles,rolebindings", "--all"]);
    apply_manifests(&site);
    let (account, url) = workload(&site, "deployments", "/spec/template/spec");
    assert_eq!(
        workload(&site, "cronjobs", "/spec/jobTemplate/spec/template/spec"),
        (account.clone(), url.clone())
    );
    let server = site.server();
    let user = format!("system:serviceaccount:{}:{account}", site.namespace());
    until("the Role applies", HANG, async || server.is_allowed(site.namespace(), &user, "update", "")).await;
    let token = server.issue_token(site.namespace(), &account).unwrap();
    let _pod = Holder::in_pod(&site, &url, &token).holding().await;

    let tenure = connect(&site.url_as(&json!({"token": token}))).await.unwrap();
    let election = tenure.election("scheduler").ttl(HOUR);
    let leadership = election.campaign("first").await.unwrap();
    leadership.proclaim("second").await.unwrap();
    leadership.lease().extend(HOUR).await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().value, b"second");
    leadership.resign().await.unwrap();

    let job = tenure.once("nightly").every(HOUR * 24);
    let run = async || job.run(async |_| Ok::<(), ()>(())).await.unwrap();
    assert!(matches!(run().await, JobOutcome::Succeeded(())));
    assert!(matches!(run().await, JobOutcome::Skipped(_)));

    // The Role has nothing that the workloads do not need.
    assert_error(&tenure.list_held("", 10).await.unwrap_err(), ErrorKind::Denied, &["list"]);
    assert!(!server.is_allowed(site.namespace(), &user, "delete", ""));
}

#[tokio::test]
async fn applying_the_lease_again_keeps_its_holder() {
    let site = Site::new().await;
    apply_manifests(&site);
    assert_eq!(site.holder("scheduler"), "");
    let tenure = site.client().await;
    let lease = acquire(&tenure, "scheduler", HOUR).await;
    apply_manifests(&site);
    lease.extend(HOUR).await.unwrap();
}
