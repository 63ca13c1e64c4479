//! The event feed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::support::served::{Served, free_port, serve, wait_until};
use crate::support::{TestDatabase, redis, redis_url};

/// Follows the feed, as a shop does.
#[derive(Default)]
struct Reader {
    after: i64,
    events: Vec<Value>,
}

impl Reader {
    /// Reads one small page. Returns whether that has reached the end of the feed.
    fn read_page(&mut self, node: &Served) -> bool {
        let path = format!("/events?after={}&limit=7", self.after);
        let Some((200, page)) = node.answer("GET", &path, &[], "").map(|answer| answer.json()) else {
            return false;
        };
        self.events.extend(page["events"].as_array().unwrap().iter().cloned());
        self.after = page["next"].as_i64().unwrap();
        page["more"] == false
    }

    fn catch_up(&mut self, node: &Served) {
        wait_until("the feed is read", || self.read_page(node));
    }

    fn states_by_order(&self) -> BTreeMap<&str, Vec<&str>> {
        let mut states = BTreeMap::<&str, Vec<&str>>::new();
        for event in &self.events {
            states
                .entry(event["order"].as_str().unwrap())
                .or_default()
                .push(event["state"].as_str().unwrap());
        }
        states
    }
}

/// Repeats a change of an order until it has succeeded.
fn change(node: &Served, method: &str, order: &Value, action: &str) {
    let path = format!("/orders/{}{action}", order["number"].as_str().unwrap());
    wait_until("the order is changed", || node.send(method, &path, &[], "").0 == 200);
}

#[test]
fn each_change_of_an_order_has_one_event() {
    for database in TestDatabase::all() {
        let node = Served::start(&database.url(), "memory");
        node.open(5);
        let [ann, bob, eve] = ["ann", "bob", "eve"].map(|buyer| node.buy_until_decided(buyer).1);
        node.buy_until_decided("ann");
        for action in ["/payment", "/payment", "/shipment"] {
            change(&node, "POST", &ann, action);
        }
        change(&node, "DELETE", &bob, "");
        database.run("update seckill_orders set pay_until = 0 where buyer = 'eve'");
        wait_until("the order expires", || {
            database.value("select state from seckill_orders where buyer = 'eve'").unwrap() == "expired"
        });

        let mut reader = Reader::default();
        reader.catch_up(&node);
        let expected = [
            (&ann, vec!["reserved", "paid", "shipped"]),
            (&bob, vec!["reserved", "cancelled"]),
            (&eve, vec!["reserved", "expired"]),
        ];
        let expected = expected.map(|(order, states)| (order["number"].as_str().unwrap(), states));
        assert_eq!(reader.states_by_order(), expected.into(), "{}", database.product());
        assert_eq!(reader.events[0]["lines"], json!([{ "item": "tea", "quantity": 1 }]));
        assert_eq!(node.get(&format!("/events?after={}", reader.after + 1)).0, 400);
    }
}

#[test]
fn a_reader_learns_that_a_restore_has_reused_its_position() {
    for database in TestDatabase::all() {
        let node = Served::start(&database.url(), "memory");
        node.open(9);
        let buy =
            |buyers: &[&str]| assert!(buyers.iter().all(|buyer| node.buy_until_decided(buyer).0 == 201));
        let continue_after =
            |page: &Value| node.get(&format!("/events?after={}&after_at={}", page["next"], page["next_at"]));
        buy(&["ann"]);
        let before_dump = node.get("/events").1;
        buy(&["bob", "cid"]);
        let after_dump = continue_after(&before_dump).1;
        assert_eq!(after_dump["next"], 3, "{after_dump}");
        assert_eq!(continue_after(&after_dump).1["next_at"], after_dump["next_at"]);

        database.run("delete from seckill_events where place > 1");
        database.run("update seckill_feed set last_place = 1");
        for buyers in [&[][..], &["dan", "eve"], &["fay"]] {
            buy(buyers);
            let (status, problem) = continue_after(&after_dump);
            assert_eq!((status, &problem["code"]), (410, &json!("events-deleted")), "{}", database.product());
        }
        assert_eq!(continue_after(&before_dump).1["events"].as_array().unwrap().len(), 3);
    }
}

#[test]
fn readers_see_each_change_once_while_nodes_are_killed() {
    std::thread::scope(|scope| {
        for database in TestDatabase::all() {
            scope.spawn(move || read_while_nodes_die(&database));
        }
    });
}

fn read_while_nodes_die(database: &TestDatabase) {
    const CLIENTS: usize = 3;
    const ORDERS_PER_CLIENT: usize = 6;
    let cache = redis();
    let command = || {
        let mut command = serve(&database.url(), &redis_url(&cache));
        command.args(["--dev", "--patience", "60", "--writers", "2"]);
        command
    };
    let survivor = Served::ready(&mut command());
    survivor.open(1000);
    let mut readers = [Reader::default(), Reader::default()];
    for point in ["before-commit:3", "after-commit:3"] {
        let mut victim = Served::spawn(command().env("SECKILL_DIES_AT", point), free_port());
        victim.until_ready();
        let is_over = AtomicBool::new(false);
        let shop = |client: usize| {
            for order in 0..ORDERS_PER_CLIENT {
                let buyer = format!("{}-{client}-{order}", &point[..5]);
                victim.buy(&buyer);
                change(&survivor, "POST", &survivor.buy_until_decided(&buyer).1, "/payment");
            }
        };
        std::thread::scope(|scope| {
            // Reading numbers the new events, so these two compete for that, and one of them dies during it.
            for (reader, node) in readers.iter_mut().zip([&survivor, &victim]) {
                let is_over = &is_over;
                scope.spawn(move || {
                    wait_until("the buyers are done", || {
                        reader.read_page(node);
                        is_over.load(Ordering::SeqCst)
                    });
                });
            }
            std::thread::scope(|scope| {
                for client in 0..CLIENTS {
                    scope.spawn(move || shop(client));
                }
            });
            is_over.store(true, Ordering::SeqCst);
        });
        wait_until("the node has died", || victim.child.try_wait().unwrap().is_some());
    }

    let orders = 2 * CLIENTS * ORDERS_PER_CLIENT;
    assert_eq!(database.count("select count(*) from seckill_orders"), orders as i64);
    for reader in &mut readers {
        reader.catch_up(&survivor);
        let states = reader.states_by_order();
        assert_eq!(states.len(), orders, "{}", database.product());
        assert!(states.values().all(|states| states == &["reserved", "paid"]), "{states:?}");
    }
    assert_eq!(readers[0].events, readers[1].events, "{}", database.product());
}
