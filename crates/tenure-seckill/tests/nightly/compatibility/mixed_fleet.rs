//! A node of the latest release next to a node of this version.

use std::path::{Path, PathBuf};
use std::process::Command;

use tenure_lab::server::RedisServer;

use crate::releases;
use crate::support::served::{Served, report, seckill, serve_with, wait_until};
use crate::support::{TestDatabase, redis, redis_url};

/// How many sales a node may take to reach its crash point.
const MAX_SALES: u32 = 20;

fn node(program: &Path, database: &TestDatabase, redis: &RedisServer) -> Command {
    let url = redis_url(redis);
    let url = if program == current() { url } else { releases::url(&url) };
    let mut node = serve_with(program, &database.url(), &url);
    node.args(["--dev", "--lock", &url]);
    node
}

fn current() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_seckill"))
}

/// Returns the release and this version, in both orders.
fn mixed_pairs() -> [[PathBuf; 2]; 2] {
    let released = releases::program("seckill");
    [[released.clone(), current().into()], [current().into(), released]]
}

fn repairs(node: &Served) -> u64 {
    node.metric("seckill_repairs_total{kind=\"RECONCILE\"}")
}

#[test]
fn released_and_current_nodes_share_their_keys_and_release_a_reservation_once() {
    for database in [TestDatabase::postgres, TestDatabase::mariadb] {
        for [first, second] in &mixed_pairs() {
            let database = database();
            let redis = redis();
            let first = Served::ready(&mut node(first, &database, &redis));
            let second = Served::ready(&mut node(second, &database, &redis));
            first.open(3);
            let order = second.buy_until_decided("ann").1;
            assert_eq!(first.buy_until_decided("ann").1["number"], order["number"]);
            park_a_reservation(&database, &redis, &first);
            assert_eq!([&first, &second].map(|node| node.get("/sales/s/stock").1["tea"].clone()), [0, 0]);
            wait_until("the reservation is released", || repairs(&first) + repairs(&second) == 1);
            assert_eq!(second.get("/sales/s/stock").1, serde_json::json!({ "tea": 1 }));
            let counts = redis.raw(0).unwrap().demand(&["KEYS", "*:counts"]).unwrap().texts();
            assert_eq!(counts, ["seckill:{s}:counts"]);
            wait_until("the cache agrees", || second.get("/sales/s/audit").1["cache_agrees"] == true);
            assert_eq!(database.count("select count(*) from seckill_ledger where kind = 'RECONCILE'"), 1);
        }
    }
}

#[test]
fn a_flag_of_either_version_spares_the_winner_of_the_other() {
    for [first, second] in &mixed_pairs() {
        let database = TestDatabase::postgres();
        let redis = redis();
        let [first, second] =
            [first, second].map(|program| Served::ready(&mut node(program, &database, &redis)));
        first.open(1);
        for winner in ["ann", "bob"] {
            wait_until("the unit is sold", || first.buy(winner).unwrap().0 == 201);
            let by_flag = || second.metric("seckill_stopped_total{layer=\"flag\"}");
            let before = by_flag();
            wait_until("a flag rejects late buyers", || second.buy("late").is_some() && by_flag() > before);
            let (status, order) = second.buy_until_decided(winner);
            assert_eq!(status, 201, "{order}");
            first.send("DELETE", &format!("/orders/{}", order["number"].as_str().unwrap()), &[], "");
        }
    }
}

/// Lets a current node sell one unit to bob and shed eve, who never returns.
fn park_a_reservation(database: &TestDatabase, redis: &RedisServer, observer: &Served) {
    let small = Served::ready(node(current(), database, redis).args(["--writers", "1", "--queue", "0"]));
    let stall = database.stall();
    std::thread::scope(|scope| {
        let bob = scope.spawn(|| small.buy_until_decided("bob"));
        wait_until("bob has a unit", || observer.get("/sales/s/stock").1["tea"] == 1);
        wait_until("bob waits", || small.metric("seckill_batch_orders_count") > 0);
        assert_eq!(small.buy("eve").unwrap().0, 429);
        drop(stall);
        assert_eq!(bob.join().unwrap().0, 201);
    });
}

#[test]
fn released_and_current_nodes_sell_each_unit_once_while_one_of_them_dies() {
    for database in TestDatabase::all() {
        for [survivor, victim] in &mixed_pairs() {
            let redis = redis();
            let survivor = Served::ready(&mut node(survivor, &database, &redis));
            let mut victim =
                Served::ready(node(victim, &database, &redis).env("SECKILL_DIES_AT", "after-commit:5"));
            let arguments = ["--stock", "150", "--buyers", "400", "--rate", "200", "--twice", "30"];
            // A busy machine forms larger batches, so one sale may end before the node reaches its crash point.
            let has_died = (0..MAX_SALES).any(|_| {
                let end = seckill(&["load", &survivor.url, &victim.url]).args(arguments).output().unwrap();
                let printed = report(&end);
                assert!(end.status.success() && printed["audit"]["units_sold"] == 150, "{printed}");
                victim.child.try_wait().unwrap().is_some()
            });
            assert!(has_died, "the node has survived {MAX_SALES} sales");
        }
    }
}
