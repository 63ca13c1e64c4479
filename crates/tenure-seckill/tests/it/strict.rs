//! Fields and query parameters that a call does not use: `--strict` rejects them, and otherwise they are logged.

use serde_json::json;

use crate::support::Database;
use crate::support::served::{FAR_FUTURE, Log, Served, new_sale, serve};

const BUYER: [&str; 2] = ["x-buyer: ann", "idempotency-key: r"];

/// Starts a node, and returns it with the path of an order and its log.
fn selling(database: &Database, options: &[&str]) -> (Served, String, Log) {
    let mut command = serve(&database.url(), "memory");
    let log = Log::of(command.args(["--dev", "--patience", "60"]).args(options));
    let node = Served::ready(&mut command);
    node.open(5);
    let path = format!("/orders/{}", node.buy("bob").unwrap().1["number"].as_str().unwrap());
    (node, path, log)
}

#[test]
fn a_strict_node_rejects_an_unused_parameter_on_every_route() {
    let database = Database::sqlite();
    let (node, order, _log) = selling(&database, &["--strict"]);
    let api = node.get("/openapi.json").1;
    for (template, operations) in api["paths"].as_object().unwrap() {
        let path = template.replace("{sale}", "s").replace("/orders/{number}", &order);
        for method in operations.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let (status, problem) = node.send(&method.to_uppercase(), &format!("{path}?colour=red"), &[], "");
            let names_it = problem["detail"].as_str().is_some_and(|detail| detail.contains("colour"));
            assert!(status == 400 && names_it, "{method} {path}: {status} {problem}");
        }
    }
    assert_eq!(node.get(&order).1["state"], "reserved");
    for path in ["/operator/figures?sales=false", "/sales?limit=1", "/events?after=0", "/sales/s/stock?"] {
        assert_eq!(node.get(path).0, 200, "{path}");
    }
}

#[test]
fn a_strict_node_rejects_every_unused_field_and_changes_nothing() {
    let database = Database::sqlite();
    let (node, order, _log) = selling(&database, &["--strict"]);
    let payment = format!("{order}/payment");
    let mut sale = new_sale("t", (0, FAR_FUTURE), &[("tea", 1)]);
    sale["stock"][0]["price"] = json!(3);
    for (method, path, body, named) in [
        ("POST", payment.as_str(), r#"{"paid": 0}"#, "paid"),
        ("POST", &payment, r#"{"reference": null}"#, "reference"),
        ("POST", &payment, "status=requires_payment_method", "status"),
        ("POST", &payment, "pi_1", "(body)"),
        ("DELETE", &order, r#"{"reason": "fraud"}"#, "reason"),
        ("DELETE", &order, "[1]", "(body)"),
        ("POST", "/sales/s/close", r#"{"why": 1}"#, "why"),
        ("POST", "/sales", &sale.to_string(), "price"),
        ("POST", "/sales/s/stock", r#"{"item": "tea", "quantity": 1.0, "note": ""}"#, "note"),
        ("POST", "/sales/s/orders", r#"[{"item": "tea", "quantity": 1, "gift": true}]"#, "gift"),
        ("GET", "/sales/s/orders", r#"{"state": "paid"}"#, "(body)"),
        ("GET", "/sales/s/stock", r#"{"item": "tea"}"#, "(body)"),
    ] {
        let (status, problem) = node.send(method, path, &BUYER, body);
        assert!(status == 400 && problem["detail"].as_str().unwrap().contains(named), "{body}: {problem}");
    }
    assert_eq!(node.get("/sales/s/stock").1, json!({ "tea": 4 }));
    assert_eq!(node.get("/sales/t").0, 404);
    for body in ["", "{}", "null"] {
        assert_eq!(node.send("POST", &payment, &[], body).1["state"], "paid", "{body}");
    }
}

#[test]
fn by_default_unused_input_is_accepted_and_logged_at_a_bounded_rate() {
    let database = Database::sqlite();
    let (node, order, log) = selling(&database, &[]);
    assert_eq!(node.send("DELETE", &format!("{order}?quantity=private"), &[], "").1["state"], "cancelled");
    let basket = r#"[{"item": "tea", "quantity": 1, "gift": true}]"#;
    assert_eq!(node.send("POST", "/sales/s/orders?coupon=private", &BUYER, basket).0, 201);
    for name in ["quantity", "coupon", "gift"] {
        assert!(log.text().contains(name), "{name}: {}", log.text());
    }
    assert!(!log.text().contains("private"), "{}", log.text());

    let flood: Vec<String> = (0..500).map(|number| format!("flood{number}=1")).collect();
    for query in flood.chunks(10) {
        assert_eq!(node.get(&format!("/sales/s/stock?{}", query.join("&"))).0, 200);
    }
    assert!((1..100).contains(&log.text().matches("flood").count()), "{}", log.text());
}

#[test]
fn a_sale_that_was_read_can_be_sent_back_and_copied_without_a_remark() {
    for options in [&[][..], &["--strict"]] {
        let database = Database::sqlite();
        let (node, _, log) = selling(&database, options);
        let mut terms = node.terms("s");
        let mut read = node.get("/sales/s").1;
        assert_eq!(node.send("PATCH", "/sales/s", &[], &read.to_string()), (200, terms.clone()));
        read["id"] = json!("t");
        read["stock"] = json!([{ "item": "tea", "quantity": 1 }]);
        terms["id"] = json!("t");
        assert_eq!(node.send("POST", "/sales", &[], &read.to_string()), (201, terms));
        assert!(!log.text().contains("unused"), "{}", log.text());
    }
}
