//! Moves an entry to another session, which is the only way to change how long it outlives a dead client.
//!
//! A holder moves to a longer session when its TTL grows, and a waiter moves to a shorter one. One transaction on the
//! new session deletes the node and recreates it under the same name, so the entry keeps its position and no other
//! client is admitted in between.
//!
//! If the reply is lost, either session may own the node. Until [`Store::resolve_move`] finds out which, the node's
//! validity is limited to what both sessions guarantee, and no other move starts.

use std::sync::Arc;
use std::time::Duration;

use super::{LOG_TARGET, Store};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::{Moment, handoff_ttl};
use crate::engine::zookeeper::Layout;
use crate::engine::zookeeper::client::failure::Failure;
use crate::engine::zookeeper::client::proto::{CreateMode, Read, ReadResult, Stat, Write, code};
use crate::engine::zookeeper::entry::Content;
use crate::engine::zookeeper::nodes::{Node, NodeState};
use crate::engine::zookeeper::sessions::Dispatch;

impl Store {
    /// Moves a waiter to a short session in the background. If its client died, the waiters behind it would otherwise
    /// be blocked for a whole TTL.
    pub(super) fn move_waiter_to_short_session(self: &Arc<Self>, node: &Arc<Node>, state: &NodeState) {
        let ttl = handoff_ttl(state.ttl);
        let is_too_long =
            state.session.as_ref().is_some_and(|session| self.sessions.is_too_long(session, ttl));
        if is_too_long && node.request_lock.try_lock().is_ok() {
            let store = self.clone();
            let node = node.clone();
            self.background().spawn(async move {
                if let Err(error) = store.move_node(&node, store.now(), ttl).await {
                    tracing::debug!(
                        target: LOG_TARGET,
                        key = %node.key,
                        %error,
                        "failed to move a waiter to a shorter session"
                    );
                }
            });
        }
    }

    /// Moves an entry to a session that fits `ttl`. Returns the end of its validity, which is at least `ttl` after
    /// `since`, or `None` if the entry is gone.
    pub(super) async fn move_node(
        &self,
        node: &Arc<Node>,
        since: Moment,
        ttl: Duration,
    ) -> Result<Option<Moment>> {
        let path_bytes = node.state().path.len();
        let target = self.sessions.reserve(ttl, path_bytes).await?;
        let _guard = node.request_lock.lock().await;
        let NodeState { path, session: Some(current), raw_token, pending_session, .. } = node.state() else {
            return Ok(None);
        };
        if pending_session.is_some() {
            // An earlier move has had no reply, and could arrive after this one.
            return Err(request_in_progress());
        }
        let Some((data, stat)) = current.read_one(Read::Data(path.clone())).await?.data()? else {
            return Ok(None);
        };
        let writes = if current.id == target.id {
            // Another request moved the node while this one waited, so a check is enough. On a slow server, where many
            // renewals start before the first reply, the node would otherwise be moved again and again.
            vec![Write::Check(path.clone())]
        } else {
            if !node.begin_move(&target, self.now() + self.sessions.guaranteed_lifetime(&target)) {
                // A longer validity has been reported since this move was requested.
                return Err(request_in_progress());
            }
            let data = recreated_data(&data, stat, raw_token, ttl);
            vec![Write::Delete(path.clone()), Write::Create(path.clone(), data, CreateMode::Ephemeral)]
        };
        match target.write(Dispatch::Batched, writes).await {
            Ok(_) => {
                node.confirm(&target, path);
                Ok(node.extend_validity(&target, since, ttl))
            }
            Err(failure) if failure.is(code::NO_NODE) => Ok(None),
            Err(failure @ Failure::Rejected { .. }) => {
                node.update(|state| state.pending_session = None);
                Err(failure.into())
            }
            // The next renewal finds out whether the node moved.
            Err(failure) => Err(failure.into()),
        }
    }

    /// Finds out which of two sessions owns an entry after the reply to a move was lost. The read uses the move's
    /// session, so it is ordered after the move even if the connection has changed.
    pub(super) async fn resolve_move(&self, node: &Node) {
        // A move in progress will record its own outcome.
        let Ok(_guard) = node.request_lock.try_lock() else { return };
        let NodeState { path, pending_session: Some(target), .. } = node.state() else { return };
        let results = self.sessions.read_linearizable(&target, vec![Read::Data(path.clone())]).await;
        match results.as_deref() {
            Ok([ReadResult::Data(_, stat)]) if stat.ephemeral_owner == target.id => {
                node.confirm(&target, path)
            }
            Ok(_) | Err(Failure::SessionEnded) => node.update(|state| state.pending_session = None),
            Err(_) => {}
        }
    }
}

/// The data of a recreated node, which preserves the token and creation time of the original.
fn recreated_data(data: &[u8], stat: Stat, raw_token: u64, ttl: Duration) -> Vec<u8> {
    let Some(mut content) = Content::parse(data) else { return data.to_vec() };
    content.since_ms = content.since_ms.or_else(|| u64::try_from(stat.ctime).ok());
    content.raw_token = Some(raw_token);
    content.ttl = ttl;
    // The original data had a header, so the new data keeps it in every layout.
    content.encode(Layout::Lock)
}

/// The error of a renewal that cannot be decided until the creation or move of its entry has completed. It
/// is no sign of an outage, so a waiter keeps waiting.
pub(super) fn request_in_progress() -> Error {
    Error::new(ErrorKind::Unavailable, "another request for this lock entry is still in progress").contended()
}
