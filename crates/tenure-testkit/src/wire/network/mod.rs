//! The network between the clients and the servers.
//!
//! Like TCP, a connection delivers the messages of each direction in order. Each message gets its time of arrival when
//! it is sent. A server executes a request at its arrival, without virtual time passing, and the ledger is updated
//! after each such step.
//!
//! # States of a connection
//!
//! The two ends close independently. A client that has closed its end receives nothing more, but its requests in flight
//! still arrive. A server that has closed its end executes nothing more, and answers further requests with a reset.
//!
//! # Tasks and lock order
//!
//! Each connection has three tasks on the run's only thread: one reads from the client, and one delivers in each
//! direction. They lock the network before the store, and never across an `await`. The tasks end with the runtime.

mod faults;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::engine::Moment;
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::judge::{Recorder, What};
use tenure_lab::sim::NOBODY;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until};

use super::ledger::{Cause, Ledger, Span};
use super::pause::ClientClock;
use super::plan::Plan;
use super::run::Tracing;
use super::store::{Direction, Message, Role, Route, Store};

/// The capacity of a stream. No run fills it.
const STREAM_BYTES: usize = 1 << 20;
/// The least time between two steps by the store's clock. Fencing tokens rely on a clock that outruns their counter.
const STEP_TIME: Duration = Duration::from_micros(3);

/// What travels in one direction of a connection.
enum Payload {
    Messages(Vec<Vec<u8>>),
    Close,
}

struct Packet {
    arrives: Instant,
    payload: Payload,
}

/// One direction of a connection.
struct Link {
    packets: UnboundedSender<Packet>,
    /// Whether the sender can still send.
    is_open: bool,
    /// When the latest packet arrives. No later packet arrives before it.
    last_arrival: Instant,
    /// Packets that are sent in this period arrive at its end.
    clogged: std::ops::Range<Instant>,
}

struct Connection {
    route: Route,
    to_server: Link,
    to_client: Link,
    is_closed_by_server: bool,
}

impl Connection {
    fn link(&mut self, direction: Direction) -> &mut Link {
        match direction {
            Direction::ToServer => &mut self.to_server,
            Direction::ToClient => &mut self.to_client,
        }
    }
}

/// The faults that affect all connections of a client.
struct Client {
    clock: Arc<ClientClock>,
    partitioned_until: Instant,
    /// Until then, each reply is late by `reply_delay`.
    slow_until: Instant,
    reply_delay: Duration,
    /// Until then, faults are more frequent.
    burst_until: Instant,
    /// Until then, the client is not clogged again.
    clogged_until: Instant,
    /// Until then, the client is not paused again.
    recovering_until: Instant,
}

/// A line of the trace, with the number of the history's events that precede it.
pub(super) struct TraceLine {
    pub(super) position: usize,
    pub(super) text: String,
}

/// The network of one run.
pub(super) struct Network {
    this: Weak<Mutex<Network>>,
    plan: Plan,
    store: Arc<Mutex<dyn Store>>,
    recorder: Recorder,
    random: StdRng,
    started: Moment,
    store_time: Duration,
    clients: Vec<Client>,
    connections: Vec<Connection>,
    /// Whether each server refuses connections, because it is restarting.
    is_down: Vec<bool>,
    /// Whether each server is in the middle of a fault.
    is_changing: Vec<bool>,
    /// Whether messages set off faults.
    pub(super) is_stormy: bool,
    pub(super) ledger: Ledger,
    pub(super) requests: usize,
    pub(super) faults: usize,
    /// The first failure of a server, which makes the run worthless.
    pub(super) failure: Option<io::Error>,
    tracing: Tracing,
    pub(super) trace: Vec<TraceLine>,
}

impl Network {
    pub(super) fn new(
        plan: &Plan,
        store: Arc<Mutex<dyn Store>>,
        recorder: Recorder,
        clocks: &[Arc<ClientClock>],
        tracing: Tracing,
    ) -> Arc<Mutex<Network>> {
        let now = Instant::now();
        let client = |clock: &Arc<ClientClock>| Client {
            clock: clock.clone(),
            partitioned_until: now,
            slow_until: now,
            reply_delay: Duration::ZERO,
            burst_until: now,
            clogged_until: now,
            recovering_until: now,
        };
        Arc::new_cyclic(|this| {
            Mutex::new(Network {
                this: this.clone(),
                plan: plan.clone(),
                store,
                random: StdRng::seed_from_u64(plan.seed ^ 0x4e37_0000),
                started: recorder.now(),
                recorder,
                store_time: Duration::ZERO,
                clients: clocks.iter().map(client).collect(),
                connections: Vec::new(),
                is_down: vec![false; plan.deployment.servers()],
                is_changing: vec![false; plan.deployment.servers()],
                is_stormy: false,
                ledger: Ledger::new(plan.deployment.quorum()),
                requests: 0,
                faults: 0,
                failure: None,
                tracing,
                trace: Vec::new(),
            })
        })
    }

    /// Opens a connection, and returns the client's end.
    pub(super) fn dial(&mut self, host: &str) -> io::Result<DuplexStream> {
        let route = Route::to_host(host, self.connections.len()).ok_or(io::ErrorKind::NotFound)?;
        let this = self.this.upgrade().ok_or(io::ErrorKind::NetworkDown)?;
        if self.is_down[route.server] {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let now = Instant::now();
        let link = |packets| Link { packets, is_open: true, last_arrival: now, clogged: now..now };
        let (to_server, requests) = unbounded_channel();
        let (to_client, replies) = unbounded_channel();
        self.connections.push(Connection {
            route,
            to_server: link(to_server),
            to_client: link(to_client),
            is_closed_by_server: false,
        });
        let (near, far) = tokio::io::duplex(STREAM_BYTES);
        let (read, write) = tokio::io::split(far);
        let clock = self.clients[route.client as usize].clock.clone();
        tokio::spawn(read_from_client(this.clone(), route, read));
        tokio::spawn(deliver_to_server(this.clone(), route, requests));
        tokio::spawn(deliver_to_client(this, route, clock, replies, write));
        Ok(near)
    }

    fn log(&mut self, text: impl FnOnce(&Network) -> String) {
        if self.tracing == Tracing::On {
            let text = format!("{:?}     {}", self.recorder.now(), text(self));
            self.trace.push(TraceLine { position: self.recorder.event_count(), text });
        }
    }

    fn log_payload(&mut self, route: Route, verb: &str, direction: Direction, payload: &Payload) {
        self.log(|network| {
            let what = match payload {
                Payload::Messages(messages) => network.store.lock().describe(direction, &messages.concat()),
                Payload::Close => "the end of the connection".to_owned(),
            };
            format!("c{}-s{}#{} {verb} {what}", route.client, route.server, route.connection)
        });
    }

    /// Sends messages that were written together.
    fn send_all(&mut self, route: Route, direction: Direction, messages: Vec<Vec<u8>>) {
        if self.plan.splits_writes {
            for message in messages {
                self.send(route, direction, Payload::Messages(vec![message]));
            }
        } else if !messages.is_empty() {
            self.send(route, direction, Payload::Messages(messages));
        }
    }

    /// Sends a packet, which may set off a fault.
    fn send(&mut self, route: Route, direction: Direction, payload: Payload) {
        if !self.connections[route.connection].link(direction).is_open {
            return;
        }
        if direction == Direction::ToServer {
            self.log_payload(route, "client sends", direction, &payload);
        }
        let now = Instant::now();
        let latency = u64::try_from(self.plan.latency.as_millis()).unwrap_or(u64::MAX);
        let mut arrives = now + Duration::from_millis(self.random.random_range(0..=latency));
        if matches!(payload, Payload::Messages(_)) {
            self.perhaps_inject_fault(route, direction);
        }
        let client = &self.clients[route.client as usize];
        if direction == Direction::ToClient && now < client.slow_until {
            arrives += client.reply_delay;
        }
        arrives = arrives.max(client.partitioned_until).max(client.clock.paused_until().unwrap_or(now));
        let link = self.connections[route.connection].link(direction);
        if link.clogged.contains(&now) {
            arrives = arrives.max(link.clogged.end);
        }
        link.push(arrives, payload);
    }

    fn client_wrote(&mut self, route: Route, requests: Vec<Vec<u8>>) {
        for owner in requests.iter().flat_map(|request| self.store.lock().owners_in(request)) {
            let sender = (owner, route.client, route.connection);
            self.ledger.first_requests.entry(sender).or_insert(self.recorder.now());
        }
        self.send_all(route, Direction::ToServer, requests);
    }

    fn client_closed(&mut self, route: Route) {
        self.ledger.disconnections.push((route.client, self.recorder.now()));
        self.connections[route.connection].to_client.is_open = false;
        self.send(route, Direction::ToServer, Payload::Close);
    }

    /// Handles a packet that has reached its server.
    fn arrive(&mut self, route: Route, payload: Payload) {
        if self.connections[route.connection].is_closed_by_server {
            return self.send(route, Direction::ToClient, Payload::Close);
        }
        self.log_payload(route, "server gets", Direction::ToServer, &payload);
        let Payload::Messages(requests) = payload else { return self.close_at_server(route) };
        self.requests += requests.len();
        let is_operator = route.client == self.plan.setup.clients;
        let cause = if is_operator { Cause::Forced } else { Cause::Ordinary };
        self.step(cause, |store| store.execute(route, &requests));
    }

    fn close_at_server(&mut self, route: Route) {
        self.connections[route.connection].is_closed_by_server = true;
        let closed = self.store.lock().disconnect(route.connection);
        self.failure = self.failure.take().or(closed.err());
    }

    /// Lets the store act at the current time, updates the ledger, and sends the store's messages.
    fn step(&mut self, cause: Cause, act: impl FnOnce(&mut dyn Store) -> io::Result<Vec<Message>>) {
        if self.failure.is_some() {
            return;
        }
        let rate = u32::try_from(self.plan.setup.store_rate).unwrap_or(u32::MAX);
        let now = self.recorder.now();
        self.store_time = (now.since(self.started) * rate / 1000).max(self.store_time + STEP_TIME);
        let mut store = self.store.lock();
        store.set_time(self.store_time);
        let acted = act(&mut *store);
        let entries = store.entries();
        drop(store);
        let expiries =
            entries.into_iter().map(|entry| (entry.id, self.started + entry.expires * 1000 / rate));
        if self.ledger.observe(now, expiries.collect(), cause) {
            self.record_entries(now);
        }
        let mut by_connection = BTreeMap::<usize, Vec<Vec<u8>>>::new();
        for Message { connection, bytes } in
            acted.map_err(|error| self.failure = Some(error)).unwrap_or_default()
        {
            by_connection.entry(connection).or_default().push(bytes);
        }
        for (connection, messages) in by_connection {
            self.send_all(self.connections[connection].route, Direction::ToClient, messages);
        }
    }

    /// Adds the store's holders to the history, and all its entries to the trace.
    fn record_entries(&mut self, now: Moment) {
        self.log(|network| {
            let entries = network.ledger.current(now).map(|span| {
                let id = &span.id;
                format!(
                    "{} {:?} {:.6} on {} until {:?}",
                    id.key,
                    id.role,
                    id.owner.to_string(),
                    id.voter,
                    span.until
                )
            });
            format!("store has [{}]", entries.collect::<Vec<_>>().join(", "))
        });
        let is_new_lock = |span: &&Span| span.id.role == Role::Holder && span.from == now;
        for span in self.ledger.current(now).filter(is_new_lock) {
            if self.ledger.expiry(span.id.owner, now).is_some() {
                self.recorder.record(NOBODY, &span.id.key, What::Seen { holders: vec![span.id.owner] });
            }
        }
    }
}

impl Link {
    fn push(&mut self, arrives: Instant, payload: Payload) {
        if self.is_open {
            self.is_open = !matches!(payload, Payload::Close);
            self.last_arrival = self.last_arrival.max(arrives);
            // The receiver is gone if the client has dropped its end.
            let _ = self.packets.send(Packet { arrives: self.last_arrival, payload });
        }
    }
}

/// Unlike `sleep_until`, does not yield if the time has come, so packets that are due together arrive together.
async fn wait_until(time: Instant) {
    if Instant::now() < time {
        sleep_until(time).await;
    }
}

async fn read_from_client(network: Arc<Mutex<Network>>, route: Route, mut stream: ReadHalf<DuplexStream>) {
    let mut buffer = Vec::with_capacity(4096);
    while stream.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
        let mut network = network.lock();
        let mut requests = Vec::new();
        while let Some(length) = network.store.lock().request_length(&buffer) {
            let rest = buffer.split_off(length);
            requests.push(std::mem::replace(&mut buffer, rest));
        }
        network.client_wrote(route, requests);
        buffer.reserve(4096);
    }
    network.lock().client_closed(route);
}

async fn deliver_to_server(
    network: Arc<Mutex<Network>>,
    route: Route,
    mut packets: UnboundedReceiver<Packet>,
) {
    while let Some(Packet { arrives, payload }) = packets.recv().await {
        wait_until(arrives).await;
        network.lock().arrive(route, payload);
    }
}

async fn deliver_to_client(
    network: Arc<Mutex<Network>>,
    route: Route,
    clock: Arc<ClientClock>,
    mut packets: UnboundedReceiver<Packet>,
    mut stream: WriteHalf<DuplexStream>,
) {
    while let Some(Packet { arrives, payload }) = packets.recv().await {
        wait_until(arrives).await;
        if let Some(resumes) = clock.paused_until() {
            wait_until(resumes).await;
        }
        let written = match &payload {
            Payload::Messages(messages) => stream.write_all(&messages.concat()).await,
            Payload::Close => stream.shutdown().await,
        };
        if written.is_err() {
            return;
        }
        network.lock().log_payload(route, "client gets", Direction::ToClient, &payload);
    }
}
