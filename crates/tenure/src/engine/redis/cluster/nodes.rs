//! Finding the node that has a key, while slots move and nodes fail.
//!
//! A slot that is on its way to another node takes no requests about several names of which some do not exist, as ours
//! are: the servers answer `ASK` or `TRYAGAIN` until it has arrived. So whoever meets that waits a little and asks again.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::background::Background;
use crate::engine::mailboxes::{self, Mailboxes};
use crate::engine::redis::client::{Connection, Request};
use crate::engine::redis::lock::{self, Names, SLOTS};
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::{Elsewhere, Value, command, probed, refusal, reign_in, unexpected};
use crate::engine::redis::{Redis, Scope};
use crate::engine::{Engine as _, Mode, Released, Renewed, Stake};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::time::Moment;

/// How long to wait before asking again, first and at most.
const PAUSES: std::ops::Range<Duration> = Duration::from_millis(10)..Duration::from_millis(200);
/// After how long without an answer it is looked up whether another node has taken the place of the one that was asked.
const SILENCE: Duration = Duration::from_millis(200);
/// How often the map is asked for at most.
const MAP_EVERY: Duration = Duration::from_millis(100);
/// How much later the next node is asked for the map, where one does not answer.
const NEXT_NODE: Duration = Duration::from_millis(50);
/// How long a map counts against one with a smaller epoch.
const EPOCH_HOLDS: Duration = Duration::from_secs(10);

/// The nodes of a cluster.
pub(super) struct Nodes {
    pub(super) options: Options,
    pub(super) background: Background,
    seeds: Vec<Place>,
    /// Whose channels they are on which this client is told of its keys.
    client: Owner,
    pub(super) mailboxes: Arc<Mailboxes>,
    known: Mutex<Known>,
    /// When the map was last asked for; locked while it is.
    asked: tokio::sync::Mutex<Moment>,
    /// Which node is asked first the next time.
    turn: AtomicUsize,
}

#[derive(Default)]
struct Known {
    map: Map,
    learned: Moment,
    nodes: HashMap<Place, Arc<Node>>,
}

impl Nodes {
    pub(super) fn new(seeds: Vec<Place>, options: Options, background: &Background) -> Arc<Nodes> {
        Arc::new_cyclic(|nodes| Nodes {
            mailboxes: Arc::new(Mailboxes::new(&options.prefix, hand_back(nodes.clone(), background))),
            options,
            background: background.clone(),
            seeds,
            client: background.owner(),
            known: Mutex::default(),
            asked: tokio::sync::Mutex::default(),
            turn: AtomicUsize::new(0),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn slot(&self, key: &Key) -> Result<u16> {
        Ok(Names::new(&self.options.prefix, key)?.slot())
    }

    /// The node at a place, with connections from now on if there were none.
    pub(super) fn at(&self, place: &Place) -> Arc<Node> {
        self.node(&mut self.lock(), place)
    }

    fn node(&self, known: &mut Known, place: &Place) -> Arc<Node> {
        if let Some(node) = known.nodes.get(place) {
            return node.clone();
        }
        // Nodes name each other by addresses, and may show a certificate for their own name, or for that of the cluster.
        let aliases = known.map.names.get(place).into_iter().chain(self.seeds.iter().map(|seed| &seed.host));
        let options = Options { aliases: aliases.cloned().collect(), ..self.options.clone() };
        let node = Arc::new(Node::new(place, &options, self.client, &self.mailboxes, &self.background));
        known.nodes.insert(place.clone(), node.clone());
        node
    }

    /// The node that has a slot, as far as is known.
    pub(super) fn of_slot(&self, slot: u16) -> Result<Arc<Node>> {
        let known = &mut *self.lock();
        let Some(place) = known.map.place_of(slot).cloned() else {
            let what = format!("no node has slot {slot}");
            return Err(Error::new(ErrorKind::Unavailable, what).source_error(Elsewhere::Soon));
        };
        Ok(self.node(known, &place))
    }

    /// All nodes that have slots.
    pub(super) fn places(&self) -> Vec<Place> {
        self.lock().map.places()
    }

    /// Asks the node that has a slot, and goes where it says. What may have taken effect is asked again as the same owner.
    pub(super) async fn ask<T, F>(self: &Arc<Self>, slot: u16, ask: impl Fn(Arc<Node>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let over = self.background.now() + self.options.limit;
        let (mut pause, mut maybe, mut moved) = (PAUSES.start, false, false);
        loop {
            let answer = match self.of_slot(slot) {
                Ok(node) => self.watch(slot, ask(node)).await,
                Err(error) => Err(error),
            };
            let error = match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            maybe |= error.may_have_taken_effect();
            let error = if maybe { error.maybe() } else { error };
            let follows = match Elsewhere::told_by(&error) {
                None => return Err(error),
                Some(Elsewhere::Soon) => false,
                Some(Elsewhere::Moved { host, port }) => self.follow(slot, host, *port) && !moved,
            };
            // It is rarely alone.
            self.look_up_meanwhile();
            if follows {
                // Once. If that one knows better, they do not agree yet.
                moved = true;
                continue;
            }
            if self.background.now() + pause > over {
                return Err(given_up(slot, &error, self.options.limit));
            }
            self.background
                .sleep_until(self.background.now() + self.background.jitter(pause / 2..pause))
                .await;
            pause = (pause * 2).min(PAUSES.end);
        }
    }

    pub(super) async fn release(self: &Arc<Self>, stake: &Stake) -> Result<Released> {
        let release = |node: Arc<Node>| async move {
            node.ready().await?;
            node.redis.release(stake).await
        };
        self.ask(self.slot(&stake.key)?, release).await
    }

    /// Tries all that is needed, at one node: the users of the others should have the same rights.
    pub(super) async fn probe(self: &Arc<Self>) -> Result<()> {
        let slot = lock::slot_of_probe(&self.options.prefix);
        self.ask(slot, |node| async move { node.probe().await }).await
    }

    /// Notes where a slot is said to be. Whether that is news.
    pub(super) fn follow(&self, slot: u16, host: &str, port: u16) -> bool {
        let mut known = self.lock();
        let before = known.map.place_of(slot).filter(|_| host != "?").cloned();
        let Some(before) = before else { return false };
        let place = before.named_by(host, port);
        known.map.learn(slot, &place);
        place != before
    }

    pub(super) fn look_up_meanwhile(self: &Arc<Self>) {
        let nodes = self.clone();
        self.background.requests().spawn(async move { nodes.look_up().await });
    }

    /// Waits for an answer, and looks now and then whether it can still come: a node that left lets its callers go.
    async fn watch<T>(&self, slot: u16, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let mut answer = pin!(answer);
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = self.background.sleep_until(self.background.now() + SILENCE) => {}
            }
            tracing::debug!(slot, "a node does not answer, looking for another one");
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = self.look_up() => {}
            }
        }
    }

    /// Asks for the map, unless that is done already or was just done.
    pub(super) async fn look_up(&self) {
        let now = self.background.now();
        let Ok(mut asked) = self.asked.try_lock() else { return };
        if now.since(*asked) < MAP_EVERY {
            return;
        }
        *asked = now;
        match self.ask_for_map().await {
            Ok(map) => self.learn(map),
            Err(error) => tracing::debug!(%error, "no node tells who has which slot"),
        }
    }

    /// Asks one node after another for the map, without waiting long for any.
    pub(super) async fn ask_for_map(&self) -> Result<Map> {
        let mut places = self.places();
        let others: Vec<Place> = self.seeds.iter().filter(|seed| !places.contains(seed)).cloned().collect();
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % places.len().max(1);
        places.rotate_left(first);
        places.extend(others);
        let mut asked: FuturesUnordered<_> = (0..)
            .zip(places)
            .map(|(number, place)| async move {
                self.background.sleep_until(self.background.now() + NEXT_NODE * number).await;
                self.at(&place).map().await
            })
            .collect();
        let mut trouble: Option<Error> = None;
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(map) => return Ok(map),
                // A wrong password says more than a node that is away.
                Err(error) if error.kind() != ErrorKind::Unavailable => trouble = Some(error),
                Err(error) => trouble = trouble.or(Some(error)),
            }
        }
        Err(trouble.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, "no node is known")))
    }

    pub(super) fn learn(&self, map: Map) {
        let now = self.background.now();
        let left: Vec<Arc<Node>> = {
            let mut known = self.lock();
            if map.epoch < known.map.epoch && now.since(known.learned) < EPOCH_HOLDS {
                return;
            }
            let places: HashSet<Place> = map.places().into_iter().collect();
            (known.map, known.learned) = (map, now);
            let left: Vec<Place> =
                known.nodes.keys().filter(|place| !places.contains(place)).cloned().collect();
            left.iter().filter_map(|place| known.nodes.remove(place)).collect()
        };
        if left.iter().filter(|node| node.leave()).count() > 0 {
            // Those who wait there find their places at another node.
            self.mailboxes.ask_all();
        }
    }
}

fn given_up(slot: u16, error: &Error, limit: Duration) -> Error {
    let what = format!("no node served slot {slot} within {limit:?}: {error}");
    let given_up = Error::new(ErrorKind::Unavailable, what)
        .advice("look at CLUSTER INFO and CLUSTER NODES: a slot may have been left half-way")
        .source_error(error.clone());
    if error.may_have_taken_effect() { given_up.maybe() } else { given_up }
}

/// How a hold that nobody waits for is given back: at the node that has it by now.
fn hand_back(nodes: Weak<Nodes>, background: &Background) -> mailboxes::HandBack {
    let runtime = background.requests().clone();
    Box::new(move |(key, owner)| {
        let Some(nodes) = nodes.upgrade() else { return };
        runtime.spawn(async move {
            let stake = Stake { key, owner, mode: Mode::Exclusive, term: Duration::ZERO, raw: None };
            // If it cannot be sent the hold ends after the short term of a pushed grant.
            if let Err(error) = nodes.release(&stake).await {
                tracing::debug!(%error, "a hold could not be handed back");
            }
        });
    })
}

/// A node. Its connections are made when something is asked.
pub(super) struct Node {
    pub(super) place: Place,
    pub(super) redis: Redis,
    options: Arc<Options>,
}

impl Node {
    pub(super) fn new(
        place: &Place,
        options: &Options,
        client: Owner,
        mailboxes: &Arc<Mailboxes>,
        background: &Background,
    ) -> Node {
        let options = Arc::new(Options { host: place.host.clone(), port: place.port, ..options.clone() });
        let commands = Connection::new(&options, background.is_on_the_callers_thread());
        let (scope, first) = (Scope::Slots { client }, [None, None, None]);
        let redis = Redis::start(&options, scope, commands, mailboxes.clone(), background, first);
        Node { place: place.clone(), redis, options }
    }

    /// Another node has taken its place: whoever waits for an answer is told. Whether somebody may wait for a message.
    pub(super) fn leave(&self) -> bool {
        self.redis.commands.leave();
        self.redis.renewals.leave();
        !self.redis.commands.lock().heard.is_empty()
    }

    /// Who has which slot, as far as this node knows.
    pub(super) async fn map(&self) -> Result<Map> {
        let questions = [command(&[b"CLUSTER", b"INFO"]), command(&[b"CLUSTER", b"SLOTS"])].concat();
        Map::read(&self.redis.commands.ask(Request::plain(questions, 2)).await?, &self.place)
    }

    /// Ready for claims: there is a socket, and its reign is known.
    pub(super) async fn ready(&self) -> Result<()> {
        let is_new = self.redis.renewals.lock().reign.is_none();
        if is_new {
            // So that it is there when the first renewal is due.
            self.redis.renewals.send(ping())?;
        }
        know_reign(&self.redis.commands).await
    }

    /// Renews, and refreshes places.
    pub(super) async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.listen_for(stakes).await;
        match know_reign(&self.redis.renewals).await {
            Ok(()) => self.redis.renew(stakes).await,
            Err(error) => stakes.iter().map(|_| Renewed::Unknown(error.clone())).collect(),
        }
    }

    /// Listens for those who wait, before their places are refreshed here: the slot may have come from another node. Holds
    /// are not kept waiting for long by that; a place that nobody can be told at is passed over, and claims anew.
    async fn listen_for(&self, stakes: &[Stake]) {
        let Scope::Slots { client } = self.redis.scope else { return };
        let (prefix, commands) = (&self.redis.prefix, &self.redis.commands);
        let mut slots: Vec<u16> = stakes
            .iter()
            .filter(|stake| stake.raw.is_none())
            .filter_map(|stake| Some(Names::new(prefix, &stake.key).ok()?.slot()))
            .filter(|slot| {
                let channel = lock::slot_channel(prefix, *slot, client);
                !commands.lock().heard.contains(&channel)
            })
            .collect();
        if slots.is_empty() {
            return;
        }
        slots.sort_unstable();
        slots.dedup();
        let listening = slots.iter().map(|slot| self.redis.listen(*slot));
        let over = self.redis.background.now() + self.options.limit / 8;
        tokio::select! {
            biased;
            _ = join_all(listening) => {}
            () = self.redis.background.sleep_until(over) => {}
        }
    }

    /// Tries all that is needed, so that a missing right is named when the client connects.
    pub(super) async fn probe(&self) -> Result<()> {
        let Scope::Slots { client } = self.redis.scope else { return Ok(()) };
        let prefix = &self.redis.prefix;
        let slot = lock::slot_of_probe(prefix);
        // Nothing is kept under this name.
        let nothing = lock::reign_name(prefix, slot, 0);
        let probe = lock::probe(prefix, &[&nothing, &nothing], &lock::slot_channel(prefix, slot, client));
        probed(&self.options, self.redis.commands.ask_one(Request::plain(probe, 1)).await?)?;
        self.redis.listen(slot).await.map(drop)
    }
}

fn ping() -> Request {
    Request::plain(command(&[b"PING"]), 1)
}

async fn know_reign(connection: &Connection) -> Result<()> {
    let (is_new, sockets) = {
        let pipeline = connection.lock();
        (pipeline.reign.is_none(), pipeline.sockets)
    };
    if is_new {
        // A new socket knows it from the beginning.
        return connection.ask_one(ping()).await.map(drop);
    }
    let is_due = connection.lock().is_reign_due();
    if is_due {
        let info = connection.info("replication").await?;
        let reign = reign_in(&info)?;
        connection.lock().begin_reign(reign, sockets);
    }
    Ok(())
}

/// Where a node listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Place {
    pub(super) host: String,
    pub(super) port: u16,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Place {
    /// The place that a node names. Where it leaves out the host, that is its own.
    pub(super) fn named_by(&self, host: &str, port: u16) -> Place {
        let host = if host.is_empty() { &self.host } else { host };
        Place { host: host.to_owned(), port }
    }
}

/// Who has the slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Map {
    /// Grows with each election: what a node says that was cut off has a smaller one.
    pub(super) epoch: u64,
    places: Vec<Place>,
    /// How nodes are called beside that.
    names: HashMap<Place, String>,
    /// For each slot the number of its place, counted from one; 0 where nobody has it.
    slots: Vec<u16>,
}

impl Map {
    /// Reads what a node said to `CLUSTER INFO` and `CLUSTER SLOTS`.
    fn read(replies: &[Value], asked: &Place) -> Result<Map> {
        let (info, ranges) = match replies {
            [Value::Error(text), ..] | [_, Value::Error(text)]
                if text.contains("cluster support disabled") =>
            {
                let what = format!("{asked} is a single server, and no node of a cluster");
                return Err(Error::new(ErrorKind::Invalid, what).advice("connect by redis://"));
            }
            [Value::Error(text), ..] | [_, Value::Error(text)] => return Err(refusal(text)),
            [info, Value::List(ranges)] => (info.lossy(), ranges),
            other => return Err(unexpected(other)),
        };
        let epoch = info.lines().find_map(|line| {
            line.strip_prefix("cluster_current_epoch:").and_then(|epoch| epoch.trim().parse().ok())
        });
        let mut map = Map { epoch: epoch.unwrap_or(0), ..Map::default() };
        for range in ranges {
            let Value::List(range) = range else { return Err(unexpected(replies)) };
            let [first, last, Value::List(primary), ..] = &range[..] else { return Err(unexpected(replies)) };
            let [host, port, more @ ..] = &primary[..] else { return Err(unexpected(replies)) };
            let more = |name: &[u8]| match more.get(1) {
                Some(Value::List(more)) => {
                    more.chunks_exact(2).find(|pair| pair[0].text() == Some(name)).map(|pair| pair[1].lossy())
                }
                _ => None,
            };
            let number = |value: &Value| value.count().and_then(|number| u16::try_from(number).ok());
            let (Some(first), Some(last), Some(port)) = (number(first), number(last), number(port)) else {
                return Err(unexpected(replies));
            };
            // One that has no name where names are preferred.
            let host = if host.text() == Some(b"?") { more(b"ip").unwrap_or_default() } else { host.lossy() };
            let place = asked.named_by(&host, port);
            if let Some(name) = more(b"hostname").filter(|name| !name.is_empty()) {
                map.names.insert(place.clone(), name);
            }
            (first..=last.min(SLOTS - 1)).for_each(|slot| map.learn(slot, &place));
        }
        if map.places.is_empty() {
            return Err(Error::new(ErrorKind::Unavailable, format!("{asked} knows no node that has slots")));
        }
        Ok(map)
    }

    /// Notes who has a slot.
    fn learn(&mut self, slot: u16, place: &Place) {
        let known = self.places.iter().position(|known| known == place);
        let at = known.unwrap_or_else(|| {
            self.places.push(place.clone());
            self.places.len() - 1
        });
        self.slots.resize(usize::from(SLOTS), 0);
        self.slots[usize::from(slot)] = u16::try_from(at + 1).unwrap_or(0);
    }

    fn place_of(&self, slot: u16) -> Option<&Place> {
        let number = usize::from(*self.slots.get(usize::from(slot))?);
        self.places.get(number.checked_sub(1)?)
    }

    /// All nodes that have slots, in one order.
    pub(super) fn places(&self) -> Vec<Place> {
        let has_slots = |at: usize| self.slots.iter().any(|number| usize::from(*number) == at + 1);
        let mut places: Vec<Place> =
            (0..self.places.len()).filter(|at| has_slots(*at)).map(|at| self.places[at].clone()).collect();
        places.sort();
        places
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value {
        Value::Text(text.as_bytes().to_vec())
    }

    fn range(first: i64, last: i64, host: Value, port: i64) -> Value {
        let node = |port| Value::List(vec![host.clone(), Value::Int(port), text("id"), Value::List(vec![])]);
        Value::List(vec![Value::Int(first), Value::Int(last), node(port), node(port + 1)])
    }

    #[test]
    fn what_a_node_says_is_read() {
        let info = text("cluster_state:ok\r\ncluster_current_epoch:7\r\n");
        let asked = Place { host: "seed".to_owned(), port: 1 };
        let slots = vec![range(0, 99, text("a"), 7000), range(100, 16383, Value::Nil, 7002)];
        let mut map = Map::read(&[info.clone(), Value::List(slots)], &asked).unwrap();
        assert_eq!(map.epoch, 7);
        let place = |host: &str, port| Place { host: host.to_owned(), port };
        assert_eq!(map.place_of(99), Some(&place("a", 7000)));
        assert_eq!(map.place_of(100), Some(&place("seed", 7002)));
        assert_eq!(map.places(), [place("a", 7000), place("seed", 7002)]);
        (0..100).for_each(|slot| map.learn(slot, &place("b", 1)));
        assert_eq!(map.places(), [place("b", 1), place("seed", 7002)]);

        // Without a name where names are preferred; and with one that is shown beside its address.
        let node = |host: &str, name: &str, value: &str| {
            let more = Value::List(vec![text(name), text(value)]);
            Value::List(vec![text(host), Value::Int(7), text("id"), more])
        };
        let slots = [node("?", "ip", "10.0.0.1"), node("10.0.0.2", "hostname", "b.example")];
        let slots = slots
            .into_iter()
            .zip([0, 9])
            .map(|(node, slot)| Value::List(vec![Value::Int(slot), Value::Int(slot), node]));
        let map = Map::read(&[info.clone(), Value::List(slots.collect())], &asked).unwrap();
        assert_eq!(map.places(), [place("10.0.0.1", 7), place("10.0.0.2", 7)]);
        assert_eq!(map.names, HashMap::from([(place("10.0.0.2", 7), "b.example".to_owned())]));

        let error = Map::read(&[info, Value::List(vec![])], &asked).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let disabled = Value::Error("ERR This instance has cluster support disabled".to_owned());
        let error = Map::read(&[disabled.clone(), disabled], &asked).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}
