//! What the engine stores in a Lease, what it costs, and what happens when others change it.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure::engine::cas::CellStore;
use tenure::{LossCause, Released};
use tenure_kubernetes::{ANNOTATION, LeaseStore};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::Direction;
use tenure_lab::server::Data;
use tenure_testkit::harness::CasDeployment;
use tokio::time::timeout;

use crate::site::{HOUR, RENEWED, Site, acquire, alone, connect, connect_impatiently, is_busy};

#[tokio::test]
async fn kubectl_shows_the_holder() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, "nightly-report", HOUR).await;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let identity = format!("{}_{}", host.trim(), lease.owner());
    let table = site.kubectl(&["get", "lease"]);
    let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().take(2).collect();
    assert_eq!(row, ["nightly-report", identity.as_str()], "{table}");

    let view = tenure.inspect("nightly-report").await.unwrap();
    assert_eq!(view.physical, [format!("{}/nightly-report", site.namespace())]);
    lease.release().await.unwrap();
    assert!(!site.kubectl(&["get", "lease"]).contains(&identity));
}

#[tokio::test]
async fn the_metadata_of_other_programs_survives() {
    let site = Site::new().await;
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "app", "uid": "1"});
    let metadata = json!({
        "name": "key", "labels": {"team": "a"}, "annotations": {"note": "\"b\"\n"},
        "finalizers": ["example.test/keep"], "ownerReferences": [owner],
    });
    site.request("POST", None, Some(&json!({"metadata": metadata}))).unwrap();
    let tenure = site.client().await;
    let lease = acquire(&tenure, "key", HOUR).await;
    site.patch("key", json!({"metadata": {"labels": {"added": "meanwhile"}}}));
    lease.extend(HOUR).await.unwrap();
    assert_eq!(lease.release().await.unwrap(), Released::Released);

    let stored = site.lease("key")["metadata"].take();
    assert_eq!(stored["labels"], json!({"team": "a", "added": "meanwhile"}));
    assert_eq!(stored["annotations"]["note"], metadata["annotations"]["note"]);
    assert_eq!(
        (&stored["finalizers"], &stored["ownerReferences"]),
        (&metadata["finalizers"], &json!([owner]))
    );
    let managers: Vec<_> =
        stored["managedFields"].as_array().unwrap().iter().map(|entry| &entry["manager"]).collect();
    assert!(
        managers.contains(&&json!("administrator")) && managers.contains(&&json!("tenure")),
        "{managers:?}"
    );
}

#[tokio::test]
async fn an_acquire_takes_two_requests_and_a_renewal_or_a_release_one() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let mut seen = site.requests_of("tenure").len();
    let mut new_verbs = || {
        let verbs: Vec<_> =
            site.requests_of("tenure").into_iter().skip(seen).map(|request| request.verb).collect();
        seen += verbs.len();
        verbs
    };
    let lease = acquire(&tenure, "key", HOUR).await;
    assert_eq!(new_verbs(), ["get", "create"]);
    lease.extend(HOUR).await.unwrap();
    assert_eq!(new_verbs(), ["update"]);
    lease.release().await.unwrap();
    assert_eq!(new_verbs(), ["update"]);

    let _lease = acquire(&tenure, "key", RENEWED).await;
    site.await_updates("tenure", 7).await;
    let verbs = new_verbs();
    assert!(verbs[0] == "get" && verbs[1..].iter().all(|verb| verb == "update"), "{verbs:?}");
}

#[tokio::test]
async fn a_waiter_writes_nothing() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let _lease = acquire(&tenure, "key", RENEWED).await;
    let token = site.account("waiter", &["get", "create", "update"]);
    let waiter = connect(&site.url_as(&json!({"token": token}))).await.unwrap();
    let error = waiter.mutex("key").acquire_within(RENEWED).await.unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    waiter.close().await.unwrap();
    let requests = site.requests_of("waiter");
    assert!(requests.iter().all(|request| request.verb == "get"), "{requests:?}");
    // It reads at most every 750 ms, and once when it connects.
    assert!((2..=20).contains(&requests.len()), "{}", requests.len());
}

#[tokio::test]
async fn a_deleted_lease_is_lost_and_not_created_again_by_its_holder() {
    let site = Site::new().await;
    let (first, second) = (site.client().await, site.client().await);
    let lease = acquire(&first, "key", RENEWED).await;
    let token = lease.token();
    // The guarantee for tokens excludes the deletion of a very young Lease.
    site.await_updates("tenure", 1).await;
    site.kubectl(&["delete", "lease", "key"]);
    assert_eq!(timeout(HANG, lease.lost()).await.unwrap(), LossCause::Taken);
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    assert_eq!(site.list(), Vec::<String>::new());
    assert!(acquire(&second, "key", HOUR).await.token() > token);
}

#[tokio::test]
async fn a_read_reports_when_the_lease_was_created() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let store = LeaseStore::open(&format!("{}&timeout=60s", site.direct_url())).await.unwrap();
    let before = store.read("key").await.unwrap().time;
    let _lease = acquire(&tenure, "key", HOUR).await;
    let after = store.read("key").await.unwrap();
    let created_at = after.cell.unwrap().created_at.unwrap();
    assert!((before..=after.time).contains(&created_at), "{created_at:?}");
}

#[tokio::test]
async fn a_release_that_discovers_a_deletion_leaves_a_free_lease() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, "key", HOUR).await;
    site.delete("key");
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    assert_eq!(site.holder("key"), "");
}

#[tokio::test]
async fn the_holder_of_a_deleted_lease_cannot_touch_its_replacement() {
    let site = Site::new().await;
    let (first, second) = (site.client().await, site.client().await);
    let old = acquire(&first, "key", HOUR).await;
    site.delete("key");
    let _new = acquire(&second, "key", HOUR).await;
    let before = site.lease("key");
    assert!(old.extend(HOUR).await.unwrap_err().is_lost());
    assert_eq!(old.release().await.unwrap(), Released::WasLost);
    assert_eq!(site.lease("key"), before);
}

#[tokio::test]
async fn locks_and_waiters_survive_a_restart_of_the_api_server() {
    let (deployment, _alone) = alone().await;
    let url = deployment.url(deployment.address());
    let (first, second) = (connect_impatiently(&url).await, connect_impatiently(&url).await);
    let lease = acquire(&first, "key", HOUR).await;
    let token = lease.token();
    let policy = tenure::Retry::new(300, Duration::from_millis(500));
    let waiter = tokio::spawn(second.mutex("key").acquire_retrying(&policy));
    let server = deployment.server().clone();
    let restart = tokio::task::spawn_blocking(move || server.restart(Data::Kept));
    while !restart.is_finished() {
        for error in [first.inspect("key").await.err(), tenure::connect(&url).await.err()].iter().flatten() {
            assert!(error.is_unavailable(), "{error:?}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    restart.await.unwrap().unwrap();

    until("a renewal succeeds", HANG, async || lease.extend(HOUR).await.is_ok()).await;
    assert!(!waiter.is_finished());
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert!(timeout(HANG, waiter).await.unwrap().unwrap().unwrap().token() > token);
}

/// A load balancer's backend can vanish like this.
#[tokio::test]
async fn a_pool_of_dead_connections_does_not_cost_the_lock() {
    let site = Site::new().await;
    let (tenure, proxy) = site.client_behind_proxy().await;
    proxy.delay(Direction::Reply, Duration::from_millis(200));
    until("the pool has many connections", HANG, async || {
        join_all((0..30).map(|index| tenure.inspect(format!("other-{index}")))).await;
        proxy.open() >= 25
    })
    .await;
    proxy.heal();
    let lease = acquire(&tenure, "key", RENEWED).await;
    proxy.half_open();
    site.await_updates("tenure", 2).await;
    assert!(lease.is_held());
}

/// Makes a free Lease look as if it had last been used in 1970.
fn age(site: &Site, name: &str) {
    let mut body: Value = serde_json::from_str(&site.get(name).unwrap().body.unwrap()).unwrap();
    body["written_at"] = json!(1);
    body["last"] = json!(1);
    site.patch(name, json!({"metadata": {"annotations": {ANNOTATION: body.to_string()}}}));
}

#[tokio::test]
async fn pruning_deletes_only_unused_leases_that_tenure_has_created() {
    let site = Site::new().await;
    let tenure = site.client().await;
    site.create_lease("foreign", json!({}));
    site.create_lease("adopted", json!({}));
    for key in ["adopted", "recent", "unused"] {
        acquire(&tenure, key, HOUR).await.release().await.unwrap();
    }
    let _held = acquire(&tenure, "held", HOUR).await;
    for key in ["adopted", "held", "unused"] {
        age(&site, key);
    }
    assert_eq!(site.client().await.prune(HOUR).await.unwrap().keys, 1);
    assert_eq!(site.list(), ["adopted", "foreign", "held", "recent"]);

    let store = LeaseStore::open(&format!("{}&timeout=60s", site.direct_url())).await.unwrap();
    let outdated = store.read("recent").await.unwrap().cell.unwrap().version;
    let _taken = acquire(&tenure, "recent", HOUR).await;
    assert!(!store.remove("recent", &outdated).await.unwrap());
    assert!(is_busy(&site.client().await, "recent").await);
}

#[tokio::test]
async fn a_listing_spans_pages_and_includes_other_programs() {
    let site = Site::new().await;
    for index in 0..110 {
        site.create_lease(&format!("free-{index}"), json!({}));
    }
    site.create_lease("go", json!({"holderIdentity": "go", "leaseDurationSeconds": 3600}));
    let tenure = site.client().await;
    let _leases = (acquire(&tenure, "A/first", HOUR).await, acquire(&tenure, "last", HOUR).await);
    let listing = tenure.list_held("", 1000).await.unwrap();
    let mut keys: Vec<_> = listing.keys.iter().map(|key| key.as_str()).collect();
    keys.sort_unstable();
    assert_eq!((keys, listing.complete), (vec!["A/first", "go", "last"], true));
}
