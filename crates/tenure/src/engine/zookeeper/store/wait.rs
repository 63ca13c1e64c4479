//! Waiting for a lock.
//!
//! A waiter watches only the nearest entries that block it, so a release does not wake the whole queue. When one of
//! them changes, the waiter reads the queue again, and either holds the lock or watches its new blockers. All of this
//! happens inside the wakeup future, which has no task of its own.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};

use super::Store;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::{handoff_ttl, refresh_interval};
use crate::contract::{Busy, Grant, Wake, Woken};
use crate::engine::zookeeper::client::proto::{Read, ReadResult, code};
use crate::engine::zookeeper::entry::{self, Content, Entry};
use crate::engine::zookeeper::nodes::{Node, NodeState};
use crate::engine::zookeeper::sessions::{Changed, Session};
use crate::engine_common::ordered::{Ordered, Position};

/// How long a queue entry lasts after its wakeup was dropped, unless it is refreshed.
const DROPPED_WAITER_TTL: Duration = Duration::from_millis(500);

/// The status of an entry, according to a read of its queue.
pub(super) enum Status {
    Holds,
    /// The entry cannot be admitted before one of these watches fires.
    Waits(Vec<Changed>),
    Gone,
}

/// What happens to a waiting entry if its wakeup is dropped before it resolves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDrop {
    /// The entry expires soon. This applies to the first wakeup of an entry.
    LeaveQueue,
    /// Nothing happens. This applies to later wakeups, which the core may drop while it is still waiting.
    StayQueued,
}

impl Store {
    /// Watches the blockers of the entry at `index`. Returns `None` if one of them is already gone.
    pub(super) async fn watch_blockers(
        &self,
        session: &Session,
        directory: &str,
        node: &Node,
        queue: &Ordered<Entry>,
        index: usize,
    ) -> Result<Option<Vec<Changed>>> {
        let ahead = index - queue.holders().len();
        let blockers = queue.blockers(index);
        let paths: Vec<_> = blockers.iter().map(|entry| format!("{directory}/{}", entry.name)).collect();
        let outcomes = join_all(paths.iter().map(|path| session.watch(Read::Data(path.clone())))).await;
        let mut watches = Vec::with_capacity(paths.len());
        let mut blocker_host = None;
        for outcome in outcomes {
            match outcome {
                Ok((result, changed)) => {
                    watches.push(changed);
                    if let ReadResult::Data(data, _) = result {
                        blocker_host = Content::parse(&data).map(|content| content.host);
                    }
                }
                Err(failure) if failure.is(code::NO_NODE) => return Ok(None),
                Err(failure) => return Err(failure.into()),
            }
        }
        node.update(|state| {
            state.blockers = paths;
            state.ahead = ahead;
            // Behind other waiters, the nearest blocker may not be a holder.
            state.holder = if ahead == 0 { blocker_host } else { None };
        });
        Ok(Some(watches))
    }

    /// Reads the queue again, and watches the entry's blockers if it still waits. A waiter that has been admitted gets
    /// a short TTL until it is renewed.
    pub(super) async fn read_status(&self, node: &Node) -> Result<Status> {
        let state = node.state();
        let Some(session) = state.session else { return Ok(Status::Gone) };
        let directory = self.options().names.directory(&node.key);
        loop {
            let queue = self.read_queue(&session, &directory).await?;
            let Some(index) = entry::index_of(&queue, &state.path) else { return Ok(Status::Gone) };
            // If the record has been forgotten, the entry that was found is about to be deleted.
            if !self.nodes.is_current(node) {
                return Ok(Status::Gone);
            }
            queue.check_mode(node.mode, Some(index))?;
            if queue.position(Some(index)) == Position::Holds {
                // The session may be closed at any time to remove an expired entry, so no lease may begin on one.
                if !state.holds && self.nodes.has_expired(node.owner) {
                    return Err(
                        Error::new(ErrorKind::Unavailable, "the queue entry has expired").inconclusive()
                    );
                }
                let already_held = node.admit()?;
                if !already_held {
                    self.nodes.postpone_expiry(node, self.now() + handoff_ttl(state.ttl));
                }
                return Ok(Status::Holds);
            }
            if let Some(watches) = self.watch_blockers(&session, &directory, node, &queue, index).await? {
                return Ok(Status::Waits(watches));
            }
        }
    }

    /// The reply to a waiter. If there are no `watches`, its wakeup starts by reading the queue.
    pub(super) fn busy_reply(
        self: &Arc<Self>,
        node: &Arc<Node>,
        watches: Vec<Changed>,
        on_drop: OnDrop,
    ) -> Busy {
        let mut waiter = Waiter { store: self.clone(), node: node.clone(), on_drop };
        let wake = Wake::new(async move {
            let woken = waiter.store.wait_until_admitted(&waiter.node, watches).await;
            waiter.on_drop = OnDrop::StayQueued;
            // Using the whole value makes the future capture all of it, and not just the fields that it mentions.
            drop(waiter);
            woken
        });
        let NodeState { ahead, ttl, holder, .. } = node.state();
        Busy { ahead: Some(ahead), wake, ask_within: refresh_interval(ttl), holder }
    }

    async fn wait_until_admitted(&self, node: &Node, mut watches: Vec<Changed>) -> Woken {
        loop {
            if !watches.is_empty() {
                let _ = select_all(watches).await;
            }
            // The deletion of a blocker proves nothing, because an entry that moves is deleted and recreated.
            match self.read_status(node).await {
                Ok(Status::Holds) => {
                    return Woken::Granted(
                        node.update(|state| Grant::found(state.raw_token, handoff_ttl(state.ttl))),
                    );
                }
                Ok(Status::Waits(new_watches)) => watches = new_watches,
                // A queue refresh will find out what happened to the entry.
                Ok(Status::Gone) | Err(_) => return Woken::Ask,
            }
        }
    }
}

/// The state of a wakeup future, whose destructor handles cancellation.
struct Waiter {
    store: Arc<Store>,
    node: Arc<Node>,
    on_drop: OnDrop,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.on_drop == OnDrop::LeaveQueue && !self.node.update(|state| state.holds) {
            // If the entry were admitted now, no task would notice, and it would block the lock.
            self.store.nodes.advance_expiry(&self.node, self.store.now() + DROPPED_WAITER_TTL);
        }
    }
}
