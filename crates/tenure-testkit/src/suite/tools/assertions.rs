//! Assertions about errors, the validity of leases, and the store's ground truth.

use std::time::{Duration, Instant};

use tenure::engine::{LockEntry, Moment};
use tenure::{Error, ErrorKind, Key, Lease};
use tenure_lab::patience::HANG;

use super::clients::assert_refused;
use super::polling::eventually;
use crate::harness::Harness;

/// Asserts that an error leaves the outcome of its request unknown.
#[track_caller]
pub(crate) fn assert_unknown(error: &Error) {
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
}

/// Asserts that an acquire failed because its first request got no reply. That request is a write with an unknown
/// outcome, except on a compare-and-swap store, where it is a read and must be reported as having had no effect.
#[track_caller]
pub(crate) fn assert_first_request_unanswered(h: &dyn Harness, error: &Error) {
    if h.is_cas() {
        assert_refused(error, ErrorKind::Unavailable, "");
    } else {
        assert_unknown(error);
    }
}

/// Asserts that this owner is the only holder.
pub(crate) async fn assert_held_by(harness: &dyn Harness, entry: &LockEntry) {
    assert_eq!(harness.truth(&entry.key).await, [entry.owner.to_string()]);
}

pub(crate) async fn assert_free(harness: &dyn Harness, key: &Key) {
    assert_eq!(harness.truth(key).await, [""; 0]);
}

/// Asserts that the store is empty, or soon becomes empty. An abandoned entry is detected only if it does not
/// expire meanwhile, so cases use a long TTL.
pub(crate) async fn assert_no_leftovers(harness: &dyn Harness) {
    eventually(HANG, "the leftovers", Vec::<String>::new(), || harness.leftovers()).await;
}

/// Releases the last lease of a case, after which the store must be empty.
pub(crate) async fn release_and_assert_empty(harness: &dyn Harness, lease: Lease) {
    let _ = lease.release().await.expect("released");
    assert_no_leftovers(harness).await;
}

/// Asserts that the store becomes empty and stays empty. An acquire request in flight may be executed late,
/// and is undone only afterwards.
pub(crate) async fn assert_stays_empty(h: &dyn Harness) {
    let stays_empty = || async {
        let empty_since = Instant::now();
        while h.leftovers().await.is_empty() {
            if empty_since.elapsed() > Duration::from_millis(300) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        false
    };
    eventually(HANG, "the store stays empty", true, stays_empty).await;
}

/// Asserts that all holders and waiters disappear, and that none reappears. Run records are meant to stay.
pub(crate) async fn assert_only_run_records(h: &dyn Harness) {
    let left = || async {
        let left = h.leftovers().await;
        // Redis and etcd store a run record under a separate name.
        let is_record = |name: &str| name.contains("}:note") || name.contains("tenure.run.");
        left.into_iter().filter(|name| !is_record(name)).collect::<Vec<_>>()
    };
    eventually(HANG, "the leftovers", Vec::new(), left).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(left().await, [""; 0]);
}

/// Asserts that the lease's validity ends before the store expires the lock.
pub(crate) async fn assert_validity_ends_before_expiry(h: &dyn Harness, lease: &Lease) {
    let valid_until = lease.valid_until();
    let Some(remaining) = h.remaining(lease.key()).await else {
        // A lease that could not be renewed in time is released before its validity would have ended.
        let left = valid_until.since(Moment::now());
        assert!(
            left.is_zero() || !lease.is_held(),
            "nothing is held, and the lease is valid for {left:?}: {lease:?}"
        );
        return;
    };
    // The store measured before this moment, and in whole milliseconds.
    let held_until = Moment::now() + remaining + Duration::from_millis(1);
    assert!(
        valid_until <= held_until,
        "the validity outlasts the lock by {:?}",
        valid_until.since(held_until)
    );
}

/// Asserts that a lease is held. Load does not excuse a loss.
pub(crate) async fn assert_held(lease: &Lease) {
    // The error names the key, and why its last renewal failed.
    assert!(lease.is_held(), "{}", lease.run(async {}).await.expect_err("the lease is lost"));
}
