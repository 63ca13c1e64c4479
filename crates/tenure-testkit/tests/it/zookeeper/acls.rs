//! New nodes copy the ACL of the URL's path.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::engine::zookeeper::Credentials;
use tenure::{ErrorKind, Outage, Policy, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Jute, Proxy};
use tenure_lab::raw::zookeeper::{Lives, Zk};
use tenure_lab::server::ZookeeperServer;

use super::{client, server};
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Creates `path`, on which `logins` have all permissions and everybody has `public`. Returns a session of all logins.
fn protect(server: &ZookeeperServer, path: &str, logins: &[&str], public: &str) -> Zk {
    let mut raw = server.raw().unwrap();
    for login in logins {
        raw.log_in(login).unwrap();
    }
    raw.create(path, &[], Lives::On).unwrap();
    raw.set_acl(path, &[("auth", "", "cdrwa"), ("world", "anyone", public)]).unwrap();
    raw
}

async fn client_as(server: &ZookeeperServer, login: &str, rest: &str) -> Tenure {
    connect(format!("zk://{login}@{}{rest}timeout=60s", server.address())).await
}

/// Returns `path` and all nodes below it.
fn tree(raw: &mut Zk, path: &str) -> Vec<String> {
    let mut paths = vec![path.to_owned()];
    for child in raw.children(path).unwrap() {
        paths.extend(tree(raw, &format!("{path}/{child}")));
    }
    paths
}

async fn run_a_job(tenure: &Tenure) {
    let run = tenure.once("nightly").every(HOUR).begin().await.unwrap().into_run().unwrap();
    let _ = run.succeed().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_new_node_has_the_acl_of_the_path_or_its_deepest_ancestor() {
    let server = server();
    for (protected, path) in [("/locks", "/locks"), ("/shop", "/shop/new/locks")] {
        let mut raw = protect(&server, protected, &["app:secret", "other:secret"], "r");
        let tenure = client_as(&server, "app:secret", &format!("{path}?")).await;
        run_a_job(&tenure).await;
        let _held = tenure.mutex("a/b/c").ttl(HOUR).acquire().await.unwrap();
        // An extension recreates the entry.
        let moved = tenure.mutex("moved").acquire().await.unwrap();
        moved.extend(HOUR).await.unwrap();

        let expected = raw.acl(protected).unwrap();
        let nodes = tree(&mut raw, protected);
        assert!(nodes.contains(&format!("{path}/_tenure/notes/nightly")), "{nodes:?}");
        assert!(!nodes.iter().any(|node| node.contains("_tenure-")), "the trial has left a node: {nodes:?}");
        // The server may remove the job's empty directory at any moment.
        for node in nodes.iter().filter(|node| **node != format!("{path}/nightly")) {
            assert_eq!(raw.acl(node).unwrap(), expected, "{node}");
        }
        let entry = nodes.iter().find(|node| node.contains("/a/b/c/")).unwrap();
        assert!(server.raw().unwrap().delete(entry).is_err(), "anybody can delete a lock");
        let other = client_as(&server, "other:secret", &format!("{path}?")).await;
        assert!(other.mutex("a/b/c").try_acquire().await.unwrap().is_none());
        take_a_turn(other.mutex("a/b/d")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acl_that_cannot_be_copied_blocks_only_acquires_until_it_is_fixed() {
    let server = server();
    let degrading = Policy::new().outage(Outage::RunWithoutLock(LONG));
    let mut masked = protect(&server, "/masked", &["admin:secret"], "cdrw");
    let mut cases = vec![("/masked".to_owned(), "masks")];
    for permissions in ["drwa", "crwa", "cdwa", "cdra"] {
        let path = format!("/{permissions}");
        masked.create(&path, &[], Lives::On).unwrap();
        masked.create(&format!("{path}/_tenure"), &[], Lives::On).unwrap();
        masked.set_permissions(&path, permissions).unwrap();
        cases.push((path, "would lock this client out"));
    }
    for (path, reason) in cases {
        let before = masked.node(&path).ok();
        let tenure = client(&server, &path).await;
        let error = in_time(tenure.mutex("k").policy(degrading).acquire()).await.unwrap_err();
        for part in [&path, reason, "acl=creator", "acl=open"] {
            assert_refused(&error, ErrorKind::Denied, part);
        }
        assert!(tenure.inspect("k").await.unwrap().holders.is_empty());
        assert_eq!(masked.node(&path).ok(), before, "a node was created below {path}");
        masked.set_permissions(&path, "cdrw").unwrap();
        take_a_turn(tenure.mutex("k")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_choice_in_the_url_replaces_the_copy() {
    let server = server();
    for (choice, is_public) in [("open", true), ("creator", false)] {
        let path = format!("/{choice}");
        // The users may create their own path, but not read the ACL above it.
        protect(&server, &path, &["admin:secret"], "c");
        let url = format!("zk://app:secret@{}{path}/locks?timeout=60s", server.address());
        assert_refused(&tenure::connect(&url).await.unwrap_err(), ErrorKind::Denied, "acl=creator");
        let tenure = connect(format!("{url}&acl={choice}")).await;
        let _lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
        assert_eq!(server.raw().unwrap().children(&format!("{path}/locks/k")).is_ok(), is_public);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_only_read_sees_locks_and_jobs() {
    let server = server();
    protect(&server, "/locks", &["app:secret"], "r");
    let reader = client(&server, "/locks").await;
    assert!(reader.list_held("", 10).await.unwrap().keys.is_empty());
    let app = client_as(&server, "app:secret", "/locks?").await;
    run_a_job(&app).await;
    let lease = app.mutex("nightly").ttl(HOUR).acquire().await.unwrap();

    let view = reader.inspect("nightly").await.unwrap();
    assert_eq!(view.holders[0].raw, Some(lease.token().raw()));
    assert!(!reader.job_status("nightly").await.unwrap().unwrap().is_overdue);
    assert!(reader.list_jobs("").next().await.unwrap().is_some());
    assert_eq!(reader.mutex("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_password_does_not_lock_a_running_client_out_of_its_new_nodes() {
    let server = server();
    let mut raw = protect(&server, "/locks", &["app:old"], "");
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let password = Arc::new(Mutex::new("old"));
    let current = password.clone();
    let login = move || {
        Some(Credentials { user: Some("app".to_owned()), password: current.lock().unwrap().to_string() })
    };
    let background = tenure::Background::threads().unwrap();
    let options =
        tenure::engine::zookeeper::Zookeeper::options(&format!("zk://{}/locks?timeout=60s", proxy.address()));
    let engine = options.unwrap().credentials(login).connect(&background).await.unwrap();
    let tenure = Tenure::with_background(Arc::new(engine), background);
    take_a_turn(tenure.mutex("before")).await;

    raw.log_in("app:new").unwrap();
    for path in ["/locks", "/locks/_tenure"] {
        raw.set_acl(path, &[("auth", "", "cdrwa")]).unwrap();
    }
    *password.lock().unwrap() = "new";
    proxy.cut();
    until("the client has reconnected", HANG, async || tenure.inspect("after").await.is_ok()).await;
    take_a_turn(tenure.mutex("after/rotation")).await;
}
