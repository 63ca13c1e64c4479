//! The task behind a session. It batches requests, matches replies, sends pings, and resumes the session on a new
//! connection when the old one fails.
//!
//! # States
//!
//! | state | new requests | event | next state |
//! | --- | --- | --- | --- |
//! | connected | are sent | the connection fails, or a [probe](super::probe) overtakes its overdue reply | reconnecting |
//! | | | the handle is dropped or closed, or the server denies access | ended |
//! | reconnecting | are queued until they time out | the session is resumed | connected |
//! | | | the session has nodes, and is resumed with a shorter timeout | abandoned |
//! | | | it is shortened without nodes, has expired, or its handle is dropped or closed | ended |
//! | abandoned | fail | the validity of its locks ends, or the connection fails | ended |
//! | ended | fail | | |
//!
//! The validity of a lock depends on the timeout that the server granted, so a session that is resumed with a shorter
//! timeout has lost its locks. Their holders may still be working, however. The task therefore keeps such an abandoned
//! session alive, so that no other client acquires those locks too early.
//!
//! # Invariants
//!
//! - A request that is in flight when its connection fails is reported as possibly executed, and is never sent again.
//! - A request is resent only if its batch was rejected, which changes nothing.
//! - Each connection starts with a `sync`, so reads do not go back in time when the session changes servers.
//! - Watches are not restored on a new connection. They all fire when the old one fails, and their users read again.
//! - A transaction creates at most one entry in each directory, because its id becomes the entry's fencing token.
//!
//! # Threads
//!
//! The task runs on the renewal runtime and owns all its state, so it has no locks. It calls `on_end` once, after it
//! has stopped accepting requests.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Fuse, FusedFuture as _};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::probe::{find_responsive_host, resume};
use super::{Dispatch, LOG_TARGET, Outcome, Step, StepResult};
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::contract::interest::Interest;
use crate::engine::zookeeper::client::failure::{
    Failure, connection_lost, malformed_reply, no_reply, rejection,
};
use crate::engine::zookeeper::client::proto::{
    Decoder, Encoder, PING_XID, Read, ReadResult, ReplyHeader, SessionParams, WATCH_EVENT_XID, Write,
    WriteResult, code, failed_operation,
};
use crate::engine::zookeeper::client::{Connection, Connector, Handshake, framing};

/// While this many batches are in flight, the next one keeps filling. The server syncs all pending writes to disk
/// together, so with a lower limit a request that just misses a batch would wait for two syncs.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
const MAX_BATCH_STEPS: usize = 128;
/// A batch takes no more steps once it has this size. The server accepts requests of up to a megabyte.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// Queued requests are not encoded while the output buffer holds this much.
const MAX_OUTPUT_BYTES: usize = 1 << 20;
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(10);
const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(200);
const MIN_ABANDONED_PING_INTERVAL: Duration = Duration::from_millis(10);
/// How often timeouts are checked while a reply is overdue.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long the task tries to send the request that closes the session.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A session that takes no more requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndedSession {
    pub(crate) id: i64,
    /// Until when the session is kept alive, if the client has abandoned it.
    pub(crate) kept_until: Option<Moment>,
}

pub(super) type OnEnd = Arc<dyn Fn(EndedSession) + Send + Sync>;

/// A step on its way through the task.
pub(super) struct Request {
    pub(super) step: Step,
    /// If this is set, the step's only read sets a watch. Dropping the sender wakes the watching task.
    pub(super) watcher: Option<oneshot::Sender<()>>,
    /// The results that have arrived so far.
    pub(super) result: StepResult,
    pub(super) reply_to: oneshot::Sender<Outcome<StepResult>>,
    /// While this is active, the request does not time out in flight.
    pub(super) interest: Interest,
}

impl Request {
    fn succeed(self) {
        let _ = self.reply_to.send(Ok(self.result));
    }
}

fn fail(requests: impl IntoIterator<Item = Request>, failure: &Failure) {
    for request in requests {
        let _ = request.reply_to.send(Err(failure.clone()));
    }
}

/// A request that has not been sent yet.
struct Queued {
    since: Moment,
    request: Request,
}

/// A message that awaits its reply. Replies arrive in the order of the messages.
struct InFlight {
    xid: i32,
    sent: Moment,
    expected: Expected,
    /// The requests that the reply belongs to. Requests that write and then read are attached to the message with the
    /// writes, and move on to the next message when those succeed.
    requests: Vec<Request>,
}

/// What a reply contains.
enum Expected {
    /// The reply to a ping or a sync has no body.
    Nothing,
    Writes(BatchLimit),
    Reads,
    LoneRead,
}

/// Whether a transaction counts toward [`MAX_BATCHES_IN_FLIGHT`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchLimit {
    Counted,
    Exempt,
}

pub(super) struct SessionTask {
    connector: Arc<Connector>,
    reserved_bytes: Arc<AtomicUsize>,
    params: SessionParams,
    /// The server's tick time, which is the longest interval between messages while the session owns nodes.
    tick: Duration,
    requests: mpsc::UnboundedReceiver<Request>,
    queue: VecDeque<Queued>,
    /// Encoded messages that have not been written to the socket yet.
    output: Encoder,
    in_flight: VecDeque<InFlight>,
    last_sent: Moment,
    last_received: Moment,
    last_timer: Moment,
    /// The position of the server to try first when the connection has failed.
    next_position: usize,
    last_xid: i32,
    batches_in_flight: usize,
    /// The watchers of each path.
    watches: HashMap<String, Vec<oneshot::Sender<()>>>,
}

impl SessionTask {
    pub(super) fn new(
        connector: Arc<Connector>,
        reserved_bytes: Arc<AtomicUsize>,
        params: SessionParams,
        tick: Duration,
        requests: mpsc::UnboundedReceiver<Request>,
    ) -> SessionTask {
        SessionTask {
            last_sent: connector.background.now(),
            last_received: Moment::default(),
            last_timer: Moment::default(),
            next_position: 0,
            connector,
            reserved_bytes,
            params,
            tick,
            requests,
            queue: VecDeque::new(),
            output: Encoder::default(),
            in_flight: VecDeque::new(),
            last_xid: 0,
            batches_in_flight: 0,
            watches: HashMap::new(),
        }
    }

    /// Runs until the session has ended.
    pub(super) async fn run(mut self, mut connection: Connection, on_end: OnEnd) {
        let mut final_failure = Failure::SessionEnded;
        // This is the new connection, if the session was resumed with a shorter timeout.
        let mut shortened = loop {
            self.next_position = connection.position + 1;
            let Err(error) = self.serve(connection).await else { break None };
            let session = self.params.id;
            let cause = error.clone();
            log_off_renewal_thread(move || {
                tracing::debug!(target: LOG_TARGET, session, error = %cause, "a connection to ZooKeeper failed");
            });
            self.fail_in_flight(&error);
            if error.kind() == ErrorKind::Denied {
                final_failure = Failure::Broken(error);
                break None;
            }
            match self.reconnect(error).await {
                Some((resumed, params)) if params.timeout() >= self.params.timeout() => connection = resumed,
                shortened_or_ended => break shortened_or_ended,
            }
        };
        if !self.has_nodes() {
            // No holder needs time to stop.
            shortened = None;
        }
        // The session's timeout exceeds the TTL of its locks by at least two ticks.
        let valid_until = self.last_sent + self.params.timeout().saturating_sub(self.tick * 2);
        self.requests.close();
        fail(self.queue.drain(..).map(|queued| queued.request), &final_failure);
        fail(std::iter::from_fn(|| self.requests.try_recv().ok()), &final_failure);
        self.watches.clear();
        on_end(EndedSession { id: self.params.id, kept_until: shortened.is_some().then_some(valid_until) });
        if let Some((connection, params)) = shortened {
            let before = self.params.timeout();
            let now = params.timeout();
            log_off_renewal_thread(move || {
                tracing::warn!(
                    target: LOG_TARGET,
                    ?before,
                    ?now,
                    "ZooKeeper has shortened the timeout of a session, so its locks are lost"
                );
            });
            self.keep_abandoned_alive(connection, params.timeout(), valid_until).await;
        }
    }

    /// Keeps an abandoned session alive until the validity of its locks has ended, so that their holders can stop.
    async fn keep_abandoned_alive(&mut self, connection: Connection, timeout: Duration, until: Moment) {
        let Connection { mut reader, mut writer, .. } = connection;
        let background = self.connector.background.clone();
        let interval = self.tick.min(timeout / 3).max(MIN_ABANDONED_PING_INTERVAL);
        let mut ping = Encoder::default();
        ping.ping();
        let pings = async {
            while writer.write_all(&ping.0).await.is_ok() && writer.flush().await.is_ok() {
                background.sleep_until(background.now() + interval).await;
            }
        };
        let mut replies = tokio::io::sink();
        tokio::select! {
            () = pings => {}
            _ = tokio::io::copy(&mut reader, &mut replies) => {}
            () = background.sleep_until(until) => {}
        }
    }

    /// Uses a connection until it fails. Returns `Ok` if the session's handle was dropped instead.
    async fn serve(&mut self, connection: Connection) -> Result<()> {
        let Connection { mut reader, mut writer, position } = connection;
        let background = self.connector.background.clone();
        // TLS may buffer writes until it is flushed.
        let uses_tls = self.connector.options.tls.is_some();
        let mut needs_flush = false;
        let mut received = Vec::new();
        self.output.0.clear();
        // Reads on this connection must not return older data than reads on the previous one.
        let xid = self.next_xid();
        self.output.sync(xid);
        self.expect_reply(xid, Expected::Nothing, Vec::new());
        self.send_queued();
        let mut probe = Fuse::terminated();
        loop {
            let io_error = |error: std::io::Error| connection_lost(&error.to_string());
            let next_timer = self.next_timer();
            tokio::select! {
                biased;
                read = reader.read_buf(&mut received) => {
                    if read.map_err(io_error)? == 0 {
                        return Err(connection_lost("the server closed it"));
                    }
                    self.last_received = background.now();
                    probe = Fuse::terminated();
                    framing::drain(&mut received, |message| self.handle_message(message)).map_err(as_connection_failure)?;
                    self.send_queued();
                }
                written = write_or_flush(&mut writer, &self.output.0), if needs_flush || !self.output.0.is_empty() => {
                    let length = written.map_err(io_error)?;
                    self.output.0.drain(..length);
                    needs_flush = uses_tls && length > 0;
                }
                request = self.requests.recv() => {
                    let Some(request) = request else {
                        let xid = self.next_xid();
                        self.output.close(xid);
                        let send_close = async {
                            writer.write_all(&self.output.0).await?;
                            writer.flush().await
                        };
                        let _ = tokio::time::timeout(CLOSE_TIMEOUT, send_close).await;
                        self.fail_in_flight(&connection_lost("the client closed the session"));
                        return Ok(());
                    };
                    self.accept(request);
                    // Let other ready tasks add their requests to the same batch.
                    tokio::task::yield_now().await;
                    while let Ok(request) = self.requests.try_recv() {
                        self.accept(request);
                    }
                    self.send_queued();
                }
                () = background.sleep_until(next_timer) => {
                    self.handle_timer()?;
                    let reply_timeout = self.connector.reply_timeout(&self.params);
                    if probe.is_terminated() && self.silence() >= reply_timeout {
                        probe = find_responsive_host(self.connector.clone(), position, reply_timeout).boxed().fuse();
                    }
                }
                responsive_turn = &mut probe => {
                    self.next_position = responsive_turn;
                    return Err(no_reply().maybe());
                }
            }
        }
    }

    /// Whether the session owns a node, or is about to.
    fn has_nodes(&self) -> bool {
        self.reserved_bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns the next xid. It wraps around to 1, because negative xids are reserved.
    fn next_xid(&mut self) -> i32 {
        self.last_xid = self.last_xid % i32::MAX + 1;
        self.last_xid
    }

    /// Records that a message has been encoded.
    fn expect_reply(&mut self, xid: i32, expected: Expected, requests: Vec<Request>) {
        self.last_sent = self.connector.background.now();
        self.in_flight.push_back(InFlight { xid, sent: self.last_sent, expected, requests });
    }

    /// A session with nodes pings at least every tick. The leader learns of a ping from a follower with some delay, and
    /// the session's margin covers only so much.
    fn ping_interval(&self) -> Duration {
        let interval = self.params.timeout() / 3;
        if self.has_nodes() { self.tick.min(interval) } else { interval }
    }

    /// Returns for how long the connection has owed a reply and sent nothing.
    fn silence(&self) -> Duration {
        let since = self.in_flight.front().map(|oldest| oldest.sent.max(self.last_received));
        since.map_or(Duration::ZERO, |since| self.connector.background.now().since(since))
    }

    /// Whether further requests are held back, so that they fail without effect if the connection stays silent.
    fn is_stalled(&self) -> bool {
        self.silence() >= self.connector.options.timeout
    }

    fn next_timer(&self) -> Moment {
        let next_ping = self.last_sent + self.ping_interval();
        let Some(oldest) = self.in_flight.front() else { return next_ping };
        let overdue_at = oldest.sent + self.connector.reply_timeout(&self.params);
        overdue_at.max(self.last_timer + OVERDUE_CHECK_INTERVAL).min(next_ping)
    }

    /// Fails the requests that have timed out. Their messages stay in flight, so that later replies still match.
    fn expire_requests(&mut self, now: Moment) {
        let timeout = self.connector.options.timeout;
        let overdue = self.in_flight.iter_mut().take_while(|message| message.sent + timeout <= now);
        for request in overdue.flat_map(|message| &mut message.requests) {
            if !request.interest.is_active() && !request.reply_to.is_closed() {
                // A request whose channel is closed is never sent again.
                let reply_to = std::mem::replace(&mut request.reply_to, oneshot::channel().0);
                let _ = reply_to.send(Err(Failure::Broken(no_reply().maybe())));
            }
        }
        if self.is_stalled() {
            let count = self.queue.iter().take_while(|queued| queued.since + timeout <= now).count();
            fail(self.queue.drain(..count).map(|queued| queued.request), &Failure::Broken(no_reply()));
        }
    }

    fn handle_timer(&mut self) -> Result<()> {
        let now = self.connector.background.now();
        self.last_timer = now;
        self.expire_requests(now);
        // By now, no reply on this connection could save a lease.
        if self.is_stalled() && self.silence() >= self.params.timeout() {
            return Err(no_reply().maybe());
        }
        if self.last_sent + self.ping_interval() <= now {
            self.output.ping();
            self.expect_reply(PING_XID, Expected::Nothing, Vec::new());
        }
        Ok(())
    }

    fn accept(&mut self, request: Request) {
        if request.step.dispatch == Dispatch::Immediate
            && (request.interest.is_active() || !self.is_stalled())
        {
            self.send(vec![request], BatchLimit::Exempt);
        } else {
            self.queue.push_back(Queued { since: self.connector.background.now(), request });
        }
    }

    /// Sends as many queued requests as the limits allow, in order.
    fn send_queued(&mut self) {
        while self.output.0.len() < MAX_OUTPUT_BYTES && !self.queue.is_empty() && !self.is_stalled() {
            let (count, limit) = match self.queue[0].request.step.dispatch {
                Dispatch::Batched if self.batches_in_flight >= MAX_BATCHES_IN_FLIGHT => return,
                Dispatch::Batched => self.next_batch(),
                Dispatch::Alone | Dispatch::Immediate => (1, BatchLimit::Exempt),
            };
            let requests = self.queue.drain(..count).map(|queued| queued.request).collect();
            self.send(requests, limit);
        }
    }

    /// Returns how many queued steps the next transaction takes.
    ///
    /// The id of a transaction becomes the token of the entries that it creates, so a second entry of the same queue
    /// must go into the next transaction. The first transaction is then exempt from the limit, so that the second
    /// follows immediately and the server writes both with one disk sync.
    fn next_batch(&self) -> (usize, BatchLimit) {
        let mut bytes = 0;
        let mut directories = HashSet::new();
        for (count, queued) in self.queue.iter().enumerate() {
            let step = &queued.request.step;
            if count == MAX_BATCH_STEPS || bytes >= MAX_BATCH_BYTES || step.dispatch != Dispatch::Batched {
                return (count, BatchLimit::Counted);
            }
            if step.entry_directory().is_some_and(|directory| !directories.insert(directory)) {
                return (count, BatchLimit::Exempt);
            }
            bytes += step.writes.iter().map(Write::size).sum::<usize>();
        }
        (self.queue.len(), BatchLimit::Counted)
    }

    /// Encodes the writes of `requests` as one transaction, followed by their reads as one `multiRead`.
    fn send(&mut self, mut requests: Vec<Request>, limit: BatchLimit) {
        // Skip steps whose callers have gone away.
        requests.retain(|request| !request.reply_to.is_closed());
        if let [Request { step, watcher, .. }] = &requests[..]
            && (watcher.is_some() || matches!(step.reads[..], [Read::Acl(_)]))
        {
            let xid = self.next_xid();
            self.output.lone_read(xid, &step.reads[0]);
            return self.expect_reply(xid, Expected::LoneRead, requests);
        }
        let steps = || requests.iter().map(|request| &request.step);
        let writes_xid = steps().any(|step| !step.writes.is_empty()).then(|| self.next_xid());
        let reads_xid = steps().any(|step| !step.reads.is_empty()).then(|| self.next_xid());
        if let Some(xid) = writes_xid {
            self.output.writes(xid, &self.connector.acl.get(), steps().flat_map(|step| &step.writes));
        }
        if let Some(xid) = reads_xid {
            self.output.reads(xid, steps().flat_map(|step| &step.reads));
        }
        if let Some(xid) = writes_xid {
            if limit == BatchLimit::Counted {
                self.batches_in_flight += 1;
            }
            self.expect_reply(xid, Expected::Writes(limit), std::mem::take(&mut requests));
        }
        if let Some(xid) = reads_xid {
            self.expect_reply(xid, Expected::Reads, requests);
        }
    }

    /// Handles a reply or a watch event. An error means that the connection is unusable.
    fn handle_message(&mut self, message: &[u8]) -> Result<()> {
        let mut body = Decoder(message);
        let ReplyHeader { xid, zxid, code } = body.header().ok_or_else(malformed_reply)?;
        if xid == WATCH_EVENT_XID {
            // Dropping the senders wakes the watchers.
            self.watches.remove(&body.event_path().ok_or_else(malformed_reply)?);
            return Ok(());
        }
        // The message stays in flight until its reply is parsed, so that after an error its requests fail with the
        // connection.
        let oldest = self.in_flight.front().filter(|oldest| oldest.xid == xid).ok_or_else(malformed_reply)?;
        let mut write_results = Vec::new();
        let mut read_results = Vec::new();
        match (code, &oldest.expected) {
            (code::SESSION_EXPIRED | code::SESSION_MOVED, _) => {
                return Err(connection_lost("the session has expired or moved to another server"));
            }
            (code::AUTH_SCHEME_REQUIRED, _) => return Err(rejection(code)),
            (code::OK, Expected::Writes(_)) => {
                let count: usize = oldest.requests.iter().map(|request| request.step.writes.len()).sum();
                let is_complete = |results: &Vec<WriteResult>| {
                    results.len() == count || failed_operation(results).is_some()
                };
                write_results = body.write_results().filter(is_complete).ok_or_else(malformed_reply)?;
            }
            (code::OK, Expected::Reads) => read_results = body.read_results().ok_or_else(malformed_reply)?,
            (code::OK, Expected::LoneRead) => {
                let read = &oldest.requests[0].step.reads[0];
                read_results.push(body.lone_result(read).ok_or_else(malformed_reply)?);
            }
            _ => {}
        }
        let InFlight { expected, requests, .. } = self.in_flight.pop_front().ok_or_else(malformed_reply)?;
        if matches!(expected, Expected::Writes(BatchLimit::Counted)) {
            self.batches_in_flight -= 1;
        }
        let has_writes = |request: &Request| !request.step.writes.is_empty();
        match expected {
            // The writes that preceded these reads have been executed.
            Expected::Reads if code != code::OK && requests.iter().any(has_writes) => {
                fail(requests, &Failure::Broken(rejection(code).maybe()));
            }
            _ if code != code::OK => fail(requests, &Failure::Rejected { index: 0, code }),
            Expected::Writes(_) => self.complete_writes(requests, zxid, write_results),
            Expected::Nothing | Expected::Reads | Expected::LoneRead => {
                self.complete_reads(requests, read_results)
            }
        }
        Ok(())
    }

    /// Passes each request of a batch the results of its writes. A rejected batch has changed nothing, so its requests
    /// are retried one by one.
    fn complete_writes(&mut self, mut requests: Vec<Request>, zxid: i64, results: Vec<WriteResult>) {
        match failed_operation(&results) {
            Some((index, code)) if requests.len() == 1 => fail(requests, &Failure::Rejected { index, code }),
            Some(_) => {
                let now = self.connector.background.now();
                for mut request in requests.into_iter().rev() {
                    request.step.dispatch = Dispatch::Alone;
                    self.queue.push_front(Queued { since: now, request });
                }
            }
            None => {
                let mut results = results.into_iter();
                for Request { step, result, .. } in &mut requests {
                    result.zxid = zxid;
                    result.writes = results.by_ref().take(step.writes.len()).collect();
                }
                if requests.iter().all(|request| request.step.reads.is_empty()) {
                    requests.into_iter().for_each(Request::succeed);
                } else if let Some(reads) = self.in_flight.front_mut() {
                    reads.requests = requests;
                }
            }
        }
    }

    /// Passes each request the results of its reads, and registers its watcher.
    fn complete_reads(&mut self, requests: Vec<Request>, results: Vec<ReadResult>) {
        let mut results = results.into_iter();
        for mut request in requests {
            request.result.reads = results.by_ref().take(request.step.reads.len()).collect();
            if let Some(watcher) = request.watcher.take() {
                let watchers = self.watches.entry(request.step.reads[0].path().clone()).or_default();
                watchers.retain(|watcher| !watcher.is_closed());
                watchers.push(watcher);
            }
            request.succeed();
        }
    }

    /// Fails the requests that were in flight on a failed connection, and fires all watches.
    fn fail_in_flight(&mut self, error: &Error) {
        self.batches_in_flight = 0;
        self.watches.clear();
        fail(self.in_flight.drain(..).flat_map(|message| message.requests), &Failure::Broken(error.clone()));
    }

    /// Resumes the session, trying each host in turn. Returns `None` if the session has
    /// expired or its handle was dropped.
    async fn reconnect(&mut self, mut last_error: Error) -> Option<(Connection, SessionParams)> {
        let connector = self.connector.clone();
        let background = &connector.background;
        let mut delay = Duration::ZERO;
        loop {
            let position = self.next_position;
            self.next_position += 1;
            let params = self.params.clone();
            // Jitter keeps the clients of a restarted server from all reconnecting together.
            let earliest = background.now() + delay / 2;
            let start =
                if delay.is_zero() { earliest } else { earliest + background.jitter(Duration::ZERO..delay) };
            let attempt = async {
                background.sleep_until(start).await;
                resume(&connector, position, &params).await
            };
            match self.queue_requests_during(attempt, &last_error).await? {
                Ok(Handshake::Established(connection, params)) => return Some((connection, params)),
                Ok(Handshake::Expired) => return None,
                Err(error) => last_error = error,
            }
            delay = (delay * 2).clamp(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        }
    }

    /// Runs `work` while there is no connection, and fails queued requests with `error` when they time out. Returns
    /// `None` if the session's handle is dropped first.
    async fn queue_requests_during<T>(&mut self, work: impl Future<Output = T>, error: &Error) -> Option<T> {
        let background = self.connector.background.clone();
        let request_timeout = self.connector.options.timeout;
        tokio::pin!(work);
        loop {
            let far_future = background.now() + Duration::from_secs(3600);
            let deadline = self.queue.front().map_or(far_future, |oldest| oldest.since + request_timeout);
            tokio::select! {
                biased;
                output = &mut work => return Some(output),
                request = self.requests.recv() => {
                    self.queue.push_back(Queued { since: background.now(), request: request? });
                }
                () = background.sleep_until(deadline) => {
                    // A queued request has certainly had no effect.
                    let timed_out = self.queue.pop_front().map(|queued| queued.request);
                    fail(timed_out, &Failure::Broken(error.clone().surely()));
                }
            }
        }
    }
}

/// The handshake has shown that the peer is ZooKeeper, so a reply that does not match its request only means that this
/// connection is unusable. Callers retry after a connection failure, but not after an internal error.
fn as_connection_failure(error: Error) -> Error {
    if error.kind() == ErrorKind::Internal {
        connection_lost("the server sent an unexpected reply")
    } else {
        error
    }
}

/// Writes some of `bytes` and returns how many. If `bytes` is empty, flushes instead.
async fn write_or_flush(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<usize> {
    if bytes.is_empty() {
        writer.flush().await?;
        return Ok(0);
    }
    writer.write(bytes).await
}
