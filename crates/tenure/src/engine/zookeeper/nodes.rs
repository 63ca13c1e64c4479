//! The client's records of its own entries, which are ephemeral nodes.
//!
//! # States
//!
//! | state | `session` | `pending_session` |
//! | --- | --- | --- |
//! | registered: nothing has been sent | `None` | `None` |
//! | creating: the node may exist | `None` | the session that was asked to create it |
//! | created | the session that owns the node | `None` |
//! | moving: either session may own the node | the previous session | the session that was asked to recreate it |
//! | forgotten: the record is no longer in [`Nodes`] | `None` | `None` |
//!
//! Independently of these states, a node waits until it holds the lock, and is live until it expires. An expired node
//! cannot be extended, and its record stays until the node has been deleted.
//!
//! An owner can get a new node after it has lost one, while tasks still refer to the old record. The methods of
//! [`Nodes`] that take a [`Node`] therefore compare records by identity, and ignore one that has been replaced.
//!
//! # Lock order
//!
//! [`Node::request_lock`] comes first, then the registry of [`Nodes`], and then the state of a [`Node`]. Only the first
//! is held across an `await`. The request thread, the renewer and the session tasks all use these records. The
//! states of several nodes are locked together only under the registry.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::client::failure::Failure;
use super::sessions::{EndedSession, Outcome, Reservation, Session};
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{AcquireRequest, Mode, StoreEvent};
use crate::engine_common::events::EventSender;

/// The record of one entry.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) key: Key,
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    /// Held by the request that creates, changes, moves or deletes the node, so that those never overlap.
    pub(super) request_lock: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<NodeState>,
}

/// What the client knows about a node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeState {
    /// The session that owns the node. It is `None` while the node may not exist.
    pub(super) session: Option<Arc<Reservation>>,
    /// The session that was asked to create or recreate the node, until the outcome is known.
    pub(super) pending_session: Option<Arc<Reservation>>,
    /// Until when the node is certain to exist if it has moved to `pending_session`.
    valid_until_if_moved: Moment,
    /// This is empty until the server has assigned the sequence number.
    pub(super) path: String,
    /// This is 0 until the token is known.
    pub(super) raw_token: u64,
    /// The TTL that was requested when the node was created.
    pub(super) ttl: Duration,
    pub(super) value: Vec<u8>,
    /// Whether the entry is known to hold the lock.
    pub(super) holds: bool,
    /// The end of the longest validity that has been reported to the owner.
    pub(super) valid_until: Moment,
    /// The paths of the entries of which at least one must be deleted before this one can be admitted.
    pub(super) blockers: Vec<String>,
    /// The number of waiters ahead of this one.
    pub(super) ahead: usize,
    /// The `pid@host` of the holder that blocks this entry, for display.
    pub(super) holder: Option<String>,
}

impl NodeState {
    fn is_owned_by(&self, session_id: i64) -> bool {
        self.session.as_ref().is_some_and(|session| session.id == session_id)
    }

    /// The sessions that own the node, or may own it.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &Arc<Reservation>> {
        self.session.iter().chain(&self.pending_session)
    }
}

impl Node {
    /// Returns a snapshot of the state.
    pub(super) fn state(&self) -> NodeState {
        self.lock().clone()
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut NodeState) -> T) -> T {
        change(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, NodeState> {
        self.state.lock()
    }

    /// Records that the entry holds the lock, and returns whether that was known already.
    ///
    /// Fails if its session has ended. The state is locked, so this cannot race with [`Nodes::close_unless_needed`].
    pub(super) fn admit(&self) -> Outcome<bool> {
        let mut state = self.lock();
        if !state.holds && state.session.as_ref().is_none_or(|session| session.has_ended()) {
            return Err(Failure::SessionEnded);
        }
        Ok(std::mem::replace(&mut state.holds, true))
    }

    /// Extends the node's validity to `ttl` after `sent`, when a request was sent that found it on `session`. The
    /// caller must ensure that the session lasts that long.
    ///
    /// Returns the end of the validity, which never moves backward, or `None` if `session` no longer owns the node.
    /// During a move either session may own it, so the validity is limited to what both guarantee.
    pub(super) fn extend_validity(
        &self,
        session: &Reservation,
        sent: Moment,
        ttl: Duration,
    ) -> Option<Moment> {
        let mut state = self.lock();
        if !state.is_owned_by(session.id) {
            return None;
        }
        let mut until = sent + ttl;
        if state.pending_session.is_some() {
            until = until.min(state.valid_until_if_moved);
        }
        state.valid_until = state.valid_until.max(until);
        Some(state.valid_until)
    }

    /// Whether `session` owns the node and no move is pending.
    pub(super) fn is_settled_on(&self, session: &Reservation) -> bool {
        let state = self.lock();
        state.pending_session.is_none() && state.is_owned_by(session.id)
    }

    /// Starts a move to `target`, a session that lasts at least until `lasts_until`. Returns false, and changes
    /// nothing, if a longer validity has already been reported.
    pub(super) fn begin_move(&self, target: &Arc<Reservation>, lasts_until: Moment) -> bool {
        let mut state = self.lock();
        let is_long_enough = state.valid_until <= lasts_until;
        if is_long_enough {
            state.pending_session = Some(target.clone());
            state.valid_until_if_moved = lasts_until;
        }
        is_long_enough
    }

    /// Records that the node exists at `path` and is owned by `session`, which completes its creation or its move.
    pub(super) fn confirm(&self, session: &Arc<Reservation>, path: String) {
        let mut state = self.lock();
        state.session = Some(session.clone());
        state.pending_session = None;
        state.path = path;
    }
}

/// All entries of a client.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    registry: Mutex<Registry>,
    /// Wakes the expiry task when an entry will expire before its next check.
    pub(super) wake_expiry: Notify,
    pub(super) events: EventSender,
}

#[derive(Debug, Default)]
struct Registry {
    by_owner: HashMap<Owner, Registered>,
    by_expiry: BTreeSet<(Moment, Owner)>,
    /// The holders on abandoned sessions, and until when their entries must stay.
    abandoned: HashMap<Owner, Moment>,
    /// When the expiry task runs next.
    next_check: Moment,
}

impl Registry {
    fn is_current(&self, node: &Node) -> bool {
        self.by_owner.get(&node.owner).is_some_and(|registered| std::ptr::eq(&*registered.node, node))
    }
}

#[derive(Debug)]
struct Registered {
    node: Arc<Node>,
    /// When the client deletes the node. It is `None` while the node's creation or deletion is in progress.
    expires_at: Option<Moment>,
    /// The node has expired and is being deleted, so it can no longer be extended.
    has_expired: bool,
}

impl Nodes {
    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }

    /// Registers an entry before its acquire request is sent, so that a release finds it. It has no expiry yet.
    pub(super) fn register(&self, request: &AcquireRequest) -> Arc<Node> {
        let node = Arc::new(Node {
            key: request.key.clone(),
            owner: request.owner,
            mode: request.mode,
            request_lock: Arc::default(),
            state: Mutex::new(NodeState {
                ttl: request.ttl,
                value: request.value.clone(),
                ..NodeState::default()
            }),
        });
        let registered = Registered { node: node.clone(), expires_at: None, has_expired: false };
        self.lock().by_owner.insert(request.owner, registered);
        node
    }

    pub(super) fn get(&self, owner: Owner) -> Option<Arc<Node>> {
        self.lock().by_owner.get(&owner).map(|registered| registered.node.clone())
    }

    /// Whether this is still its owner's record, and has been neither forgotten nor replaced.
    pub(super) fn is_current(&self, node: &Node) -> bool {
        self.lock().is_current(node)
    }

    /// Removes this record, if it is current.
    pub(super) fn forget(&self, node: &Node) {
        let mut registry = self.lock();
        if !registry.is_current(node) {
            return;
        }
        let expires_at = registry.by_owner.remove(&node.owner).and_then(|registered| registered.expires_at);
        if let Some(expires_at) = expires_at {
            registry.by_expiry.remove(&(expires_at, node.owner));
        }
        drop(registry);
        // Other references to the node must not keep its reservations alive.
        node.update(|state| {
            state.session = None;
            state.pending_session = None;
        });
    }

    /// Makes the entry expire no earlier than `time`. Returns false if it is gone, or its deletion has begun.
    pub(super) fn postpone_expiry(&self, node: &Node, time: Moment) -> bool {
        self.set_expiry(node, |old| old.map_or(time, |old| old.max(time)))
    }

    /// Makes the entry expire no later than `time`, unless its expiry is postponed again.
    pub(super) fn advance_expiry(&self, node: &Node, time: Moment) {
        self.set_expiry(node, |old| old.map_or(time, |old| old.min(time)));
    }

    fn set_expiry(&self, node: &Node, choose: impl FnOnce(Option<Moment>) -> Moment) -> bool {
        let mut registry = self.lock();
        if !registry.is_current(node) {
            return false;
        }
        let live = registry.by_owner.get_mut(&node.owner).filter(|registered| !registered.has_expired);
        let Some(registered) = live else { return false };
        let old_expiry = registered.expires_at;
        let new_expiry = choose(old_expiry);
        registered.expires_at = Some(new_expiry);
        if let Some(old_expiry) = old_expiry {
            registry.by_expiry.remove(&(old_expiry, node.owner));
        }
        registry.by_expiry.insert((new_expiry, node.owner));
        let precedes_next_check = new_expiry < registry.next_check;
        drop(registry);
        if precedes_next_check {
            self.wake_expiry.notify_one();
        }
        true
    }

    /// Schedules another attempt to delete an expired entry.
    pub(super) fn retry_expiry(&self, node: &Node, time: Moment) {
        let mut registry = self.lock();
        if registry.is_current(node)
            && let Some(registered) = registry.by_owner.get_mut(&node.owner)
        {
            registered.expires_at = Some(time);
            registry.by_expiry.insert((time, node.owner));
        }
    }

    /// Whether an owner's entry has an expiry that is still in the future.
    pub(super) fn is_live(&self, owner: Owner, now: Moment) -> bool {
        let registry = self.lock();
        let registered = registry.by_owner.get(&owner).filter(|registered| !registered.has_expired);
        registered.is_some_and(|registered| registered.expires_at.is_some_and(|expiry| expiry > now))
    }

    /// Returns whether the deletion of an owner's expired entry has begun.
    pub(super) fn has_expired(&self, owner: Owner) -> bool {
        self.lock().by_owner.get(&owner).is_some_and(|registered| registered.has_expired)
    }

    pub(super) fn next_expiry(&self) -> Option<Moment> {
        self.lock().by_expiry.first().map(|(expiry, _)| *expiry)
    }

    /// Returns when to check for expired entries next, which is `latest` or earlier.
    pub(super) fn schedule_check(&self, latest: Moment) -> Moment {
        let mut registry = self.lock();
        registry.next_check = registry.by_expiry.first().map_or(latest, |(expiry, _)| latest.min(*expiry));
        registry.next_check
    }

    /// Marks the entries whose time is up as expired, and returns them. The caller must delete them.
    pub(super) fn take_expired(&self, now: Moment) -> Vec<Arc<Node>> {
        let mut registry = self.lock();
        registry.abandoned.retain(|_, until| *until > now);
        let mut expired = Vec::new();
        while let Some((_, owner)) = registry.by_expiry.first().copied().filter(|(expiry, _)| *expiry <= now)
        {
            registry.by_expiry.pop_first();
            if let Some(registered) = registry.by_owner.get_mut(&owner) {
                registered.expires_at = None;
                registered.has_expired = true;
                expired.push(registered.node.clone());
            }
        }
        expired
    }

    /// Whether an owner has lost its lock with an abandoned session, and its work may not have stopped yet.
    pub(super) fn must_stay(&self, owner: Owner, now: Moment) -> bool {
        self.lock().abandoned.get(&owner).is_some_and(|until| *until > now)
    }

    /// Closes a session unless a lease may depend on it, and returns whether it did. Its waiters lose their positions.
    pub(super) fn close_unless_needed(&self, session: &Session, now: Moment) -> bool {
        let registry = self.lock();
        // All states stay locked until the session is closed, so that no entry is admitted in between.
        let states: Vec<_> =
            registry.by_owner.values().map(|registered| (registered, registered.node.lock())).collect();
        let is_needed = states.iter().any(|(registered, state)| {
            // A moving waiter could be admitted through one session while the other owns its node.
            let is_moving = state.session.is_some() && state.pending_session.is_some();
            let may_hold = state.valid_until > now || (!registered.has_expired && (state.holds || is_moving));
            may_hold && state.sessions().any(|used| used.id == session.id)
        });
        if !is_needed {
            session.close();
        }
        !is_needed
    }

    /// Forgets the entries of a session that has ended, and sends a loss hint for each of them. An entry that may have
    /// moved to another session stays registered, so that it is deleted when it expires.
    pub(super) fn handle_session_end(&self, session: EndedSession) {
        let is_lost = |node: &&Arc<Node>| node.lock().is_owned_by(session.id);
        let lost: Vec<_> = self
            .lock()
            .by_owner
            .values()
            .map(|registered| &registered.node)
            .filter(is_lost)
            .cloned()
            .collect();
        if let Some(until) = session.kept_until {
            let holders: Vec<_> = lost.iter().filter(|node| node.lock().holds).collect();
            self.lock().abandoned.extend(holders.iter().map(|node| (node.owner, until)));
        }
        lost.iter().filter(|node| node.lock().pending_session.is_none()).for_each(|node| self.forget(node));
        for node in &lost {
            self.events.send(StoreEvent::LossHint(node.owner));
        }
    }
}
