//! Acquiring a lock, or joining its queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;

use super::Store;
use super::wait::{OnDrop, Status};
use crate::Token;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::{Moment, handoff_ttl, refresh_interval};
use crate::contract::update::not_held;
use crate::contract::{AcquireRequest, Answer, Busy, Grant, StoreEvent, Wake, update};
use crate::engine::zookeeper::MAX_WAITERS;
use crate::engine::zookeeper::client::failure::malformed_reply;
use crate::engine::zookeeper::client::proto::{CreateMode, Read, Write, WriteResult, code};
use crate::engine::zookeeper::entry::{self, Content, Entry};
use crate::engine::zookeeper::nodes::Node;
use crate::engine::zookeeper::sessions::{Dispatch, Reservation, Session, Step};
use crate::engine_common::ordered::{Ordered, Position};
use crate::engine_common::queue_limit::queue_full;

/// The guard of [`Node::request_lock`].
type RequestGuard = OwnedMutexGuard<()>;

impl Store {
    /// Returns the owner's node, with a guard if the node is new. A new node is registered and locked before anything
    /// is sent, so that a release that follows waits for the acquire request.
    pub(in crate::engine::zookeeper) fn node_for(
        &self,
        request: &AcquireRequest,
    ) -> (Arc<Node>, Option<RequestGuard>) {
        if let Some(node) = self.nodes.get(request.owner) {
            return (node, None);
        }
        let node = self.nodes.register(request);
        let guard = node.request_lock.clone().try_lock_owned().ok();
        (node, guard)
    }

    /// Acquires a lock or joins its queue. `node` and `new_node_guard` come from [`node_for`](Store::node_for).
    pub(in crate::engine::zookeeper) async fn acquire(
        self: Arc<Self>,
        request: AcquireRequest,
        mut node: Arc<Node>,
        mut new_node_guard: Option<RequestGuard>,
    ) -> Result<Answer> {
        self.delete_expired().await;
        // Without a guard, the owner already had an entry when the request began.
        while new_node_guard.is_none() {
            let _guard = node.request_lock.clone().lock_owned().await;
            if let Some(answer) = self.acquire_with_entry(&request, &node).await? {
                return Ok(answer);
            }
            // The entry is gone. Its replacement gets a new record, so that it cannot inherit the `holds` flag.
            self.nodes.forget(&node);
            (node, new_node_guard) = self.node_for(&request);
        }
        let answer = self.join_queue(&request, &node).await;
        match &answer {
            Ok(Answer::Busy(busy)) if busy.ahead.is_none() => self.nodes.forget(&node),
            Err(error) if !error.may_have_taken_effect() => self.nodes.forget(&node),
            // The caller must release the entry. If it does not, the entry still expires.
            Err(_) => {
                self.nodes.postpone_expiry(&node, self.now() + request.ttl);
            }
            Ok(_) => {}
        }
        answer
    }

    /// Changes the value of an entry that holds the lock. It never creates an entry.
    pub(in crate::engine::zookeeper) async fn update_lock(
        self: Arc<Self>,
        request: AcquireRequest,
    ) -> Result<Grant> {
        self.delete_expired().await;
        let node = self.nodes.get(request.owner).ok_or_else(not_held)?;
        let _guard = node.request_lock.lock().await;
        update::grant_of(self.acquire_with_entry(&request, &node).await?.ok_or_else(not_held)?)
    }

    /// Creates a new entry, and finds out whether it holds the lock.
    async fn join_queue(self: &Arc<Self>, request: &AcquireRequest, node: &Arc<Node>) -> Result<Answer> {
        let directory = self.options().names.directory(&request.key);
        // No entry exists before `create_entry`, so all earlier errors are definite.
        let reserving = self.sessions.reserve(request.ttl, directory.len() + entry::MAX_NAME_BYTES);
        let session = self.nodes.events.step(request.owner, reserving).await.map_err(Error::surely)?;
        self.nodes.events.step(request.owner, self.sessions.require_acl(&session)).await?;
        // A non-blocking attempt creates no entry if the lock is busy.
        if !request.join && !self.would_admit(&session, &directory, request).await.map_err(Error::surely)? {
            return Ok(busy_without_entry(request));
        }
        let sent = self.now();
        node.update(|state| state.pending_session = Some(session.clone()));
        let mut queue = match self.create_entry(&session, &directory, request, node).await {
            Ok(queue) => queue,
            Err(error) => return Err(self.undo(node, error).await),
        };
        loop {
            let index = match admit(&queue, request, node) {
                Ok(Admission::Waits { index }) => index,
                Ok(Admission::Holds) => return Ok(Answer::Granted(self.record_grant(node, &session, sent))),
                Err(error) => return Err(self.undo(node, error).await),
            };
            if !request.join {
                // If the deletion fails in any way, the entry may remain.
                self.delete_node(node).await.map_err(Error::maybe)?;
                return Ok(busy_without_entry(request));
            }
            self.nodes.postpone_expiry(node, self.now() + handoff_ttl(request.ttl));
            self.nodes.events.send(StoreEvent::StepAnswered(request.owner));
            match self
                .watch_blockers(&session, &directory, node, &queue, index)
                .await
                .map_err(Error::maybe)?
            {
                Some(watches) => return Ok(Answer::Busy(self.busy_reply(node, watches, OnDrop::LeaveQueue))),
                // A blocker was deleted between the read and the watch.
                None => queue = self.read_queue(&session, &directory).await.map_err(Error::maybe)?,
            }
        }
    }

    /// Whether a new entry would hold the lock immediately. Only a negative answer needs a linearizable read, because
    /// an admitted request reads the queue again after it has created its entry.
    async fn would_admit(
        &self,
        session: &Session,
        directory: &str,
        request: &AcquireRequest,
    ) -> Result<bool> {
        let read = Read::Children(directory.to_owned());
        let queue = self.parse_queue(Some(session.read_one(read.clone()).await?));
        if queue.is_ok_and(|queue| queue.admits(request.mode).unwrap_or(false)) {
            return Ok(true);
        }
        self.parse_queue(self.sessions.read_linearizable(session, vec![read]).await?.pop())?
            .admits(request.mode)
    }

    /// Creates the entry and reads its queue, in one round trip.
    async fn create_entry(
        &self,
        session: &Arc<Reservation>,
        directory: &str,
        request: &AcquireRequest,
        node: &Node,
    ) -> Result<Ordered<Entry>> {
        let name = entry::name_before_sequence(request.owner, request.mode, self.options().layout);
        let data = self.entry_data(request, request.ttl, None);
        let create = Write::Create(format!("{directory}/{name}"), data, CreateMode::EphemeralSequential);
        let reads = vec![Read::Children(directory.to_owned())];
        let step = Step { dispatch: Dispatch::Batched, writes: vec![create], reads };
        let (result, token_offset) = tokio::join!(
            biased;
            self.execute_in_directory(session, directory, request.owner, step),
            self.sessions.token_offset(session),
        );
        let mut result = result?;
        let Some(WriteResult::Created(path)) = result.writes.into_iter().next() else {
            return Err(malformed_reply());
        };
        node.confirm(session, path);
        let raw_token = u64::try_from(result.zxid).unwrap_or_default().saturating_add(token_offset?);
        if raw_token >= Token::RAW_END {
            let what = "the ensemble's transaction ids have grown too large for a fencing token";
            return Err(Error::new(ErrorKind::Full, what));
        }
        node.update(|state| state.raw_token = raw_token);
        self.parse_queue(result.reads.pop())
    }

    fn entry_data(&self, request: &AcquireRequest, ttl: Duration, raw_token: Option<u64>) -> Vec<u8> {
        let content =
            Content { host: self.host.clone(), ttl, raw_token, since_ms: None, value: request.value.clone() };
        content.encode(self.options().layout)
    }

    /// Deletes the entry of a failed request, if it is known to exist. If that succeeds, the error becomes definite.
    async fn undo(&self, node: &Node, error: Error) -> Error {
        if node.state().session.is_none() {
            return error;
        }
        match self.delete_node(node).await {
            Ok(_) => error.surely(),
            Err(_) => error.maybe(),
        }
    }

    /// Starts the validity of a new entry that holds the lock.
    fn record_grant(&self, node: &Node, session: &Reservation, sent: Moment) -> Grant {
        let grant = node.update(|state| Grant::new(state.raw_token, state.ttl));
        // The session was chosen for this TTL, and no move can have begun yet.
        node.extend_validity(session, sent, grant.ttl);
        self.nodes.postpone_expiry(node, self.now() + grant.ttl);
        grant
    }

    /// Handles a request of an owner that already has an entry. The entry's value changes, but its position and token
    /// do not. Returns `None` if the entry is gone.
    async fn acquire_with_entry(
        self: &Arc<Self>,
        request: &AcquireRequest,
        node: &Arc<Node>,
    ) -> Result<Option<Answer>> {
        let state = node.state();
        if !self.nodes.is_current(node) {
            return Ok(None);
        }
        let session = match state.session {
            Some(session) if state.raw_token > 0 && !self.nodes.has_expired(node.owner) => session,
            _ => {
                // The entry has expired, or its request failed before the token was known. It would stay as long as
                // its session, and the owner would be granted the lock in its position.
                self.delete_node(node).await.map_err(Error::maybe)?;
                return Ok(None);
            }
        };
        if request.mode != node.mode {
            let what = "ZooKeeper cannot change the mode of a lock that is held";
            let error = Error::new(ErrorKind::Unsupported, what);
            return Err(error.advice("release it, and acquire it in the other mode"));
        }
        if request.value != state.value {
            let data = self.entry_data(request, state.ttl, Some(state.raw_token));
            let write = Write::SetData(state.path.clone(), data);
            match session.write(Dispatch::Batched, vec![write]).await {
                Err(failure) if failure.is(code::NO_NODE) => return Ok(None),
                Err(failure) => return Err(failure.into()),
                Ok(_) => node.update(|state| state.value.clone_from(&request.value)),
            }
        }
        match self.read_status(node).await? {
            Status::Gone => Ok(None),
            Status::Holds => {
                let state = node.state();
                let validity = state.valid_until.since(self.now());
                Ok(Some(Answer::Granted(Grant::found(state.raw_token, validity))))
            }
            Status::Waits(watches) => {
                Ok(Some(Answer::Busy(self.busy_reply(node, watches, OnDrop::StayQueued))))
            }
        }
    }
}

/// What its queue means for a new entry.
enum Admission {
    Holds,
    Waits { index: usize },
}

/// Finds a new entry in its queue, and records whether it holds the lock. Fails if the entry is missing, its mode
/// conflicts, the queue is full, or its session has ended.
fn admit(queue: &Ordered<Entry>, request: &AcquireRequest, node: &Node) -> Result<Admission> {
    let Some(index) = node.update(|state| entry::index_of(queue, &state.path)) else {
        let what = "the lock entry was deleted as soon as it was created";
        return Err(Error::new(ErrorKind::Unavailable, what).inconclusive());
    };
    queue.check_mode(request.mode, Some(index))?;
    match queue.position(Some(index)) {
        Position::Waits(MAX_WAITERS..) => Err(queue_full(MAX_WAITERS)),
        Position::Waits(_) => Ok(Admission::Waits { index }),
        // The position cannot be `Gone`, because the entry has an index.
        Position::Holds | Position::Gone => {
            node.admit()?;
            Ok(Admission::Holds)
        }
    }
}

/// The reply to a non-blocking attempt that found the lock busy, and has left no entry.
fn busy_without_entry(request: &AcquireRequest) -> Answer {
    let ask_within = refresh_interval(request.ttl);
    Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder: None })
}
