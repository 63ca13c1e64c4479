//! One node of a cluster: the single-server engine, with the steps that a node needs before each request.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::slot_map::{Address, SlotMap, map_request};
use crate::base::error::{Error, Result};
use crate::contract::{LockEntry, Renewed};
use crate::engine::redis::Redis;
use crate::engine::redis::connection::{Connection, Request};

/// A cluster node. Its sockets are opened on the first request.
pub(super) struct Node {
    pub(super) address: Address,
    pub(super) redis: Redis,
}

impl Node {
    /// Closes the node because another has replaced it. Its pending requests fail with a hint to retry.
    pub(super) fn close(&self) {
        self.redis.commands.close_as_replaced();
        self.redis.renewals.main.close_as_replaced();
        self.redis.renewals.spare.close_as_replaced();
    }

    /// Whether this client has ever acquired or renewed a lock on this node.
    pub(super) fn may_have_leases(&self) -> bool {
        self.redis.watch.is_completed()
    }

    /// Whether a waiter may be expecting a wakeup from this node.
    pub(super) fn has_subscriptions(&self) -> bool {
        !self.redis.commands.lock().subscribed.is_empty()
    }

    /// Fetches this node's view of the slot map.
    pub(super) async fn map(&self) -> Result<SlotMap> {
        self.ready().await?;
        let replies = self.redis.commands.request(Request::several(map_request(), 2)).await?;
        SlotMap::read(replies.list()?, &self.address)
    }

    /// Opens the socket for commands if there is none. Acquire requests and releases need its replication id.
    pub(super) async fn ready(&self) -> Result<()> {
        // The request itself has not been sent yet.
        self.redis.commands.ensure_repl_id().await.map_err(Error::surely)
    }

    /// Begins to open the renewal socket if there is none, so that it is ready before the first renewal is due.
    pub(super) fn open_renewal_socket(&self) -> Result<()> {
        open_socket(&self.redis.renewals.main)
    }

    /// Renews locks and refreshes queue entries.
    pub(super) async fn renew(&self, entries: &[LockEntry]) -> Vec<Renewed> {
        // This socket's handshake dates a promotion, which would otherwise delay the first client that acquires.
        let _ = open_socket(&self.redis.commands);
        self.subscribe_for_waiters(entries).await;
        let unknown = |error: Error| entries.iter().map(|_| Renewed::Unknown(error.clone())).collect();
        self.redis.renew_entries(entries).await.unwrap_or_else(unknown)
    }

    /// Subscribes to the waiters' channels before their entries are refreshed, because the slot may have come from
    /// another node.
    ///
    /// The wait is short, so that it does not delay renewals. A waiter that cannot be woken is skipped by the next
    /// release, and joins the queue again.
    async fn subscribe_for_waiters(&self, entries: &[LockEntry]) {
        let Redis { options, background, .. } = &self.redis;
        let waiting = entries.iter().filter(|entry| entry.raw.is_none());
        let slots: BTreeSet<u16> =
            waiting.filter_map(|entry| Some(self.redis.names(&entry.key).ok()?.slot())).collect();
        let listening = slots.iter().map(|slot| self.redis.ensure_subscribed(*slot));
        let deadline = background.now() + options.timeout / 8;
        tokio::select! {
            biased;
            _ = join_all(listening) => {}
            () = background.sleep_until(deadline) => {}
        }
    }
}

/// Begins to open a socket if the connection has none.
fn open_socket(connection: &Connection) -> Result<()> {
    if connection.lock().repl_id.is_none() {
        connection.send(Request::command(&[b"PING"]))?;
    }
    Ok(())
}
