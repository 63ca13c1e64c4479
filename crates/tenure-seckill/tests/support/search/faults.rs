//! Draws a schedule of faults, and injects it.

use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tenure_lab::proxy::{Direction, Message, Proxy, Verdict};
use tenure_seckill::sale::Name;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::deployment::{CUT_NODE, Deployment, NODES, Store};
use super::history::History;
use super::workload::{BUYER_PREFIX, KEY_PREFIX, SalePlan};

pub(super) struct Fault {
    /// The start and the end, counted from the start of the faults.
    start: Duration,
    end: Duration,
    kind: Kind,
}

enum Kind {
    Network {
        node: usize,
        store: Store,
        fault: NetworkFault,
    },
    /// One of a sale's keys vanishes from the cache. The number selects it among those that exist.
    Eviction {
        sale: Name,
        key: usize,
    },
    /// Another program locks a stock row. This is the only way to delay SQLite, which has no connection.
    LockedRow {
        sale: Name,
        item: &'static str,
    },
}

#[derive(Clone, Copy)]
enum NetworkFault {
    /// One message is held, and then delivered even if its client has given up and closed the connection.
    Hold(Target),
    /// The connection is cut in place of one message: before a request is executed, or before its reply arrives.
    Cut(Target),
    /// All connections are cut, and new ones are refused.
    Outage,
}

/// The next request that contains a text, or its reply.
#[derive(Clone, Copy)]
struct Target {
    text: Option<&'static str>,
    direction: Direction,
}

/// Each run has its own mix, because one frequent fault can hide the effects of the others.
pub(super) fn schedule(random: &mut StdRng, sales: &[SalePlan], duration: Duration) -> Vec<Fault> {
    let longest_gap_ms = *[150, 300, 600].choose(random).unwrap();
    let eviction_share = *[0.0, 0.1, 0.3].choose(random).unwrap();
    let mut faults = Vec::new();
    let mut start = Duration::ZERO;
    while start < duration {
        let sale = sales.choose(random).unwrap();
        let kind = if random.random_bool(eviction_share) {
            Kind::Eviction { sale: sale.id.clone(), key: random.random_range(0..1000) }
        } else if random.random_bool(0.05) {
            Kind::LockedRow { sale: sale.id.clone(), item: sale.items.choose(random).unwrap() }
        } else {
            network_fault(random)
        };
        // A message may be merely slow, outlast its timeout, or also outlast its buyer's reservation.
        let lengths_ms = match kind {
            Kind::Network { fault: NetworkFault::Hold(_), .. } => &[20..300, 300..2500, 5000..12_000][..],
            _ => &[20..300, 300..1500][..],
        };
        let length_ms = lengths_ms.choose(random).unwrap().clone();
        let end = duration.min(start + Duration::from_millis(random.random_range(length_ms)));
        faults.push(Fault { start, end, kind });
        start += Duration::from_millis(random.random_range(1..longest_gap_ms));
    }
    faults
}

fn network_fault(random: &mut StdRng) -> Kind {
    let store = *[Store::Database, Store::Database, Store::Database, Store::Cache, Store::Locks]
        .choose(random)
        .unwrap();
    // Most messages are reads of the reconciler and checks of connections, so a uniform choice would rarely hit a
    // write.
    let texts = match store {
        Store::Database => {
            &[None, Some(BUYER_PREFIX), Some(KEY_PREFIX), Some(KEY_PREFIX), Some("commit")][..]
        }
        Store::Cache | Store::Locks => &[None, Some(BUYER_PREFIX)][..],
    };
    let direction = if random.random_bool(0.7) { Direction::Request } else { Direction::Reply };
    let target = Target { text: *texts.choose(random).unwrap(), direction };
    let fault = match random.random_range(0..20) {
        0 => NetworkFault::Outage,
        1..6 => NetworkFault::Cut(target),
        _ => NetworkFault::Hold(target),
    };
    Kind::Network { node: random.random_range(0..NODES), store, fault }
}

/// Returns once all held messages have been delivered, and all faults but the loss of a store have ended.
pub(super) async fn inject(
    deployment: &Deployment,
    history: &History,
    faults: Vec<Fault>,
    duration: Duration,
) {
    let origin = Instant::now();
    let lost_proxy = deployment.lost_store.and_then(|store| deployment.nodes[CUT_NODE].proxy(store));
    let lose_store = || {
        if let Some(proxy) = lost_proxy {
            proxy.refuse(true);
            proxy.cut();
        }
    };
    let loss = duration / 2;
    let lose_store_in_time = async {
        sleep_until(origin + loss).await;
        lose_store();
        sleep_until(origin + duration).await;
    };
    let inject_one = async |Fault { start, end, kind }| {
        sleep_until(origin + start).await;
        match kind {
            // The end of an outage would give the store back.
            Kind::Network { node: CUT_NODE, store, fault: NetworkFault::Outage }
                if deployment.lost_store == Some(store) && end >= loss => {}
            Kind::Network { node, store, fault } => {
                if let Some(proxy) = deployment.nodes[node].proxy(store) {
                    disturb(proxy, fault, origin + end).await;
                }
            }
            Kind::Eviction { sale, key } => evict(deployment, history, &sale, key),
            Kind::LockedRow { sale, item } => {
                history.note(&sale, format!("the row of {item} is locked for {:?}", end - start));
                let database = deployment.database.clone();
                let lock = move || {
                    let _lock = database.lock_item(sale.as_str(), item);
                    std::thread::sleep((origin + end).saturating_duration_since(Instant::now()));
                };
                spawn_blocking(lock).await.unwrap();
            }
        }
    };
    tokio::join!(join_all(faults.into_iter().map(inject_one)), lose_store_in_time);
    for (_, proxy) in deployment.nodes.iter().flat_map(|node| &node.proxies) {
        proxy.heal();
    }
    lose_store();
}

async fn disturb(proxy: &Proxy, fault: NetworkFault, end: Instant) {
    match fault {
        NetworkFault::Hold(target) => {
            let mut is_target = target.matcher();
            let trap = proxy.trap(move |_, message| is_target(message));
            sleep_until(end).await;
            trap.stop();
            if let Some(message) = trap.first() {
                message.deliver().await;
            }
        }
        NetworkFault::Cut(target) => {
            let mut is_target = target.matcher();
            proxy.rule(move |message| if is_target(message) { Verdict::Cut } else { Verdict::Pass });
        }
        NetworkFault::Outage => {
            proxy.refuse(true);
            proxy.cut();
            sleep_until(end).await;
            proxy.refuse(false);
        }
    }
}

fn evict(deployment: &Deployment, history: &History, sale: &Name, number: usize) {
    let mut cache = deployment.cache.raw(0).unwrap();
    let mut keys = cache.demand(&["KEYS", &format!("seckill:{{{sale}}}*")]).unwrap().texts();
    keys.sort();
    if !keys.is_empty() {
        let key = &keys[number % keys.len()];
        cache.demand(&["DEL", key]).unwrap();
        history.note(sale, format!("{key} vanishes"));
    }
}

impl Target {
    /// Returns a closure that is true for one message.
    fn matcher(self) -> impl FnMut(&Message<'_>) -> bool + Send + 'static {
        let mut connection = None;
        let mut has_matched = false;
        move |message| {
            if message.direction == Direction::Request && self.text.is_none_or(|text| message.holds(text)) {
                connection = Some(message.connection);
            }
            let matches =
                !has_matched && message.direction == self.direction && connection == Some(message.connection);
            has_matched |= matches;
            matches
        }
    }
}
