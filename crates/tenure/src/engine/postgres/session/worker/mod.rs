//! A worker is the task that owns one server session and everything that the client does in it.
//!
//! This file has the life cycle of the session. The submodules extend [`Worker`] by subject:
//!
//! | Module | Subject |
//! | --- | --- |
//! | [`commands`] | Routing commands, including those that arrive while there is no session |
//! | [`acquires`] | Acquiring locks and joining queues |
//! | [`releases`] | Releasing locks and leaving queues |
//! | [`renewals`] | Renewing locks and refreshing queue entries |
//! | [`timers`] | Expiry, polling, request timeouts and heartbeats |
//! | [`lock_state`] | What the worker knows about one lock |
//!
//! # States of the session
//!
//! | State | Entered when | Behavior | Left when |
//! | --- | --- | --- | --- |
//! | Absent | The session ended or was abandoned | Nothing is held. | A command needs a session. |
//! | Healthy | A session was opened | Requests are pipelined. | See the other states. |
//! | Stalled | A reply is overdue while locks are held | Acquires, renewals and run records fail unsent. | A reply arrives, or no lock remains. |
//! | Retired | A failure left the session's state unknown, or the server was demoted | No lock is acquired or renewed. | No lock remains. |
//!
//! An idle session without locks falls *asleep*: its idle timeout is disabled, and it sends no heartbeats.
//!
//! # Threads and locks
//!
//! The worker is a single task, and it alone accesses its state, so it needs no mutex.
//! Callers and the control session send it [`Command`]s. Callers also watch whether it is stalled.
//!
//! # Invariants
//!
//! - **One taker per lock.** The server lets a session acquire the same advisory lock twice, so the worker itself must
//!   keep this client's owners apart. Only the owner in [`Lock::taker`] sends a statement that may acquire the lock.
//! - **Order.** Statements are written in the order in which the worker decides on them, and the server replies in that
//!   order. While an owner has a pending acquire request, its later requests are deferred.
//! - **No close under a lease.** Closing a session frees all of its locks immediately. The worker therefore keeps a
//!   stalled or retired session open until its last lock has been released or has expired.
//! - **The session outlasts its leases.** The server's idle timeout is raised above a TTL before that TTL is requested.
//!
//! # Cancellation
//!
//! A statement that was written always runs to completion. If the caller of an acquire request is gone when the reply
//! arrives, the worker releases the lock or leaves the queue. After the engine is dropped, the worker continues until
//! it holds no lock. If the runtime drops the worker itself, the session closes and every holder gets a loss hint.

mod acquires;
mod commands;
mod lock_state;
mod releases;
mod renewals;
mod timers;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot, watch};

use self::lock_state::{Held, LockState, Waiter};
use self::renewals::answer_all;
use super::backend::{Session, SessionConnection};
use super::shared::not_opened;
use super::{Shared, reply_overdue};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::base::time::{Moment, refresh_interval};
use crate::contract::{AcquireRequest, Answer, Record, Released, Renewed, StoreEvent};
use crate::engine::postgres::connection::drive;
use crate::engine::postgres::failure::{failure, is_read_only};
use crate::engine_common::sql::errors::unavailable;

pub(super) const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long holders have to stop after the last lease expires, before the client lets others acquire their locks.
const LOSS_DELAY: Duration = Duration::from_millis(100);
/// How long a graceful close waits for the connection to end.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A message to a worker.
pub(super) enum Command {
    /// A request for the given lock ID and owner.
    For(i64, Owner, Request),
    /// The control session was replaced, so all queue entries must be refreshed to refer to its new liveness lock.
    RefreshWaiters,
    /// The engine was dropped. The channel does not close then, because the control session also has a sender.
    Shutdown,
}

/// An operation on behalf of one owner.
pub(super) enum Request {
    Acquire(AcquireRequest, AnswerSender),
    /// An acquire request that only the holder may make.
    Update(AcquireRequest, AnswerSender),
    Release(ReleaseSender),
    Renew(Duration, oneshot::Sender<Renewed>),
    WriteRecord(Record, oneshot::Sender<Result<bool>>),
    /// The server has notified a waiter that it may retry.
    Wake,
    /// Another client has asked for the lock to be released, as a forced release does.
    Revoke,
}

/// The channel for the result of a release, if a caller waits for it. The result is `None` if this worker does not know
/// the owner.
type ReleaseSender = Option<oneshot::Sender<Result<Option<Released>>>>;

type AnswerSender = oneshot::Sender<Result<Answer>>;

/// The renewal of a lock, or the refresh of a queue entry.
pub(super) struct Renewal {
    pub(super) lock: i64,
    pub(super) key: Key,
    pub(super) owner: Owner,
    /// The new TTL of the lock or the queue entry.
    pub(super) ttl: Duration,
    done: oneshot::Sender<Renewed>,
}

/// Processes one reply. An error means that the state of the session is unknown, which retires it.
type Handler = Box<dyn FnOnce(&mut Worker) -> Result<()> + Send>;

pub(super) struct Worker {
    shared: Arc<Shared>,
    commands: mpsc::UnboundedReceiver<Command>,
    locks: HashMap<i64, LockState>,
    /// The next check of each lock, ordered by time.
    timers: BTreeSet<(Moment, i64)>,
    /// `None` while there is no session.
    connection: Option<SessionConnection>,
    in_flight: FuturesUnordered<BoxFuture<'static, Handler>>,
    /// When each request in flight was sent, oldest first. The server replies in this order.
    sent: VecDeque<Moment>,
    last_sent: Moment,
    /// The session's idle timeout on the server. It never decreases.
    idle_timeout: Duration,
    /// Whether the idle timeout is disabled because no lock is held.
    is_asleep: bool,
    /// The renewals that the next turn of the event loop sends as one batch.
    renewals: Vec<Renewal>,
    /// The queue refreshes that the next turn of the event loop sends as one batch.
    refreshes: Vec<Renewal>,
    /// Commands that arrived while there was no session.
    deferred: VecDeque<Command>,
    /// Whether the engine has been dropped.
    is_closing: bool,
    /// Whether the session is stalled. Callers watch this value, and stop waiting for their replies when it becomes
    /// true.
    is_stalled: watch::Sender<bool>,
    /// The failure that retired the session, if any.
    retired: Option<Error>,
}

/// Closes the session and then notifies the holders, if the runtime shuts down while locks are held.
impl Drop for Worker {
    fn drop(&mut self) {
        self.connection = None;
        for held in self.locks.values_mut().filter_map(|entry| entry.held.take()) {
            self.shared.events.send(StoreEvent::LossHint(held.owner));
        }
    }
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        commands: mpsc::UnboundedReceiver<Command>,
        connection: Option<SessionConnection>,
    ) -> Worker {
        Worker {
            last_sent: shared.background.now(),
            shared,
            commands,
            locks: HashMap::new(),
            timers: BTreeSet::new(),
            connection,
            in_flight: FuturesUnordered::new(),
            sent: VecDeque::new(),
            idle_timeout: MIN_IDLE_TIMEOUT,
            is_asleep: false,
            renewals: Vec::new(),
            refreshes: Vec::new(),
            deferred: VecDeque::new(),
            is_closing: false,
            is_stalled: watch::Sender::new(false),
            retired: None,
        }
    }

    pub(super) fn stalls(&self) -> watch::Receiver<bool> {
        self.is_stalled.subscribe()
    }

    fn is_stalled(&self) -> bool {
        *self.is_stalled.borrow()
    }

    fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.send_if_modified(|state| std::mem::replace(state, is_stalled) != is_stalled);
    }

    /// Returns why the session cannot acquire locks or refresh queue entries, if it is retired or stalled.
    fn unusable_reason(&self) -> Option<Error> {
        self.retired.clone().or_else(|| self.is_stalled().then(reply_overdue))
    }

    /// Returns whether a lease may depend on the session.
    fn has_holders(&self) -> bool {
        self.locks.values().any(|entry| entry.held.is_some())
    }

    /// Retires the session after a failure. Returns the error instead if the session cannot prove any lock, as behind a
    /// pooler, so that it is abandoned immediately.
    fn retire(&mut self, error: Error) -> Result<()> {
        if error.kind() == ErrorKind::Unsupported {
            return Err(error);
        }
        if is_read_only(&error) {
            // The control session is connected to the same demoted server.
            self.shared.health_check.notify_one();
        }
        self.retired.get_or_insert(error);
        Ok(())
    }

    /// Serves commands until the engine is dropped, and opens a new session whenever a command needs one.
    pub(super) async fn run(mut self) {
        loop {
            if self.connection.is_some() {
                match self.serve().await {
                    Ok(()) => return self.close().await,
                    Err(error) => self.on_session_lost(&error).await,
                }
            }
            let command = match self.deferred.pop_front() {
                None if self.is_closing => None,
                None => self.commands.recv().await,
                Some(command) => Some(command),
            };
            let Some(command) = command else { return };
            let Some(command) = self.complete_without_session(command) else { continue };
            self.deferred.push_front(command);
            match self.open_session().await {
                Ok(connection) => {
                    self.last_sent = self.now();
                    self.is_asleep = false;
                    self.connection = Some(connection);
                    for command in std::mem::take(&mut self.deferred) {
                        self.execute(command);
                    }
                }
                Err(error) => self.fail_deferred(&error),
            }
        }
    }

    /// Opens a session. The commands that wait for it fail after the request timeout, but the login continues.
    async fn open_session(&mut self) -> Result<SessionConnection> {
        let shared = self.shared.clone();
        let mut login = pin!(SessionConnection::open(&shared, self.idle_timeout));
        loop {
            match shared.with_deadline(self.now() + shared.options.timeout, &mut login).await {
                Some(opened) => return opened,
                None => self.fail_deferred(&not_opened()),
            }
        }
    }

    fn now(&self) -> Moment {
        self.shared.background.now()
    }

    /// Runs the event loop for the current session. Returns `Ok` when the worker can end, and an error when the session
    /// has ended or must be abandoned.
    async fn serve(&mut self) -> Result<()> {
        let background = self.shared.background.clone();
        let mut sleeps_until = self.next_check();
        let mut sleep = pin!(background.sleep_until(sleeps_until));
        loop {
            self.flush_renewals();
            if let Some(error) = self.unusable_reason()
                && (self.is_stalled() || self.in_flight.is_empty())
                && !self.has_holders()
            {
                return Err(error);
            }
            // A lease stays valid for its TTL even without the engine, and requests in flight must run to completion.
            if self.is_closing && self.in_flight.is_empty() && !self.may_hold_locks() {
                return Ok(());
            }
            // Reset the timer only if it would fire too late. Most requests leave it unchanged.
            let next_check = self.next_check();
            if next_check < sleeps_until {
                sleeps_until = next_check;
                sleep.set(background.sleep_until(sleeps_until));
            }
            let connection = self.connection.as_mut().ok_or_else(session_gone)?;
            tokio::select! {
                biased;
                message = connection.messages.next() => {
                    message.ok_or_else(|| unavailable("the server closed the session"))?.map_err(failure)?;
                }
                Some(handler) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    let mut next = Some(handler);
                    while let Some(handler) = next {
                        self.sent.pop_front();
                        self.set_stalled(false);
                        handler(self).or_else(|error| self.retire(error))?;
                        next = self.in_flight.next().now_or_never().flatten();
                    }
                }
                command = self.commands.recv() => {
                    let Some(command) = command else { return Ok(()) };
                    self.execute(command);
                    while let Ok(more) = self.commands.try_recv() {
                        self.execute(more);
                    }
                }
                () = &mut sleep => {
                    self.on_timer()?;
                    sleeps_until = self.next_check();
                    sleep.set(background.sleep_until(sleeps_until));
                }
            }
        }
    }

    /// Cleans up after the session has ended or was abandoned. Its locks are gone, so their holders are notified
    /// immediately.
    async fn on_session_lost(&mut self, error: &Error) {
        let backend = self.connection.take().map(|connection| connection.session.backend);
        while let Some(handler) = self.in_flight.next().await {
            let _ = handler(self);
        }
        self.sent.clear();
        self.set_stalled(false);
        self.retired = None;
        self.timers.clear();
        answer_all(self.renewals.drain(..), |_| Renewed::Lost);
        answer_all(self.refreshes.drain(..), |_| Renewed::Unknown(error.clone()));
        let expiries = self.locks.values().filter_map(|entry| Some(entry.held.as_ref()?.until));
        let terminate_at = expiries.fold(self.now(), Moment::max) + LOSS_DELAY;
        let mut lost = Vec::new();
        self.locks.retain(|_, entry| {
            lost.extend(entry.held.take().map(|held| held.owner));
            entry.taker = None;
            entry.scheduled_check = None;
            !entry.waiting.is_empty()
        });
        let holds = lost.len();
        for owner in lost {
            self.shared.events.send(StoreEvent::LossHint(owner));
        }
        if holds > 0 {
            let error = error.clone();
            // The renewer now asks this worker about each hint, so another task must write the log.
            self.shared.background.spawn(async move {
                tracing::warn!(%error, holds, "a session ended, and its locks are lost");
            });
        }
        self.wake_all();
        if let Some(backend) = backend {
            // The server may not have noticed that the connection is gone, so the control session terminates this
            // session. It waits until the leases would have expired, because their holders may need that long to stop.
            let shared = self.shared.clone();
            self.shared.background.renewals().spawn(async move {
                shared.background.sleep_until(terminate_at).await;
                shared.terminate(backend);
            });
        }
    }

    /// Closes the session gracefully, which frees its locks.
    async fn close(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        drop(connection.session);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, drive(&mut connection.messages, |_| {})).await;
    }

    /// Makes all waiters refresh their queue entries.
    fn wake_all(&mut self) {
        self.locks
            .values_mut()
            .flat_map(|entry| entry.waiting.values_mut())
            .for_each(Waiter::wake_to_refresh);
    }

    /// Returns the state of the lock if `owner` holds it.
    fn hold(&mut self, lock: i64, owner: Owner) -> Option<&mut Held> {
        self.locks.get_mut(&lock)?.held.as_mut().filter(|held| held.owner == owner)
    }

    /// Writes a request immediately. `handler` runs when its reply arrives.
    fn send<A: Future<Output: Send> + Send + 'static>(
        &mut self,
        request: impl FnOnce(Arc<Session>) -> A,
        handler: impl FnOnce(&mut Worker, A::Output) -> Result<()> + Send + 'static,
    ) {
        let Some(connection) = &self.connection else { return };
        let future = request(connection.session.clone());
        let mut future =
            future.map(|reply| Box::new(|worker: &mut Worker| handler(worker, reply)) as Handler).boxed();
        // The first poll writes the request, so polling here keeps requests in the order in which they were decided.
        if let Some(handler) = future.as_mut().now_or_never() {
            future = std::future::ready(handler).boxed();
        }
        self.last_sent = self.now();
        self.sent.push_back(self.last_sent);
        self.in_flight.push(future);
    }
}

/// Returns how long a queue entry lasts without a refresh, for a lock with the TTL `ttl`.
pub(super) fn queue_entry_ttl(ttl: Duration) -> Duration {
    refresh_interval(ttl) * 3
}

/// Returns the error for a request that was not sent because the session is stalled or retired.
fn unusable(cause: &Error) -> Error {
    unavailable(format!("the session cannot be used: {}", cause.what()))
        .advice("try again: the session is replaced when its locks are released or have expired")
}

fn session_gone() -> Error {
    unavailable("the session has ended")
}
