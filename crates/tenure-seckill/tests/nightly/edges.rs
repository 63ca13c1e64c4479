//! What reaches a node from outside besides orders: blocklists, SIGHUP, stalled clients and odd names.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::patience::HANG;

use crate::support::TestDatabase;
use crate::support::served::{FAR_FUTURE, Log, Served, free_port, new_sale, serve, wait_until};

/// The blocklist is checked first, so the sale need not exist.
fn is_blocked(node: &Served, buyer: &str) -> bool {
    node.buy(buyer).expect("the node is alive").1["code"] == "denied"
}

#[test]
fn a_table_blocks_exactly_its_column_buyer_and_any_other_is_rejected() {
    let database = TestDatabase::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "sep=,\nOrder,Buyer,Email\n1001,100123.0,ann@x.org\n").unwrap();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied"]).arg(file.path()));
    let node = Served::ready(&mut command);
    std::fs::write(&file, "Order,Email\n1001,ann@x.org\n").unwrap();
    node.signal(Signal::HUP);
    wait_until("the table is rejected", || log.text().contains("pass --denied-column HEADING"));
    assert_eq!(["100123", "1001", "ann@x.org"].map(|buyer| is_blocked(&node, buyer)), [true, false, false]);
}

#[test]
fn sighup_reloads_the_blocklist_and_a_bad_file_keeps_the_old_one() {
    let database = TestDatabase::sqlite();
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
    let database = TestDatabase::sqlite();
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
fn an_empty_file_starts_a_node_but_only_a_heading_clears_its_list() {
    let database = TestDatabase::sqlite();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.args(["--dev", "--denied"]).arg(file.path()));
    let node = Served::ready(&mut command);
    let reload = |list: &str| {
        std::fs::write(&file, list).unwrap();
        node.signal(Signal::HUP);
    };
    reload("ann\n");
    wait_until("ann is blocked", || is_blocked(&node, "ann"));
    reload("\u{feff}\r\n");
    wait_until("the empty file is rejected", || log.text().contains("only the heading \"buyer\""));
    assert!(is_blocked(&node, "ann"));
    reload("buyer\n");
    wait_until("the list is cleared", || !is_blocked(&node, "ann"));
}

#[test]
fn sighup_does_not_end_a_node_without_a_blocklist() {
    let database = TestDatabase::sqlite();
    let mut command = serve(&database.url(), "none");
    let log = Log::of(command.arg("--dev"));
    let node = Served::ready(&mut command);
    node.signal(Signal::HUP);
    wait_until("the signal is logged", || node.get("/health").0 == 200 && log.text().contains("SIGHUP"));
}

/// The blocklist is a pipe, which holds the node in its start and cannot be read a second time.
#[test]
fn sighup_does_not_end_a_node_that_is_starting() {
    let database = TestDatabase::sqlite();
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
    let database = TestDatabase::sqlite();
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
    let database = TestDatabase::sqlite();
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
