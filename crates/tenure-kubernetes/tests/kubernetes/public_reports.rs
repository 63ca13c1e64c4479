//! Faults that users have reported for other locks. Each test names its report on GitHub.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use serde_json::{Value, json};
use tenure::{LossCause, Released};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Verdict};
use tenure_testkit::harness::CasDeployment;
use tokio::time::sleep;

use crate::process::{Holder, KEY};
use crate::site::{HOUR, RENEWED, SHORT, Site, acquire, connect, is_busy, partition};

/// awslabs/amazon-dynamodb-lock-client 44 and 93.
#[tokio::test]
async fn a_dead_holders_lock_becomes_free_for_clients_that_only_try_once() {
    let site = Site::new().await;
    let begun = Instant::now();
    drop(Holder::new(&site.direct_url()).holding().await);
    let delay = site.client().await.engine().takeover_delay().unwrap();
    let killed = Instant::now();
    loop {
        let is_due = killed.elapsed() > RENEWED + delay + Duration::from_secs(1);
        if !is_busy(&site.client().await, KEY).await {
            break;
        }
        assert!(!is_due, "the lock is still busy after its TTL and the takeover delay");
        sleep(Duration::from_secs(1)).await;
    }
    assert!(begun.elapsed() > RENEWED);
}

/// kubernetes/client-go 448.
#[tokio::test]
async fn a_long_dead_lease_is_taken_at_the_first_attempt() {
    let site = Site::new().await;
    let time = "2001-01-01T00:00:00.000000Z";
    site.create_lease("key", json!({"holderIdentity": "go", "leaseDurationSeconds": 1, "renewTime": time}));
    // The server dates the Lease by its own clock, so it must really age: by its TTL, the skew and two ticks.
    sleep(Duration::from_secs(14)).await;
    let watching = connect(&format!("{}&skew=off", site.direct_url())).await.unwrap();
    assert!(is_busy(&watching, "key").await);
    assert!(site.client().await.election("key").try_campaign("new").await.unwrap().is_some());
}

/// kubernetes/kubernetes 23731.
#[tokio::test]
async fn a_leader_whose_updates_fail_is_notified_before_another_leads() {
    let site = Site::new().await;
    let (first, proxy) = site.client_behind_proxy().await;
    let second = site.client().await;
    let old = acquire(&first, "key", SHORT).await;
    partition(&proxy);
    let new = acquire(&second, "key", HOUR).await;
    assert_eq!(old.lost().now_or_never(), Some(LossCause::Expired));
    assert!(new.token() > old.token());
}

/// kubernetes/kubernetes 88194.
#[tokio::test]
async fn a_release_writes_a_duration_that_the_server_accepts() {
    let site = Site::new().await;
    let tenure = site.client().await;
    assert_eq!(acquire(&tenure, "key", HOUR).await.release().await.unwrap(), Released::Released);
    let spec = site.spec("key");
    assert_eq!((&spec["holderIdentity"], &spec["leaseDurationSeconds"]), (&json!(""), &json!(1)));
}

/// kubernetes/client-go 1289.
#[tokio::test]
async fn a_release_with_an_outdated_version_reads_again_and_succeeds() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, "key", HOUR).await;
    site.patch("key", json!({"metadata": {"labels": {"changed": "yes"}}}));
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert!(!is_busy(&site.client().await, "key").await);
}

/// karimra/gnmic 560.
#[tokio::test]
async fn similar_keys_have_different_leases() {
    let site = Site::new().await;
    let (first, second) = (site.client().await, site.client().await);
    let (longest_name, long_key) = ("a".repeat(253), "a".repeat(1024));
    let keys =
        ["a-b", "a/b", "a.b", "a_b", "A-b", "a b", "..", "a%2Fb?c#d", "日本語", &longest_name, &long_key];
    let mut leases = Vec::new();
    for key in keys {
        leases.push(first.mutex(key).ttl(HOUR).try_acquire().await.unwrap().expect(key));
        assert!(is_busy(&second, key).await, "{key}");
    }
    let key_of = |body: &String| serde_json::from_str::<Value>(body).unwrap()["key"].take();
    let stored: Vec<_> = site.bodies().iter().map(key_of).collect();
    assert!(stored.len() == keys.len() && keys.iter().all(|key| stored.contains(&json!(key))), "{stored:?}");
}

/// alex-karpenko/kube-lease-manager 31.
#[tokio::test]
async fn a_lease_without_a_holder_is_free() {
    let site = Site::new().await;
    let time = "2999-01-01T00:00:00.000000Z";
    site.create_lease("no-spec", Value::Null);
    site.create_lease("times", json!({"acquireTime": time, "renewTime": time, "leaseDurationSeconds": 3600}));
    site.create_lease(
        "empty",
        json!({"holderIdentity": "", "renewTime": time, "leaseDurationSeconds": 3600}),
    );
    let tenure = site.client().await;
    for key in ["no-spec", "times", "empty"] {
        assert!(!is_busy(&tenure, key).await, "{key}");
    }
}

/// opentofu/opentofu 4405.
#[tokio::test]
async fn a_write_that_conflicts_with_its_own_retry_counts() {
    let site = Site::new().await;
    let (faults, url) = crate::gateway::start(&site);
    faults.repeats_writes.store(true, SeqCst);
    let tenure = connect(&url).await.unwrap();
    let lease = tenure.mutex("key").ttl(HOUR).try_acquire().await.unwrap().unwrap();
    assert!(site.holder("key").ends_with(&lease.owner().to_string()));
    lease.extend(HOUR).await.unwrap();
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert_eq!(site.holder("key"), "");
}

/// opentofu/opentofu 4405, without a retry.
#[tokio::test]
async fn a_create_whose_reply_is_lost_leaves_no_lock_behind() {
    let site = Site::new().await;
    let proxy = site.proxy();
    let tenure = connect(&site.url(proxy.address())).await.unwrap();
    let (server, path) =
        (site.server().clone(), tenure_lab::server::KubernetesServer::leases(site.namespace()));
    let mut has_cut = false;
    proxy.rule(move |message| {
        let exists = || server.request("GET", &format!("{path}/key"), None).unwrap().0 == 200;
        if has_cut || message.direction == Direction::Request || !exists() {
            return Verdict::Pass;
        }
        has_cut = true;
        Verdict::Cut
    });
    match tenure.mutex("key").ttl(HOUR).try_acquire().await {
        Ok(lease) => drop(lease.expect("a client is not blocked by its own request")),
        Err(error) => assert!(error.may_have_taken_effect(), "{error}"),
    }
    until("the lock is free", HANG, async || site.holder("key").is_empty()).await;
    assert!(proxy.connections() > 1);
}

/// lukas-krecan/ShedLock 74.
#[tokio::test]
async fn a_late_release_leaves_the_successor_alone() {
    let site = Site::new().await;
    let (first, proxy) = site.client_behind_proxy().await;
    let old = acquire(&first, "key", SHORT).await;
    partition(&proxy);
    let second = site.client().await;
    let _new = acquire(&second, "key", HOUR).await;
    let before = site.lease("key");
    proxy.heal();
    assert_eq!(old.release().await.unwrap(), Released::WasLost);
    first.close().await.unwrap();
    assert_eq!(site.lease("key"), before);
}
