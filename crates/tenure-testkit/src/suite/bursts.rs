//! Every kind of request is bounded (R23): a burst of calls fails none of them, and opens few connections.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tenure::{ErrorKind, Key, Result};

use super::tools::keys::{LONG_TTL, key};
use super::tools::network::client_for_slow_server;
use super::tools::runner::end_after_timeout;
use crate::harness::Harness;

const CALLS: usize = 1000;
/// For prunes and for compare-and-swap stores, whose calls are not batched. This exceeds every connection limit.
const COSTLY_CALLS: usize = 250;

cases! { bursts:

/// Locks are acquired, extended, inspected and released, normally and by force.
async fn r23_locks(h) needs [Processors] {
    let tenure = client_for_slow_server(h).await;
    let leases = burst(h, keys(h), |key| tenure.mutex(key).ttl(LONG_TTL).acquire()).await;
    burst(h, &leases, |lease| lease.extend(LONG_TTL)).await;
    burst(h, leases, |lease| async { lease.release().await?.or_lost() }).await;

    let keys = keys(h);
    let leases = burst(h, &keys, |key| tenure.mutex(key).ttl(LONG_TTL).try_acquire()).await;
    assert!(leases.iter().all(Option::is_some));
    let views = burst(h, &keys, |key| tenure.inspect(key)).await;
    let removed =
        burst(h, keys.iter().zip(&views), |(key, view)| tenure.force_release(key, &view.holders)).await;
    assert!(removed.iter().all(|holders| holders.len() == 1));
}

/// Candidates are elected, change their values, and resign.
async fn r23_elections(h) needs [Processors] {
    let tenure = client_for_slow_server(h).await;
    let elections: Vec<_> = keys(h).iter().map(|key| tenure.election(key).ttl(LONG_TTL)).collect();
    let leaders = burst(h, &elections, |election| election.campaign("first")).await;
    burst(h, &leaders, |leader| leader.proclaim("second")).await;
    burst(h, leaders, |leader| async { leader.resign().await?.or_lost() }).await;
}

/// Jobs begin, end, and are skipped afterwards.
async fn r23_jobs(h) needs [Processors, Notes] {
    let tenure = client_for_slow_server(h).await;
    let jobs: Vec<_> = keys(h).iter().map(|key| tenure.once(key).tick("1").ttl(LONG_TTL)).collect();
    let begun = burst(h, &jobs, |job| job.begin()).await;
    burst(h, begun, |begun| begun.into_run().expect("it has not run yet").succeed()).await;
    let repeated = burst(h, &jobs, |job| job.begin()).await;
    assert!(repeated.into_iter().all(|begun| begun.into_run().is_err()));
}

/// The store is listed and pruned.
async fn r23_scans(h) needs [Processors] {
    let tenure = client_for_slow_server(h).await;
    let key = key("listed");
    let _lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let listings = burst(h, 0..calls(h), |_| tenure.list_held(key.as_str(), 10)).await;
    assert!(listings.iter().all(|listing| listing.keys == [key.clone()]));
    if !tenure.prune(LONG_TTL).await.is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        burst(h, 0..COSTLY_CALLS, |_| tenure.prune(LONG_TTL)).await;
    }
}

}

fn calls(h: &dyn Harness) -> usize {
    if h.is_cas() { COSTLY_CALLS } else { CALLS }
}

fn keys(h: &dyn Harness) -> Vec<Key> {
    let base = key("burst");
    (0..calls(h)).map(|number| Key::new(format!("{base}/{number}")).expect("a valid key")).collect()
}

/// Returns how many connections one client may have open, according to the limits in the manual.
fn max_connections(h: &dyn Harness) -> u64 {
    match h.guarantees().engine {
        _ if h.is_cas() => 200,
        "redis" | "cluster" | "zookeeper" => 3,
        "etcd" => 4,
        // The proxy may see the connection of a prune before it has seen that of the previous one close.
        "postgres" => 6,
        "mysql" | "postgres-session" => 7,
        "redlock" => 9,
        _ => u64::MAX,
    }
}

/// Makes one call for each subject, all concurrently. Asserts that none fails, and that the connections stay limited.
fn burst<'a, S, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
    h: &'a dyn Harness,
    subjects: impl IntoIterator<Item = S>,
    call: impl FnMut(S) -> F,
) -> BoxFuture<'a, Vec<T>> {
    let calls = join_all(subjects.into_iter().map(call));
    Box::pin(async move {
        let peak = AtomicU64::new(0);
        let results = tokio::select! {
            results = calls => results,
            never = record_peak(h, &peak) => match never {},
        };
        let peak = peak.into_inner();
        assert!(peak <= max_connections(h), "{peak} connections were open concurrently");
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        // A timeout must not hide another error.
        if let Some(error) = errors.min_by_key(|error| error.is_unavailable()) {
            end_after_timeout(error);
        }
        results.into_iter().flatten().collect()
    })
}

async fn record_peak(h: &dyn Harness, peak: &AtomicU64) -> std::convert::Infallible {
    loop {
        peak.fetch_max(h.faults().map_or(0, |faults| faults.line().open()), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
