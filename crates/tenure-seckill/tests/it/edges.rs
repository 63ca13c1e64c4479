//! What reaches a node from outside besides orders: blocklists, SIGHUP, stalled clients and unexpected bodies.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use tenure_testkit::patience::HANG;

use crate::support::Database;
use crate::support::served::{FAR_FUTURE, Log, Served, free_port, new_sale, serve, wait_until};

/// The blocklist is checked first, so the sale need not exist.
fn is_blocked(node: &Served, buyer: &str) -> bool {
    node.buy(buyer).expect("the node is alive").1["code"] == "denied"
}

#[test]
fn an_exported_blocklist_blocks_exactly_its_buyers() {
    let database = Database::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut wrong = Vec::new();
    for (list, listed, innocent) in [
        ("Order,Customer Email,Reason\n1001,ann@x.org,spam\n", "ann@x.org", "1001"),
        ("sep=,\norder,email\n1001,ann@x.org\n", "ann@x.org", "1001"),
        ("user_id,reason\n100123.0,spam\n", "100123", "spam"),
        ("id,user_id,reason\n1,700,spam\n2,800,spam\n", "700", "1"),
    ] {
        std::fs::write(&file, list).unwrap();
        let node = Served::ready(serve(&database.url(), "none").args(["--dev", "--denied"]).arg(file.path()));
        if !is_blocked(&node, listed) || is_blocked(&node, innocent) {
            wrong.push(list);
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn sighup_reloads_the_blocklist_and_a_bad_file_keeps_the_old_one() {
    let database = Database::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "ann\n").unwrap();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied"]).arg(file.path()));
    let node = Served::ready(&mut command);
    assert!(is_blocked(&node, "ann") && !is_blocked(&node, "bob"));

    std::fs::write(&file, "Bob\n").unwrap();
    node.signal(Signal::HUP);
    wait_until("bob is blocked", || is_blocked(&node, "bob"));
    assert!(!is_blocked(&node, "ann"));

    std::fs::write(&file, "ann\nEve Lee\n").unwrap();
    node.signal(Signal::HUP);
    wait_until("the cause is logged", || log.text().contains("Eve Lee"));
    std::fs::remove_file(&file).unwrap();
    node.signal(Signal::HUP);
    wait_until("the cause is logged", || log.text().contains("No such file"));
    assert!(is_blocked(&node, "bob") && !is_blocked(&node, "ann"));
}

#[test]
fn a_named_column_is_the_only_one_that_is_blocked_and_must_exist_after_a_reload() {
    let database = Database::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "name;UID\nann;700\n").unwrap();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied-column", "uid", "--denied"]).arg(file.path()));
    let node = Served::ready(&mut command);
    std::fs::write(&file, "").unwrap();
    node.signal(Signal::HUP);
    wait_until("the empty file is rejected", || log.text().contains("was not reloaded"));
    assert!(is_blocked(&node, "700") && !is_blocked(&node, "ann"));
}

#[test]
fn a_guessed_column_and_a_list_that_became_empty_are_warnings() {
    let database = Database::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "uid,name\n700,ann\n").unwrap();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied"]).arg(file.path()));
    let node = Served::ready(&mut command);
    let warnings =
        |text: &str| log.text().lines().filter(|line| line.contains("WARN") && line.contains(text)).count();
    assert_eq!(warnings("--denied-column"), 1, "{}", log.text());
    for (count, list) in (1..).zip(["", "email\n"]) {
        std::fs::write(&file, list).unwrap();
        node.signal(Signal::HUP);
        wait_until("the empty list is reported", || warnings("is empty") == count);
    }
}

#[test]
fn sighup_does_not_end_a_node_without_a_blocklist() {
    let database = Database::sqlite();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.arg("--dev"));
    let node = Served::ready(&mut command);
    node.signal(Signal::HUP);
    wait_until("the signal is logged", || node.get("/health").0 == 200 && log.text().contains("SIGHUP"));
}

/// The blocklist is a pipe, which holds the node in its start and cannot be read a second time.
#[test]
fn sighup_does_not_end_a_node_that_is_starting() {
    let database = Database::sqlite();
    let folder = tempfile::TempDir::new().unwrap();
    let path = folder.path().join("denied");
    assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied"]).arg(&path));
    let mut node = Served::spawn(&mut command, free_port());
    let mut pipe = std::fs::File::options().write(true).open(&path).unwrap();
    pipe.write_all(b"ann\n").unwrap();
    node.signal(Signal::HUP);
    drop(pipe);
    wait_until("the reload is rejected", || {
        assert_eq!(node.child.try_wait().unwrap(), None);
        log.text().contains("regular file")
    });
    node.until_ready();
    assert!(is_blocked(&node, "ann"));
}

/// Stalls more connections than a node allows, and checks that the first one is evicted instead of timing out.
fn assert_evicted(sent: &str) {
    let database = Database::sqlite();
    let mut command = Command::new("bash");
    command.args(["-c", "ulimit -SH -n 200 && exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_seckill")]);
    command.args(["serve", "--dev", "--writers", "1"]).env("SECKILL_DB", database.url());
    let node = Served::ready(command.env("RUST_LOG", "off"));
    let stall = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
        stream.write_all(sent.as_bytes()).unwrap();
        stream
    };
    let mut stalled: Vec<TcpStream> = (0..350).map(stall).collect();
    assert_eq!(node.get("/health").0, 200);
    let mut received = String::new();
    stalled[0].set_read_timeout(Some(HANG)).unwrap();
    // A reset is an eviction too.
    let _ = stalled[0].read_to_string(&mut received);
    assert!(!received.contains("too-slow"), "{received}");
}

#[test]
fn connections_with_incomplete_headers_are_evicted() {
    assert_evicted("GET /health HTTP/1.1\r\nhost: a");
    assert_evicted("GET /health HTTP/1.1\r\nhost: a\r\n\r\nGET /health HTTP/1.1\r\nhost: a");
}

#[test]
fn connections_with_an_incomplete_body_are_evicted() {
    let rest = "HTTP/1.1\r\nx-buyer: ann\r\ncontent-type: application/json\r\ncontent-length: 99\r\n\r\n[";
    assert_evicted(&format!("POST /sales/s/orders {rest}"));
    assert_evicted(&format!("POST /sales {rest}"));
}

#[test]
fn dot_segments_cannot_name_a_new_sale_or_item_but_stored_ones_work() {
    let database = Database::sqlite();
    let node = Served::start(&database.url(), "none");
    let create = |id: &str, item: &str| {
        node.send("POST", "/sales", &[], &new_sale(id, (0, FAR_FUTURE), &[(item, 5)]).to_string()).0
    };
    let add = |sale: &str, item: &str| {
        let change = json!({ "item": item, "quantity": 1, "new": true }).to_string();
        node.send("POST", &format!("/sales/{sale}/stock"), &["idempotency-key: k"], &change).0
    };
    assert_eq!(create("...", "a."), 201);
    for name in [".", ".."] {
        assert_eq!([create(name, "tea"), create("s", name), add("...", name)], [400; 3], "{name}");
    }

    database.run(
        "insert into seckill_sales (id, opens_at, closes_at, most_per_order, pay_within) \
         select '..', opens_at, closes_at, most_per_order, pay_within from seckill_sales",
    );
    assert_eq!(add("..", "tea"), 200);
    database.run("update seckill_stock set item = '.' where item = 'tea'");
    let node = Served::start(&database.url(), "none");
    let more = json!({ "item": ".", "quantity": 1 }).to_string();
    assert_eq!(node.send("POST", "/sales/../stock", &["idempotency-key: more"], &more).0, 200);
    assert_eq!(node.buy_of("..", &[(".", 2)], "x-buyer: ann").unwrap().0, 201);
    assert_eq!(node.send("PATCH", "/sales/..", &[], r#"{"most_per_order": 3}"#).0, 200);
}

#[test]
fn a_body_that_would_change_a_call_is_rejected_and_changes_nothing() {
    let database = Database::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(5);
    let order = node.buy_of("s", &[("tea", 2)], "x-buyer: ann").unwrap().1;
    let path = format!("/orders/{}", order["number"].as_str().unwrap());
    let sale = node.terms("s");
    for (method, path, body, cause) in [
        ("DELETE", path.as_str(), r#"[{"item": "tea", "quantity": 1}]"#, "item"),
        ("DELETE", &path, r#"["tea"]"#, "list"),
        ("DELETE", &path, r#"{"reason": "x", "lines": [{"item": "tea"}]}"#, "lines"),
        ("DELETE", &path, r#"{"cancel": {"unitsToCancel": 1}}"#, "unitsToCancel"),
        ("DELETE", &path, r#"{"restock": false}"#, "restock"),
        ("DELETE", &path, "reason=x&quantity=1", "quantity"),
        ("DELETE", &path, "{'quantity': 1}", "quantity"),
        ("DELETE", &path, "1", "number"),
        ("POST", &format!("{path}/payment"), r#"{"amount_cents": 500}"#, "amount_cents"),
        ("POST", &format!("{path}/payment"), r#"{"status": "FAILED"}"#, "status"),
        ("POST", &format!("{path}/shipment"), r#"{"items": ["tea"]}"#, "items"),
        ("POST", &format!("{path}/refund"), r#"{"amount": 5}"#, "amount"),
        ("POST", "/sales/s/close", r#"{"closes_at": 9999999999000}"#, "closes_at"),
        ("DELETE", "/sales/s", r#"{"item": "tea"}"#, "item"),
    ] {
        let (status, problem) = node.send(method, path, &[], body);
        assert!(status == 400 && problem["detail"].as_str().unwrap().contains(cause), "{body}: {problem}");
    }
    assert_eq!((node.get(&path).1, node.terms("s")), (order, sale));
}

#[test]
fn a_harmless_body_is_accepted_and_its_fields_are_reported() {
    let database = Database::sqlite();
    let node = Served::start(&database.url(), "memory");
    node.open(50);
    let bodies = [
        ("", json!(null)),
        ("null", json!(null)),
        (" {}\n", json!(null)),
        ("[]", json!(null)),
        (r#"{"reference": "pi_1", "status": "succeeded"}"#, json!(["reference", "status"])),
        (r#"{"amount": null, "to": {"address_line_1": "x"}}"#, json!(["amount", "to"])),
        ("reason=wrong+item", json!(["reason"])),
        ("pi_1", json!(["(body)"])),
    ];
    for (buyer, (body, ignored)) in bodies.iter().enumerate() {
        let order = node.buy(&buyer.to_string()).unwrap().1;
        let path = format!("/orders/{}", order["number"].as_str().unwrap());
        for (method, action) in [("POST", "/payment"), ("DELETE", ""), ("POST", "/refund")] {
            let (status, order) = node.send(method, &format!("{path}{action}"), &[], body);
            assert_eq!((status, &order["ignored_fields"]), (200, ignored), "{body}: {order}");
        }
    }
    let reason = r#"{"reason": "recall"}"#;
    assert_eq!(node.send("POST", "/sales/s/close", &[], reason).1["ignored_fields"], json!(["reason"]));
    assert_eq!(node.send("DELETE", "/sales/s", &[], reason).0, 204);
}
