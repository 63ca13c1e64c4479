//! Two nodes of the sale. The store has their locks, and is also their cache or their database if it can be.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_lab::patience::check_bound;
use tenure_lab::server::RedisServer;

use crate::RECOVERY_TIME;
use crate::faults::Effect;
use crate::process::Process;
use crate::programs::Program;
use crate::store::{Kind, Store};
use crate::support::served::{FAR_FUTURE, Served, free_port, new_sale, serve, wait_until};
use crate::support::{TestDatabase, redis, redis_url};

/// Too many to expire in time if each waits for the cache.
const UNPAID_ORDERS: u32 = 80;

pub(crate) struct Sale {
    nodes: [(Served, Process); 2],
    kind: Kind,
    /// Present unless the store is the database.
    database: Option<TestDatabase>,
    _cache: RedisServer,
    /// The sale that was opened before the current fault. It has tea, and its cups are sold out.
    current: Option<String>,
    last_number: u32,
}

impl Sale {
    pub(crate) fn start(store: &Store) -> Sale {
        // The sale has no URL file.
        let url = store.url_at(store.proxy.address());
        let database = (!store.kind.is_sql()).then(TestDatabase::postgres);
        let cache = redis();
        let database_url = database.as_ref().map_or(url.clone(), TestDatabase::url);
        let cache_url = if store.kind == Kind::Redis { url.clone() } else { redis_url(&cache) };
        let nodes = ["the first node", "the second node"].map(|name| {
            let mut command = serve(&database_url, &cache_url);
            command.args(["--dev", "--writers=2", "--lock", &url]).env_remove("RUST_LOG");
            let mut process = Process::watching(name, &mut command);
            let node = Served::spawn(&mut command, free_port());
            process.id = node.child.id();
            wait_until("the node listens", || node.answer("GET", "/health", &[], "").is_some());
            (node, process)
        });
        Sale { nodes, kind: store.kind, database, _cache: cache, current: None, last_number: 0 }
    }

    fn new_name(&mut self) -> String {
        self.last_number += 1;
        format!("name-{}", self.last_number)
    }

    fn open(&mut self) -> String {
        let id = self.new_name();
        let sale = new_sale(&id, (0, FAR_FUTURE), &[("cup", 1), ("tea", 1000)]).to_string();
        wait_until("a sale is created", || self.nodes[0].0.send("POST", "/sales", &[], &sale).0 < 300);
        id
    }

    fn order(&self, node: usize, sale: &str, item: &str, buyer: &str) -> (u16, Value) {
        self.nodes[node].0.buy_of(sale, &[(item, 1)], &format!("x-buyer: {buyer}")).expect("a response")
    }

    /// A new buyer may be told to retry, but must get an order in the end.
    fn buy(&mut self, node: usize, sale: &str, item: &str) {
        let buyer = self.new_name();
        wait_until("the buyer has an order", || {
            let (status, body) = self.order(node, sale, item, &buyer);
            assert!([201, 429, 503].contains(&status), "false answer: {body}");
            status == 201
        });
    }

    fn assert_restocked_units_sell(&mut self, sale: &str) {
        let restock = json!({"item": "cup", "quantity": 100}).to_string();
        let path = format!("/sales/{sale}/stock");
        let (status, body) = self.nodes[0].0.send("POST", &path, &["idempotency-key: more"], &restock);
        assert!(status < 300, "{body}");
        // The flags of the other node, and a repair after a short outage, take this long.
        sleep(Duration::from_secs(3));
        for node in 0..2 {
            self.buy(node, sale, "cup");
        }
    }

    /// Sends orders until `/ready` names the store, and asserts that each node has logged a cause.
    fn until_reported(&mut self, sale: &str) {
        let role = if self.kind.is_sql() { "database" } else { "cache" };
        for node in 0..2 {
            wait_until("the node reports the fault", || {
                let buyer = self.new_name();
                let (status, body) = self.order(node, sale, "tea", &buyer);
                assert!(![404, 409].contains(&status), "false answer: {body}");
                self.kind == Kind::Etcd || self.nodes[node].0.get("/ready").1[role] == "away"
            });
            wait_until("the node logs the cause", || self.nodes[node].1.text().contains("error="));
        }
    }
}

fn assert_orders_expire(database: &TestDatabase) {
    let begun = Instant::now();
    database.run("update seckill_orders set pay_until = 0");
    wait_until("the unpaid orders have expired", || {
        database.count("select count(*) from seckill_orders where lower(state) <> 'expired'") == 0
    });
    check_bound(begun.elapsed(), RECOVERY_TIME);
}

impl Program for Sale {
    fn processes(&self) -> Vec<&Process> {
        self.nodes.iter().map(|(_, process)| process).collect()
    }

    fn before(&mut self) {
        let sale = self.open();
        self.buy(0, &sale, "cup");
        for node in 0..2 {
            wait_until("the cups are sold out", || {
                self.order(node, &sale, "cup", "late").1["code"] == "sold-out"
            });
        }
        if self.kind == Kind::Redis {
            for _ in 0..UNPAID_ORDERS {
                self.buy(0, &sale, "tea");
            }
        }
        self.current = Some(sale);
    }

    fn during(&mut self, effect: Effect) {
        let Some(sale) = self.current.take() else { return };
        if self.database.is_some() {
            self.assert_restocked_units_sell(&sale);
        }
        if let Some(database) = &self.database {
            assert_orders_expire(database);
        }
        if matches!(effect, Effect::ReadOnly | Effect::Unusable) {
            self.until_reported(&sale);
        } else {
            let (status, body) = self.order(0, &sale, "tea", "ann");
            assert!([201, 429, 503].contains(&status), "false answer: {body}");
        }
    }

    fn fill_pools(&self) {
        std::thread::scope(|scope| {
            for (node, _) in self.nodes.iter().cycle().take(60) {
                scope.spawn(|| node.get("/ready"));
            }
        });
    }

    fn until_it_works(&mut self) {
        let sale = self.open();
        for node in 0..2 {
            wait_until("the node sells with all of its stores", || {
                let degraded = |served: &Served| {
                    ["cache", "lock"]
                        .map(|store| served.metric(&format!("seckill_degraded_total{{without=\"{store}\"}}")))
                };
                let before = degraded(&self.nodes[node].0);
                self.buy(node, &sale, "tea");
                let served = &self.nodes[node].0;
                degraded(served) == before
                    && served.get("/ready").1 == json!({"database": "ok", "cache": "ok"})
            });
        }
    }
}
