//! Routes each request to the node that has its slot, while slots move and nodes fail.
//!
//! A migrating slot rejects a request with several keys of which some do not exist, and most of Tenure's requests are
//! of that kind. The servers reply `ASK` or `TRYAGAIN` until the migration ends, so the client backs off and retries.
//! Renewals of held locks cannot wait that long, and use the [`migration`](super::migration) module instead.
//!
//! # State
//!
//! [`Nodes`] caches the slot map and one [`Node`] for each address. A `MOVED` reply corrects one slot immediately.
//! The whole map is refreshed after a redirection, a failed renewal or a slow reply. A node that is missing from the
//! new map is closed, so that its pending requests are retried on its successor.
//!
//! A stale map only costs a redirection, because a node rejects requests for other nodes' slots. The exception is a
//! partitioned primary that does not know yet that it was replaced, which the engine's guarantees list as a failure
//! mode.
//!
//! # Threads and lock order
//!
//! Requests and renewals use this module from different threads. `last_refresh` is locked first, and only with
//! `try_lock`, so at most one refresh runs and no caller waits for it. `topology` is locked next, and never across an
//! `await`. Nodes are closed and waiters are woken only after it is unlocked.
//!
//! # Cancellation
//!
//! Dropping a request stops its retries. An attempt that was already sent may still take effect.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::node::Node;
use super::slot_map::{Address, SlotMap};
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Engine as _, LockEntry, Mode, Released, StoreEvent};
use crate::engine::redis::connection::Request;
use crate::engine::redis::handshake::check_probe;
use crate::engine::redis::lock::names::{self, Names};
use crate::engine::redis::lock::requests;
use crate::engine::redis::options::Options;
use crate::engine::redis::server_error::RetryHint;
use crate::engine::redis::watch::RefreshMap;
use crate::engine::redis::{ClusterLink, Redis};
use crate::engine_common::events::EventSender;
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::mailboxes::{self, Mailboxes};

/// The bounds of the exponential backoff between retries.
const RETRY_DELAYS: std::ops::Range<Duration> = Duration::from_millis(10)..Duration::from_millis(200);
/// How long a request waits for its reply before the client checks whether the node was replaced.
const SLOW_REPLY: Duration = Duration::from_millis(200);
/// The minimum interval between refreshes of the slot map.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before the next node is also asked for the map, if no node has replied yet.
const NEXT_NODE_DELAY: Duration = Duration::from_millis(50);
/// How long a map takes precedence over one with a smaller epoch.
const EPOCH_PRECEDENCE: Duration = Duration::from_secs(10);
/// How long the connections to the target of a migration are kept after their last use.
const IMPORTING_RETENTION: Duration = Duration::from_secs(60);

/// Whether a request may be repeated after an attempt that may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    /// A second execution changes nothing, and gives an equally good reply.
    Always,
    /// The request concerns an owner, so the core must learn of an unknown outcome. A repeated acquire request would
    /// race with the release of a handoff to its first attempt, and a repeated release would report a loss.
    OnlyIfNotExecuted,
}

/// The nodes of a cluster.
pub(super) struct Nodes {
    pub(super) options: Options,
    pub(super) background: Background,
    seeds: Vec<Address>,
    /// The id in the names of this client's notification channels.
    client: Owner,
    pub(super) mailboxes: Arc<Mailboxes>,
    pub(super) events: EventSender,
    /// Whether a node has answered an acquire request, and has therefore passed the check for eviction.
    pub(super) has_acquired: AtomicBool,
    refresh_map: RefreshMap,
    topology: Mutex<Topology>,
    /// When the latest refresh of the map started. It stays locked during that refresh.
    last_refresh: tokio::sync::Mutex<Moment>,
    /// Rotates the node that is asked first for the map.
    next_first_node: AtomicUsize,
}

#[derive(Default)]
struct Topology {
    map: SlotMap,
    map_updated: Moment,
    /// Whether the map differs from the client's first one.
    has_changed: bool,
    /// When each node was last reported as the target of a migration. Such a node may have no slots yet, but is kept
    /// for a while.
    importing: HashMap<Address, Moment>,
    /// The map is ordered, so that a simulation closes nodes in the same order in every run.
    nodes: BTreeMap<Address, Arc<Node>>,
}

impl Nodes {
    pub(super) fn new(seeds: Vec<Address>, options: Options, background: &Background) -> Arc<Nodes> {
        Arc::new_cyclic(|nodes| Nodes {
            mailboxes: Arc::new(Mailboxes::new(&options.prefix, release_unwanted(nodes.clone(), background))),
            events: EventSender::default(),
            has_acquired: AtomicBool::new(false),
            refresh_map: refresh_map(nodes.clone()),
            options,
            background: background.clone(),
            seeds,
            client: background.owner(),
            topology: Mutex::default(),
            last_refresh: tokio::sync::Mutex::default(),
            next_first_node: AtomicUsize::new(0),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Topology> {
        self.topology.lock()
    }

    async fn sleep(&self, duration: Duration) {
        self.background.sleep_until(self.background.now() + duration).await;
    }

    pub(super) fn slot(&self, key: &Key) -> Result<u16> {
        Ok(Names::new(&self.options.prefix, key)?.slot())
    }

    /// Returns the node at an address, and creates it if necessary.
    pub(super) fn at(&self, address: &Address) -> Arc<Node> {
        self.node(&mut self.lock(), address)
    }

    /// Returns the node to which a slot is migrating.
    pub(super) fn importing(&self, address: &Address) -> Arc<Node> {
        let mut topology = self.lock();
        if !topology.nodes.contains_key(address) || topology.importing.contains_key(address) {
            topology.importing.insert(address.clone(), self.background.now());
        }
        self.node(&mut topology, address)
    }

    fn node(&self, topology: &mut Topology, address: &Address) -> Arc<Node> {
        if let Some(node) = topology.nodes.get(address) {
            return node.clone();
        }
        // Nodes report each other by address, but a certificate may be issued for the node's host name or for the
        // cluster's.
        let aliases =
            topology.map.host_names.get(address).into_iter().chain(self.seeds.iter().map(|seed| &seed.host));
        let Address { host, port } = address.clone();
        let mut options = Options { host, port, aliases: aliases.cloned().collect(), ..self.options.clone() };
        options.follows_change = topology.has_changed;
        // As on a single server, the setting of a promoted node must not stop a running service.
        options.accepts_eviction |= topology.has_changed && self.has_acquired.load(Ordering::Relaxed);
        let link = ClusterLink { mailboxes: self.mailboxes.clone(), refresh_map: self.refresh_map.clone() };
        let redis = Redis::new(options, self.client, Some(link), self.events.clone(), &self.background);
        for connection in redis.connections() {
            connection.start(None);
        }
        let node = Arc::new(Node { address: address.clone(), redis });
        topology.nodes.insert(address.clone(), node.clone());
        node
    }

    /// Returns the node that has a slot, according to the cached map.
    pub(super) fn of_slot(&self, slot: u16) -> Result<Arc<Node>> {
        let topology = &mut *self.lock();
        let Some(address) = topology.map.primary_of(slot).cloned() else {
            let what = format!("no node has slot {slot}");
            return Err(Error::new(ErrorKind::Unavailable, what).source_error(RetryHint::NodeUnavailable));
        };
        Ok(self.node(topology, &address))
    }

    /// Returns the sorted addresses of all nodes that have slots.
    pub(super) fn addresses(&self) -> Vec<Address> {
        self.lock().map.addresses()
    }

    /// Sends a request to the slot's node, and follows redirections until the request timeout.
    ///
    /// Once any attempt may have taken effect, the final error says so.
    pub(super) async fn request<T, F>(
        self: &Arc<Self>,
        slot: u16,
        repeat: Repeat,
        request: impl Fn(Arc<Node>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let deadline = self.background.now() + self.options.timeout;
        let mut delay = RETRY_DELAYS.start;
        let mut may_have_taken_effect = false;
        let mut was_redirected = false;
        loop {
            let attempt = async {
                let node = self.of_slot(slot)?;
                node.ready().await?;
                request(node).await
            };
            let error = match self.await_refreshing_map(slot, attempt).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            may_have_taken_effect |= error.may_have_taken_effect();
            let error = if may_have_taken_effect { error.maybe() } else { error };
            let retry_now = match RetryHint::cause_of(&error) {
                None => return Err(error),
                Some(RetryHint::Moved { host, port }) => {
                    self.record_moved(slot, host, *port) && !was_redirected
                }
                Some(
                    RetryHint::Ask { .. }
                    | RetryHint::TryAgain
                    | RetryHint::Loading
                    | RetryHint::NodeUnavailable,
                ) => false,
            };
            // Slots usually move in groups, so the rest of the map is probably stale too.
            self.refresh_map_in_background();
            if may_have_taken_effect && repeat == Repeat::OnlyIfNotExecuted {
                return Err(redirect_as_outage(
                    &format!("the request for slot {slot} was interrupted"),
                    &error,
                ));
            }
            if retry_now {
                // Only the first redirection is followed without a delay. A second means that the nodes disagree.
                was_redirected = true;
                continue;
            }
            if self.background.now() + delay > deadline {
                let what = format!("no node served slot {slot} within {:?}", self.options.timeout);
                return Err(redirect_as_outage(&what, &error));
            }
            self.sleep(self.background.jitter(delay / 2..delay)).await;
            delay = (delay * 2).min(RETRY_DELAYS.end);
        }
    }

    pub(super) async fn release(self: &Arc<Self>, entry: &LockEntry) -> Result<Released> {
        let release = |node: Arc<Node>| async move { node.redis.release(entry).await };
        let released = self.request(self.slot(&entry.key)?, Repeat::OnlyIfNotExecuted, release).await;
        // The owner is finished even if no node was ready to take the release.
        self.mailboxes.finish(entry.owner);
        released
    }

    /// Tries every command that the engine needs, so that a missing permission is reported when connecting. Only one
    /// node is checked, and the handshake checks the commands of a renewal on the others.
    pub(super) async fn probe(self: &Arc<Self>) -> Result<()> {
        let prefix = &self.options.prefix;
        let slot = names::slot_of_probe(prefix);
        // Nothing is stored under this name.
        let unused = names::repl_id_name(&names::slot_counter(prefix, slot), 0);
        let probe =
            &requests::probe(prefix, &[&unused, &unused], &names::slot_channel(prefix, slot, self.client));
        let request = |node: Arc<Node>| async move {
            let reply = node.redis.commands.request(Request::one(probe.clone())).await?;
            check_probe(&self.options.prefix, reply)?;
            node.redis.ensure_subscribed(slot).await.map(drop)
        };
        self.request(slot, Repeat::Always, request).await
    }

    /// Records a `MOVED` reply. Returns whether the slot's address has changed.
    pub(super) fn record_moved(&self, slot: u16, host: &str, port: u16) -> bool {
        let mut topology = self.lock();
        // `?` means that the node does not know the new endpoint.
        if host == "?" {
            return false;
        }
        let Some(before) = topology.map.address_of(slot).cloned() else { return false };
        let address = before.named_by(host, port);
        topology.map.assign(slot..=slot, address.clone());
        if address != before {
            topology.has_changed = true;
            self.events.send(StoreEvent::ServerChanged);
        }
        address != before
    }

    pub(super) fn refresh_map_in_background(self: &Arc<Self>) {
        let nodes = self.clone();
        self.background.requests().spawn(async move { nodes.refresh_map().await });
    }

    /// Waits for a reply, and refreshes the map while the reply is slow. If the node has left the map, the refresh
    /// fails the request, so that it can be retried elsewhere.
    async fn await_refreshing_map<T>(&self, slot: u16, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let mut answer = pin!(answer);
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = self.sleep(SLOW_REPLY) => {}
            }
            log_off_renewal_thread(move || {
                tracing::debug!(slot, "a node is slow to reply; refreshing the slot map");
            });
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = self.refresh_map() => {}
            }
        }
    }

    /// Refreshes the map, unless a refresh is running or has just run.
    pub(super) async fn refresh_map(&self) {
        let now = self.background.now();
        let Ok(mut last_refresh) = self.last_refresh.try_lock() else { return };
        if now.since(*last_refresh) < MIN_REFRESH_INTERVAL {
            return;
        }
        *last_refresh = now;
        match self.fetch_map().await {
            Ok(map) => self.install_map(map),
            Err(error) => log_off_renewal_thread(move || {
                tracing::debug!(%error, "could not fetch the slot map from any node");
            }),
        }
    }

    /// Asks the nodes for the map at staggered times, and returns the first map that arrives.
    pub(super) async fn fetch_map(&self) -> Result<SlotMap> {
        let mut addresses = self.addresses();
        let others: Vec<Address> =
            self.seeds.iter().filter(|seed| !addresses.contains(seed)).cloned().collect();
        let known = addresses.len();
        let first = self.next_first_node.fetch_add(1, Ordering::Relaxed) % known.max(1);
        addresses.extend(others);
        let mut positions: Vec<usize> = (0..addresses.len()).collect();
        positions[..known].rotate_left(first);
        let addresses = &addresses;
        let mut asked: FuturesUnordered<_> = (0..)
            .zip(positions)
            .map(|(number, position)| async move {
                self.sleep(NEXT_NODE_DELAY * number).await;
                let node = self.at(&addresses[position]);
                node.map().await.map_err(|error| (position, node.redis.options.address(), error))
            })
            .collect();
        let mut errors = HostErrors::default();
        let mut decisive = None;
        while let Some(answer) = asked.next().await {
            let (position, address, error) = match answer {
                Ok(map) => return Ok(map),
                Err(failure) => failure,
            };
            errors.insert(position, &address, &error);
            // A wrong password is more informative than an unreachable node.
            if decisive.is_none() || !error.is_unavailable() {
                decisive = Some(error);
            }
        }
        Err(errors
            .describe(decisive.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, "no node is known"))))
    }

    /// Replaces the cached map, unless a recent one has a higher epoch. Closes the nodes that are no longer in it.
    pub(super) fn install_map(&self, map: SlotMap) {
        let now = self.background.now();
        let removed: Vec<Arc<Node>> = {
            let mut topology = self.lock();
            if map.epoch < topology.map.epoch && now.since(topology.map_updated) < EPOCH_PRECEDENCE {
                return;
            }
            topology.importing.retain(|_, named| now.since(*named) < IMPORTING_RETENTION);
            let mut addresses = map.addresses();
            // A node that has slots is no longer just a migration target. If it loses them, it was replaced.
            topology.importing.retain(|address, _| !addresses.contains(address));
            addresses.extend(topology.importing.keys().cloned());
            addresses.sort();
            if topology.map.slots != map.slots {
                topology.has_changed = !topology.map.slots.is_empty();
                self.events.send(StoreEvent::ServerChanged);
            }
            topology.map = map;
            topology.map_updated = now;
            topology
                .nodes
                .extract_if(.., |address, _| addresses.binary_search(address).is_err())
                .map(|(_, node)| node)
                .collect()
        };
        let mut had_subscriptions = false;
        for node in &removed {
            node.close();
            had_subscriptions |= node.has_subscriptions();
        }
        if removed.iter().any(|node| node.may_have_leases()) {
            self.events.send(StoreEvent::LocksMayBeLost);
        }
        if had_subscriptions {
            // The queue entries of those nodes' waiters are now on other nodes.
            self.mailboxes.ask_all();
        }
    }
}

/// Converts a redirection that is no longer followed into an `Unavailable` error. The redirection's own kind and
/// advice are meant for clients of a single server.
pub(super) fn redirect_as_outage(what: &str, error: &Error) -> Error {
    let outage = Error::new(ErrorKind::Unavailable, format!("{what}: {}", error.what()))
        .advice("check CLUSTER INFO and CLUSTER NODES: a slot migration may have been left unfinished")
        .source_error(error.clone());
    if error.may_have_taken_effect() { outage.maybe() } else { outage }
}

fn refresh_map(nodes: Weak<Nodes>) -> RefreshMap {
    Arc::new(move || {
        if let Some(nodes) = nodes.upgrade() {
            nodes.refresh_map_in_background();
        }
    })
}

/// Returns the callback that releases a lock that was handed to a waiter that has left. The release goes to whichever
/// node has the key by then.
fn release_unwanted(nodes: Weak<Nodes>, background: &Background) -> mailboxes::ReleaseUnwanted {
    let runtime = background.requests().clone();
    Box::new(move |(key, owner)| {
        let Some(nodes) = nodes.upgrade() else { return };
        runtime.spawn(async move {
            let entry = LockEntry { key, owner, mode: Mode::Exclusive, term: Duration::ZERO, raw: None };
            // If the release cannot be sent, the lock expires after the short TTL of a handoff.
            if let Err(error) = nodes.release(&entry).await {
                tracing::debug!(%error, "could not release a lock that was handed to a departed waiter");
            }
        });
    })
}
