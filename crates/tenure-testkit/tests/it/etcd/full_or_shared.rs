//! Inspecting and releasing locks in a store that is full, or that other applications use too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde_json::json;
use tenure::engine::{AcquireRequest, Mode, Owner, Record};
use tenure::{ErrorKind, Key, Released, Tenure};
use tenure_lab::proxy::{Opaque, Proxy, Verdict};
use tenure_lab::server::etcd::bytes;
use tenure_lab::server::{EtcdOptions, EtcdServer};

use super::client;
use super::run_once::runs;
use crate::support::etcd::*;
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

fn small_server() -> Option<EtcdServer> {
    server(EtcdOptions { extra: vec!["--quota-backend-bytes=2000000".to_owned()], ..EtcdOptions::default() })
}

/// Writes until the server raises its NOSPACE alarm.
fn fill(server: &EtcdServer) {
    let value = bytes(&"x".repeat(300_000));
    let put =
        |number| server.try_ask("/v3/kv/put", &json!({"key": bytes(&format!("{number}")), "value": value}));
    assert!((0..100).any(|number| put(number).is_err()), "the store is not full");
}

fn acquire_request(number: u128, ttl: Duration) -> AcquireRequest {
    let key = Key::new(format!("k{number}")).unwrap();
    AcquireRequest::new(key, Owner::from_id(number), Mode::Exclusive, ttl).with_join(true)
}

/// Finds the only lock of the store and releases it by force, as `tenure who` and `tenure release --force` do.
async fn find_and_force(operator: &Tenure, key: &str) {
    assert_eq!(in_time(operator.list_held("", 10)).await.unwrap().keys, [Key::new(key).unwrap()]);
    let holders = operator.inspect(key).await.unwrap().holders;
    assert_eq!(holders.len(), 1);
    assert_eq!(operator.force_release(key, &holders).await.unwrap(), holders);
    assert_eq!(operator.inspect(key).await.unwrap().holders, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_can_connect_to_a_full_store_and_release_a_lock() {
    let Some(server) = small_server() else { return };
    let holder = client(&server).await;
    let _lease = acquire(&holder, "k", HOUR).await;
    fill(&server);
    let operator = client(&server).await;
    find_and_force(&operator, "k").await;
    let error = operator.mutex("k").acquire().await.expect_err("the store is full");
    assert_refused(&error, ErrorKind::Unavailable, "compact and defragment");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_executes_releases_that_share_a_batch_with_acquires() {
    let Some(server) = small_server() else { return };
    let tenure = client(&server).await;
    let engine = tenure.engine();
    let held: Vec<AcquireRequest> = (1..=20).map(|number| acquire_request(number, HOUR)).collect();
    for request in &held {
        grant_of(engine.acquire(request).await);
    }
    fill(&server);
    let pairs = held.iter().zip(21..).map(async |(held, number)| {
        // The client has no etcd lease for this TTL yet.
        let new = acquire_request(number, HOUR * 2);
        let entry = held.lock_entry();
        tokio::join!(engine.acquire(&new), engine.release(&entry))
    });
    for (acquired, released) in join_all(pairs).await {
        assert_error(
            &acquired.expect_err("the store is full"),
            ErrorKind::Unavailable,
            "compact and defragment",
        );
        assert_eq!(released.unwrap(), Released::Released);
    }
}

/// A waiter that has missed its notification repeats its request to learn its fencing token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_tells_a_holder_its_token() {
    let Some(server) = small_server() else { return };
    let tenure = client(&server).await;
    let request = acquire_request(1, HOUR);
    let first = grant_of(tenure.engine().acquire(&request).await);
    fill(&server);
    assert_eq!(grant_of(tenure.engine().acquire(&request).await).raw, first.raw);
    let with_value = request.with_value("new");
    let error = tenure.engine().acquire(&with_value).await.expect_err("the value cannot be stored");
    assert_error(&error, ErrorKind::Unavailable, "compact and defragment");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_passes_many_foreign_keys_that_are_not_text() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    // The first group sorts before the lock, and the second one after it.
    for start in [&b"a\x80"[..], b"\xff"] {
        for hundred in 0..11 {
            let put = |number| json!({"request_put": {"key": STANDARD.encode([start, &[hundred, number]].concat())}});
            server.ask("/v3/kv/txn", &json!({"success": (0..100).map(put).collect::<Vec<_>>()}));
        }
    }
    let holder = client(&server).await;
    let _lease = acquire(&holder, "a\u{e9}", HOUR).await;
    find_and_force(&client(&server).await, "a\u{e9}").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_does_not_download_all_values_of_other_applications() {
    const VALUE_BYTES: usize = 100_000;
    let Some(server) = server(EtcdOptions::default()) else { return };
    let holder = client(&server).await;
    let _lease = acquire(&holder, "/registry", HOUR).await;
    let value = bytes(&"x".repeat(VALUE_BYTES));
    // Hexadecimal names resemble the lock entries of Go programs.
    let lookalikes = ["/registry/cafe", "/registry/secrets/42"].map(str::to_owned);
    for name in (0..50).map(|number| format!("/registry/secrets/tls-{number}")).chain(lookalikes) {
        server.ask("/v3/kv/put", &json!({"key": bytes(&name), "value": value}));
    }
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let transferred = Arc::new(AtomicUsize::new(0));
    let counter = transferred.clone();
    proxy.rule(move |message| {
        counter.fetch_add(message.bytes.len(), Ordering::Relaxed);
        Verdict::Pass
    });
    find_and_force(&connect(format!("etcd://{}?timeout=60s", proxy.address())).await, "/registry").await;
    let transferred = transferred.load(Ordering::Relaxed);
    // The lookalikes may be read, and a release reads the three oldest keys to find its successor.
    assert!(transferred < 10 * VALUE_BYTES, "{transferred} bytes were transferred");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_skips_a_job_that_has_run_and_starts_no_other() {
    let Some(server) = small_server() else { return };
    let tenure = client(&server).await;
    assert!(runs(tenure.once("job").tick("1")).await);
    let running = acquire_request(1, HOUR);
    grant_of(tenure.engine().acquire(&running).await);
    fill(&server);
    assert!(!runs(client(&server).await.once("job").tick("1")).await);
    // The client has no etcd lease for this TTL yet.
    let begun = in_time(tenure.once("job").tick("2").ttl(HOUR * 2).begin()).await;
    let written = tenure.engine().write_record(&running.lock_entry(), &Record(b"done".to_vec())).await;
    for error in [begun.unwrap_err(), written.unwrap_err()] {
        assert_error(&error, ErrorKind::Unavailable, "compact and defragment");
    }
}
