//! Responses to buyers and the operator are accurate.

use std::io::Write;
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_seckill::cache::{Cache, RedisCache, Taken};

use crate::support::served::{
    ADMIN_TOKEN, FAR_FUTURE, SECRET, Served, assert_failed, free_port, items, new_sale, report, seckill,
    serve, wait_until,
};
use crate::support::{TestDatabase, basket, name, redis, redis_url, tea};

fn sale_body(id: &str, stock: &[(&str, u32)], closes_at: i64) -> String {
    new_sale(id, (0, closes_at), stock).to_string()
}

fn served() -> (TestDatabase, Served) {
    let database = TestDatabase::sqlite();
    let served = Served::start(&database.url(), "memory");
    (database, served)
}

#[test]
fn invalid_and_conflicting_requests_get_specific_errors() {
    let (_database, served) = served();
    let create = |body: String| served.send("POST", "/sales", &[], &body);
    assert_eq!(create(sale_body("s", &[("tea", 5)], FAR_FUTURE)).0, 201);
    assert_eq!(
        create(sale_body("s", &[("tea", 5)], FAR_FUTURE)).0,
        200,
        "an identical request is idempotent"
    );
    for other in [sale_body("s", &[("tea", 50)], FAR_FUTURE), sale_body("s", &[("tea", 5)], FAR_FUTURE - 1)] {
        let (status, problem) = create(other);
        assert_eq!((status, &problem["code"]), (409, &"exists".into()), "{problem}");
        assert_eq!(problem["sale"]["closes_at"], FAR_FUTURE, "{problem}");
    }
    let (status, problem) = create(sale_body("old", &[("tea", 5)], 1_796_119_200));
    assert!(status == 400 && problem["detail"].as_str().unwrap().contains("1970-01-21"), "{problem}");
    let (status, problem) = create(sale_body("over", &[("tea", 5)], 1_600_000_000_000));
    assert!(status == 400 && problem["detail"].as_str().unwrap().contains("2020-09-13"), "{problem}");
    assert_eq!(create(sale_body("a|b", &[("tea", 5)], FAR_FUTURE)).0, 400, "the ID is not valid in a path");

    let items: Vec<String> = (0..60).map(|item| format!("item-{item}")).collect();
    let items: Vec<(&str, u32)> = items.iter().map(|item| (item.as_str(), 1)).collect();
    assert_eq!(create(sale_body("many", &items, FAR_FUTURE)).0, 201);

    let (status, problem) = served.buy_of("s", &[("taa", 1)], "x-buyer: ann").unwrap();
    assert_eq!((status, &problem["code"]), (404, &"unknown".into()), "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains("taa"), "{problem}");
    for path in ["/sales/x", "/sales/x/audit", "/sales/x/stock", "/sales/x/orders"] {
        assert_eq!(served.get(path).0, 404, "{path}");
    }
}

#[test]
fn an_idempotency_key_cannot_be_reused_with_another_body() {
    let (_database, served) = served();
    served.open(9);
    let buy = |key: &str, quantity: u32| {
        let basket = items(&[("tea", quantity)]).to_string();
        let headers = ["x-buyer: auth0|ann@example.com", &format!("idempotency-key: {key}")];
        served.send("POST", "/sales/s/orders", &headers, &basket)
    };
    let (status, order) = buy("\"r-1\"", 1);
    assert_eq!((status, &order["buyer"]), (201, &"auth0|ann@example.com".into()), "{order}");
    assert_eq!(buy("r-1", 1).1["number"], order["number"], "quotes around the key are ignored");
    let (status, problem) = buy("r-1", 2);
    assert_eq!((status, &problem["code"]), (422, &"key-reused".into()), "{problem}");
    let more = |quantity: i32| {
        let more = json!({ "item": "tea", "quantity": quantity }).to_string();
        served.send("POST", "/sales/s/stock", &["idempotency-key: more"], &more)
    };
    assert_eq!([more(2).0, more(2).0, more(3).0], [200, 200, 422]);
    assert_eq!(served.get("/sales/s/stock").1["tea"], 10);
}

#[test]
fn the_operator_lists_orders_and_ends_them() {
    let (_database, served) = served();
    served.open(5);
    let order = |buyer: &str| format!("/orders/{}", served.buy(buyer).unwrap().1["number"].as_str().unwrap());
    let paths = ["ann", "bob", "eve"].map(order);
    let operator = |method: &str, path: &str| served.send(method, path, &[], "");
    for path in &paths[..2] {
        assert_eq!(operator("POST", &format!("{path}/payment")).1["state"], "paid");
    }
    let (status, problem) = served.send("DELETE", &paths[0], &["x-buyer: ann"], "");
    assert_eq!((status, &problem["code"]), (409, &"settled".into()), "{problem}");
    assert_eq!(operator("GET", &paths[0]).1["state"], "paid");
    assert_eq!(operator("DELETE", &paths[0]).1["state"], "refund-due");
    assert_eq!(operator("GET", "/sales/s/stock").1["tea"], 3, "the order's unit is back in stock");
    assert_eq!(operator("DELETE", &paths[2]).1["state"], "cancelled");

    let list = |query: &str| operator("GET", &format!("/sales/s/orders?{query}")).1;
    let buyers = |page: &Value| -> Vec<Value> {
        page["orders"].as_array().unwrap().iter().map(|order| order["buyer"].clone()).collect()
    };
    let first = list("limit=2");
    assert_eq!(buyers(&first), ["ann", "bob"]);
    let second = list(&format!("limit=2&after={}", first["next"].as_str().unwrap()));
    assert_eq!((buyers(&second), &second["next"]), (vec!["eve".into()], &Value::Null));
    for wrong in ["after=bla", "limit=0"] {
        assert_eq!(operator("GET", &format!("/sales/s/orders?{wrong}")).0, 400, "{wrong}");
    }
    assert_eq!(buyers(&list("state=refund-due")), ["ann"]);
    assert_eq!(operator("POST", &format!("{}/refund", paths[0])).1["state"], "refunded");
    assert_eq!(buyers(&list("state=refund-due")), [] as [Value; 0]);
    assert_eq!(buyers(&list("state=paid")), ["bob"]);
    assert_eq!(operator("POST", &format!("{}/shipment", paths[1])).1["state"], "shipped");
    assert_eq!(
        operator("POST", &format!("{}/shipment", paths[1])).1["state"],
        "shipped",
        "a shipment is idempotent"
    );
    assert_eq!(operator("DELETE", &paths[1]).0, 409, "a shipped order cannot be cancelled");
    assert_eq!(operator("POST", &format!("{}/refund", paths[1])).0, 409);
    assert_eq!(operator("GET", "/sales/s/orders?state=lost").0, 400);
    let audit = operator("GET", "/sales/s/audit").1;
    assert_eq!((&audit["sound"], &audit["units_sold"]), (&true.into(), &1.into()), "{audit}");
}

/// The first path is recognized without the router, and the second needs it for decoding.
#[test]
fn an_order_gets_the_same_answer_with_and_without_the_router() {
    let (_database, served) = served();
    served.open(1);
    let basket = items(&[("tea", 1)]).to_string();
    for (buyer, body, status) in
        [("ann", &*basket, 201), ("bob", &basket, 409), ("bob", "[", 400), ("", &basket, 401)]
    {
        let [direct, routed] = ["/sales/s/orders", "/sales/%73/orders"].map(|path| {
            let headers = [&format!("x-buyer: {buyer}"), "idempotency-key: r", "x-request-id: 7"];
            let answer = served.answer("POST", path, &headers, body).unwrap();
            assert_eq!((answer.status, answer.header("x-request-id")), (status, "7"), "{path}");
            (answer.header("content-type").to_owned(), answer.body)
        });
        assert_eq!(direct, routed);
    }
}

#[test]
fn an_incomplete_request_does_not_block_the_shutdown() {
    let database = TestDatabase::postgres();
    let lock = redis();
    let lock = redis_url(&lock);
    let mut served =
        Served::ready(serve(&database.url(), &lock).args(["--dev", "--patience", "5", "--lock", &lock]));
    let send = |text: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", served.port)).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        stream
    };
    let head = "POST /sales HTTP/1.1\r\nhost: x\r\n";
    let incomplete_requests =
        [send(head), send(&format!("{head}content-type: application/json\r\ncontent-length: 99\r\n\r\n{{"))];
    assert_eq!(served.get("/health").0, 200);
    served.signal(Signal::TERM);
    assert!(served.child.wait().unwrap().success());
    drop(incomplete_requests);
}

fn run(words: &[&str], database: &str, cache: &str) -> Output {
    seckill(words).env("SECKILL_DB", database).env("SECKILL_CACHE", cache).output().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_gives_no_false_alarm_during_a_purchase() {
    let database = TestDatabase::sqlite();
    let server = redis();
    let url = redis_url(&server);
    let db = database.selling(&[("tea", 5)]).await;
    let cache = RedisCache::connect(&url).await.unwrap();
    let id = name("s");
    let audit = || {
        let end = run(&["audit", "s"], &database.url(), &url);
        (end.status.code(), report(&end))
    };
    assert_eq!(audit().1["cache_agrees"], Value::Null, "the cache has not loaded the sale yet");
    let sale = db.sale(&id).await.unwrap();
    let inventory = db.inventory(&id).await.unwrap();
    assert!(cache.load(&sale, &inventory, None).await.unwrap());
    assert_eq!(audit().1["cache_agrees"], true);
    assert_eq!(cache.take(&tea("ann:1")).await.unwrap(), Taken::Held);
    let (code, printed) = audit();
    assert!(code == Some(0) && printed["sound"] == true && printed["cache_agrees"].is_null(), "{printed}");
    let open = cache.known(&id).await.unwrap().unwrap().open;
    assert_eq!(open[0].buyer.as_str(), "ann:1");
    assert!(cache.undo(&id, &open[0]).await.unwrap());
    let filled = cache.filled(&id).await.unwrap().unwrap();
    cache.add(&id, basket(&[("tea", 2)]).lines(), None, filled).await.unwrap();
    let (code, printed) = audit();
    let what = printed["findings"][0]["what"].as_str().unwrap();
    assert_eq!((code, &printed["cache_agrees"]), (Some(1), &false.into()), "{printed}");
    assert!(what.contains("counts 7 of tea") && what.contains("the database 5 of tea"), "{what}");
}

#[test]
fn both_audits_leave_out_a_cache_that_does_not_know_the_sale() {
    let database = TestDatabase::sqlite();
    let [lost, empty] = [redis(), redis()];
    Served::start(&database.url(), &redis_url(&lost)).open(5);
    let served = Served::start(&database.url(), &redis_url(&empty));
    let printed = report(&run(&["audit", "s"], &database.url(), &redis_url(&empty)));
    assert_eq!(printed["cache_agrees"], Value::Null);
    assert_eq!(served.get("/sales/s/audit").1, printed);
}

#[test]
fn load_removes_its_sale_and_reports_an_unreachable_server() {
    let unreachable = format!("http://127.0.0.1:{}", free_port());
    assert_failed(&run(&["load", &unreachable], "", ""), "no server listens");

    let (_database, served) = served();
    let end = run(&["load", &served.url, "--stock", "5", "--buyers", "50", "--rate", "1000"], "", "");
    let printed = report(&end);
    assert!(end.status.success(), "{printed}");
    let path = format!("/sales/{}", printed["sale"].as_str().unwrap());
    assert_eq!(served.get(&path).0, 404, "the sale was removed");
}

#[test]
fn load_adds_a_summary_only_on_a_terminal() {
    let (_database, served) = served();
    let arguments =
        ["load", &served.url, "--stock", "5", "--buyers", "20", "--rate", "100", "--twice", "100"];
    let in_terminal = "import pty, sys; pty.spawn(sys.argv[1:])";
    let mut python = Command::new("python3");
    python.args(["-c", in_terminal, env!("CARGO_BIN_EXE_seckill")]).args(arguments).stdin(Stdio::null());
    let screen = String::from_utf8(python.output().unwrap().stdout).unwrap();
    for text in
        ["\"accepted\":10", "5 of 5 units", "5 created an order and 5 repeated one", "cache 75.0%", "passed"]
    {
        assert!(screen.contains(text), "{text}: {screen}");
    }
    let end = run(&arguments, "", "");
    assert!(end.status.success() && end.stderr.is_empty(), "{end:?}");
}

/// The service starts before its database, and sells as soon as that is up. A command that cannot wait names the
/// address.
#[test]
fn the_service_waits_for_its_database() {
    for database in TestDatabase::production() {
        database.kill();
        assert_failed(&run(&["audit", "s"], &database.url(), ""), "the database at 127.0.0.1:");

        let served = Served::spawn(serve(&database.url(), "memory").arg("--dev"), free_port());
        let status = |path| served.answer("GET", path, &[], "").map(|answer| answer.status);
        wait_until("the service listens", || status("/health") == Some(200));
        assert_eq!(status("/ready"), Some(503));
        database.restart();
        served.until_ready();
        served.open(1);
        assert_eq!(served.buy("ann").unwrap().0, 201);
    }
}

/// Runs the code blocks of the manual verbatim.
#[test]
fn signatures_made_as_the_manual_shows_are_accepted() {
    let database = TestDatabase::sqlite();
    // Secrets that were read from a file end with a newline.
    let secrets =
        [("SECKILL_SECRET", format!("{SECRET}\n")), ("SECKILL_ADMIN_TOKEN", format!("{ADMIN_TOKEN}\n"))];
    let served = Served::ready(serve(&database.url(), "memory").envs(secrets));
    served.open(5);
    let manual = include_str!("../../docs/api.md");
    for (fence, program) in [("```sh\nmessage=", "bash"), ("```python\n", "python3")] {
        let begin = manual.find(fence).unwrap() + fence.find('\n').unwrap() + 1;
        let lines = manual[begin..].split("```").next().unwrap();
        let end = Command::new(program).args(["-c", lines]).env("SECKILL_SECRET", SECRET).output().unwrap();
        let proof = String::from_utf8(end.stdout).unwrap();
        let (status, order) = served.buy_of("s", &[("tea", 1)], proof.trim()).unwrap();
        assert_eq!((status, &order["buyer"]), (201, &"ann@example.com".into()), "{program}: {order}");
    }
}
