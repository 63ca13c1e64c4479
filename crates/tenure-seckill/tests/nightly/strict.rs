//! Input that a call does not use. A call that changes something rejects it, and a read does so with `--strict`.

use serde_json::json;

use crate::support::TestDatabase;
use crate::support::served::{FAR_FUTURE, Log, Served, new_sale, serve, wait_until};

const BUYER: [&str; 2] = ["x-buyer: ann", "idempotency-key: r"];

/// Starts a node, and returns it with the path of an order and its log.
fn selling(database: &TestDatabase, options: &[&str]) -> (Served, String, Log) {
    let mut command = serve(&database.url(), "memory");
    let log = Log::of(command.args(["--dev", "--patience", "60"]).args(options));
    let node = Served::ready(&mut command);
    node.open(5);
    let path = format!("/orders/{}", node.buy("bob").unwrap().1["number"].as_str().unwrap());
    (node, path, log)
}

#[test]
fn an_unused_parameter_is_rejected_by_every_change_and_by_every_read_of_a_strict_node() {
    for options in [&[][..], &["--strict"]] {
        let database = TestDatabase::sqlite();
        let (node, order, _log) = selling(&database, options);
        let api = node.get("/openapi.json").1;
        for (template, operations) in api["paths"].as_object().unwrap() {
            let path = template.replace("{sale}", "s").replace("/orders/{number}", &order);
            let methods = operations.as_object().unwrap().keys().filter(|key| *key != "parameters");
            for method in methods.filter(|method| *method != "get" || !options.is_empty()) {
                let (status, problem) =
                    node.send(&method.to_uppercase(), &format!("{path}?colour=red"), &[], "");
                let names_it = problem["detail"].as_str().is_some_and(|detail| detail.contains("colour"));
                assert!(status == 400 && names_it, "{method} {path}: {status} {problem}");
            }
        }
        assert_eq!(node.get(&order).1["state"], "reserved");
        for path in ["/operator/figures?sales=false", "/sales?limit=1", "/events?after=0", "/sales/s/stock?"]
        {
            assert_eq!(node.get(path).0, 200, "{path}");
        }
    }
}

#[test]
fn a_change_rejects_every_unused_field_and_changes_nothing() {
    let database = TestDatabase::sqlite();
    let (node, order, _log) = selling(&database, &[]);
    let before = (node.get(&order).1, node.terms("s"));
    let payment = format!("{order}/payment");
    let mut sale = new_sale("t", (0, FAR_FUTURE), &[("tea", 1)]);
    sale["stock"][0]["price"] = json!(3);
    let gift = r#"[{"item": "tea", "quantity": 1, "gift": true}]"#;
    for (method, path, body, named) in [
        ("POST", payment.as_str(), r#"{"trade_state": "PAYERROR"}"#, "trade_state"),
        ("POST", &payment, r#"{"event_type": "PAYMENT.CAPTURE.DENIED"}"#, "event_type"),
        ("POST", &payment, r#"{"reference": null}"#, "reference"),
        ("POST", &payment, "status=requires_payment_method", "send no body"),
        ("POST", &payment, "<xml><result_code>FAIL</result_code></xml>", "send no body"),
        ("POST", &payment, "false", "send no body"),
        ("POST", &payment, "{} {\"paid\": false}", "send no body"),
        ("POST", &format!("{order}/shipment"), r#"{"items": ["tea"]}"#, "items"),
        ("POST", &format!("{order}/refund"), r#"{"cents": 5}"#, "cents"),
        ("DELETE", &order, r#"{"reason": "fraud"}"#, "reason"),
        ("DELETE", &order, "[1]", "send no body"),
        ("POST", "/sales/s/close", r#"{"why": 1}"#, "why"),
        ("DELETE", "/sales/s", r#"{"simulate": true}"#, "simulate"),
        ("PATCH", "/sales/s", r#"{"most_per_order": 1, "only": "tea"}"#, "only"),
        ("PATCH", "/sales/s", r#"{"most_per_order": 1, "now": false}"#, "now"),
        ("POST", "/sales", &sale.to_string(), "price"),
        ("POST", "/sales/s/stock", r#"{"item": "tea", "quantity": 1.0, "note": ""}"#, "note"),
        ("POST", "/sales/s/stock", r#"{"item": "tea", "quantity": 1, "quantity": 2}"#, "repeated"),
        ("POST", "/sales/s/orders", r#"[{"item": "cup", "quantity": 1.0, "item": "tea"}]"#, "repeated"),
        ("POST", "/sales/s/orders", gift, "gift"),
        // An escape in the path sends the order through the router.
        ("POST", "/sales/%73/orders", gift, "gift"),
        ("POST", "/sales/%73/orders?coupon", r#"[{"item": "tea", "quantity": 1}]"#, "coupon"),
    ] {
        let (status, problem) = node.send(method, path, &BUYER, body);
        assert!(status == 400 && problem["detail"].as_str().unwrap().contains(named), "{body}: {problem}");
    }
    assert_eq!((node.get(&order).1, node.terms("s")), before);
    assert_eq!(node.get("/sales/s/stock").1, json!({ "tea": 4 }));
    assert_eq!(node.get("/sales/t").0, 404);
    for body in ["", "\n", " {}\n", "[]", "null"] {
        assert_eq!(node.send("POST", &payment, &[], body).1["state"], "paid", "{body}");
    }
}

#[test]
fn a_strict_node_rejects_the_body_of_a_read() {
    let database = TestDatabase::sqlite();
    let (node, _, _log) = selling(&database, &["--strict"]);
    for path in ["/sales/s/orders", "/sales/s/stock"] {
        let (status, problem) = node.send("GET", path, &BUYER, r#"{"state": "paid"}"#);
        assert!(status == 400 && problem["detail"].as_str().unwrap().contains("a body"), "{path}: {problem}");
    }
}

#[test]
fn by_default_a_read_ignores_unused_input_and_logs_it_at_a_bounded_rate() {
    let database = TestDatabase::sqlite();
    let (node, order, log) = selling(&database, &[]);
    assert_eq!(node.get(&format!("{order}?nocache=private")).1["state"], "reserved");
    wait_until("the name is logged", || log.text().contains("nocache"));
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
        let database = TestDatabase::sqlite();
        let (node, _, log) = selling(&database, options);
        let mut terms = node.terms("s");
        let mut read = node.get("/sales/s").1;
        assert_eq!(node.send("PATCH", "/sales/s", &[], &read.to_string()), (200, terms.clone()));
        read["id"] = json!("t");
        read["stock"] = json!([{ "item": "tea", "quantity": 1 }]);
        terms["id"] = json!("t");
        assert_eq!(node.send("POST", "/sales", &[], &read.to_string()), (201, terms));
        assert!(!log.text().contains("ignored"), "{}", log.text());
    }
}
