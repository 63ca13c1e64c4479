//! The queued and in-flight requests of a connection. Callers and the task both change them, under one mutex.
//!
//! # States of a request
//!
//! | State | Event | Result |
//! | --- | --- | --- |
//! | queued | It is added to a batch. | in flight |
//! | queued | Its caller is gone when its turn comes. | It is skipped, unless it is `must_send`. |
//! | queued | Its deadline passes, or reconnecting fails permanently. | It fails without effect. |
//! | in flight | Its last reply arrives. | It completes. |
//! | in flight | The reply is `NOSCRIPT`, and it is still wanted. | queued, with the script's source |
//! | in flight | Its [merged form](Merger) had no effect on it, and it is still wanted. | queued, to be sent alone |
//! | in flight | Its deadline has passed, and no lease waits for it. | timed out; it fails and may have taken effect |
//! | in flight | The socket breaks before its first byte is written. | queued |
//! | in flight | The socket breaks later. | It fails and may have taken effect. |
//! | timed out | Its reply arrives, or the socket breaks. | It is discarded. |
//!
//! [`Pipeline::socket_broke`] makes two exceptions: it sends a release without a caller again, and it fails a request
//! that is bound to the old socket's replication id.
//!
//! # Invariants
//!
//! - `in_flight` is in the order of the socket's byte stream, so each reply belongs to its first element. A request
//!   that timed out stays there until its reply arrives. The timed-out requests are a prefix of `in_flight`.
//! - Requests in merged form are adjacent in `in_flight` and share one offset, so all of them count as written or none.
//! - An error says that a request had no effect only if the server cannot have executed it.
//! - A request that timed out is never sent again, because its caller may already have undone it.
//! - A renewal that times out behind one for which a lease still waits is exempt from that rule, and joins the prefix
//!   later. Nothing undoes a renewal.
//! - No write starts while `broken` is set, and no request is added to a batch after a failed identity check.
//! - A writer is put back only into the `generation` from which it was taken.
//! - At most [`MAX_OUTSTANDING_REQUESTS`] requests are accepted.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::LOG_TARGET;
use super::meters::Meters;
use super::request::{Completion, Request};
use super::socket::Writer;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::engine::redis::identity::{self, Check, Identity, Server};
use crate::engine::redis::merge::{Kind, Mergeable, Merged, Merger};
use crate::engine::redis::resp::{Encoder, Value};
use crate::engine::redis::server_error::{RetryHint, is_no_script};

/// The maximum number of queued and in-flight requests on one connection.
pub(crate) const MAX_OUTSTANDING_REQUESTS: usize = 65_536;
/// The buffer size at which a batch is closed. If the socket accepts no more, further requests stay queued and time
/// out as not sent.
const MAX_BUFFERED_BYTES: usize = 1 << 20;
/// The bounds of the size at which a batch is full.
const MIN_FULL_BATCH: usize = 32;
const MAX_FULL_BATCH: usize = 256;
/// A batch grows beyond [`MIN_FULL_BATCH`] only up to this size, which fits into the buffer of a TLS session.
const MAX_GROWN_BATCH_BYTES: usize = 56 << 10;
/// With this many requests in flight, the next batch waits until it is full or a reply arrives.
const BUSY_REQUESTS: usize = 16;

/// Returns the error for a cluster node that cannot serve requests at the moment.
pub(crate) fn node_unavailable() -> Error {
    let what = "the connection to a cluster node was lost, or the node was replaced";
    Error::new(ErrorKind::Unavailable, what).source_error(RetryHint::NodeUnavailable)
}

/// The result of [`Pipeline::check_timeouts`].
pub(super) struct Timeouts {
    /// The errors for the requests that have just timed out.
    pub(super) expired: Vec<Completion>,
    /// Whether a reply is so overdue that the socket must be abandoned.
    pub(super) socket_is_dead: bool,
}

/// The requests of a connection, and the state of its current socket.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// Requests that are not yet in the writer's buffer, oldest first.
    queued: VecDeque<Request>,
    /// Requests that are buffered or written and have no reply yet, oldest first.
    in_flight: VecDeque<Request>,
    /// How many requests at the front of `in_flight` have timed out.
    timed_out: usize,
    /// The replies received so far for the first request in flight, if it has several.
    replies: Vec<Value>,
    /// The write half. It is `None` while there is no socket, and while a thread is writing.
    pub(super) socket: Option<Writer>,
    /// Incremented whenever a socket is installed or removed.
    pub(super) generation: u64,
    /// When the latest socket was installed.
    installed_at: Option<Instant>,
    /// Why a write failed or the socket was abandoned. It stays set until the task removes the socket.
    pub(super) broken: Option<io::Error>,
    /// Whether the task's timer is running, so that the task checks timeouts without being woken.
    pub(super) timer_running: bool,
    /// Whether new requests are rejected.
    pub(super) closed: bool,
    /// Whether the connection was closed because another cluster node replaced this one.
    pub(super) replaced: bool,
    /// On a cluster, the replication id under which this socket may obtain tokens. See
    /// [`Counter`](crate::engine::redis::lock::counter::Counter).
    pub(crate) repl_id: Option<u64>,
    /// The server behind the latest socket.
    pub(super) identity: Option<Identity>,
    /// After a failed identity check, how many more requests get their replies before the socket is abandoned.
    draining: usize,
    /// On a cluster, the shard channels to which this socket is subscribed.
    pub(crate) subscribed: HashSet<Vec<u8>>,
    merger: Merger,
    /// The requests that are set aside for merging. They are empty except within [`Pipeline::fill`].
    acquires: Vec<Request>,
    releases: Vec<Request>,
    takes: Vec<Request>,
    pub(super) timeout: Duration,
    /// How long a reply may be overdue before the socket is abandoned.
    pub(super) grace: Duration,
    meters: Meters,
}

impl Pipeline {
    pub(crate) fn enqueue(&mut self, mut request: Request) -> Result<()> {
        if self.queued.len() + self.in_flight.len() >= MAX_OUTSTANDING_REQUESTS {
            let what = format!("the connection already has {MAX_OUTSTANDING_REQUESTS} outstanding requests");
            return Err(Error::new(ErrorKind::Full, what));
        }
        if self.replaced || (request.repl_id.is_some() && request.repl_id != self.repl_id) {
            return Err(node_unavailable());
        }
        if self.closed {
            return Err(closed());
        }
        request.deadline.get_or_insert_with(|| Instant::now() + self.timeout);
        self.queued.push_back(request);
        Ok(())
    }

    /// Returns the maximum number of requests in one write. A larger batch costs less per request. It must not take all
    /// outstanding requests, or client and server would take turns waiting for each other.
    fn full_batch(&self) -> usize {
        ((self.queued.len() + self.in_flight.len()) / 2).clamp(MIN_FULL_BATCH, MAX_FULL_BATCH)
    }

    /// Takes the writer for a caller, if nothing is in flight or a batch is full.
    pub(super) fn socket_to_write_now(&mut self) -> Option<Writer> {
        let is_ready =
            self.queued.len() >= self.full_batch() || (self.in_flight.is_empty() && self.has_queued());
        let may_write = is_ready && self.broken.is_none() && !self.has_server_changed();
        self.socket.take_if(|socket| may_write && socket.direct.is_some() && socket.bytes.is_empty())
    }

    /// Puts back a writer that was taken in `generation`, and records the result of its write.
    pub(super) fn put_back(&mut self, socket: Writer, generation: u64, written: io::Result<()>) {
        // The task may have removed the socket during the write. The writer is then dropped.
        if generation == self.generation {
            self.socket = Some(socket);
            // If the socket was abandoned during the write, that reason takes precedence.
            self.broken = self.broken.take().or(written.err());
        }
    }

    /// Whether the task must be woken to write, to start its timer, or to remove a broken socket.
    pub(super) fn needs_task(&self) -> bool {
        // While the server is busy, the next batch can keep filling: the first reply wakes the task anyway.
        let is_filling = self.in_flight.len() >= BUSY_REQUESTS && self.queued.len() < self.full_batch();
        let is_due = self.has_queued() && !is_filling;
        // If another thread has the writer, that thread repeats this check after its write.
        let unsent = self.socket.as_ref().is_some_and(|socket| !socket.bytes.is_empty() || is_due);
        !self.timer_running || unsent || self.broken.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the run id that the latest handshake reported.
    pub(crate) fn run_id(&self) -> &str {
        self.identity.as_ref().map_or("", |identity| &identity.server.run_id)
    }

    /// Installs a new socket. `repl_id` is set only on a cluster.
    pub(super) fn install(&mut self, writer: Writer, server: Server, repl_id: Option<u64>) {
        self.broken = None;
        self.merger = Merger::default();
        self.installed_at = Some(Instant::now());
        self.identity = Some(Identity::new(server, Instant::now()));
        self.repl_id = repl_id;
        self.generation += 1;
        self.socket = Some(writer);
    }

    /// Moves one batch of queued requests into the writer's buffer, which must be empty.
    pub(super) fn fill(&mut self, socket: &mut Writer) {
        // After a failed identity check, queued requests wait for the next socket.
        if self.has_server_changed() || !self.has_queued() {
            return;
        }
        let now = Instant::now();
        let mut out = Encoder::after(std::mem::take(&mut socket.bytes));
        let mut size: u16 = 0;
        let mut full_batch = self.full_batch();
        let mut request_bytes = 0;
        while out.position() < MAX_BUFFERED_BYTES && usize::from(size) < full_batch {
            let Some(request) = self.queued.pop_front() else { break };
            if !request.is_wanted() {
                // The caller has cancelled. If the request were sent now, nothing would undo it.
                continue;
            }
            request_bytes += request.bytes.len();
            if request_bytes >= MAX_GROWN_BATCH_BYTES {
                full_batch = MIN_FULL_BATCH;
            }
            if let Some(check) = self.identity_check_before(&request, now) {
                self.append(check, socket.start, &mut out);
            }
            match request.mergeable.as_ref().map(Mergeable::kind) {
                Some(Kind::Acquire) => self.acquires.push(request),
                Some(Kind::Release) => self.releases.push(request),
                Some(Kind::Take) => self.takes.push(request),
                None => {
                    // This may be the undo of an acquire, so it must overtake nothing.
                    self.append_set_aside(socket.start, &mut out);
                    self.append(request, socket.start, &mut out);
                }
            }
            size += 1;
        }
        self.append_set_aside(socket.start, &mut out);
        socket.bytes = out.into_bytes();
        if size > 0 {
            self.meters.batches.increment(1);
            self.meters.batch_size.record(f64::from(size));
        }
    }

    /// Appends a request to a batch that starts at the offset `start` of the socket's byte stream.
    fn append(&mut self, mut request: Request, start: u64, out: &mut Encoder) {
        request.offset = start + out.position() as u64;
        out.raw(&request.bytes);
        self.in_flight.push_back(request);
    }

    /// Appends the requests that were set aside, in merged form if possible.
    ///
    /// The releases may overtake the acquires, because only the release of a lock whose acquire was answered is
    /// mergeable. Takes concern no lock, so they come last.
    fn append_set_aside(&mut self, start: u64, out: &mut Encoder) {
        let kinds = [
            (Kind::Release, &mut self.releases),
            (Kind::Acquire, &mut self.acquires),
            (Kind::Take, &mut self.takes),
        ];
        for (kind, requests) in kinds {
            let offset = start + out.position() as u64;
            let mut merged = self.merger.merge(kind, requests, out);
            let is_merged = merged.is_some();
            for mut request in requests.drain(..) {
                request.merged = merged.take();
                if is_merged {
                    request.offset = offset;
                } else {
                    request.offset = start + out.position() as u64;
                    out.raw(&request.bytes);
                }
                self.in_flight.push_back(request);
            }
        }
    }

    /// Returns an identity check, if one must precede this request.
    fn identity_check_before(&mut self, request: &Request, now: Instant) -> Option<Request> {
        let identity = self.identity.as_mut()?;
        // A replica grants a lock only if it has been promoted since the handshake.
        if request.check == Check::Required && identity.server.is_replica {
            identity.request_check();
        }
        if request.check == Check::Never || !identity.is_due(now) {
            return None;
        }
        let check = Request::several(identity.start_check(now), Identity::REPLIES);
        Some(Request {
            check: Check::Itself,
            deadline: request.deadline,
            interest: request.interest.clone(),
            ..check
        })
    }

    /// Makes an identity check precede the next request that relies on one.
    pub(crate) fn request_identity_check(&mut self) {
        if let Some(identity) = &mut self.identity {
            identity.request_check();
        }
    }

    fn has_server_changed(&self) -> bool {
        self.identity.as_ref().is_some_and(Identity::has_changed)
    }

    /// Counts down the requests that were in flight when an identity check failed, and then abandons the socket.
    ///
    /// Their replies are awaited because a check can also fail for a harmless reason, which must not hide the outcome
    /// of a release.
    fn count_drained_reply(&mut self) {
        self.draining = self.draining.saturating_sub(1);
        if self.draining == 0 {
            self.broken = Some(io::Error::other("the server was replaced or has changed its role"));
        }
    }

    /// Matches a reply to the oldest request in flight, and adds the requests that it completes to `completions`.
    ///
    /// After an error, replies can no longer be matched to requests, and the socket must be abandoned.
    pub(super) fn receive(
        &mut self,
        reply: Value,
        now: Instant,
        completions: &mut Vec<Completion>,
    ) -> Result<()> {
        let Some(front) = self.in_flight.front() else {
            return Err(Error::new(ErrorKind::Internal, "the server sent a reply that matches no request"));
        };
        let merged = front.merged;
        let Some(count) = merged.map(Merged::reply_count).or(front.reply_count) else {
            completions.extend(self.complete(Some(reply), now));
            return Ok(());
        };
        self.replies.reserve(count - self.replies.len());
        self.replies.push(reply);
        if self.replies.len() < count {
            return Ok(());
        }
        let replies = std::mem::take(&mut self.replies);
        match merged {
            Some(merged) => {
                for reply in self.merger.split(merged, replies) {
                    completions.extend(self.complete(reply, now));
                }
            }
            None => completions.extend(self.complete(Some(Value::List(replies)), now)),
        }
        Ok(())
    }

    /// Completes the oldest request in flight. Without a reply, its merged form has had no effect on it.
    fn complete(&mut self, reply: Option<Value>, now: Instant) -> Option<Completion> {
        let mut request = self.in_flight.pop_front()?;
        let timed_out = self.timed_out > 0;
        self.timed_out = self.timed_out.saturating_sub(1);
        if request.check == Check::Itself
            && let Some(identity) = self.identity.as_mut().filter(|identity| !identity.has_changed())
            && let Some(reply) = &reply
        {
            identity.finish_check(reply);
            self.draining = self.in_flight.len() + 1;
        }
        if self.has_server_changed() {
            self.count_drained_reply();
        }
        match request.check {
            Check::Itself => return None,
            Check::Required if self.has_server_changed() => {
                return Some((request.reply_to?, Err(identity::changed())));
            }
            Check::Never | Check::Ahead | Check::Required => {}
        }
        if let Some(deadline) = request.deadline {
            self.meters.roundtrip.record((now + self.timeout - deadline).as_secs_f64());
        }
        // A caller that timed out or cancelled may already have sent its undo, so only a request that is still wanted
        // is sent again.
        let may_resend = !timed_out && request.is_wanted();
        let Some(reply) = reply else {
            if may_resend {
                self.queued.push_back(Request { mergeable: None, merged: None, ..request });
            }
            return None;
        };
        // After NOSCRIPT the script has not run.
        if let Some(script) = request.script
            && is_no_script(&reply)
            && may_resend
        {
            log_off_renewal_thread(move || {
                tracing::debug!(target: LOG_TARGET, script = script.name, "resending an uncached script");
            });
            request.bytes = script.with_source(&request.bytes);
            // The server has replied in time, so this round trip gets its own timeout.
            request.deadline = Some(now + self.timeout);
            self.queued.push_back(Request { deadline: request.deadline, ..Request::one(script.load()) });
            self.queued.push_back(Request { script: None, mergeable: None, ..request });
            return None;
        }
        Some((request.reply_to?, Ok(reply)))
    }

    /// Fails the requests that have reached their deadline, and decides whether the socket is dead.
    pub(super) fn check_timeouts(&mut self, now: Instant) -> Timeouts {
        let mut expired = self.expire_queued(now, None);
        for (position, request) in self.in_flight.iter_mut().enumerate().skip(self.timed_out) {
            if request.deadline.is_none_or(|deadline| deadline > now) {
                break;
            }
            if request.interest.is_active() {
                continue;
            }
            if position == self.timed_out {
                self.timed_out += 1;
            }
            if let Some(reply_to) = request.reply_to.take() {
                let what = format!("the server did not reply within {:?}", self.timeout);
                expired.push((reply_to, Err(Error::new(ErrorKind::Unavailable, what).maybe())));
            }
        }
        let oldest =
            self.in_flight.front().filter(|_| self.timed_out > 0).and_then(|request| request.deadline);
        // A new socket gets one full timeout, even if the requests on it are older.
        let is_new = self.installed_at.is_some_and(|installed_at| installed_at + self.timeout > now);
        let socket_is_dead = !is_new && oldest.is_some_and(|deadline| deadline + self.grace <= now);
        Timeouts { expired, socket_is_dead }
    }

    /// Fails the queued requests that have reached their deadline, with the last connection error as the cause.
    pub(super) fn expire_queued(&mut self, now: Instant, last_error: Option<&Error>) -> Vec<Completion> {
        let mut expired = Vec::new();
        while self.queued.front().is_some_and(|front| front.deadline.is_none_or(|deadline| deadline <= now)) {
            let Some(Request { reply_to: Some(reply_to), .. }) = self.queued.pop_front() else { continue };
            let what = format!("the request could not be sent within {:?}", self.timeout);
            let mut error = Error::new(ErrorKind::Unavailable, what);
            if let Some(cause) = last_error {
                error = error.because_of(cause).source_error(cause.clone());
            }
            expired.push((reply_to, Err(error)));
        }
        expired
    }

    /// Fails all queued requests with `error`.
    pub(super) fn fail_queued(&mut self, error: &Error) -> Vec<Completion> {
        self.queued.drain(..).filter_map(|request| Some((request.reply_to?, Err(error.clone())))).collect()
    }

    /// Removes a broken socket. Requests that were written fail and may have taken effect. Requests that were not
    /// written are queued for the next socket.
    pub(super) fn socket_broke(&mut self, error: &Error) -> Vec<Completion> {
        // If a caller is writing at this moment, any of the buffered bytes may have reached the server.
        let bytes_written = self.socket.take().map_or(u64::MAX, |socket| socket.start + socket.sent as u64);
        self.broken = None;
        self.generation += 1;
        self.replies.clear();
        let mut failed = Vec::new();
        let mut carried = VecDeque::new();
        let timed_out = std::mem::take(&mut self.timed_out);
        for (position, request) in self.in_flight.drain(..).enumerate() {
            let is_unsent = request.offset >= bytes_written;
            // The release of an undeliverable grant has no caller to retry it, and it is idempotent.
            let must_resend = request.must_send && request.reply_to.is_none();
            // An identity check is not carried over, because the next handshake replaces it.
            if position >= timed_out && (is_unsent || must_resend) && request.check != Check::Itself {
                carried.push_back(request);
            } else if let Some(reply_to) = request.reply_to {
                failed.push((reply_to, Err(error.clone().maybe())));
            }
        }
        carried.append(&mut self.queued);
        // A restarted server may have lost the last tokens issued under its replication id, so requests that are
        // bound to that id must not reach the next socket.
        self.repl_id = None;
        let (queued, stale) = carried.into_iter().partition(|request| request.repl_id.is_none());
        self.queued = stale;
        failed.extend(self.fail_queued(&node_unavailable()));
        self.queued = queued;
        failed
    }

    /// Closes the pipeline when the task ends. Dropping the returned requests fails them, so the caller must unlock
    /// the pipeline first.
    #[must_use]
    pub(super) fn end(&mut self) -> Vec<Request> {
        self.closed = true;
        self.socket = None;
        self.generation += 1;
        self.queued.drain(..).chain(self.in_flight.drain(..)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Poll;

    use super::*;
    use crate::engine::redis::connection::shared::WriteScope;
    use crate::engine::redis::connection::{Connection, ConnectionGroup, WriteAccess, halves};
    use crate::engine::redis::{DEFAULT_REQUEST_LIMIT, Redis};
    use crate::engine_common::events::EventSender;

    /// A request that reached its deadline while it waited for a socket fails, but the new socket is kept.
    #[tokio::test(start_paused = true)]
    async fn a_new_socket_is_not_abandoned_for_a_request_that_is_older() {
        let options = Redis::options("redis://never.invalid").unwrap();
        let background = crate::Background::on_this_runtime(1);
        let group = Arc::new(ConnectionGroup::new(EventSender::default(), &background));
        let shared = Connection::for_renewals(&options, &group, &background).main;
        shared.lock().grace = Duration::ZERO;
        shared.lock().enqueue(Request::command(&[b"PING"])).unwrap();
        tokio::time::advance(DEFAULT_REQUEST_LIMIT * 2).await;
        let (_reader, writer) = halves(tokio::io::empty(), tokio::io::sink(), WriteAccess::TaskOnly);
        shared.lock().install(writer, Server::default(), None);
        std::future::poll_fn(|cx| Poll::Ready(shared.poll_write(WriteScope::All, cx).map(drop)))
            .await
            .unwrap();
        assert!(shared.lock().has_in_flight());
        assert!(!shared.lock().check_timeouts(Instant::now()).socket_is_dead);
        let later = Instant::now() + DEFAULT_REQUEST_LIMIT * 4;
        assert!(shared.lock().check_timeouts(later).socket_is_dead, "an unresponsive socket is abandoned");
    }
}
