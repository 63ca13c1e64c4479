//! Deletes this client's entries when their TTL ends.
//!
//! A session keeps its nodes alive whether or not they are renewed, so the client enforces each entry's TTL itself. The
//! session timeout matters only if the client fails.
//!
//! If the server denies a deletion, only the end of the session can remove the entry. The session then gets no further
//! entries, and is closed as soon as none of its leases is valid.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;

use super::{LOG_TARGET, Store};
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::ErrorKind;
use crate::engine::zookeeper::nodes::Node;
use crate::engine::zookeeper::sessions::{Reservation, Session};

/// The longest interval between two checks for expired entries.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed deletion is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Store {
    /// Deletes expired entries, or waits for the task that is deleting them. Requests call this first, so that they see
    /// the same state as on a store that expires locks by itself.
    ///
    /// The future must not be dropped, or the entries that it has taken are never deleted.
    pub(super) async fn delete_expired(&self) {
        let has_expired = self.nodes.next_expiry().is_some_and(|expiry| expiry <= self.now());
        if !has_expired && self.expiring.try_lock().is_ok() {
            return;
        }
        let _expiring = self.expiring.lock().await;
        let expired = self.nodes.take_expired(self.now());
        let denied = join_all(expired.iter().map(|node| self.delete_expired_node(node))).await;
        let by_id: BTreeMap<_, _> = denied.iter().flatten().map(|session| (session.id, session)).collect();
        for session in by_id.into_values() {
            self.give_up_session(session);
        }
    }

    /// Deletes an expired entry, or schedules a retry. If the deletion was denied, returns the entry's sessions.
    async fn delete_expired_node(&self, node: &Node) -> Vec<Arc<Reservation>> {
        let _guard = node.request_lock.lock().await;
        if !self.nodes.is_current(node) {
            return Vec::new();
        }
        let Err(error) = self.delete_node(node).await else { return Vec::new() };
        let is_denied = error.kind() == ErrorKind::Denied;
        let key = node.key.clone();
        log_off_renewal_thread(move || {
            tracing::debug!(target: LOG_TARGET, %key, %error, "failed to delete an expired lock entry");
        });
        self.nodes.retry_expiry(node, self.now() + RETRY_DELAY);
        if is_denied { node.state().sessions().cloned().collect() } else { Vec::new() }
    }

    /// Retires a session that may not delete an expired entry, and closes it if no lease depends on it. Otherwise the
    /// next denied retry calls this again.
    fn give_up_session(&self, session: &Session) {
        self.sessions.retire(session);
        if self.nodes.close_unless_needed(session, self.now()) {
            log_off_renewal_thread(|| {
                tracing::warn!(
                    target: LOG_TARGET,
                    "closed a session to remove an expired lock entry, because ZooKeeper denied its deletion; \
                     check the login and its permissions"
                );
            });
        }
    }
}

/// The expiry task. It runs until the store is dropped.
pub(super) async fn run(store: Weak<Store>, background: Background) {
    loop {
        let Some(nodes) = store.upgrade().map(|store| store.nodes.clone()) else { return };
        let next_check = nodes.schedule_check(background.now() + MAX_CHECK_INTERVAL);
        tokio::select! {
            biased;
            () = nodes.wake_expiry.notified() => {}
            () = background.sleep_until(next_check) => {
                let Some(store) = store.upgrade() else { return };
                store.delete_expired().await;
            }
        }
    }
}
