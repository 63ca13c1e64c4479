//! Clusters that are set up wrongly or that change the Leases, and what the errors then advise.

use serde_json::{Value, json};
use tenure::ErrorKind;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{KubernetesServer, free_port};
use tenure_testkit::harness::CasDeployment;

use crate::site::{HOUR, Site, acquire, assert_error, connect, is_busy};

fn url_with(site: &Site, account: &str, verbs: &[&str]) -> String {
    site.url_as(&json!({"token": site.account(account, verbs)}))
}

#[tokio::test]
async fn each_missing_verb_is_named() {
    let site = Site::new().await;
    let advice = ["get, create and update on leases", site.namespace()];
    assert_error(&connect(&url_with(&site, "none", &[])).await.unwrap_err(), ErrorKind::Denied, &advice);
    let anonymous = connect(&site.url_as(&json!({}))).await.unwrap_err();
    assert_error(&anonymous, ErrorKind::Denied, &["add credentials"]);

    let updater = connect(&url_with(&site, "updater", &["get", "update"])).await.unwrap();
    let error = updater.mutex("key").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["cannot create", advice[0]]);
    assert!(!error.may_have_taken_effect());

    site.create_lease("key", json!({}));
    let reader = connect(&url_with(&site, "reader", &["get"])).await.unwrap();
    assert!(reader.inspect("key").await.unwrap().holders.is_empty());
    let error = reader.mutex("key").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["cannot update", advice[0]]);
    assert_error(&reader.list_held("", 10).await.unwrap_err(), ErrorKind::Denied, &["allows list on leases"]);
}

#[tokio::test]
async fn a_role_may_be_limited_to_one_existing_lease() {
    let site = Site::new().await;
    let url = url_with(&site, "limited", &[]);
    let user = format!("system:serviceaccount:{}:limited", site.namespace());
    site.server().allow(site.namespace(), &user, &["get", "update"], &["mine"]).unwrap();
    site.create_lease("mine", json!({}));
    let tenure = connect(&url).await.unwrap();
    assert!(acquire(&tenure, "mine", HOUR).await.is_held());
    assert_error(&tenure.mutex("other").try_acquire().await.unwrap_err(), ErrorKind::Denied, &["other"]);
}

#[tokio::test]
async fn no_lock_is_granted_that_could_not_be_renewed() {
    let site = Site::new().await;
    let url = url_with(&site, "limited", &["get", "create", "patch"]);
    let early = connect(&url).await.unwrap();
    let error = early.mutex("mine").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["cannot update", "get, create and update"]);
    assert!(!error.may_have_taken_effect() && site.list().is_empty());

    // A corrected Role needs no new client, and the permission for one name says nothing about another.
    let user = format!("system:serviceaccount:{}:limited", site.namespace());
    site.server().allow(site.namespace(), &user, &["update"], &["mine"]).unwrap();
    for tenure in [early, connect(&url).await.unwrap()] {
        acquire(&tenure, "mine", HOUR).await.release().await.unwrap();
        let error = tenure.mutex("other").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Denied, &["cannot update"]);
    }
    assert_eq!(site.list(), ["mine"]);
}

#[tokio::test]
async fn a_standby_that_could_not_take_over_is_told_but_can_observe() {
    let site = Site::new().await;
    let leader = site.client().await;
    let _leadership = leader.election("key").ttl(HOUR).campaign("first").await.unwrap();
    let standby = connect(&url_with(&site, "standby", &["get"])).await.unwrap();
    let election = standby.election("key");
    assert_eq!(election.leader().await.unwrap().unwrap().value, b"first");
    assert!(site.requests_of("standby").iter().all(|request| request.verb == "get"));
    let campaign = tokio::time::timeout(HANG, election.campaign("second")).await;
    assert_error(&campaign.unwrap().unwrap_err(), ErrorKind::Denied, &["cannot update"]);
}

#[tokio::test]
async fn the_permission_for_a_name_is_checked_once_and_without_a_change() {
    let site = Site::new().await;
    let holder = site.client().await;
    let _lease = acquire(&holder, "key", HOUR).await;
    let before = site.lease("key");
    let url = url_with(&site, "limited", &[]);
    let user = format!("system:serviceaccount:{}:limited", site.namespace());
    site.server().allow(site.namespace(), &user, &["get", "update"], &["key"]).unwrap();
    let waiter = connect(&url).await.unwrap();
    for _ in 0..3 {
        assert!(is_busy(&waiter, "key").await);
    }
    assert_eq!(site.requests_of("limited").iter().filter(|request| request.verb != "get").count(), 1);
    assert_eq!(site.lease("key"), before);
}

#[tokio::test]
async fn a_missing_namespace_is_named() {
    let site = Site::new().await;
    let server = site.server();
    let advice = ["kubectl create namespace absent"];
    let url = server.url(site.address(), "absent", server.admin_token()).unwrap();
    assert_error(&connect(&url).await.unwrap_err(), ErrorKind::Invalid, &advice);

    // A user who may not read namespaces learns it from the first acquire.
    let role = json!({
        "metadata": {"name": site.namespace()},
        "rules": [{"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["*"]}],
    });
    server.create("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).unwrap();
    let user = format!("system:serviceaccount:{}:tenure", site.namespace());
    let name = site.namespace();
    site.kubectl(&["create", "clusterrolebinding", name, "--clusterrole", name, "--user", &user]);
    until("the binding applies", HANG, async || server.is_allowed("absent", &user, "get", "")).await;
    let tenure = connect(&format!("{}&namespace=absent", site.direct_url())).await.unwrap();
    assert_error(&tenure.mutex("key").try_acquire().await.unwrap_err(), ErrorKind::Invalid, &advice);
}

#[tokio::test]
async fn a_terminating_namespace_keeps_its_locks_but_admits_no_new_key() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, "old", HOUR).await;
    site.kubectl(&["delete", "namespace", site.namespace(), "--wait=false"]);
    until("the server knows of the deletion", HANG, async || dry_run(&site).is_err()).await;
    lease.extend(HOUR).await.unwrap();
    assert_error(
        &tenure.mutex("new").try_acquire().await.unwrap_err(),
        ErrorKind::Denied,
        &["is being deleted"],
    );
}

#[tokio::test]
async fn a_wrong_server_fails_when_connecting() {
    let site = Site::new().await;
    let closed = ([127, 0, 0, 1], free_port().unwrap()).into();
    let error = connect(&site.url(closed)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["cannot connect to https://127.0.0.1:"]);

    let kubeconfig = site.server().kubeconfig(site.address(), site.namespace(), site.token()).unwrap();
    let mut config: Value = serde_json::from_slice(&std::fs::read(&kubeconfig).unwrap()).unwrap();
    config["clusters"][0]["cluster"]["tls-server-name"] = json!("another.test");
    std::fs::write(&kubeconfig, config.to_string()).unwrap();
    let error = connect(&KubernetesServer::url_of(&kubeconfig)).await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["is not trusted", "certificate-authority"]);
}

#[tokio::test]
async fn a_lease_with_other_data_is_never_overwritten() {
    let site = Site::new().await;
    site.create_lease("strategy", json!({"strategy": "OldestEmulationVersion"}));
    site.create_lease("preferred", json!({"strategy": "OldestEmulationVersion", "preferredHolder": "go"}));
    site.create_lease("annotated", json!({}));
    site.patch("annotated", json!({"metadata": {"annotations": {tenure_kubernetes::ANNOTATION: "text"}}}));
    let tenure = site.client().await;
    for key in ["strategy", "preferred", "annotated"] {
        let before = site.lease(key);
        assert_eq!(tenure.mutex(key).try_acquire().await.unwrap_err().kind(), ErrorKind::NotALock, "{key}");
        assert_eq!(site.lease(key), before);
    }
    assert!(tenure.list_held("", 10).await.unwrap().keys.is_empty());
}

#[tokio::test]
async fn a_lease_that_would_be_too_large_is_full() {
    let site = Site::new().await;
    site.create_lease("key", json!({}));
    site.patch("key", json!({"metadata": {"annotations": {"filler": "x".repeat(262_000)}}}));
    let error = site.client().await.mutex("key").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Full, &["annotations"]);
}

/// Returns the Lease that the server would store for a create.
fn dry_run(site: &Site) -> std::io::Result<Value> {
    let path = format!("{}?dryRun=All", KubernetesServer::leases(site.namespace()));
    site.server().create(&path, &json!({"metadata": {"name": "probe"}, "spec": {}}))
}

/// Makes admission label each Lease of the namespace, and also apply the fields of a CEL object in `more`.
async fn mutate(site: &Site, more: &str) {
    let api = "/apis/admissionregistration.k8s.io/v1beta1";
    let expression = format!(r#"Object{{metadata: Object.metadata{{labels: {{"admitted": "yes"}}}}{more}}}"#);
    let rule = json!({
        "apiGroups": ["coordination.k8s.io"], "apiVersions": ["v1"], "resources": ["leases"],
        "operations": ["CREATE", "UPDATE"],
    });
    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": site.namespace()}});
    let metadata = json!({"name": site.namespace()});
    let policy = json!({"metadata": metadata, "spec": {
        "matchConstraints": {"resourceRules": [rule], "namespaceSelector": selector},
        "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}],
    }});
    site.server().create(&format!("{api}/mutatingadmissionpolicies"), &policy).unwrap();
    let binding = json!({"metadata": metadata, "spec": {"policyName": site.namespace()}});
    site.server().create(&format!("{api}/mutatingadmissionpolicybindings"), &binding).unwrap();
    let is_labelled = |lease: Value| lease["metadata"]["labels"]["admitted"] == "yes";
    until("the policy applies", HANG, async || dry_run(site).is_ok_and(is_labelled)).await;
}

#[tokio::test]
async fn admission_may_add_fields() {
    let site = Site::new().await;
    mutate(&site, "").await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, "key", HOUR).await;
    lease.extend(HOUR).await.unwrap();
    assert!(is_busy(&site.client().await, "key").await);
    assert_eq!(site.lease("key")["metadata"]["labels"]["admitted"], "yes");
}

/// A Go candidate would take over long before the holder's lease ends.
#[tokio::test]
async fn a_lock_that_admission_has_shortened_is_not_granted() {
    let site = Site::new().await;
    mutate(&site, ", spec: Object.spec{leaseDurationSeconds: 1}").await;
    let error = site.client().await.mutex("key").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["admission"]);
}
