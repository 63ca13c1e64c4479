//! A worker: the task that owns one server session, and all that the client does in it.
//!
//! Several holds share a session. The server lets a session take a lock twice, so the worker tells two owners of one client
//! apart: it sends a statement that may take a lock for one owner at a time, and only if no other has the lock. Requests are
//! written in the order in which the worker decides on them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::task::noop_waker_ref;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::backend::{ClaimReply, How, Session, SessionConnection};
use super::{Shared, unlock_refused};
use crate::engine::batch::Blocker;
use crate::engine::postgres::connection::failure;
use crate::engine::sql::codec::unavailable;
use crate::engine::{Answer, Busy, Claim, Grant, Record, Released, Renewed, Wake, Woken};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Owner;
use crate::time::{Moment, pushed_term, refresh_interval};

/// The head of a queue retries after this long: a client that dies wakes no waiter.
const RECHECK: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_millis(150);
/// By how much a session's idle timeout exceeds the longest term in it.
const MARGIN: Duration = Duration::from_secs(2);
pub(super) const SHORTEST_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long holders get to learn of a loss, before the client does anything that lets others acquire.
const LOSS_DELAY: Duration = Duration::from_millis(100);
/// The timer of a session that is asleep.
const FAR: Duration = Duration::from_secs(3600);
/// How often a claim is retried whose number is not above the minimum.
const RAISES: u8 = 3;

pub(super) enum Command {
    /// A request of an owner that wants or holds this lock.
    For(i64, Owner, Request),
    /// The control session was replaced: all queue entries must be refreshed to name the new one.
    Rewake,
}

/// What is done for an owner.
pub(super) enum Request {
    Claim(Claim, ClaimSender),
    Release(ReleaseSender),
    Renew(Duration, oneshot::Sender<Renewed>),
    /// Stores a record under the key's name in rows.
    Note(String, Record, oneshot::Sender<Result<bool>>),
    /// A waiter may try now.
    Wake,
    /// An operator revokes the hold.
    Revoke,
}

/// Where the result of a release goes, if a caller waits for it. The result is `None` if the owner had nothing here.
type ReleaseSender = Option<oneshot::Sender<Result<Option<Released>>>>;

type ClaimSender = oneshot::Sender<Result<Answer>>;

/// The renewal of a hold.
pub(super) struct Renewal {
    pub(super) lock: i64,
    pub(super) row: String,
    pub(super) owner: Owner,
    pub(super) term: Duration,
    done: oneshot::Sender<Renewed>,
}

/// The refresh of a queue entry.
pub(super) struct Refresh {
    pub(super) lock: i64,
    pub(super) owner: Owner,
    pub(super) linger: Duration,
    done: oneshot::Sender<Renewed>,
}

/// Handles a reply. An error means that the session's locks are unknown.
type Handler = Box<dyn FnOnce(&mut Worker) -> Result<()> + Send>;
type InFlight = Pin<Box<dyn Future<Output = Handler> + Send>>;

/// How serving a session ended.
enum End {
    /// The client is gone.
    Closed,
    /// The session is gone.
    Broken(Error),
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    commands: mpsc::UnboundedReceiver<Command>,
    locks: HashMap<i64, Lock>,
    /// When to check which lock again.
    timers: BTreeSet<(Moment, i64)>,
    connection: Option<SessionConnection>,
    in_flight: FuturesUnordered<InFlight>,
    /// When the requests in flight were sent: the server replies in order.
    sent: VecDeque<Moment>,
    last_sent: Moment,
    idle_timeout: Duration,
    /// Whether the idle timeout is switched off, because nothing is held.
    asleep: bool,
    renewals: Vec<Renewal>,
    refreshes: Vec<Refresh>,
    /// Commands that arrived while there was no session.
    later: VecDeque<Command>,
}

/// A worker that is dropped, because its runtime ends, closes its session.
impl Drop for Worker {
    fn drop(&mut self) {
        self.connection = None;
        for held in self.locks.values_mut().filter_map(|entry| entry.held.take()) {
            self.shared.doubt(held.owner);
        }
    }
}

/// One session after another.
impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        commands: mpsc::UnboundedReceiver<Command>,
        connection: SessionConnection,
    ) -> Worker {
        Worker {
            last_sent: shared.background.now(),
            shared,
            commands,
            locks: HashMap::new(),
            timers: BTreeSet::new(),
            connection: Some(connection),
            in_flight: FuturesUnordered::new(),
            sent: VecDeque::new(),
            idle_timeout: SHORTEST_IDLE_TIMEOUT,
            asleep: false,
            renewals: Vec::new(),
            refreshes: Vec::new(),
            later: VecDeque::new(),
        }
    }

    /// Serves until the client is gone: over one session after another.
    pub(super) async fn run(mut self) {
        loop {
            if self.connection.is_some() {
                match self.serve().await {
                    End::Closed => return self.close().await,
                    End::Broken(error) => self.broken(&error).await,
                }
            }
            let command = match self.later.pop_front() {
                Some(command) => command,
                None => match self.commands.recv().await {
                    Some(command) => command,
                    None => return,
                },
            };
            if let Some(command) = self.without_a_session(command) {
                match SessionConnection::open(&self.shared, self.idle_timeout).await {
                    Ok(connection) => {
                        self.last_sent = self.now();
                        self.asleep = false;
                        self.connection = Some(connection);
                        self.execute(command);
                        for command in std::mem::take(&mut self.later) {
                            self.execute(command);
                        }
                    }
                    Err(error) => self.refuse_all(command, &error),
                }
            }
        }
    }

    fn now(&self) -> Moment {
        self.shared.background.now()
    }

    async fn serve(&mut self) -> End {
        let background = self.shared.background.clone();
        let sleep_until = |moment| {
            let background = background.clone();
            async move { background.sleep_until(moment).await }
        };
        let mut sleeps_until = self.next_check();
        let mut sleep = Box::pin(sleep_until(sleeps_until));
        loop {
            self.flush_renewals();
            // A timer that is early enough is left alone: most requests do not change it.
            let due = self.next_check();
            if due < sleeps_until {
                sleeps_until = due;
                sleep.set(sleep_until(sleeps_until));
            }
            let Some(connection) = self.connection.as_mut() else {
                return End::Broken(unavailable("the session is gone"));
            };
            tokio::select! {
                biased;
                message = connection.messages.next() => match message {
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return End::Broken(failure(&error)),
                    None => return End::Broken(unavailable("the server closed the session")),
                },
                Some(handler) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    let mut next = Some(handler);
                    while let Some(handler) = next {
                        self.sent.pop_front();
                        if let Err(error) = handler(self) {
                            return End::Broken(error);
                        }
                        next = self.in_flight.next().now_or_never().flatten();
                    }
                }
                command = self.commands.recv() => {
                    let Some(command) = command else { return End::Closed };
                    self.execute(command);
                    while let Ok(more) = self.commands.try_recv() {
                        self.execute(more);
                    }
                }
                () = &mut sleep => {
                    if let Err(error) = self.on_timer() {
                        return End::Broken(error);
                    }
                    sleeps_until = self.next_check();
                    sleep.set(sleep_until(sleeps_until));
                }
            }
        }
    }

    /// When something is due: an expiry, a recheck, the timeout of a request, a heartbeat.
    fn next_check(&self) -> Moment {
        let alive = self.last_sent + if self.asleep { FAR } else { self.idle_timeout / 3 };
        let answered = self.sent.front().map(|sent| *sent + self.shared.options.limit);
        let timers = self.timers.first().map(|(at, _)| *at);
        [answered, timers].into_iter().flatten().fold(alive, Moment::min)
    }

    fn on_timer(&mut self) -> Result<()> {
        let now = self.now();
        if self.sent.front().is_some_and(|sent| *sent + self.shared.options.limit <= now) {
            return Err(unavailable("the session did not answer in time and was given up"));
        }
        while let Some(&(at, lock)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, lock));
            self.check(lock, now);
        }
        if !self.asleep && self.last_sent + self.idle_timeout / 3 <= now {
            self.heartbeat();
        }
        Ok(())
    }

    /// Sends a heartbeat; or, if nothing is held, switches the idle timeout off.
    fn heartbeat(&mut self) {
        if self.locks.values().any(|entry| entry.taker.is_some()) {
            return self.send_renewal(Vec::new(), false);
        }
        self.asleep = true;
        self.send(|session| async move { session.sleep().await }, |_, answer| answer);
    }

    /// Releases a hold that has expired, lets the head of the queue retry, and schedules the next check.
    fn check(&mut self, lock: i64, now: Moment) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        entry.planned = None;
        if let Some(held) = &entry.held
            && held.until <= now
        {
            let owner = held.owner;
            self.release_hold(lock, owner, None);
        }
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        if let Some(owner) = entry.due(now) {
            self.try_again(lock, owner);
        }
        self.plan(lock);
    }

    /// Schedules the next check of a lock, or forgets the lock if it is unused.
    fn plan(&mut self, lock: i64) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let (planned, next) = (entry.planned, entry.next_check());
        if entry.is_empty() {
            self.locks.remove(&lock);
        } else if planned.is_some_and(|planned| next.is_none_or(|next| planned <= next)) {
            // The scheduled check is early enough, and schedules the next one.
            return;
        } else {
            entry.planned = next;
            self.timers.extend(next.map(|next| (next, lock)));
        }
        if let Some(planned) = planned {
            self.timers.remove(&(planned, lock));
        }
    }

    /// The session is gone, and so are its locks: their holders are notified at once.
    async fn broken(&mut self, error: &Error) {
        let backend = self.connection.take().map(|connection| connection.session.backend);
        while let Some(handler) = self.in_flight.next().await {
            let _ = handler(self);
        }
        self.sent.clear();
        self.timers.clear();
        for one in std::mem::take(&mut self.renewals) {
            let _ = one.done.send(Renewed::Lost);
        }
        for one in std::mem::take(&mut self.refreshes) {
            let _ = one.done.send(Renewed::Unknown(error.clone()));
        }
        let mut lost = Vec::new();
        self.locks.retain(|_, entry| {
            lost.extend(entry.held.take().map(|held| held.owner));
            (entry.taker, entry.planned) = (None, None);
            !entry.waiting.is_empty()
        });
        if !lost.is_empty() {
            tracing::warn!(%error, holds = lost.len(), "a session ended, and what it held is lost");
        }
        for owner in lost {
            self.shared.doubt(owner);
        }
        self.wake_all();
        if let Some(backend) = backend {
            // The server may not have noticed. The control session terminates this one, once the holders know of their loss.
            let (shared, background) = (self.shared.clone(), self.shared.background.clone());
            background.renewals().spawn(async move {
                let until = shared.background.now() + LOSS_DELAY;
                shared.background.sleep_until(until).await;
                shared.end(backend);
            });
        }
    }

    /// Closes the session gracefully, which frees its locks.
    async fn close(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        drop(connection.session);
        let until_closed = async { while let Some(Ok(_)) = connection.messages.next().await {} };
        let _ = tokio::time::timeout(Duration::from_millis(100), until_closed).await;
    }
}

/// Commands.
impl Worker {
    fn execute(&mut self, command: Command) {
        match command {
            command if self.connection.is_none() => self.later.push_back(command),
            Command::Rewake => self.wake_all(),
            Command::For(lock, owner, request) => self.handle(lock, owner, request),
        }
    }

    fn handle(&mut self, lock: i64, owner: Owner, request: Request) {
        // One request per owner at a time: its result decides about the next.
        if let Some(pending) = self.locks.get_mut(&lock).and_then(|entry| entry.claims.get_mut(&owner)) {
            pending.then.push_back(request);
            return;
        }
        match request {
            Request::Claim(claim, done) => self.claim(lock, claim, done),
            Request::Release(done) => self.release(lock, owner, done),
            Request::Renew(term, done) => self.renew(lock, owner, term, done),
            Request::Note(row, record, done) => self.note(lock, owner, row, record, done),
            Request::Wake => self.try_again(lock, owner),
            Request::Revoke => {
                self.release(lock, owner, None);
                self.shared.doubt(owner);
            }
        }
        self.plan(lock);
    }

    /// Completes a command that needs no session, because nothing is held without one. Returns any other.
    fn without_a_session(&mut self, command: Command) -> Option<Command> {
        let Command::For(lock, owner, request) = command else {
            self.wake_all();
            return None;
        };
        let waits = self.locks.get(&lock).is_some_and(|entry| entry.waiting.contains_key(&owner));
        match request {
            Request::Release(done) if !waits => drop(done.map(|done| done.send(Ok(None)))),
            Request::Renew(_, done) if !waits => drop(done.send(Renewed::Lost)),
            Request::Note(_, _, done) => drop(done.send(Ok(false))),
            Request::Wake | Request::Revoke => {}
            request => return Some(Command::For(lock, owner, request)),
        }
        None
    }

    /// No session can be opened: fails all queued commands.
    fn refuse_all(&mut self, first: Command, error: &Error) {
        let mut command = Some(first);
        while let Some(one) = command {
            match self.without_a_session(one) {
                Some(Command::For(_, _, Request::Claim(_, done))) => drop(done.send(Err(error.clone()))),
                Some(Command::For(_, _, Request::Release(Some(done)))) => drop(done.send(Err(error.clone()))),
                Some(Command::For(_, _, Request::Renew(_, done))) => {
                    drop(done.send(Renewed::Unknown(error.clone())));
                }
                _ => {}
            }
            command = self.later.pop_front().or_else(|| self.commands.try_recv().ok());
        }
    }

    /// Makes all waiters refresh their queue entries.
    fn wake_all(&mut self) {
        for waiter in self.locks.values_mut().flat_map(|entry| entry.waiting.values_mut()) {
            if let Some(wake) = waiter.wake.take() {
                let _ = wake.send(Woken::Ask);
            }
        }
    }

    /// Writes a request now; `handler` gets its reply.
    fn send<A: Future<Output: Send> + Send + 'static>(
        &mut self,
        request: impl FnOnce(Arc<Session>) -> A,
        handler: impl FnOnce(&mut Worker, A::Output) -> Result<()> + Send + 'static,
    ) {
        let Some(connection) = &self.connection else { return };
        let future = request(connection.session.clone());
        let mut future: InFlight = Box::pin(async move {
            let answer = future.await;
            Box::new(move |worker: &mut Worker| handler(worker, answer)) as Handler
        });
        // Polled once, so that requests are written in the order in which they were decided on.
        let future: InFlight = match future.as_mut().poll(&mut Context::from_waker(noop_waker_ref())) {
            Poll::Ready(handler) => Box::pin(std::future::ready(handler)),
            Poll::Pending => future,
        };
        self.last_sent = self.now();
        self.sent.push_back(self.last_sent);
        self.in_flight.push(future);
    }
}

/// Claims.
impl Worker {
    fn claim(&mut self, lock: i64, claim: Claim, done: ClaimSender) {
        let owner = claim.owner;
        if !self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            let (how, term) = (if claim.join { How::Join } else { How::Try }, claim.term);
            return self.send_claim(lock, PendingClaim::new(claim, how, term, Some(done)));
        }
        let again = move |session: Arc<Session>| async move { session.again(lock, owner, claim.value).await };
        self.send(again, move |worker, answer| {
            let held = worker.locks.get(&lock).and_then(|entry| entry.held.as_ref());
            let until = held.filter(|held| held.owner == owner).map(|held| held.until);
            let answer = match (answer, until) {
                (Ok(Some(raw)), Some(until)) => grant(raw, until.since(worker.now()), false),
                (Ok(_), _) => Err(unavailable("the hold ended meanwhile").maybe()),
                (Err(error), _) => Err(error),
            };
            let _ = done.send(answer.map(Answer::Granted));
            Ok(())
        });
    }

    /// Retries the claim of a waiter, if the owner is one.
    fn try_again(&mut self, lock: i64, owner: Owner) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        if entry.claims.contains_key(&owner) {
            return;
        }
        let Some(waiter) = entry.waiting.get(&owner) else { return };
        let claim = waiter.claim.clone();
        entry.no_recheck(owner);
        let term = pushed_term(claim.term);
        self.send_claim(lock, PendingClaim::new(claim, How::Again, term, None));
    }

    fn send_claim(&mut self, lock: i64, mut pending: PendingClaim) {
        self.extend_idle_timeout(pending.claim.term);
        if self.connection.is_none() {
            pending.answer(Err(unavailable("the session is gone")));
            return;
        }
        let entry = self.locks.entry(lock).or_default();
        let owner = pending.claim.owner;
        pending.takes = entry.taker.is_none();
        if pending.takes {
            entry.taker = Some(owner);
        }
        let (claim, how, takes, term) = (pending.claim.clone(), pending.how, pending.takes, pending.term);
        pending.sent = self.shared.background.now();
        entry.claims.insert(owner, pending);
        let claim =
            move |session: Arc<Session>| async move { session.claim(lock, claim, how, takes, term).await };
        self.send(claim, move |worker, answer| worker.on_claim_reply(lock, owner, answer));
    }

    /// Raises the session's idle timeout before a hold of a long term is requested.
    fn extend_idle_timeout(&mut self, term: Duration) {
        if term + MARGIN <= self.idle_timeout && !self.asleep {
            return;
        }
        self.idle_timeout = self.idle_timeout.max(term + MARGIN);
        self.asleep = false;
        let idle_timeout = self.idle_timeout;
        self.send(move |session| async move { session.idle_timeout(idle_timeout).await }, |_, answer| answer);
    }

    fn on_claim_reply(&mut self, lock: i64, owner: Owner, answer: Result<ClaimReply>) -> Result<()> {
        let Some(pending) = self.locks.get_mut(&lock).and_then(|entry| entry.claims.get_mut(&owner)) else {
            return Ok(());
        };
        match answer {
            Ok(ClaimReply::Granted { raw }) => self.granted(lock, owner, raw),
            Ok(ClaimReply::Busy(blocker)) => self.busy(lock, owner, blocker),
            Ok(ClaimReply::Full) => {
                self.refuse(lock, owner, &Error::new(ErrorKind::Full, "the queue of this key is full"));
            }
            Ok(ClaimReply::Gone) => self.queue_entry_gone(lock, owner),
            Ok(ClaimReply::Low) if pending.raises < RAISES => {
                pending.raises += 1;
                let raise = |session: Arc<Session>| async move { session.raise().await };
                self.send(raise, move |worker, answer| {
                    match answer {
                        Ok(()) => worker.resend_claim(lock, owner, None),
                        Err(error) => worker.refuse(lock, owner, &error),
                    }
                    Ok(())
                });
            }
            Ok(ClaimReply::Low) => self.refuse(lock, owner, &numbers_went_back()),
            Err(error) => return self.failed(lock, owner, error),
        }
        Ok(())
    }

    /// A claim that failed may have taken the lock, so the lock is released before any other request for it.
    fn failed(&mut self, lock: i64, owner: Owner, error: Error) -> Result<()> {
        let pending = self.locks.get(&lock).and_then(|entry| entry.claims.get(&owner));
        let taken =
            pending.filter(|pending| pending.takes).map(|pending| self.shared.names.row(&pending.claim.key));
        if error.kind() == ErrorKind::Unsupported {
            self.refuse(lock, owner, &error);
            return Err(error);
        }
        match (&self.connection, taken) {
            (Some(_), Some(row)) => {
                let settle =
                    move |session: Arc<Session>| async move { session.release(lock, row, owner, true).await };
                self.send(settle, move |worker, answer| {
                    worker.refuse(lock, owner, &error);
                    answer.map(drop)
                });
            }
            (Some(_), None) => self.refuse(lock, owner, &error),
            (None, _) => self.refuse(lock, owner, &error.maybe()),
        }
        Ok(())
    }

    fn refuse(&mut self, lock: i64, owner: Owner, error: &Error) {
        self.finish_claim(lock, owner, |pending| pending.answer(Err(error.clone())));
    }

    /// Ends a claim, and executes the requests that arrived for its owner meanwhile.
    fn finish_claim<T>(&mut self, lock: i64, owner: Owner, end: impl FnOnce(PendingClaim) -> T) -> Option<T> {
        let entry = self.locks.get_mut(&lock)?;
        let mut pending = entry.claims.remove(&owner)?;
        if pending.takes && !entry.is_held_by(owner) {
            entry.taker = None;
        }
        let then = std::mem::take(&mut pending.then);
        let ended = end(pending);
        for request in then {
            self.execute(Command::For(lock, owner, request));
        }
        self.plan(lock);
        Some(ended)
    }

    fn granted(&mut self, lock: i64, owner: Owner, raw: i64) {
        let now = self.now();
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(pending) = entry.claims.get(&owner) else { return };
        let term = pending.term;
        let row = self.shared.names.row(&pending.claim.key);
        entry.held = Some(Held { owner, row, until: now + term });
        let wake = entry.waiting.remove(&owner).and_then(|waiter| waiter.wake);
        let undelivered = self.finish_claim(lock, owner, |pending| {
            let wanted_back = pending.is_unwanted();
            let delivered = match pending.reply {
                Some(done) => done.send(grant(raw, term, true).map(Answer::Granted)).is_ok(),
                None => wake.is_none_or(|wake| {
                    grant(raw, term, false).is_ok_and(|grant| wake.send(Woken::Granted(grant)).is_ok())
                }),
            };
            !delivered && !wanted_back
        });
        if undelivered == Some(true) && self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            self.release_hold(lock, owner, None);
            self.plan(lock);
        }
    }

    fn busy(&mut self, lock: i64, owner: Owner, blocker: Blocker) {
        let recheck = self.shared.background.jitter(RECHECK);
        let now = self.now();
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(pending) = entry.claims.get(&owner) else { return };
        if pending.how == How::Try {
            self.finish_claim(lock, owner, |pending| pending.answer(Ok(Answer::Busy(busy_outside(blocker)))));
            return;
        }
        let (joined, is_unwanted) = (pending.how == How::Join, pending.is_unwanted());
        if joined || !entry.waiting.contains_key(&owner) {
            let (over_at, claim) = (pending.sent + linger(pending.claim.term), pending.claim.clone());
            entry.wait(&claim, over_at);
        }
        match blocker.ahead {
            Some(0) => entry.recheck(now + recheck, owner),
            _ => entry.no_recheck(owner),
        }
        // The entry is queued now, and any later release sees it. An earlier release did not, so the claim is tried once more.
        if joined && !is_unwanted {
            return self.resend_claim(lock, owner, Some(How::Again));
        }
        self.reply_queued(lock, owner, blocker);
    }

    fn resend_claim(&mut self, lock: i64, owner: Owner, how: Option<How>) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(pending) = entry.claims.remove(&owner) else { return };
        if pending.takes {
            entry.taker = None;
        }
        self.send_claim(lock, PendingClaim { how: how.unwrap_or(pending.how), ..pending });
    }

    /// Tells the caller that it is queued.
    fn reply_queued(&mut self, lock: i64, owner: Owner, blocker: Blocker) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(waiter) = entry.waiting.get_mut(&owner) else { return };
        let wake = match entry.claims.get(&owner).map(|pending| &pending.reply) {
            Some(Some(_)) => waiter.new_wake(),
            _ => Wake::never(),
        };
        let busy = waiter.busy(blocker, wake);
        let deserted = self.finish_claim(lock, owner, |pending| {
            let unwanted = pending.is_unwanted();
            !pending.answer(Ok(Answer::Busy(busy))) && !unwanted
        });
        if deserted == Some(true) {
            self.release(lock, owner, None);
            self.plan(lock);
        }
    }

    /// The queue entry has expired, or the client was taken for dead.
    fn queue_entry_gone(&mut self, lock: i64, owner: Owner) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let wake = entry.waiting.remove(&owner).and_then(|waiter| waiter.wake);
        if let Some(wake) = wake {
            let _ = wake.send(Woken::Ask);
        }
        self.finish_claim(lock, owner, |pending| {
            let wake = Wake::new(std::future::ready(Woken::Ask));
            pending.answer(Ok(Answer::Busy(Busy {
                ahead: None,
                wake,
                ask_within: RECHECK.start,
                holder: None,
            })))
        });
    }
}

/// Releases.
impl Worker {
    fn release(&mut self, lock: i64, owner: Owner, done: ReleaseSender) {
        let (mut held, mut waited) = (false, None);
        if let Some(entry) = self.locks.get_mut(&lock) {
            held = entry.is_held_by(owner);
            waited = entry.waiting.remove(&owner);
        }
        if held {
            self.release_hold(lock, owner, done);
        } else if let Some(waiter) = waited {
            let row = self.shared.names.row(&waiter.claim.key);
            self.send_release(lock, row, owner, false, done);
        } else if let Some(done) = done {
            let _ = done.send(Ok(None));
        }
    }

    fn release_hold(&mut self, lock: i64, owner: Owner, done: ReleaseSender) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(held) = entry.held.take() else { return };
        // From here on another owner may claim: its request is written after this one.
        entry.taker = None;
        self.send_release(lock, held.row, owner, true, done);
    }

    fn send_release(&mut self, lock: i64, row: String, owner: Owner, held: bool, done: ReleaseSender) {
        let release =
            move |session: Arc<Session>| async move { session.release(lock, row, owner, held).await };
        self.send(release, move |_, answer| {
            let failed = answer.as_ref().err().filter(|_| held).cloned();
            if held && matches!(answer, Ok(false)) {
                unlock_refused();
            }
            if let Some(done) = done {
                let outcome = |was| Some(if was { Released::Released } else { Released::WasLost });
                let _ = done.send(answer.map(outcome).map_err(Error::maybe));
            }
            // After a failure the session may still hold the lock.
            failed.map_or(Ok(()), Err)
        });
    }
}

/// Renewals and notes.
impl Worker {
    fn renew(&mut self, lock: i64, owner: Owner, term: Duration, done: oneshot::Sender<Renewed>) {
        match self.locks.get(&lock) {
            Some(Lock { held: Some(held), .. }) if held.owner == owner => {
                let row = held.row.clone();
                self.renewals.push(Renewal { lock, row, owner, term, done });
            }
            Some(entry) if entry.waiting.contains_key(&owner) => {
                self.refreshes.push(Refresh { lock, owner, linger: Duration::ZERO, done });
            }
            _ => drop(done.send(Renewed::Lost)),
        }
    }

    /// Sends the pending renewals as one batch, and the refreshes as another.
    fn flush_renewals(&mut self) {
        if !self.renewals.is_empty() {
            let those = std::mem::take(&mut self.renewals);
            self.send_renewal(those, true);
        }
        if !self.refreshes.is_empty() {
            let those = std::mem::take(&mut self.refreshes);
            self.send_refresh(those);
        }
    }

    /// `noted`: the new expiry is written for other clients, which needs space in the database. Proving the hold does not.
    fn send_renewal(&mut self, those: Vec<Renewal>, noted: bool) {
        let longest = those.iter().map(|one| one.term).max().unwrap_or_default();
        self.extend_idle_timeout(longest);
        let renew = move |session: Arc<Session>| async move {
            let answer = session.renew(if noted { &those[..] } else { &[] }).await;
            (those, answer)
        };
        self.send(renew, move |worker, (those, answer)| {
            if noted && answer.is_err() && worker.connection.is_some() {
                worker.send_renewal(those, false);
            } else {
                worker.renewed(those, &answer);
            }
            Ok(())
        });
    }

    fn renewed(&mut self, those: Vec<Renewal>, answer: &Result<()>) {
        let now = self.now();
        for one in those {
            let held = self.locks.get_mut(&one.lock).and_then(|entry| entry.held.as_mut());
            let outcome = match (answer, held.filter(|held| held.owner == one.owner)) {
                (Ok(()), Some(held)) => {
                    held.until = held.until.max(now + one.term);
                    Renewed::Kept(held.until.since(now))
                }
                (Ok(()), None) => Renewed::Lost,
                (Err(error), _) => Renewed::Unknown(error.clone()),
            };
            let _ = one.done.send(outcome);
        }
    }

    /// Refreshes queue entries in one call: a client may have thousands. Only the head of a queue checks whether the key is free.
    fn send_refresh(&mut self, those: Vec<Refresh>) {
        let (mut sent, now) = (Vec::with_capacity(those.len()), self.now());
        for mut one in those {
            let waiter = self.locks.get_mut(&one.lock).and_then(|entry| entry.waiting.get_mut(&one.owner));
            let Some(waiter) = waiter else {
                // The waiter has just left the queue, or acquired the key.
                self.finish_refresh(one, None);
                continue;
            };
            one.linger = linger(waiter.claim.term);
            // Keep the entry until the reply says otherwise: the server may have refreshed it.
            waiter.over_at = waiter.over_at.max(now + one.linger);
            sent.push(one);
        }
        if sent.is_empty() {
            return;
        }
        let refresh = |session: Arc<Session>| async move { (session.refresh(&sent).await, sent) };
        self.send(refresh, |worker, (answer, those)| {
            match answer {
                Ok(blockers) => {
                    for (one, blocker) in those.into_iter().zip(blockers) {
                        let lock = one.lock;
                        worker.finish_refresh(one, blocker);
                        worker.plan(lock);
                    }
                }
                Err(error) => {
                    for one in those {
                        let _ = one.done.send(Renewed::Unknown(error.clone()));
                    }
                }
            }
            Ok(())
        });
    }

    /// Replies with the current state: the owner may have acquired the key since the refresh was sent.
    fn finish_refresh(&mut self, one: Refresh, blocker: Option<Blocker>) {
        let Refresh { lock, owner, done, .. } = one;
        let now = self.now();
        let outcome = match self.locks.get_mut(&lock) {
            None => Renewed::Lost,
            Some(entry) => match (entry.held.as_ref(), entry.waiting.get_mut(&owner), blocker) {
                (Some(held), ..) if held.owner == owner => Renewed::Kept(held.until.since(now)),
                (_, Some(waiter), Some(blocker)) => {
                    // The wake of the first reply stays in force.
                    let has_wake = waiter.wake.as_ref().is_some_and(|wake| !wake.is_closed());
                    let wake = if has_wake { Wake::never() } else { waiter.new_wake() };
                    let (is_head, busy) = (blocker.ahead == Some(0), waiter.busy(blocker, wake));
                    if is_head && !entry.rechecks(owner) && !entry.claims.contains_key(&owner) {
                        // The waiter has become the head: those ahead of it may have gone without a notification.
                        entry.recheck(now, owner);
                    }
                    Renewed::Waiting(busy)
                }
                (_, waiter, _) => {
                    let wake = waiter.and_then(|waiter| waiter.wake.take());
                    wake.map(|wake| wake.send(Woken::Ask));
                    entry.waiting.remove(&owner);
                    Renewed::Lost
                }
            },
        };
        let _ = done.send(outcome);
    }

    fn note(
        &mut self,
        lock: i64,
        owner: Owner,
        row: String,
        record: Record,
        done: oneshot::Sender<Result<bool>>,
    ) {
        if !self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            return drop(done.send(Ok(false)));
        }
        let note = move |session: Arc<Session>| async move { session.note(lock, owner, row, record.0).await };
        self.send(note, move |_, answer| {
            let _ = done.send(answer);
            Ok(())
        });
    }
}

/// What a worker knows of one lock: this client's holder, claims and waiters.
#[derive(Default)]
struct Lock {
    /// The owner that holds the lock, or for which a statement is in flight that may take it.
    taker: Option<Owner>,
    held: Option<Held>,
    /// Claims in flight: at most one per owner.
    claims: HashMap<Owner, PendingClaim>,
    waiting: HashMap<Owner, Waiter>,
    /// No queue entry expires before this. There may be thousands, so they are not scanned earlier.
    first_over: Option<Moment>,
    /// The head of the queue, and when it retries without a notification.
    recheck: Option<(Moment, Owner)>,
    /// When the worker checks the lock again.
    planned: Option<Moment>,
}

/// A hold of this client.
#[derive(Debug)]
struct Held {
    owner: Owner,
    /// The key's name in rows.
    row: String,
    /// When the hold is released, unless it is renewed.
    until: Moment,
}

/// A claim in flight.
struct PendingClaim {
    claim: Claim,
    how: How,
    term: Duration,
    takes: bool,
    sent: Moment,
    raises: u8,
    /// `None`: a waiter retries, and gets the result through its wake.
    reply: Option<ClaimSender>,
    /// Requests that arrived for this owner meanwhile.
    then: VecDeque<Request>,
}

/// A queue entry of this client.
struct Waiter {
    claim: Claim,
    wake: Option<oneshot::Sender<Woken>>,
    /// When the entry expires unless it is refreshed.
    over_at: Moment,
}

impl Lock {
    fn is_held_by(&self, owner: Owner) -> bool {
        self.held.as_ref().is_some_and(|held| held.owner == owner)
    }

    fn is_empty(&self) -> bool {
        self.taker.is_none() && self.claims.is_empty() && self.waiting.is_empty()
    }

    /// Records a queue entry that lasts until `over_at` unless it is refreshed.
    fn wait(&mut self, claim: &Claim, over_at: Moment) {
        self.first_over = Some(self.first_over.map_or(over_at, |first| first.min(over_at)));
        let new = || Waiter { claim: claim.clone(), wake: None, over_at };
        self.waiting.entry(claim.owner).or_insert_with(new).over_at = over_at;
    }

    /// The head of the queue retries at this time, unless it is notified earlier.
    fn recheck(&mut self, at: Moment, owner: Owner) {
        self.recheck = Some((at, owner));
    }

    fn rechecks(&self, owner: Owner) -> bool {
        self.recheck.is_some_and(|(_, whose)| whose == owner)
    }

    /// The owner retries now, or is not the head.
    fn no_recheck(&mut self, owner: Owner) {
        self.recheck = self.recheck.filter(|(_, whose)| *whose != owner);
    }

    /// The waiter that has to retry now. Forgets expired queue entries.
    fn due(&mut self, now: Moment) -> Option<Owner> {
        if self.first_over.is_some_and(|first| first <= now) {
            self.waiting.retain(|_, waiter| waiter.over_at > now);
            self.first_over = self.waiting.values().map(|waiter| waiter.over_at).min();
        }
        if self.taker.is_some() {
            // This client holds the lock, or soon may: a retry is useless.
            return None;
        }
        self.recheck.take_if(|(at, _)| *at <= now).map(|(_, owner)| owner)
    }

    fn next_check(&self) -> Option<Moment> {
        let end = self.held.as_ref().map(|held| held.until);
        let recheck = self.recheck.filter(|_| self.taker.is_none()).map(|(at, _)| at);
        [end, recheck, self.first_over].into_iter().flatten().min()
    }
}

impl Waiter {
    /// Replaces the wake.
    fn new_wake(&mut self) -> Wake {
        let (sender, receiver) = oneshot::channel();
        self.wake = Some(sender);
        Wake::new(async move {
            match receiver.await {
                Ok(woken) => woken,
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn busy(&self, blocker: Blocker, wake: Wake) -> Busy {
        let ask_within = refresh_interval(self.claim.term);
        Busy { ahead: Some(blocker.ahead.unwrap_or_default()), wake, ask_within, holder: blocker.holder }
    }
}

impl PendingClaim {
    fn new(claim: Claim, how: How, term: Duration, reply: Option<ClaimSender>) -> PendingClaim {
        let sent = Moment::default();
        PendingClaim { claim, how, term, takes: false, sent, raises: 0, reply, then: VecDeque::new() }
    }

    /// False if the caller has gone.
    fn answer(self, answer: Result<Answer>) -> bool {
        self.reply.is_none_or(|done| done.send(answer).is_ok())
    }

    /// Whether a release arrived while the claim was in flight.
    fn is_unwanted(&self) -> bool {
        self.then.iter().any(|request| matches!(request, Request::Release(_) | Request::Revoke))
    }
}

/// How long a queue entry lasts without a refresh.
pub(super) fn linger(term: Duration) -> Duration {
    refresh_interval(term) * 3
}

fn busy_outside(blocker: Blocker) -> Busy {
    let ask_within = blocker.ends_in.map_or(RECHECK.end, |left| left.clamp(RECHECK.start, RECHECK.end * 2));
    Busy { ahead: None, wake: Wake::never(), ask_within, holder: blocker.holder }
}

fn grant(raw: i64, term: Duration, made: bool) -> Result<Grant> {
    let raw = u64::try_from(raw).map_err(|_| Error::new(ErrorKind::Internal, "a negative number"))?;
    Ok(Grant { raw, term, made })
}

fn numbers_went_back() -> Error {
    Error::new(ErrorKind::Internal, "the numbers of this database went back under an open connection")
        .advice("was a backup restored? see the page on postgres about tokens")
}
