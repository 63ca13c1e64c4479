//! Releasing a lock, or leaving its queue. Both delete the entry.

use std::sync::Arc;

use super::Store;
use crate::base::error::Result;
use crate::base::key::{Key, Owner};
use crate::contract::{LockEntry, Released};
use crate::engine::zookeeper::client::failure::{Failure, malformed_reply};
use crate::engine::zookeeper::client::proto::{Read, Write, code};
use crate::engine::zookeeper::entry;
use crate::engine::zookeeper::nodes::Node;
use crate::engine::zookeeper::sessions::{Dispatch, Session};

impl Store {
    /// Deletes an owner's entry, even one that another client created.
    pub(in crate::engine::zookeeper) async fn release(self: Arc<Self>, entry: LockEntry) -> Result<Released> {
        // The core releases a lock as soon as it is lost. On an abandoned session, that would admit the next holder
        // before the work has stopped.
        if self.nodes.must_stay(entry.owner, self.now()) {
            return Ok(Released::WasLost);
        }
        self.delete_expired().await;
        let existed = loop {
            let Some(node) = self.nodes.get(entry.owner) else {
                break self.delete_by_owner(&*self.sessions.any().await?, &entry.key, entry.owner).await?;
            };
            let _guard = node.request_lock.lock().await;
            // The entry may have expired or been replaced while this task waited for the lock.
            if self.nodes.is_current(&node) {
                break self.delete_node(&node).await?;
            }
        };
        Ok(if existed { Released::Released } else { Released::WasLost })
    }

    /// Deletes an entry and forgets it. Returns whether it existed. The caller must hold the node's `request_lock`.
    pub(super) async fn delete_node(&self, node: &Node) -> Result<bool> {
        let state = node.state();
        let existed = match (state.session, state.pending_session) {
            (Some(session), None) => self.delete_path(&session, state.path).await?,
            // If the node has moved, it outlives the session that it has left.
            (Some(from), Some(to)) => {
                self.delete_path(&from, state.path.clone()).await?
                    || self.delete_path(&to, state.path).await?
            }
            // The node may have been created, but its sequence number is unknown.
            (None, Some(pending)) => match self.delete_by_owner(&pending, &node.key, node.owner).await {
                Err(_) if pending.has_ended() => false,
                deleted => deleted?,
            },
            (None, None) => false,
        };
        self.nodes.forget(node);
        Ok(existed)
    }

    async fn delete_path(&self, session: &Session, path: String) -> Result<bool> {
        match session.write(Dispatch::Batched, vec![Write::Delete(path)]).await {
            Ok(_) => Ok(true),
            // The server deletes the node with its session.
            Err(Failure::SessionEnded) => Ok(false),
            Err(failure) if failure.is(code::NO_NODE) => Ok(false),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Finds an entry by the owner in its name, and deletes it. Returns whether it existed.
    async fn delete_by_owner(&self, session: &Session, key: &Key, owner: Owner) -> Result<bool> {
        let directory = self.options().names.directory(key);
        let mut results =
            self.sessions.read_linearizable(session, vec![Read::Children(directory.clone())]).await?;
        let Some(children) = results.pop().ok_or_else(malformed_reply)?.children()? else { return Ok(false) };
        let prefix = entry::owner_prefix(owner);
        match children.into_iter().find(|name| name.starts_with(&prefix)) {
            Some(name) => self.delete_path(session, format!("{directory}/{name}")).await,
            None => Ok(false),
        }
    }
}
