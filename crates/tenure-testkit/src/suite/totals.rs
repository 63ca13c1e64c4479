//! A rolling deployment changes the total of a semaphore through a release that acquires both keys.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tenure::{Key, LeaseSet, Tenure};
use tenure_lab::patience::HANG;

use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key};

/// This exceeds every total, so that some replicas always wait.
const REPLICAS: usize = 8;

cases! { totals:

/// No request fails, the permits in use never exceed the larger total, and the new total applies in the end.
async fn a_total_is_raised_and_lowered_through_a_bridge(h) needs [Permits] {
    let clients = [h.tenure().await, h.tenure().await];
    let key = key("resized");
    for (old, new) in [(4, 6), (6, 2)] {
        let bridge = [old, new];
        for (from, to) in [(&bridge[..1], &bridge[..]), (&bridge[..], &bridge[1..])] {
            let peak = within(HANG, "the rollout", roll_out(&clients, &key, from, to)).await;
            assert!(peak <= old.max(new), "{peak} permits were in use between {from:?} and {to:?}");
        }
        let semaphore = clients[0].semaphore(format!("{key}/{new}"), new).ttl(LONG_TTL);
        let all = within(HANG, "all permits", semaphore.permits(new).acquire()).await.expect("acquired");
        assert!(semaphore.try_acquire().await.expect("a reply").is_none());
        let _ = all.release().await.expect("released");
    }
}

}

/// Replaces the replicas one by one while they work. A release is given by the totals of the keys that it acquires.
/// Returns the largest number of replicas that have worked concurrently.
async fn roll_out(clients: &[Tenure], key: &Key, from: &[u32], to: &[u32]) -> u32 {
    let working = &AtomicU32::new(0);
    let peak = &AtomicU32::new(0);
    let replica = |index: usize| async move {
        for round in 0..=REPLICAS {
            let totals = if round <= index { from } else { to };
            let leases = acquire(&clients[index % clients.len()], key, totals).await;
            peak.fetch_max(working.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(10)).await;
            working.fetch_sub(1, Ordering::SeqCst);
            leases.release().await.expect("released").or_lost().expect("the permits were held");
        }
    };
    join_all((0..REPLICAS).map(replica)).await;
    peak.load(Ordering::SeqCst)
}

async fn acquire(tenure: &Tenure, key: &Key, totals: &[u32]) -> LeaseSet {
    let permit = |total: &u32| tenure.semaphore(format!("{key}/{total}"), *total).ttl(LONG_TTL).permits(1);
    let permits = tenure.lock_set(totals.iter().map(permit));
    permits.acquire().await.expect("acquired")
}
