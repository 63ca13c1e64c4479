//! Deletes this client's entries when their TTL ends.
//!
//! Entries share leases, so etcd keeps an entry that is no longer renewed for as long as any other entry on its lease
//! is renewed. The client therefore enforces each entry's TTL itself. The lease matters only if the client fails.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{MAX_BATCH_REQUESTS, Store};
use crate::engine::etcd::client::Connection;
use crate::engine::etcd::client::proto::{Op, TxnRequest};
use crate::engine::etcd::entries::OwnEntry;

/// The longest interval between two checks. Timers stop while the machine is suspended, but the client's clock does
/// not.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed deletion is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The expiry task. It runs until the store is dropped.
pub(super) async fn run(weak_store: Weak<Store>) {
    loop {
        let Some(store) = weak_store.upgrade() else { return };
        let now = store.background.now();
        let (expired, next_check) = store.entries.take_expired(now, now + MAX_CHECK_INTERVAL);
        let wake = store.entries.wake_expiry.clone();
        if !expired.is_empty() {
            let connection = store.requests.clone();
            store.background.requests().spawn(delete_expired(expired, connection, weak_store.clone()));
        }
        drop(store);
        tokio::select! {
            () = wake.notified() => {}
            () = tokio::time::sleep(next_check.since(now)) => {}
        }
    }
}

/// Deletes entries and then frees their names. It sends no notifications, so waiters fall back to their watches.
async fn delete_expired(expired: Vec<OwnEntry>, connection: Arc<Connection>, store: Weak<Store>) {
    for chunk in expired.chunks(MAX_BATCH_REQUESTS) {
        let delete = |own: &OwnEntry| {
            Op::nested(TxnRequest::if_same_entry(&own.name, own.create_revision, Op::delete(&own.name)))
        };
        let txn = TxnRequest::all(chunk.iter().map(delete).collect());
        while connection.send(&txn).await.is_err() {
            // In case the deletion never succeeds, let the entries expire with their leases.
            chunk.iter().flat_map(OwnEntry::leases).for_each(|lease| lease.retire());
            // Stop if the leases are gone, or if no client is left that could keep them alive.
            if chunk.iter().all(OwnEntry::is_gone) || store.upgrade().is_none() {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if let Some(store) = store.upgrade() {
            chunk.iter().for_each(|own| store.entries.free_name(&own.name));
        }
    }
}
