//! One connection through the proxy.
//!
//! Each direction is a [`Pipe`] with a reader, a bounded queue and a writer. The reader splits the stream
//! into messages and decides their faults. The writer delivers them in order, so a delayed or held message
//! blocks those behind it, as in TCP. Both pipes run in one task, and the connection closes when either ends.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::RngExt as _;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size};
use tenure::internals::unpoisoned::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use super::shared::{Shared, State};
use super::stall::Held;
use super::{Direction, Message, Stall, Verdict};

/// How many messages may be in flight in one direction before the sender has to wait, as on a full socket.
const MAX_IN_FLIGHT: usize = 512;
/// The target size of one read or write.
const CHUNK_BYTES: usize = 64 * 1024;
/// The size of the socket buffers for requests. With the kernel's default of up to several megabytes, a test
/// would need thousands of requests to fill a connection.
const SOCKET_BUFFER_BYTES: usize = 64 * 1024;

/// Returns a random extra delay. With `TENURE_STRAGGLE=MILLISECONDS`, one message in eight is delayed by up
/// to that time. Connections then often overtake each other, which exposes tests that rely on their order.
fn straggle() -> Duration {
    static MAX_DELAY_MS: LazyLock<Option<u64>> =
        LazyLock::new(|| std::env::var("TENURE_STRAGGLE").ok()?.parse().ok());
    let Some(max_ms) = *MAX_DELAY_MS else { return Duration::ZERO };
    let mut random = rand::rng();
    Duration::from_millis(if random.random_ratio(1, 8) { random.random_range(0..=max_ms) } else { 0 })
}

/// How a direction ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// One side closed the connection, or an I/O error occurred.
    Closed,
    /// A verdict cut the connection.
    Cut,
}

/// How long the messages behind a late request wait for the server's reply to it.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A message on its way through the proxy.
struct InFlight {
    /// The earliest time of its arrival.
    due: Instant,
    bytes: Bytes,
    held: Option<Held>,
}

/// The state that the two directions of a connection share.
#[derive(Default)]
struct Connection {
    /// The requests that were not answered yet.
    unanswered: Mutex<VecDeque<Bytes>>,
    /// The last stall that chose this connection.
    stall: Mutex<Option<Stall>>,
    /// Whether a trap has caught a request of this connection.
    has_trapped_request: AtomicBool,
    /// Changes with each reply to a request.
    replied: watch::Sender<()>,
}

impl Connection {
    fn lock_stall(&self) -> MutexGuard<'_, Option<Stall>> {
        self.stall.lock()
    }

    /// Whether the connection may still have requests to deliver after its client has gone.
    fn outlives_client(&self) -> bool {
        self.lock_stall().is_some() || self.has_trapped_request.load(Ordering::SeqCst)
    }
}

/// Forwards messages until one side closes or the connection is cut.
pub(super) async fn relay(client: TcpStream, server: SocketAddr, number: u64, shared: &Shared) {
    let mut state = shared.state.subscribe();
    let connected = tokio::select! {
        server = TcpStream::connect(server) => server,
        _ = state.wait_for(|state| number < state.cut_before) => return,
    };
    let Ok(server) = connected else { return };
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let _ = set_socket_recv_buffer_size(&client, SOCKET_BUFFER_BYTES);
    let _ = set_socket_send_buffer_size(&server, SOCKET_BUFFER_BYTES);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let connection = Connection::default();
    let requests = Pipe { direction: Direction::Request, number, shared, connection: &connection };
    let replies = Pipe { direction: Direction::Reply, ..requests };
    tokio::select! {
        () = requests.run(from_client, to_server) => {}
        () = replies.run(from_server, to_client) => {}
        _ = state.wait_for(|state| number < state.cut_before) => {}
    }
}

/// One direction of one connection.
#[derive(Clone, Copy)]
struct Pipe<'a> {
    direction: Direction,
    number: u64,
    shared: &'a Shared,
    connection: &'a Connection,
}

impl Pipe<'_> {
    /// Forwards messages, and returns when the connection must be closed.
    async fn run(self, from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (send, receive) = mpsc::channel(MAX_IN_FLIGHT);
        let (ended, ()) = tokio::join!(self.read(from, send), self.write(&mut to, receive));
        let is_half_open = |state: &State| self.number < state.half_open_before;
        if ended == End::Closed && is_half_open(&self.shared.state.borrow()) {
            // The connection is half-open. Dropping `to` would tell the other side that it has closed.
            std::future::pending::<()>().await;
        }
    }

    async fn read(self, mut from: OwnedReadHalf, send: mpsc::Sender<InFlight>) -> End {
        let mut bytes = BytesMut::new();
        let mut index = 0;
        let mut muted = false;
        loop {
            // Recent messages keep their buffer alive, so each `reserve` allocates. Call it only when little
            // space is left.
            if bytes.capacity() - bytes.len() < CHUNK_BYTES / 8 {
                bytes.reserve(CHUNK_BYTES);
            }
            if !matches!(from.read_buf(&mut bytes).await, Ok(length) if length > 0) {
                return End::Closed;
            }
            if self.direction == Direction::Request {
                self.shared.reads.fetch_add(1, Ordering::SeqCst);
            }
            while let Some(length) = self.shared.protocol.first(self.direction, &bytes) {
                let bytes = bytes.split_to(length).freeze();
                let request = self.count(&bytes);
                let direction = self.direction;
                let connection = self.number;
                let message = Message { direction, connection, index, bytes: &bytes, request: &request };
                let verdict = self.decide(&message, &bytes);
                index += 1;
                muted |= verdict == Verdict::Mute;
                let delay = match verdict {
                    Verdict::Pass if !muted => Duration::ZERO,
                    Verdict::Delay(delay) if !muted => delay,
                    Verdict::Cut if !muted => return End::Cut,
                    _ => continue,
                };
                let delay = delay + self.shared.state.borrow().delay[self.direction as usize] + straggle();
                let held = self.hold(&message);
                if send.send(InFlight { due: Instant::now() + delay, bytes, held }).await.is_err() {
                    return End::Closed;
                }
            }
        }
    }

    /// Counts a message. Returns the request that it answers, which is empty if there is none.
    fn count(self, bytes: &Bytes) -> Bytes {
        let protocol = &self.shared.protocol;
        let mut unanswered = self.connection.unanswered.lock();
        let mut request = Bytes::new();
        match self.direction {
            Direction::Request => {
                self.shared.requests.fetch_add(u64::from(protocol.is_request(bytes)), Ordering::SeqCst);
                for _ in 0..protocol.answers(bytes) {
                    unanswered.push_back(bytes.clone());
                }
            }
            Direction::Reply => {
                self.shared.replies.fetch_add(1, Ordering::SeqCst);
                if !protocol.is_push(bytes) {
                    request = unanswered.pop_front().unwrap_or_default();
                    self.connection.replied.send_replace(());
                }
            }
        }
        request
    }

    /// Lets a stall choose the connection, and asks the rule.
    fn decide(self, message: &Message<'_>, bytes: &Bytes) -> Verdict {
        if self.is_request(bytes) {
            let mut stall = self.connection.lock_stall();
            if stall.as_ref().is_none_or(Stall::is_released)
                && let Some(chosen) = self.shared.stall_for(message)
            {
                *stall = Some(chosen);
            }
        }
        self.shared.verdict(message, bytes)
    }

    /// Holds a message if its connection is stalled, or if a trap chooses it.
    fn hold(self, message: &Message<'_>) -> Option<Held> {
        let stalled = self.connection.lock_stall().as_ref().and_then(|stall| stall.hold(self.direction));
        stalled.or_else(|| {
            let held = self.shared.traps.catch(&*self.shared.protocol, message)?;
            if self.direction == Direction::Request {
                self.connection.has_trapped_request.store(true, Ordering::SeqCst);
            }
            Some(held)
        })
    }

    fn is_request(self, bytes: &[u8]) -> bool {
        self.direction == Direction::Request && self.shared.protocol.is_request(bytes)
    }

    async fn write(self, to: &mut OwnedWriteHalf, mut receive: mpsc::Receiver<InFlight>) {
        let mut state = self.shared.state.subscribe();
        let mut batch = Vec::new();
        let mut next = receive.recv().await;
        while let Some(InFlight { due, bytes, held }) = next.take() {
            // Even a timer that is already due would wait for the next millisecond.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let is_released = |state: &State| !state.held[self.direction as usize];
            if state.wait_for(is_released).await.is_err() {
                return;
            }
            if let Some(held) = held {
                self.write_late(to, &bytes, held).await;
                next = receive.recv().await;
                continue;
            }
            batch.clear();
            batch.extend_from_slice(&bytes);
            // Batch the messages that are due: one write per message would slow the receiver down.
            let now = Instant::now();
            while batch.len() < CHUNK_BYTES && next.is_none() {
                let Ok(message) = receive.try_recv() else { break };
                if message.due <= now && message.held.is_none() {
                    batch.extend_from_slice(&message.bytes);
                } else {
                    next = Some(message);
                }
            }
            let is_half_open = self.number < state.borrow().half_open_before;
            if !is_half_open && to.write_all(&batch).await.is_err() && !self.connection.outlives_client() {
                // The reader of the other direction notices that this side is gone.
                return;
            }
            if next.is_none() {
                next = receive.recv().await;
            }
        }
    }

    /// Passes a held message on when its stall ends.
    async fn write_late(self, to: &mut OwnedWriteHalf, bytes: &[u8], held: Held) {
        held.released().await;
        let mut replied = self.connection.replied.subscribe();
        if to.write_all(bytes).await.is_err() {
            return;
        }
        held.mark_sent();
        // A client that gave up has sent a cancellation or closed the connection. If that arrived together with the
        // request, the server might never execute the request.
        if self.is_request(bytes) && timeout(LATE_REPLY_TIMEOUT, replied.changed()).await.is_ok() {
            held.mark_answered();
        }
    }
}
