//! On SQLite a renewed lock lasts as long as its client. These tests check that no other lock does.

use std::time::Duration;

use tempfile::TempDir;
use tenure::engine::sqlite::url_of;
use tenure::{Lease, Tenure};

use crate::support::ms;

const HOUR: Duration = Duration::from_secs(3600);

struct Store(TempDir);

impl Store {
    fn new() -> Store {
        Store(TempDir::new().unwrap())
    }

    fn path(&self) -> std::path::PathBuf {
        self.0.path().join("locks.sqlite")
    }

    async fn connect(&self) -> Tenure {
        tenure::connect(url_of(&self.path())).await.unwrap()
    }
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(ms(20)).await;
        }
    };
    tokio::time::timeout(ms(60_000), polling).await.expect(what);
}

/// How long the store keeps the lock `k`; zero if it is free.
async fn remaining(tenure: &Tenure) -> Duration {
    let holders = tenure.inspect("k").await.unwrap().holders;
    holders.first().map_or(Duration::ZERO, |holder| holder.remaining)
}

/// Acquires `k` and waits until it was renewed. A busy machine can miss the first renewal, so it tries again.
async fn renewed_lease(tenure: &Tenure, ttl: Duration) -> Lease {
    loop {
        let lease = tenure.mutex("k").ttl(ttl).acquire().await.unwrap();
        until("a renewal", async || !lease.is_held() || lease.remaining() > HOUR).await;
        if lease.is_held() {
            return lease;
        }
    }
}

#[tokio::test]
async fn a_release_is_retried_until_a_long_foreign_write_ends() {
    let store = Store::new();
    let tenure = store.connect().await;
    let lease = renewed_lease(&tenure, ms(500)).await;
    let foreign = rusqlite::Connection::open(store.path()).unwrap();
    foreign.execute_batch("BEGIN IMMEDIATE").unwrap();
    lease.release().await.unwrap_err();
    // Longer than the TTL and one more request timeout.
    tokio::time::sleep(ms(3000)).await;
    foreign.execute_batch("COMMIT").unwrap();
    until("the lock is free", async || remaining(&tenure).await.is_zero()).await;
}

#[tokio::test]
async fn a_lock_without_renewal_lasts_one_ttl_after_a_handoff() {
    let store = Store::new();
    let first = store.connect().await;
    let second = store.connect().await;
    let blocker = first.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let lock = second.mutex("k").ttl(HOUR).renewal(false);
    let waiter = tokio::spawn(async move { lock.acquire().await.unwrap() });
    until("a waiter", async || first.inspect("k").await.unwrap().waiters.len() == 1).await;
    drop(blocker);
    let lease = waiter.await.unwrap();
    until("the full TTL", async || lease.remaining() > HOUR / 2).await;
    assert!(remaining(&first).await <= HOUR);
    assert!(lease.remaining() <= HOUR);
}

#[tokio::test]
async fn a_lock_without_renewal_lasts_only_as_long_as_it_was_extended() {
    let store = Store::new();
    let tenure = store.connect().await;
    let lease = tenure.mutex("k").ttl(HOUR).renewal(false).acquire().await.unwrap();
    lease.extend(HOUR * 2).await.unwrap();
    let remaining = remaining(&tenure).await;
    assert!(HOUR < remaining && remaining <= HOUR * 2, "{remaining:?}");
}
