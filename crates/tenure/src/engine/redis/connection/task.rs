//! The task behind a connection. It reads replies and pub/sub messages, writes what callers leave to it, enforces
//! timeouts, and replaces broken sockets.
//!
//! # States
//!
//! | State | Method | Next state |
//! | --- | --- | --- |
//! | idle, without a socket | [`Task::until_needed`] | connecting, once a request is queued or a waiter exists |
//! | connecting | [`Task::reconnect`] | serving; after a failure, idle following an exponential backoff |
//! | serving | [`Task::serve`] | idle, once the socket breaks or is abandoned |
//!
//! The task exits when the connection is closed and no request is pending. A socket is abandoned when a reply is
//! overdue, the server sends invalid data, the server was replaced or demoted, or the [`ConnectionGroup`] moves to
//! another server.
//!
//! # Invariants
//!
//! - The task registers its waker before it inspects the pipeline, and a caller that leaves it work wakes it
//!   afterwards, so no wakeup is lost.
//! - While `timer_running` is set, the task checks timeouts without being woken. A caller that finds it unset wakes
//!   the task.
//! - Replies and pub/sub messages are processed in the order in which the server sent them.
//! - The task drops the [`Reader`] before it fails the requests of a broken socket. That shuts the socket down for
//!   callers that write directly, so none of them can write a request after its failure was reported.
//! - After a reconnect, every waiter is told to ask the server, because its wakeup may have been lost.
//!
//! # Cancellation
//!
//! The task is cancelled only when its runtime shuts down. Dropping [`Task`] closes the pipeline and fails all
//! pending requests.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

use super::pipeline::Timeouts;
use super::request::{Completion, Request, notify};
use super::shared::{Shared, WriteScope};
use super::socket::Reader;
use super::{Connection, ConnectionGroup, LOG_TARGET, Subscriber};
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result};
use crate::contract::StoreEvent;
use crate::engine::redis::handshake::{Established, establish};
use crate::engine::redis::identity::{Check, Identity};
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::Value;
use crate::engine::redis::server_error::is_demoted;

/// The bounds of the exponential backoff between attempts to connect.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(10);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long a socket may be idle while a waiter depends on it, before the task checks it with `PING`.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(1);

/// Why [`Task::poll_socket`] stopped.
#[derive(PartialEq, Eq)]
enum Progress {
    /// The task should yield, so that callers can fill the next batch.
    GatherBatch,
    /// The connection is closed, and no request is pending.
    Finished,
}

/// The result of waiting until a socket is needed.
enum Demand {
    /// A socket was needed already.
    Immediate,
    /// A socket is needed after an idle period.
    AfterIdle,
    /// The connection is closed.
    Closed,
}

/// The state of a connection's task.
pub(super) struct Task {
    shared: Arc<Shared>,
    group: Arc<ConnectionGroup>,
    options: Arc<Options>,
    subscriber: Option<Subscriber>,
    /// It becomes `All` once the ready callers have had a chance to add their requests to the batch.
    write_scope: WriteScope,
    /// Whether the last read completed at most one request and left none pending. The next caller then writes its own
    /// request, so there is no batch to gather.
    was_alone: bool,
    /// Replies that are parsed but not yet matched to requests.
    replies: Vec<Value>,
    /// A reusable buffer for results that are sent after the pipeline is unlocked.
    completions: Vec<Completion>,
    last_read: Instant,
    tick: Pin<Box<Sleep>>,
    /// Why the last socket broke, or the last attempt to connect failed.
    last_error: Option<Error>,
}

impl Task {
    /// Creates the state. The connection's runtime must be entered, because this creates a timer.
    pub(super) fn new(connection: &Connection) -> Task {
        Task {
            shared: connection.shared.clone(),
            group: connection.group.clone(),
            options: connection.options.clone(),
            subscriber: connection.subscriber.clone(),
            write_scope: WriteScope::Buffered,
            was_alone: false,
            replies: Vec::new(),
            completions: Vec::new(),
            last_read: Instant::now(),
            tick: Box::pin(tokio::time::sleep(Duration::ZERO)),
            last_error: None,
        }
    }

    /// Runs until the connection is closed and no request is pending.
    pub(super) async fn run(mut self, mut next: Option<Reader>) {
        loop {
            if next.is_none() {
                next = self.reconnect().await.map(|established| self.install(established));
            }
            let Some(reader) = next.take() else { return };
            let Err(error) = self.serve(reader).await else { return };
            let cause = error.clone();
            log_off_renewal_thread(move || {
                tracing::debug!(target: LOG_TARGET, error = %cause, "lost a connection to Redis");
            });
            let failed = self.shared.lock().socket_broke(&error);
            notify(failed);
            if suggests_change_of_server(&error) {
                self.group.events.send(StoreEvent::LocksMayBeLost);
            }
            self.last_error = Some(error);
        }
    }

    /// Makes a new socket the connection's current one, and returns its read half.
    pub(super) fn install(&mut self, established: Established) -> Reader {
        let Established { reader, writer, minimum, server, repl_id, start, eviction, early_pushes } =
            established;
        if let Some(start) = start {
            self.group.restart_wait.record(start, &self.options);
        }
        self.group.eviction_check.record(eviction);
        self.shared.minimum.fetch_max(minimum, Ordering::AcqRel);
        self.last_error = None;
        self.last_read = Instant::now();
        for push in early_pushes {
            self.deliver(push);
        }
        self.group.install(&self.shared, writer, server, repl_id);
        let _ = self.shared.has_tried_to_connect.set(());
        self.shared.socket_installed.notify_waiters();
        reader
    }

    /// Serves one socket. Returns `Ok` when the connection is finished, and an error when the socket breaks.
    async fn serve(&mut self, mut reader: Reader) -> Result<()> {
        self.write_scope = WriteScope::All;
        while poll_fn(|cx| self.poll_socket(&mut reader, cx)).await? == Progress::GatherBatch {
            // Ready callers, including those that just got a reply, can enqueue requests before the next write.
            tokio::task::yield_now().await;
            self.write_scope = WriteScope::All;
        }
        Ok(())
    }

    /// Writes, reads and checks timeouts until there is nothing to do, or until a batch should be gathered.
    fn poll_socket(&mut self, reader: &mut Reader, cx: &mut Context<'_>) -> Poll<Result<Progress>> {
        loop {
            self.shared.task_waker.register(cx.waker());
            let mut pipeline = self.shared.poll_write(self.write_scope, cx).map_err(connection_lost)?;
            if !pipeline.has_queued() {
                self.write_scope = WriteScope::Buffered;
            }
            if pipeline.closed && pipeline.is_empty() {
                return Poll::Ready(Ok(Progress::Finished));
            }
            let has_new_batch = pipeline.has_queued() && self.write_scope == WriteScope::Buffered;
            // The timer keeps running until a tick finds nothing to do. Otherwise every lone request would have to
            // wake this task to start it.
            pipeline.timer_running |= !pipeline.is_empty() || self.waiter_count() > 0;
            let timer_running = pipeline.timer_running;
            drop(pipeline);
            if reader.poll_read(cx).map_err(connection_lost)?.is_ready() {
                self.read(reader)?;
                if !self.was_alone {
                    return Poll::Ready(Ok(Progress::GatherBatch));
                }
            } else if has_new_batch {
                return Poll::Ready(Ok(Progress::GatherBatch));
            } else if timer_running && self.tick.as_mut().poll(cx).is_ready() {
                self.restart_tick();
                self.check_timeouts()?;
            } else {
                return Poll::Pending;
            }
        }
    }

    fn restart_tick(&mut self) {
        let interval =
            (self.options.timeout / 32).clamp(Duration::from_millis(2), Duration::from_millis(100));
        self.tick.as_mut().reset(Instant::now() + interval);
    }

    fn waiter_count(&self) -> usize {
        self.subscriber.as_ref().map_or(0, |subscriber| subscriber.mailboxes.count())
    }

    /// Processes all complete values in the read buffer.
    fn read(&mut self, reader: &mut Reader) -> Result<()> {
        self.last_read = Instant::now();
        loop {
            match reader.incoming.next() {
                Ok(None) => return self.complete(),
                // The reply to SSUBSCRIBE arrives as a push.
                Ok(Some(Value::Push(items))) if is_subscription_reply(&items) => {
                    self.shared.lock().subscribed.extend(items[1].text().map(<[u8]>::to_vec));
                    self.replies.push(Value::Push(items));
                }
                Ok(Some(push @ Value::Push(_))) => {
                    // Earlier replies are completed first, to keep the server's order.
                    self.complete()?;
                    self.deliver(push);
                }
                Ok(Some(reply)) => self.replies.push(reply),
                Err(protocol_error) => {
                    // The earlier replies are valid, and must not be matched to requests on the next socket.
                    self.complete()?;
                    return Err(Error::new(ErrorKind::Internal, protocol_error));
                }
            }
        }
    }

    /// Delivers a pub/sub message to the waiter that it names.
    fn deliver(&self, push: Value) {
        let (Some(subscriber), Value::Push(items)) = (&self.subscriber, push) else { return };
        let [kind, channel, payload] = &items[..] else { return };
        let payload = payload.text().unwrap_or_default();
        match kind.text() {
            Some(b"message") if channel.text() == subscriber.channel.as_deref() => {
                subscriber.mailboxes.deliver(payload, self.minimum_handoff_token());
            }
            Some(b"smessage") => {
                if let Some(message) = self.published_here(payload) {
                    subscriber.mailboxes.deliver(message, self.minimum_handoff_token());
                }
            }
            // The slot has moved to another node, together with its queues.
            Some(b"sunsubscribe") => {
                self.shared.lock().subscribed.remove(channel.text().unwrap_or_default());
                subscriber.mailboxes.ask_all();
            }
            _ => {}
        }
    }

    /// Returns the value that the token in a handoff message must exceed to count as a grant. Any other message only
    /// makes the waiter ask the server.
    fn minimum_handoff_token(&self) -> u64 {
        // With `min_replicas`, the replicas may not have the grant yet.
        let is_grant = self.options.min_replicas == 0;
        // The publisher may not have noticed a failover that lost tokens, so this connection's own identity check
        // decides.
        let is_trusted = self.shared.lock().identity.as_ref().is_some_and(Identity::is_trusted);
        let may_deliver = is_grant && is_trusted && !self.group.restart_wait.is_active();
        if may_deliver { self.shared.minimum() } else { u64::MAX }
    }

    /// Strips the replication id from a shard message, and returns the rest if this node published the message itself.
    ///
    /// A node that has become a replica forwards its primary's messages. The waiter could receive those on two
    /// sockets, or the primary could have skipped the waiter.
    fn published_here<'a>(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        let (repl_id, message) = payload.split_at_checked(17)?;
        let repl_id = u64::from_str_radix(std::str::from_utf8(&repl_id[..16]).ok()?, 16).ok()?;
        (self.shared.lock().repl_id == Some(repl_id)).then_some(message)
    }

    /// Matches the parsed replies to their requests, and sends the results to the callers.
    fn complete(&mut self) -> Result<()> {
        let mut result = Ok(());
        let mut pipeline = self.shared.lock();
        for reply in self.replies.drain(..) {
            if is_demoted(&reply) {
                // Nothing more is written to this socket. A new one may reach the new primary.
                pipeline.broken = Some(io::Error::other("the server has become a replica"));
            }
            result = pipeline.receive(reply, self.last_read, &mut self.completions);
            if result.is_err() {
                break;
            }
        }
        self.was_alone = pipeline.is_empty() && self.completions.len() < 2;
        drop(pipeline);
        notify(self.completions.drain(..));
        result
    }

    /// Fails the requests that timed out, and pings the server on behalf of waiters. Returns an error if the socket
    /// must be abandoned.
    fn check_timeouts(&mut self) -> Result<()> {
        let now = Instant::now();
        let mut pipeline = self.shared.lock();
        let Timeouts { expired, socket_is_dead } = pipeline.check_timeouts(now);
        pipeline.timer_running = !pipeline.is_empty();
        let is_silent = !pipeline.has_in_flight() && now.duration_since(self.last_read) >= IDLE_PING_INTERVAL;
        // A waiter can accept a handoff only after a recent identity check, even if no request causes one.
        let needs_check =
            !pipeline.has_queued() && pipeline.identity.as_ref().is_some_and(|identity| identity.is_due(now));
        if !socket_is_dead && self.waiter_count() > 0 && (is_silent || needs_check) {
            let mut ping = Request { check: Check::Ahead, ..Request::command(&[b"PING"]) };
            // A liveness check gets no grace beyond the request timeout.
            ping.deadline = is_silent.then(|| now + self.options.timeout.saturating_sub(pipeline.grace));
            // If the pipeline is full, its requests test the socket instead.
            let _ = pipeline.enqueue(ping);
        }
        drop(pipeline);
        notify(expired);
        if socket_is_dead {
            Err(Error::new(ErrorKind::Unavailable, "the server has stopped responding"))
        } else {
            Ok(())
        }
    }

    /// Opens a new socket once one is needed. Returns `None` if the connection is closed.
    async fn reconnect(&mut self) -> Option<Established> {
        let mut delay = MIN_RECONNECT_DELAY;
        let options = self.options.clone();
        let channel = self.subscriber.as_ref().and_then(|subscriber| subscriber.channel.clone());
        // The first attempt gives up early on a dead route. The timeout then grows, so that a distant server has
        // enough time.
        let mut timeout = options.timeout;
        loop {
            match self.until_needed().await {
                Demand::Immediate => {}
                Demand::AfterIdle => delay = MIN_RECONNECT_DELAY,
                Demand::Closed => return None,
            }
            let began = Instant::now();
            match self.expire_during(establish(&options, channel.as_deref(), timeout)).await {
                Ok(established) => {
                    // The old socket's subscriptions are gone, so later acquire requests must subscribe again.
                    self.shared.lock().subscribed.clear();
                    if self.shared.lock().generation > 0 {
                        log_off_renewal_thread(move || {
                            tracing::debug!(target: LOG_TARGET, "reconnected to Redis");
                        });
                        // Wakeups may have been lost while there was no socket.
                        if let Some(subscriber) = &self.subscriber {
                            subscriber.mailboxes.ask_all();
                        }
                    }
                    self.report(StoreEvent::Connected);
                    return Some(established);
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    self.report(StoreEvent::ConnectionFailed(error.clone()));
                    self.last_error = Some(error);
                    timeout = (timeout * 2).min(self.options.connect_timeout);
                }
                // Waiting does not fix an error such as a wrong password, so the queued requests fail now.
                Err(error) => {
                    let failed = self.shared.lock().fail_queued(&error);
                    notify(failed);
                }
            }
            let _ = self.shared.has_tried_to_connect.set(());
            // The delay includes the attempt, because a holder must reach a server soon after it has returned.
            self.expire_during(tokio::time::sleep_until(began + delay)).await;
            delay = (delay * 2).min(MAX_RECONNECT_DELAY);
        }
    }

    /// Tells the core about the state of this connection, if it carries all acquire requests of the client. On a
    /// cluster and on Redlock, one unreachable server says nothing about a particular key.
    fn report(&self, event: StoreEvent) {
        if self.subscriber.as_ref().is_some_and(|subscriber| subscriber.channel.is_some()) {
            self.group.events.send(event);
        }
    }

    /// Waits until a request or a waiter needs a socket, or until the connection is closed.
    async fn until_needed(&self) -> Demand {
        let mut was_idle = false;
        poll_fn(|cx| {
            self.shared.task_waker.register(cx.waker());
            let mut pipeline = self.shared.lock();
            // Without a socket, nothing is in flight.
            if pipeline.has_queued() || (!pipeline.closed && self.waiter_count() > 0) {
                Poll::Ready(if was_idle { Demand::AfterIdle } else { Demand::Immediate })
            } else if pipeline.closed {
                Poll::Ready(Demand::Closed)
            } else {
                was_idle = true;
                pipeline.timer_running = false;
                Poll::Pending
            }
        })
        .await
    }

    /// Awaits `work` while there is no socket, and fails the requests that time out in the meantime.
    async fn expire_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = &mut self.tick => self.restart_tick(),
            }
            let expired = self.shared.lock().expire_queued(Instant::now(), self.last_error.as_ref());
            notify(expired);
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // The requests are dropped after the pipeline is unlocked.
        let pending = self.shared.lock().end();
        drop(pending);
        let _ = self.shared.has_tried_to_connect.set(());
    }
}

/// Whether a push confirms `SSUBSCRIBE`. Its second item is then the channel.
fn is_subscription_reply(items: &[Value]) -> bool {
    matches!(items, [kind, _channel, ..] if kind.text() == Some(b"ssubscribe"))
}

/// Whether a socket was closed by its server or left for another server. Silence is no such sign, and renewing all
/// leases would add to the load of a slow server.
fn suggests_change_of_server(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() != io::ErrorKind::TimedOut)
}

fn connection_lost(error: io::Error) -> Error {
    let what = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the server closed the connection".to_owned(),
        _ => format!("the connection was lost: {error}"),
    };
    Error::new(ErrorKind::Unavailable, what).source_error(error)
}
