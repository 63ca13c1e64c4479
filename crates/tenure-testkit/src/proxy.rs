//! A fault-injecting proxy, which lets a test cut, delay, hold and mute the connections between clients and a server.
//!
//! The proxy knows only where a message ends ([`Protocol`]). A closure sees each message's bytes and decides what happens to it.
//! The proxy has a dedicated thread, so a test that blocks does not stop it.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use rand::Rng as _;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

mod http1;
mod http2;
mod protocol;
mod stall;
mod trap;

pub use http1::Http1;
pub use http2::Http2;
pub use protocol::{Jute, Opaque, Pg, Protocol, Resp};
use stall::Held;
pub use stall::{Delivery, Stall};
use trap::Traps;
#[doc(hidden)]
pub use trap::{Caught, Kind, Trap};

/// The direction of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Request,
    /// From the server to the client.
    Reply,
}

/// A message that passes through the proxy.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The message's direction.
    pub direction: Direction,
    /// The number of its connection, counted from 0 over the proxy's lifetime.
    pub connection: u64,
    /// The number of earlier messages in this direction on this connection.
    pub index: u64,
    /// Its bytes.
    pub bytes: &'a [u8],
    /// The request that a reply answers. It is empty for a message that answers none.
    pub request: &'a [u8],
}

impl Message<'_> {
    /// Returns whether the message contains this text, ignoring case.
    #[must_use]
    pub fn holds(&self, text: &str) -> bool {
        holds(self.bytes, text)
    }

    /// Returns whether the message contains these bytes.
    #[must_use]
    pub fn holds_bytes(&self, bytes: &[u8]) -> bool {
        protocol::holds(self.bytes, bytes)
    }

    /// Returns whether the message answers a request that contains this text, ignoring case.
    #[must_use]
    pub fn answers(&self, text: &str) -> bool {
        self.direction == Direction::Reply && holds(self.request, text)
    }

    /// Whether it is a message from the server that answers no request.
    #[must_use]
    pub fn is_push(&self) -> bool {
        self.direction == Direction::Reply && self.request.is_empty()
    }
}

fn holds(bytes: &[u8], text: &str) -> bool {
    !text.is_empty() && bytes.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
}

/// What the proxy does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message is forwarded.
    Pass,
    /// The message and everything behind it is delayed by this duration.
    Delay(Duration),
    /// Only this message is dropped. Use this only for push messages, because TCP cannot lose a reply in the middle of a
    /// stream.
    Drop,
    /// The message and everything behind it in its direction is dropped, but the connection stays open.
    Mute,
    /// The connection is cut before it is delivered.
    Cut,
}

type Rule = Box<dyn FnMut(&Message<'_>) -> Verdict + Send>;

/// A stall, and the closure that chooses its connections.
struct Chooser {
    stall: Stall,
    choose: Box<dyn FnMut(&Message<'_>) -> bool + Send>,
}

/// What all connections share.
struct Shared {
    protocol: Box<dyn Protocol>,
    rule: Mutex<Option<Rule>>,
    chooser: Mutex<Option<Chooser>>,
    traps: Traps,
    state: watch::Sender<State>,
    requests: AtomicU64,
    replies: AtomicU64,
    reads: AtomicU64,
    connections: AtomicU64,
    open: AtomicU64,
    last: Mutex<VecDeque<Passed>>,
}

/// How many messages are remembered, to be shown on a failure.
const REMEMBERED: usize = 40;

/// A message that came, and what became of it.
struct Passed {
    at: Instant,
    direction: Direction,
    connection: u64,
    bytes: Bytes,
    verdict: Verdict,
}

/// The faults that apply to the connections.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The proxy was dropped.
    stopped: bool,
    refuse: bool,
    /// Connections older than this are cut.
    cut_before: u64,
    /// Connections older than this are silent: nothing passes and nothing is closed.
    silent_before: u64,
    delay: [Duration; 2],
    held: [bool; 2],
}

/// A listener, and the server behind it unless each client names its own.
type Frontend = (std::net::TcpListener, Option<SocketAddr>);

/// A running proxy. Dropping it closes its connections.
pub struct Proxy {
    addresses: Vec<SocketAddr>,
    shared: Arc<Shared>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({:?})", self.addresses)
    }
}

/// Not on a port of the kernel's choice: that may be one that the client of an ended test still dials.
fn listen() -> io::Result<std::net::TcpListener> {
    std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, crate::server::free_port()?))
}

impl Proxy {
    /// Starts a proxy in front of a server, on a free loopback port.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn start(upstream: SocketAddr, protocol: impl Protocol) -> io::Result<Proxy> {
        Proxy::in_front_of(&[upstream], protocol)
    }

    /// Starts a proxy on the server's own port, on another loopback address: for clients that learn the port from the server.
    ///
    /// # Errors
    /// If no address or thread is available.
    pub fn beside(upstream: SocketAddr, protocol: impl Protocol) -> io::Result<Proxy> {
        let listen = |last| std::net::TcpListener::bind((Ipv4Addr::new(127, 0, 0, last), upstream.port()));
        let frontend = (2..=254).find_map(|last| listen(last).ok());
        Proxy::behind(vec![(frontend.ok_or(io::ErrorKind::AddrInUse)?, Some(upstream))], protocol)
    }

    /// Starts a proxy on a free loopback port that forwards each connection to the server that the client names. It is
    /// for clients that discover servers at run time, which must connect with [`through`].
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn to_anywhere(protocol: impl Protocol) -> io::Result<Proxy> {
        Proxy::behind(vec![(listen()?, None)], protocol)
    }

    /// One proxy in front of several servers, with a port for each. Its faults apply to all of them.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn in_front_of(servers: &[SocketAddr], protocol: impl Protocol) -> io::Result<Proxy> {
        let frontend = |server: &SocketAddr| Ok((listen()?, Some(*server)));
        Proxy::behind(servers.iter().map(frontend).collect::<io::Result<_>>()?, protocol)
    }

    fn behind(frontends: Vec<Frontend>, protocol: impl Protocol) -> io::Result<Proxy> {
        let mut addresses = Vec::new();
        for (listener, _) in &frontends {
            listener.set_nonblocking(true)?;
            addresses.push(listener.local_addr()?);
        }
        let shared = Arc::new(Shared {
            protocol: Box::new(protocol),
            rule: Mutex::new(None),
            chooser: Mutex::new(None),
            traps: Traps::default(),
            state: watch::Sender::default(),
            requests: AtomicU64::new(0),
            replies: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            open: AtomicU64::new(0),
            last: Mutex::default(),
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let for_thread = shared.clone();
        let thread = std::thread::Builder::new().name("proxy".to_owned()).spawn(move || {
            runtime.block_on(async {
                for frontend in frontends {
                    tokio::spawn(accept(frontend, for_thread.clone()));
                }
                let _ = for_thread.state.subscribe().wait_for(|state| state.stopped).await;
            });
        })?;
        Ok(Proxy { addresses, shared, thread: Some(thread) })
    }

    /// Returns the address to which clients connect.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Returns the proxy's address for each server, in order.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// How many requests came from clients, heartbeats not counted.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.shared.requests.load(Ordering::SeqCst)
    }

    /// How many replies and pushed messages came from the server.
    #[must_use]
    pub fn replies(&self) -> u64 {
        self.shared.replies.load(Ordering::SeqCst)
    }

    /// How many reads the requests came in: fewer than requests if they were batched.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.shared.reads.load(Ordering::SeqCst)
    }

    /// How many connections were made so far.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::SeqCst)
    }

    /// How many connections are open now.
    #[must_use]
    pub fn open(&self) -> u64 {
        self.shared.open.load(Ordering::SeqCst)
    }

    /// Cuts all current connections.
    pub fn cut(&self) {
        self.change(|state| state.cut_before = self.connections());
    }

    /// Sets whether new connections are closed immediately.
    pub fn refuse(&self, refuse: bool) {
        self.change(|state| state.refuse = refuse);
    }

    /// Makes all current connections half-open: they stay open but carry nothing. New connections work.
    pub fn half_open(&self) {
        self.change(|state| state.silent_before = self.connections());
    }

    /// Delays every message in one direction.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        self.change(|state| state.delay[direction as usize] = delay);
    }

    /// Holds all messages in one direction, or releases the held ones.
    pub fn hold(&self, direction: Direction, held: bool) {
        self.change(|state| state.held[direction as usize] = held);
    }

    /// Stalls each connection that carries a request for which `choose` returns true: that request, or the next reply, is held
    /// with everything behind it until [`Stall::deliver`] is called. Other connections keep working.
    ///
    /// Held requests reach the server even if the client has closed the connection meanwhile. `choose` is not asked about
    /// heartbeats or about stalled connections. It replaces the closure of an earlier stall.
    pub fn stall(
        &self,
        direction: Direction,
        choose: impl FnMut(&Message<'_>) -> bool + Send + 'static,
    ) -> Stall {
        let stall = Stall::new(direction);
        let chooser = Chooser { stall: stall.clone(), choose: Box::new(choose) };
        *self.shared.chooser.lock().unwrap_or_else(PoisonError::into_inner) = Some(chooser);
        stall
    }

    /// Holds each message for which `choose` returns true, until the test delivers that message. Whatever follows it on its
    /// connection waits behind it. A held request reaches the server even if the client has closed the connection meanwhile.
    ///
    /// Several traps can be set. A message belongs to the oldest one that chooses it, and later ones are not asked. No trap
    /// is asked about heartbeats, or about a message that a [stall](Proxy::stall) holds.
    #[doc(hidden)]
    pub fn trap(&self, choose: impl FnMut(Kind, &Message<'_>) -> bool + Send + 'static) -> Trap {
        self.shared.traps.set(Box::new(choose))
    }

    /// Installs a closure that decides the fate of each further message.
    pub fn rule(&self, rule: impl FnMut(&Message<'_>) -> Verdict + Send + 'static) {
        *self.shared.lock_rule() = Some(Box::new(rule));
    }

    /// Removes the closure that [`rule`](Proxy::rule) installed.
    pub fn clear_rule(&self) {
        *self.shared.lock_rule() = None;
    }

    /// Removes the rule and all delays, releases held messages, and accepts connections again. A muted or half-open
    /// connection stays so until it is cut.
    pub fn heal(&self) {
        self.clear_rule();
        self.change(|state| (state.refuse, state.delay, state.held) = Default::default());
    }

    /// Describes the most recent messages, one per line, with their age, connection, direction and first bytes.
    #[must_use]
    pub fn last(&self) -> String {
        const SHOWN: usize = 120;
        let last = self.shared.last.lock().unwrap_or_else(PoisonError::into_inner);
        let line = |passed: &Passed| {
            let Passed { at, direction, connection, bytes, verdict } = passed;
            let begins = bytes[..bytes.len().min(SHOWN)].escape_ascii();
            let became = if *verdict == Verdict::Pass { String::new() } else { format!(" {verdict:?}") };
            format!("{:9.1?} ago, {connection} {direction:?}{became}: {begins}\n", at.elapsed())
        };
        last.iter().map(line).collect()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.shared.state.send_modify(change);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.change(|state| state.stopped = true);
        if let Some(thread) = self.thread.take() {
            // An error means that the thread panicked, and then the test has failed already.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock_rule(&self) -> MutexGuard<'_, Option<Rule>> {
        self.rule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The stall that chooses the connection of this request, if there is one.
    fn stall_for(&self, request: &Message<'_>) -> Option<Stall> {
        let mut chooser = self.chooser.lock().unwrap_or_else(PoisonError::into_inner);
        let Chooser { stall, choose } = chooser.as_mut()?;
        if !stall.is_choosing() || !choose(request) {
            return None;
        }
        stall.mark_chosen();
        Some(stall.clone())
    }

    fn verdict(&self, message: &Message<'_>, bytes: &Bytes) -> Verdict {
        let verdict = self.lock_rule().as_mut().map_or(Verdict::Pass, |rule| rule(message));
        let (direction, connection) = (message.direction, message.connection);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.len() == REMEMBERED {
            last.pop_front();
        }
        last.push_back(Passed { at: Instant::now(), direction, connection, bytes: bytes.clone(), verdict });
        verdict
    }
}

async fn accept((listener, server): Frontend, shared: Arc<Shared>) {
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            // No descriptor is free; retrying at once would spin.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        if shared.state.borrow().refuse {
            continue;
        }
        let number = shared.connections.fetch_add(1, Ordering::SeqCst);
        shared.open.fetch_add(1, Ordering::SeqCst);
        let shared = shared.clone();
        tokio::spawn(async move {
            let server = match server {
                Some(server) => Some(server),
                None => destination(&mut client).await,
            };
            if let Some(server) = server {
                carry(client, server, number, &shared).await;
            }
            shared.open.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

// One connection through the proxy.

/// How many messages may be in flight in one direction before the sender has to wait, as on a full socket.
const IN_FLIGHT: usize = 512;
/// How much is read or written at once.
const PIECE: usize = 64 * 1024;
/// The socket buffer of each side: with the megabytes that the kernel may give, a connection would be full only after thousands
/// of requests.
const BUFFER: usize = 64 * 1024;

/// With `TENURE_STRAGGLE=MILLISECONDS`, one message in eight is late by up to as much. Connections then overtake each other, as
/// they rarely do on a busy machine, and a test that relies on their order fails often enough to be found.
fn straggle() -> Duration {
    static MOST: LazyLock<Option<u64>> =
        LazyLock::new(|| std::env::var("TENURE_STRAGGLE").ok()?.parse().ok());
    let Some(most) = *MOST else { return Duration::ZERO };
    let mut random = rand::rng();
    Duration::from_millis(if random.random_ratio(1, 8) { random.random_range(0..=most) } else { 0 })
}

/// How a direction ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// By one of the two sides, or by an I/O error.
    Closed,
    /// By a verdict.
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

/// What the two directions of a connection share.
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
        self.stall.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the connection may still have requests to deliver after its client has gone.
    fn outlives_client(&self) -> bool {
        self.lock_stall().is_some() || self.has_trapped_request.load(Ordering::SeqCst)
    }
}

/// Carries messages until one side closes or the connection is cut.
async fn carry(client: TcpStream, server: SocketAddr, number: u64, shared: &Shared) {
    let mut state = shared.state.subscribe();
    let connected = tokio::select! {
        server = TcpStream::connect(server) => server,
        _ = state.wait_for(|state| number < state.cut_before) => return,
    };
    let Ok(server) = connected else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let _ = (set_socket_recv_buffer_size(&client, BUFFER), set_socket_send_buffer_size(&server, BUFFER));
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
    /// Ends when the connection has to be closed.
    async fn run(self, from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (send, receive) = mpsc::channel(IN_FLIGHT);
        let (ended, ()) = tokio::join!(self.read(from, send), self.write(&mut to, receive));
        let silent = |state: &State| self.number < state.silent_before;
        if ended == End::Closed && silent(&self.shared.state.borrow()) {
            // Half-open: the other side must not notice either, as it would if `to` were dropped.
            std::future::pending::<()>().await;
        }
    }

    async fn read(self, mut from: OwnedReadHalf, send: mpsc::Sender<InFlight>) -> End {
        let mut bytes = BytesMut::new();
        let mut index = 0;
        let mut muted = false;
        loop {
            // Messages that are remembered keep their buffer: each reserve is a new one.
            if bytes.capacity() - bytes.len() < PIECE / 8 {
                bytes.reserve(PIECE);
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
                let (direction, connection) = (self.direction, self.number);
                let message = Message { direction, connection, index, bytes: &bytes, request: &request };
                let verdict = self.judge(&message, &bytes);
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
        let mut unanswered = self.connection.unanswered.lock().unwrap_or_else(PoisonError::into_inner);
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
    fn judge(self, message: &Message<'_>, bytes: &Bytes) -> Verdict {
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
        let (mut batch, mut next) = (Vec::new(), receive.recv().await);
        while let Some(InFlight { due, bytes, held }) = next.take() {
            // A timer that is due waits for the next millisecond all the same.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let free = |state: &State| !state.held[self.direction as usize];
            if state.wait_for(free).await.is_err() {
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
            while batch.len() < PIECE && next.is_none() {
                let Ok(message) = receive.try_recv() else { break };
                if message.due <= now && message.held.is_none() {
                    batch.extend_from_slice(&message.bytes);
                } else {
                    next = Some(message);
                }
            }
            let is_silent = self.number < state.borrow().silent_before;
            if !is_silent && to.write_all(&batch).await.is_err() && !self.connection.outlives_client() {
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
        // A client that gave up has sent a cancellation or closed the connection. If that arrived together with the request,
        // the server might never execute the request.
        if self.is_request(bytes) && timeout(LATE_REPLY_TIMEOUT, replied.changed()).await.is_ok() {
            held.mark_answered();
        }
    }
}

// Clients that name their server: in one line, `HOST:PORT`, before everything else.

/// How long such a line may be.
const LONGEST: usize = 300;

/// Connects to a server through a proxy that was started with [`Proxy::to_anywhere`].
///
/// # Errors
/// If the proxy cannot be reached. An unreachable server shows as a closed connection.
pub async fn through(proxy: SocketAddr, host: &str, port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(proxy).await?;
    stream.write_all(format!("{host}:{port}\n").as_bytes()).await?;
    Ok(stream)
}

/// Reads the address that a client names, and nothing after it.
async fn destination(client: &mut TcpStream) -> Option<SocketAddr> {
    let mut text = Vec::new();
    loop {
        match client.read_u8().await.ok()? {
            b'\n' => break,
            byte if text.len() < LONGEST => text.push(byte),
            _ => return None,
        }
    }
    let text = String::from_utf8(text).ok()?;
    let (host, port) = text.rsplit_once(':')?;
    let addresses: Vec<SocketAddr> = lookup_host((host, port.parse().ok()?)).await.ok()?.collect();
    addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
}
