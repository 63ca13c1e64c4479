//! What buyers and the operator do on an ordinary day, over HTTP.

use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};
use tenure_seckill::now_ms;

use crate::support::served::{
    FAR_FUTURE, Log, OPERATOR, Served, buyer_header, items, new_sale, serve, wait_until,
};
use crate::support::{HOUR, TestDatabase, redis, redis_url};

type Reply = (u16, Value);

impl Served {
    fn order(&self, buyer: &str, key: &str, basket: &[(&str, u32)]) -> Reply {
        let headers = [format!("x-buyer: {buyer}"), format!("idempotency-key: {key}")];
        self.send("POST", "/sales/s/orders", &[&headers[0], &headers[1]], &items(basket).to_string())
    }

    fn operate(&self, method: &str, path: &str, body: &Value) -> Reply {
        self.send(method, path, &[], &if body.is_null() { String::new() } else { body.to_string() })
    }

    fn restock(&self, key: &str, change: &Value) -> Reply {
        self.send("POST", "/sales/s/stock", &[&format!("idempotency-key: {key}")], &change.to_string())
    }
}

fn path_of(order: &Value) -> String {
    format!("/orders/{}", order["number"].as_str().unwrap_or_else(|| panic!("{order}")))
}

#[track_caller]
fn assert_rejected((status, problem): &Reply, expected_status: u16, words: &[&str]) {
    let detail = problem["detail"].as_str().unwrap_or_default();
    assert!(
        *status == expected_status && words.iter().all(|word| detail.contains(word)),
        "{status}: {problem}"
    );
}

/// Runs a test on a node with each kind of cache, and so also on each database.
fn with_each_cache(test: impl Fn(&Served)) {
    let redis = redis();
    for (database, cache) in TestDatabase::all().into_iter().zip(["memory", &redis_url(&redis), "none"]) {
        test(&Served::start(&database.url(), cache));
    }
}

fn node() -> (Served, TestDatabase) {
    let database = TestDatabase::sqlite();
    (Served::start(&database.url(), "memory"), database)
}

#[test]
fn a_winner_who_reloads_finds_the_order() {
    with_each_cache(|node| {
        node.open(5);
        let before = now_ms();
        let order = node.order("ann", "tab1", &[("tea", 1)]).1;
        assert!((before..=now_ms()).contains(&order["created_at"].as_i64().unwrap()), "{order}");
        node.order("bob", "tab1", &[("tea", 1)]);
        let (status, problem) = node.order("ann", "tab2", &[("tea", 1)]);
        assert_eq!((status, &problem["order"]), (409, &order["number"]), "{problem}");
        assert_eq!(node.get("/sales/s/orders?buyer=ann").1["orders"], json!([order]));
        assert_eq!(node.send("GET", "/sales/s/orders", &["x-buyer: ann"], "").1["orders"], json!([order]));
        assert_eq!(node.send("GET", "/sales/s/orders?buyer=ann", &["x-buyer: bob"], "").0, 401);

        let (first, second) = std::thread::scope(|scope| {
            let first = scope.spawn(|| node.order("eve", "tab1", &[("tea", 1)]).1);
            (node.order("eve", "tab2", &[("tea", 1)]).1, first.join().unwrap())
        });
        let number =
            |answer: &Value| answer["number"].as_str().or(answer["order"].as_str()).unwrap().to_owned();
        assert_eq!(number(&first), number(&second), "two tabs at the same moment");
    });
}

#[test]
fn sold_out_names_the_item_and_what_is_left() {
    with_each_cache(|node| {
        let mut sale = new_sale("s", (0, FAR_FUTURE), &[("x", 2), ("y", 5), ("z", 0)]);
        sale["most_per_order"] = json!(9);
        assert_eq!(node.operate("POST", "/sales", &sale).0, 201);
        // The second rejection of z comes from the node's flag.
        for (basket, item, left) in
            [(&[("x", 3)][..], "x", 2), (&[("y", 1), ("z", 1)], "z", 0), (&[("z", 2)], "z", 0)]
        {
            let rejection = node.order("ann", "r", basket);
            assert_rejected(&rejection, 409, &[&format!("\"{item}\"")]);
            assert!(rejection.1["item"] == item && rejection.1["left"] == left, "{}", rejection.1);
        }
        assert_eq!(node.order("ann", "r", &[("x", 2), ("y", 1)]).0, 201);
    });
}

#[test]
fn a_repeated_request_gets_its_order_whatever_has_happened_since() {
    with_each_cache(|node| {
        node.open(2);
        let first = node.order("ann", "r1", &[("tea", 2)]).1;
        let repeat = |state: &str| {
            let (status, order) = node.order("ann", "r1", &[("tea", 2)]);
            assert!(
                status == 201 && order["number"] == first["number"] && order["state"] == state,
                "{order}"
            );
        };
        assert_eq!(node.operate("PATCH", "/sales/s", &json!({ "most_per_order": 1 })).0, 200);
        repeat("reserved");
        assert_eq!(node.order("bob", "r1", &[("tea", 2)]).1["code"], "too-many-units");
        assert_eq!(node.operate("PATCH", "/sales/s", &json!({ "most_per_order": 2 })).0, 200);
        node.send("DELETE", &path_of(&first), &["x-buyer: ann"], "");
        repeat("cancelled");
        let newer = node.order("ann", "r2", &[("tea", 1)]).1;
        repeat("cancelled");
        node.send("DELETE", &path_of(&newer), &["x-buyer: ann"], "");
        assert_eq!(node.order("bob", "r2", &[("tea", 2)]).0, 201);
        assert_eq!(node.order("eve", "r1", &[("tea", 1)]).1["code"], "sold-out");
        repeat("cancelled");
        assert_eq!(node.order("ann", "r3", &[("tea", 1)]).1["code"], "sold-out");
        node.operate("POST", "/sales/s/close", &Value::Null);
        repeat("cancelled");
    });
}

#[test]
fn a_repeated_request_gets_its_ended_order_from_a_cache_that_was_rebuilt() {
    let (node, database) = node();
    node.open(1);
    let order = node.order("ann", "r", &[("tea", 1)]).1;
    node.operate("DELETE", &path_of(&order), &Value::Null);
    assert_eq!(node.order("bob", "r", &[("tea", 1)]).0, 201);
    let restarted = Served::start(&database.url(), "memory");
    wait_until("the cache is loaded", || restarted.metric("seckill_repairs_total{kind=\"REBUILD\"}") > 0);
    assert_eq!(restarted.order("ann", "r", &[("tea", 1)]).1["number"], order["number"]);
}

#[test]
fn a_payment_for_an_order_that_the_operator_cancelled_is_due_back() {
    with_each_cache(|node| {
        node.open(5);
        let [fraud, given_up_fraud, given_up] =
            ["ann", "bob", "eve"].map(|buyer| path_of(&node.buy(buyer).unwrap().1));
        node.send("DELETE", &given_up_fraud, &["x-buyer: bob"], "");
        node.send("DELETE", &given_up, &["x-buyer: eve"], "");
        for order in [&fraud, &fraud, &given_up_fraud] {
            assert_eq!(node.operate("DELETE", order, &Value::Null).1["state"], "cancelled");
        }
        let pay = |order: &String| {
            node.operate("POST", &format!("{order}/payment"), &Value::Null).1["state"].clone()
        };
        assert_eq!([&fraud, &given_up_fraud, &given_up].map(pay), ["refund-due", "refund-due", "paid"]);
        let refund = node.operate("POST", &format!("{given_up}/refund"), &Value::Null);
        assert_rejected(&refund, 409, &["cancel it and then record the refund"]);
        node.buy("joe").unwrap();
        let figures = &node.get("/operator/figures").1["sales"][0];
        assert_eq!(
            figures["items"],
            json!([{ "item": "tea", "left": 3, "sold": 2, "reserved": 1, "paid": 1 }])
        );
        assert_eq!(figures["refunds_due"], 2);
        assert_eq!(node.get("/sales/s/audit").1["sound"], true);
        for number in ["a%00b", "1", "%C3%A9", "01a2b287-6ae0-75fe-b6f7-178b0a28fc60"] {
            assert_eq!(node.get(&format!("/orders/{number}")).0, 404, "{number}");
            assert_eq!(
                node.operate("POST", &format!("/orders/{number}/payment"), &Value::Null).0,
                404,
                "{number}"
            );
        }
    });
}

#[test]
fn a_rejected_restock_changes_nothing() {
    with_each_cache(|node| {
        let names: Vec<String> = (0..999).map(|item| format!("i{item}")).collect();
        let stock: Vec<(&str, u32)> = names.iter().map(|item| (item.as_str(), 1)).collect();
        assert_eq!(node.operate("POST", "/sales", &new_sale("s", (0, FAR_FUTURE), &stock)).0, 201);
        let new = |item: &str, quantity: i32| json!({ "item": item, "quantity": quantity, "new": true });
        assert_eq!(node.restock("k1", &json!({ "item": "i0", "quantity": 2 })).1["added"], 2);
        assert_eq!(node.restock("k1", &json!({ "item": "i1", "quantity": 2 })).1["code"], "key-reused");
        assert_eq!(node.restock("k1", &new("reused", 2)).1["code"], "key-reused");
        assert_rejected(&node.restock("k2", &new("negative", -1)), 409, &["negative"]);
        assert_eq!(node.restock("k3", &new("last", 1)).1["added"], 1);
        assert_eq!(node.restock("k3", &new("last", 1)).1["added"], 0);
        assert_rejected(&node.restock("k4", &new("too-many", 1)), 400, &["1000 items"]);
        assert_eq!(node.restock("k5", &new("i1", 1)).1["added"], 1, "the item exists");
        let figures = node.get("/operator/figures").1;
        assert_eq!(figures["sales"][0]["items"].as_array().unwrap().len(), 1000);
        assert_eq!(node.get("/sales/s/audit").1["units_given"], 1003);
    });
}

#[test]
fn a_sale_says_when_it_is_open_and_stays_editable_after_an_early_close() {
    with_each_cache(|node| {
        let opens_at = now_ms() + HOUR;
        assert_eq!(
            node.operate("POST", "/sales", &new_sale("s", (opens_at, FAR_FUTURE), &[("tea", 1)])).0,
            201
        );
        let basket = items(&[("tea", 1)]).to_string();
        let order = || {
            node.answer("POST", "/sales/s/orders", &["x-buyer: ann", "idempotency-key: r"], &basket).unwrap()
        };
        let early = order();
        assert!((3000..=3601).contains(&early.header("retry-after").parse::<u32>().unwrap()));
        let early = early.json();
        assert_rejected(&early, 403, &["opens at"]);
        assert!(early.1["code"] == "closed" && early.1["opens_at"] == opens_at, "{}", early.1);

        let mut closed = node.operate("POST", "/sales/s/close", &Value::Null).1;
        assert!(closed["opens_at"].as_i64() < closed["closes_at"].as_i64(), "{closed}");
        let late = order();
        assert_eq!(late.header("retry-after"), "");
        assert_rejected(&late.json(), 403, &["closed at"]);
        closed["most_per_order"] = json!(7);
        assert_eq!(node.operate("PATCH", "/sales/s", &closed), (200, closed.clone()));
        assert_eq!(node.terms("s"), closed);
        assert_rejected(&node.operate("PATCH", "/sales/s", &json!({ "id": "t" })), 400, &["renamed"]);
    });
}

#[test]
fn everybody_reads_the_time_with_a_sale() {
    let database = TestDatabase::sqlite();
    let node = Served::with_auth(&database.url(), &[]);
    node.open(5);
    for headers in [&[][..], &[buyer_header("ann").as_str()], &[OPERATOR]] {
        let before = tenure_seckill::now_ms();
        let answer = node.answer("GET", "/sales/s", headers, "").unwrap();
        assert_eq!(answer.header("cache-control"), "no-store");
        let sale = answer.json().1;
        assert!((before..=tenure_seckill::now_ms()).contains(&sale["now"].as_i64().unwrap()), "{sale}");
    }
}

#[test]
fn the_fields_of_a_sale_can_be_sent_as_an_array() {
    let database = TestDatabase::sqlite();
    let node = Served::with_auth(&database.url(), &[]);
    let new = json!(["s", 0, FAR_FUTURE, 2, 900_000, [{ "item": "tea", "quantity": 1 }]]);
    assert_eq!(node.send("POST", "/sales", &[OPERATOR], &new.to_string()).0, 201);
    assert_eq!(node.send("PATCH", "/sales/s", &[OPERATOR], r#"["s", null, null, 3, null]"#).0, 200);
    let sale = node.answer("GET", "/sales/s", &[], "").unwrap().json().1;
    assert_eq!(sale["most_per_order"], 3, "{sale}");
}

#[test]
fn sales_are_listed_in_pages() {
    with_each_cache(|node| {
        for id in ["b", "c", "a"] {
            node.operate("POST", "/sales", &new_sale(id, (0, FAR_FUTURE), &[("tea", 1)]));
        }
        let first = node.get("/sales?limit=2").1;
        assert!(first["sales"][0]["id"] == "a" && first["next"] == "b", "{first}");
        let before = tenure_seckill::now_ms();
        let last = node.get("/sales?after=b").1;
        assert!((before..=tenure_seckill::now_ms()).contains(&last["now"].as_i64().unwrap()), "{last}");
        assert_eq!(last, json!({ "sales": [node.terms("c")], "next": null, "now": last["now"] }));
        assert_eq!(node.get("/sales?after=a%00").0, 400);
    });
}

#[test]
fn whole_numbers_may_have_a_fraction_and_invalid_fields_are_located() {
    let database = TestDatabase::sqlite();
    let mut command = serve(&database.url(), "memory");
    let log = Log::of(&mut command);
    let node = Served::ready(command.args(["--dev", "--patience", "60"]));
    let mut sale = json!({
        "id": "s", "opens_at": 0.0, "closes_at": 9_999_999_999_247.0, "most_per_order": 10.0,
        "pay_within_ms": 59_000, "stock": [{ "item": "tea", "quantity": 1e1 }],
    });
    let (status, created) = node.operate("POST", "/sales", &sale);
    assert_eq!((status, &created["most_per_order"]), (201, &json!(10)), "{created}");
    assert!(created["warnings"][0].as_str().unwrap().contains("59000000"), "{created}");
    let basket = r#"[{"item": "tea", "quantity": 1.0}]"#;
    assert_eq!(node.send("POST", "/sales/s/orders", &["x-buyer: ann", "idempotency-key: r"], basket).0, 201);
    assert_eq!(node.restock("k", &json!({ "item": "tea", "quantity": -1.0 })).1, json!({ "added": -1 }));
    wait_until("the warning is logged", || log.text().contains("pay_within_ms is 59000"));

    sale["id"] = json!("other");
    for (field, value, words) in [
        ("opens_at", json!("2026-12-24T10:00:00Z"), &["opens_at", "milliseconds"][..]),
        ("closes_at", json!(9_999_999_999_247.5), &["closes_at"]),
        ("most_per_order", json!("2"), &["most_per_order"]),
        ("pay_within_ms", json!(null), &["pay_within_ms"]),
        ("id", json!(7), &["id"]),
        ("most_per_buyer", json!(1), &["most_per_buyer"]),
        ("stock", items(&[("tea", 1), ("cup", 2_000_000)]), &["\"cup\"", "2000000"]),
        ("stock", items(&[("cup", 1), ("cup", 2)]), &["\"cup\"", "twice"]),
        ("stock", json!([{ "item": "tea", "quantity": -1 }]), &["stock[0].quantity"]),
    ] {
        let mut invalid = sale.clone();
        invalid[field] = value;
        assert_rejected(&node.operate("POST", "/sales", &invalid), 400, words);
    }
}

#[test]
fn polling_and_mistakes_of_buyers_do_not_reach_the_database() {
    let database = TestDatabase::postgres();
    let (proxy, url) = database.proxy();
    let node = Served::start(&format!("{url}?timeout=60s&pgbouncer=false"), "memory");
    node.open(5);
    let order = node.buy("ann").unwrap().1;
    // Until the reservation is settled, a repeated request joins it and goes to the database.
    wait_until("the order is settled", || node.get("/sales/s/audit").1["cache_agrees"] == true);
    let seen = std::sync::Arc::new(std::sync::Mutex::new([0_u64; 2]));
    let counts = seen.clone();
    proxy.rule(move |message| {
        // The reconciler's periodic reads return the buyer and the key too.
        if message.direction == tenure_lab::proxy::Direction::Reply {
            return tenure_lab::proxy::Verdict::Pass;
        }
        let mut counts = counts.lock().unwrap();
        // A request to the database carries a sale's id as a parameter, after its length.
        counts[0] += u64::from(message.holds_bytes(b"\0\0\0\x04typo"));
        counts[1] += u64::from(message.holds_bytes(b"\0\0\0\x03ann\0\0\0\x01r"));
        tenure_lab::proxy::Verdict::Pass
    });
    let start = std::time::Instant::now();
    for _ in 0..50 {
        assert_eq!(node.get("/sales/typo").0, 404);
        assert_eq!(node.buy_of("typo", &[("tea", 1)], "x-buyer: bob").unwrap().0, 404);
        assert_eq!(node.buy("ann").unwrap().1, order);
    }
    let [lookups, inserts] = *seen.lock().unwrap();
    assert!((1..=start.elapsed().as_secs() + 1).contains(&lookups), "{lookups} in {:?}", start.elapsed());
    assert_eq!(inserts, 0, "a repeated order is read, not inserted");
    assert_eq!(node.operate("POST", "/sales", &new_sale("typo", (0, FAR_FUTURE), &[("tea", 1)])).0, 201);
    assert_eq!(node.buy_of("typo", &[("tea", 1)], "x-buyer: ann").unwrap().0, 201);
    assert!(seen.lock().unwrap()[1] > 0, "the proxy does not recognize an insert");
}

#[test]
fn reads_have_their_own_limit_for_each_client_behind_a_proxy() {
    let database = TestDatabase::sqlite();
    let node = Served::with_auth(&database.url(), &["--per-address", "1", "--trusted-proxy", "127.0.0.1"]);
    node.open(5);
    let read = |header: &str| node.send("GET", "/sales/s", &[header], "").0;
    wait_until("polling is limited", || (0..20).any(|_| read("x-real-ip: 2001:db8::1") == 429));
    assert_eq!(read("forwarded: for=192.0.2.7"), 200);
    assert_eq!(read(OPERATOR), 200);
    let headers = [&buyer_header("ann"), "x-real-ip: 2001:db8::1", "idempotency-key: r"];
    assert_eq!(node.send("POST", "/sales/s/orders", &headers, &items(&[("tea", 1)]).to_string()).0, 201);
    assert_eq!(node.send("GET", "/sales", &[&OPERATOR.to_lowercase()], "").0, 200);
    assert_eq!(node.send("GET", "/sales", &[&buyer_header("ann")], "").0, 401);
}

#[test]
fn a_low_limit_on_open_files_does_not_stop_a_node() {
    let database = TestDatabase::sqlite();
    for (limit, warns) in [("-S", false), ("-SH", true)] {
        let mut command = Command::new("bash");
        let script = format!("ulimit {limit} -n 200 && exec \"$0\" \"$@\"");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_seckill"), "serve", "--dev", "--writers", "1"]);
        let log = Log::of(command.env("SECKILL_DB", database.url()));
        let node = Served::ready(&mut command);
        let _idle: Vec<TcpStream> =
            (0..250).map(|_| TcpStream::connect(("127.0.0.1", node.port)).unwrap()).collect();
        assert_eq!(node.get("/ready").0, 200);
        assert_eq!(log.text().contains("limit on open files"), warns, "{}", log.text());
    }
}
