//! Pruning and listing never disturb holders, however much the store has accumulated.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tenure::engine::{Record, Released};
use tenure::{ErrorKind, Key, Lease, Tenure};

use super::jobs::listed;
use super::tools::clients::grows;
use super::tools::keys::{LONG_TTL, short_ttl};
use super::tools::requests::{acquire_free, release};
use super::tools::scenarios::acquire_with_short_ttl;
use crate::harness::{Harness, IS_ANSWERED, OldJob};

/// The number of old jobs in a large store.
pub const MANY_JOBS: usize = 100_000;
/// The limit for a store that cannot be filled in bulk. Each job costs several writes there, and a compare-and-swap
/// store also needs a request to list it.
const MAX_JOBS_WITHOUT_BULK: usize = 1_000;
/// The number of long leases in a large store.
const HELD_KEYS: usize = 500;
/// A key with a short lease. It sorts before the old jobs, so a scan in key order meets it first.
pub const LEADER: &str = "leader";
/// The pause between two acquires, or two rounds of maintenance.
const PAUSE: Duration = Duration::from_millis(50);

cases! { maintenance:

/// Short leases are kept, and free keys are granted, while a small store is pruned and listed.
async fn r24_holders_are_not_disturbed(h) {
    prune_and_list(h, 30).await;
}

/// The same holds for a store with 100,000 idle keys and run records. On etcd, that saturates two cores for a minute.
async fn r24_holders_are_not_disturbed_in_a_large_store(h) needs [Processors] alone on ["etcd"] {
    // A search can cost more for each held lock. A compare-and-swap store would only take longer to fill.
    let bystander = h.tenure().await;
    let mut held = Vec::new();
    for index in 0..if h.is_cas() { 0 } else { HELD_KEYS } {
        held.push(take_free(&bystander, &format!("held-{index}")).await);
    }
    prune_and_list(h, MANY_JOBS).await;
}

/// A listing pages through 100,000 records, and omits those that have expired.
async fn r24_all_jobs_are_listed_in_a_large_store(h) needs [Processors, Notes] {
    let jobs = fill(h, MANY_JOBS).await;
    let listed = listed(&h.tenure().await, "order-").await;
    let wrong = jobs.iter().find(|job| listed.contains(&job.key) == job.is_expired);
    assert!(wrong.is_none(), "{wrong:?}, in a listing of {} jobs", listed.len());
}

}

async fn prune_and_list(h: &dyn Harness, jobs: usize) {
    let jobs = fill(h, jobs).await;
    let operator = h.tenure().await;
    let has_record = async |key: &str| operator.inspect(key).await.expect("a view").record.is_some();
    let last_expired = jobs.iter().rfind(|job| job.is_expired);
    let maintain = async |tenure: &Tenure| {
        let (pruned, listed) = tokio::join!(tenure.prune(Duration::ZERO), tenure.list_held("", usize::MAX));
        assert!(listed.expect("listed").keys.iter().any(|key| key.as_str() == LEADER));
        // Pruning is optional for an engine.
        if let Err(error) = pruned {
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        } else if let Some(job) = last_expired {
            // A store whose clock counts whole seconds needs a moment before it sees the expiry.
            while has_record(&job.key).await {
                tokio::time::sleep(PAUSE).await;
                tenure.prune(Duration::ZERO).await.expect("pruned");
            }
        }
    };
    let holder = h.tenure().await;
    // A program may prune with the client that holds its locks, so both kinds of client take part.
    let both = async {
        tokio::join!(maintain(&operator), maintain(&holder));
    };
    hold_during(h, &holder, both).await;
    if let Some(kept) = jobs.last() {
        assert!(has_record(&kept.key).await, "a record without an expiry was pruned");
    }
}

/// Fills the store with up to `count` jobs that have ended, and returns them. The first tenth of their records has
/// expired.
pub async fn fill(h: &dyn Harness, count: usize) -> Vec<OldJob> {
    if !h.guarantees().run_records {
        return Vec::new();
    }
    // Connecting creates the SQLite file.
    let engine = IS_ANSWERED.scope(true, h.engine()).await;
    let jobs = old_jobs(count);
    if h.store_in_bulk(&jobs) {
        return jobs;
    }
    let is_remote = h.faults().is_some();
    let jobs = if is_remote { old_jobs(count.min(MAX_JOBS_WITHOUT_BULK)) } else { jobs };
    let run = |job: OldJob| {
        let engine = engine.clone();
        async move {
            let entry = acquire_free(&*engine, &Key::new(&job.key).expect("a key"), LONG_TTL).await;
            engine.write_record(&entry, &Record(job.record().into())).await.expect("stored");
            release(&*engine, &entry).await;
        }
    };
    stream::iter(jobs.clone()).for_each_concurrent(8, run).await;
    jobs
}

fn old_jobs(count: usize) -> Vec<OldJob> {
    (0..count).map(|index| OldJob { key: old_key(index), is_expired: index < count / 10 }).collect()
}

fn old_key(index: usize) -> String {
    format!("order-{index:06}")
}

/// Runs `maintenance` while `holder` keeps a short lease on [`LEADER`], and keeps acquiring new and idle keys.
///
/// # Panics
/// If a lease is lost, or a free key is not granted.
pub async fn hold_during(h: &dyn Harness, holder: &Tenure, maintenance: impl Future<Output = ()>) {
    let leader = acquire_with_short_ttl(holder.mutex(LEADER), short_ttl(h)).await;
    let is_over = AtomicBool::new(false);
    let maintaining = async {
        maintenance.await;
        is_over.store(true, Ordering::Relaxed);
    };
    let acquiring = async {
        let mut last_token = None;
        for round in 0.. {
            // The idle key is pruned again and again.
            let lease = take_free(holder, &old_key(0)).await;
            grows(&mut last_token, &lease);
            for lease in [lease, take_free(holder, &format!("new-{round}")).await] {
                assert_eq!(lease.release().await.expect("released"), Released::Released);
            }
            if is_over.load(Ordering::Relaxed) {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::join!(maintaining, acquiring);
    assert_eq!(leader.release().await.expect("released"), Released::Released, "the short lease was lost");
}

async fn take_free(tenure: &Tenure, key: &str) -> Lease {
    let lease = tenure.mutex(key).ttl(LONG_TTL).try_acquire().await.expect("a reply");
    lease.unwrap_or_else(|| panic!("the free key {key} was reported as busy"))
}
