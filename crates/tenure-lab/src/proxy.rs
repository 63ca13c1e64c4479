//! A fault-injecting proxy, which lets a test cut, delay, hold and mute the connections between clients and a server.
//!
//! The proxy knows only where a message ends ([`Protocol`]). A closure sees each message's bytes and decides what
//! happens to it. The proxy has a dedicated thread, so a test that blocks does not stop it.

mod connection;
mod http1;
mod http2;
mod listener;
mod message;
mod protocol;
mod shared;
mod stall;
mod trap;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use tenure::internals::unpoisoned::Mutex;
use tokio::sync::watch;

pub use self::http1::Http1;
pub use self::http2::Http2;
pub use self::listener::through;
use self::listener::{Frontend, accept, listen};
pub use self::message::{Direction, Message, Verdict};
pub use self::protocol::{Jute, Opaque, Pg, Protocol, Resp};
use self::shared::{Chooser, Passed, Shared, State};
pub use self::stall::{Delivery, Stall};
use self::trap::Traps;
pub use self::trap::{Caught, Kind, Trap};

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

impl Proxy {
    /// Starts a proxy in front of a server, on a free loopback port.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn start(upstream: SocketAddr, protocol: impl Protocol) -> io::Result<Proxy> {
        Proxy::in_front_of(&[upstream], protocol)
    }

    /// Starts a proxy on the server's port, at another loopback address. It is for clients that learn the
    /// port from the server.
    ///
    /// # Errors
    /// If no address or thread is available.
    pub fn beside(upstream: SocketAddr, protocol: impl Protocol) -> io::Result<Proxy> {
        let listen = |last| std::net::TcpListener::bind((Ipv4Addr::new(127, 0, 0, last), upstream.port()));
        let frontend = (2..=254).find_map(|last| listen(last).ok());
        Proxy::with_frontends(vec![(frontend.ok_or(io::ErrorKind::AddrInUse)?, Some(upstream))], protocol)
    }

    /// Starts a proxy on a free loopback port that forwards each connection to the server that the client names. It is
    /// for clients that discover servers at run time, which must connect with [`through`].
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn to_anywhere(protocol: impl Protocol) -> io::Result<Proxy> {
        Proxy::with_frontends(vec![(listen()?, None)], protocol)
    }

    /// Starts one proxy in front of several servers, with a port for each. Its faults apply to all of them.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn in_front_of(servers: &[SocketAddr], protocol: impl Protocol) -> io::Result<Proxy> {
        let frontend = |server: &SocketAddr| Ok((listen()?, Some(*server)));
        Proxy::with_frontends(servers.iter().map(frontend).collect::<io::Result<_>>()?, protocol)
    }

    fn with_frontends(frontends: Vec<Frontend>, protocol: impl Protocol) -> io::Result<Proxy> {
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
            recent: Mutex::default(),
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

    /// Returns the number of requests from clients, excluding heartbeats.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.shared.requests.load(Ordering::SeqCst)
    }

    /// Returns the number of replies and push messages from the server.
    #[must_use]
    pub fn replies(&self) -> u64 {
        self.shared.replies.load(Ordering::SeqCst)
    }

    /// Returns the number of socket reads in which the requests arrived. Batching makes it lower than the
    /// number of requests.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.shared.reads.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that were accepted so far.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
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
        self.change(|state| state.half_open_before = self.connections());
    }

    /// Delays every message in one direction.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        self.change(|state| state.delay[direction as usize] = delay);
    }

    /// Holds all messages in one direction, or releases the held ones.
    pub fn hold(&self, direction: Direction, held: bool) {
        self.change(|state| state.held[direction as usize] = held);
    }

    /// Stalls each connection that carries a request for which `choose` returns true: that request, or the next reply,
    /// is held with everything behind it until [`Stall::deliver`] is called. Other connections keep working.
    ///
    /// Held requests reach the server even if the client has closed the connection meanwhile. `choose` is not asked
    /// about heartbeats or about stalled connections. It replaces the closure of an earlier stall.
    pub fn stall(
        &self,
        direction: Direction,
        choose: impl FnMut(&Message<'_>) -> bool + Send + 'static,
    ) -> Stall {
        let stall = Stall::new(direction);
        let chooser = Chooser { stall: stall.clone(), choose: Box::new(choose) };
        *self.shared.chooser.lock() = Some(chooser);
        stall
    }

    /// Holds each message for which `choose` returns true, until the test delivers that message. Whatever follows it on
    /// its connection waits behind it. A held request reaches the server even if the client has closed the connection
    /// meanwhile.
    ///
    /// Several traps can be set. A message belongs to the oldest one that chooses it, and later ones are not asked. No
    /// trap is asked about heartbeats, or about a message that a [stall](Proxy::stall) holds.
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
        self.change(|state| {
            state.refuse = false;
            state.delay = [Duration::ZERO; 2];
            state.held = [false; 2];
        });
    }

    /// Describes the most recent messages, one per line, with their age, connection, direction and first bytes.
    #[must_use]
    pub fn last(&self) -> String {
        const MAX_SHOWN_BYTES: usize = 120;
        let recent = self.shared.recent.lock();
        let line = |passed: &Passed| {
            let Passed { at, direction, connection, bytes, verdict } = passed;
            let prefix = bytes[..bytes.len().min(MAX_SHOWN_BYTES)].escape_ascii();
            let fault = if *verdict == Verdict::Pass { String::new() } else { format!(" {verdict:?}") };
            format!("{:9.1?} ago, {connection} {direction:?}{fault}: {prefix}\n", at.elapsed())
        };
        recent.iter().map(line).collect()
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
