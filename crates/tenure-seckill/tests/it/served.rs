//! The command, as a process that is killed.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tenure_testkit::patience::HANG;
use tenure_testkit::server::{PgBouncer, PostgresServer};

use crate::support::served::{Served, free_port, until_ready};
use crate::support::{Database, patient, redis, redis_url};

/// Wherever a node dies, another takes over: nothing is sold twice or stays unsold, and the same request gets its order.
#[test]
fn f2_f3_a_crash_in_the_middle_of_an_order_costs_nothing() {
    std::thread::scope(|scope| {
        for database in [Database::postgres, Database::mariadb] {
            scope.spawn(move || crashes(database));
        }
    });
}

fn crashes(database: fn() -> Database) {
    let redis = redis();
    for (point, is_sold) in [("after-cache", false), ("before-commit", false), ("after-commit", true)] {
        let database = database();
        redis.raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
        let cache = redis_url(&redis);
        let dying = Served::start(&database.url(), &cache, Some(point));
        dying.open(2);
        assert_eq!(dying.buy("ann"), None, "{point}: it dies");
        drop(dying);
        // This node repairs requests that were not finished within its patience.
        let next = Served::start_at(
            free_port(),
            &database.url(),
            &cache,
            None,
            &["--patience", "4", "--writers", "2"],
        );
        let left = if is_sold { 1 } else { 2 };
        let begun = Instant::now();
        while next.send("GET", "/sales/s/stock", &[], "").unwrap().1["tea"] != left {
            assert!(begun.elapsed() < HANG, "{point}: the cache is not repaired");
            std::thread::sleep(Duration::from_millis(100));
        }
        let (status, order) = next.buy("ann").unwrap();
        assert_eq!((status, &order["state"]), (201, &"reserved".into()), "{point}");
        assert_eq!(next.buy("bob").unwrap().0, 201);
        assert_eq!(next.buy("eve").unwrap().1["code"], "sold-out");
        let audit = next.send("GET", "/sales/s/audit", &[], "").unwrap().1;
        assert_eq!((&audit["sound"], &audit["orders"]), (&true.into(), &2.into()), "{point}: {audit}");
    }
}

#[test]
fn an_order_over_http_from_its_beginning_to_its_end() {
    let database = Database::sqlite();
    let served = Served::start(&database.url(), "memory", None);
    served.open(5);
    let (status, order) = served.buy("ann").unwrap();
    assert_eq!(status, 201, "{order}");
    let path = format!("/orders/{}", order["number"].as_str().unwrap());
    assert_eq!(served.send("GET", &path, &["x-buyer: eve"], "").unwrap().0, 404, "it is not hers");
    let paid = served.send("POST", &format!("{path}/payment"), &["x-buyer: ann"], "").unwrap().1;
    assert_eq!(paid["state"], "paid");
    let (status, problem) = served.send("POST", "/sales/s/orders", &["x-buyer: bob"], "[]").unwrap();
    assert_eq!((status, &problem["code"]), (400, &"invalid".into()), "{problem}");
    assert_eq!(served.buy_of("x", "a", "bob").unwrap().0, 404);
    let metrics = Command::new("curl").args(["-s", &format!("{}/metrics", served.url)]).output().unwrap();
    assert!(
        String::from_utf8_lossy(&metrics.stdout).contains("seckill_orders_total{outcome=\"accepted\"} 1")
    );

    let mut load = Command::new(env!("CARGO_BIN_EXE_seckill"));
    let picture = tempfile::NamedTempFile::new().unwrap();
    load.args(["load", &served.url, "--stock", "20", "--items", "3", "--buyers", "400", "--rate", "400"]);
    load.arg("--plot").arg(picture.path());
    let end = load.output().unwrap();
    let printed: Value = serde_json::from_slice(&end.stdout).unwrap_or_else(|_| panic!("{end:?}"));
    assert!(end.status.success(), "{printed}");
    assert_eq!(
        (&printed["audit"]["units_sold"], &printed["audit"]["sound"]),
        (&60.into(), &true.into()),
        "{printed}"
    );
    // The database refuses no buyer for good. On a busy machine it may time out.
    let count = |of: &str, what: &str| printed[of][what].as_u64().unwrap_or(0);
    assert!(count("stopped_by", "database") <= count("asked_again", "busy"), "{printed}");
    assert!(printed["stopped_before_database"].as_f64().unwrap() > 0.0, "{printed}");
    assert!(printed["accepted_p50_us"].as_u64().unwrap() > 100, "nothing is as fast: {printed}");
    let picture = std::fs::read_to_string(picture.path()).unwrap();
    assert!(picture.starts_with("<svg") && picture.contains("sold out"), "{picture}");
}

#[test]
fn a_crowd_that_comes_at_once_is_not_dropped_at_the_door() {
    let database = Database::sqlite();
    let served = Served::start(&database.url(), "memory", None);
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    kill_process(Pid::from_child(&served.child), Signal::STOP).unwrap();
    for number in 0..allowed.trim().parse::<u32>().unwrap().min(300) {
        let connected = std::net::TcpStream::connect_timeout(&([127, 0, 0, 1], served.port).into(), HANG);
        assert!(connected.is_ok(), "connection {number}: {connected:?}");
    }
    kill_process(Pid::from_child(&served.child), Signal::CONT).unwrap();
}

/// On SIGTERM the service finishes the order in flight first. The books can be audited after that.
#[test]
fn what_was_accepted_is_finished_before_it_ends() {
    let database = Database::postgres();
    let mut served = Served::start(&database.url(), "memory", None);
    served.open(3);
    let hasty = Served::start(&database.hasty_url(), "none", None);
    database.pause();
    assert_eq!(hasty.send("GET", "/ready", &[], "").unwrap().0, 503, "it cannot sell now");
    database.resume();
    until_ready(&hasty);
    assert_eq!(served.buy("bob").unwrap().0, 201);
    database.pause();
    std::thread::scope(|scope| {
        let buying = scope.spawn(|| served.buy("ann"));
        // Her request has passed the cache, and waits for the database.
        let begun = Instant::now();
        while served.send("GET", "/sales/s/stock", &[], "").unwrap().1["tea"] != 1 {
            assert!(begun.elapsed() < HANG, "she was not served");
        }
        kill_process(Pid::from_child(&served.child), Signal::TERM).unwrap();
        database.resume();
        let (status, order) = buying.join().unwrap().unwrap();
        assert_eq!((status, &order["state"]), (201, &"reserved".into()), "{order}");
    });
    assert!(served.child.wait().unwrap().success());

    let audit = || {
        let mut audit = Command::new(env!("CARGO_BIN_EXE_seckill"));
        let end = audit.args(["audit", "s"]).env("SECKILL_DB", database.url()).output().unwrap();
        let printed: Value = serde_json::from_slice(&end.stdout).unwrap_or_else(|_| panic!("{end:?}"));
        (end.status.code(), printed["units_sold"].clone(), printed["findings"][0]["invariant"].clone())
    };
    assert_eq!(audit(), (Some(0), 2.into(), Value::Null));
    database.run("update seckill_stock set available = 2");
    assert_eq!(audit(), (Some(1), 2.into(), "stock".into()));
}

#[test]
fn only_the_operator_says_that_an_order_is_paid() {
    let database = Database::sqlite();
    let port = free_port();
    let mut command = Command::new(env!("CARGO_BIN_EXE_seckill"));
    command.args(["serve", "--listen", &format!("127.0.0.1:{port}")]).env("RUST_LOG", "off");
    command
        .env("SECKILL_DB", database.url())
        .env("SECKILL_SECRET", "hush")
        .env("SECKILL_ADMIN_TOKEN", "boss");
    let served = Served::ready(command, port);
    let (operator, until) = ("authorization: Bearer boss", tenure_seckill::now_ms() / 1000 + 60);
    let ann = format!("authorization: {}", tenure_seckill::http::signed("hush", "ann", until));
    let new = r#"{"id":"s","opens_at":0,"closes_at":9999999999999,"most_per_order":1,"pay_within_ms":600000,
        "stock":[{"item":"tea","quantity":1}]}"#;
    assert_eq!(served.send("POST", "/sales", &[&ann], new).unwrap().0, 401);
    assert_eq!(served.send("POST", "/sales", &[operator], new).unwrap().0, 201);
    let one = r#"[{"item":"tea","quantity":1}]"#;
    let unproved = served.send("POST", "/sales/s/orders", &["x-buyer: ann", "idempotency-key: r"], one);
    assert_eq!(unproved.unwrap().0, 401);
    let order = served.send("POST", "/sales/s/orders", &[&ann, "idempotency-key: r"], one).unwrap().1;
    let path = format!("/orders/{}/payment", order["number"].as_str().unwrap());
    assert_eq!(served.send("POST", &path, &[&ann], "").unwrap().0, 401, "a buyer would never have to pay");
    assert_eq!(served.send("POST", &path, &[operator], "").unwrap().1["state"], "paid");
}

#[test]
fn it_serves_nobody_without_secrets_unless_told_to() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seckill"));
    command.arg("serve").env_remove("SECKILL_SECRET").env_remove("SECKILL_ADMIN_TOKEN");
    let end = command.output().unwrap();
    assert_eq!(end.status.code(), Some(69));
    assert!(String::from_utf8_lossy(&end.stderr).contains("--dev"), "{end:?}");
}

#[test]
fn it_sells_behind_a_pooler_of_transactions() {
    let server = PostgresServer::start(Default::default()).unwrap();
    let strict = PgBouncer::start(&server, HANG).unwrap();
    let mut audit = Command::new(env!("CARGO_BIN_EXE_seckill"));
    let end = audit.args(["audit", "s", "--db", &patient(server.url_at(strict.address()))]).output().unwrap();
    let setting = "ignore_startup_parameters = extra_float_digits";
    assert!(String::from_utf8_lossy(&end.stderr).contains(setting), "{end:?}");

    let pooler = PgBouncer::start_with(&server, HANG, &format!("{setting}\nserver_round_robin = 1")).unwrap();
    let served =
        Served::start_at(free_port(), &patient(server.url_at(pooler.address())), "memory", None, &[]);
    let mut load = Command::new(env!("CARGO_BIN_EXE_seckill"));
    let end = load.args(["load", &served.url, "--stock", "10", "--buyers", "30"]).output().unwrap();
    assert!(end.status.success(), "{end:?}");
    let printed: Value = serde_json::from_slice(&end.stdout).unwrap();
    assert_eq!(printed["audit"]["units_sold"], 10, "{printed}");
    assert!(!server.log().contains("prepared statement \"sqlx"), "{}", server.log());
}

#[test]
fn a_load_that_is_interrupted_or_refused_says_so_and_leaves_nothing() {
    let database = Database::postgres();
    let served = Served::guarded(&database.url(), &[]);
    let load = |secret: &str, buyers: &str| {
        let mut load = Command::new(env!("CARGO_BIN_EXE_seckill"));
        load.args(["load", &served.url, "--rate", "10", "--buyers", buyers]);
        load.env("SECKILL_SECRET", secret).env("SECKILL_ADMIN_TOKEN", "boss");
        load.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let (refused, interrupted, begun) =
        (load("wrong", "3").wait_with_output(), load("hush", "1000"), Instant::now());
    while database.value("select number from seckill_orders").is_none() {
        assert!(begun.elapsed() < HANG, "no purchase arrives");
        std::thread::sleep(Duration::from_millis(50));
    }
    kill_process(Pid::from_child(&interrupted), Signal::INT).unwrap();
    for (end, why) in
        [(refused.unwrap(), "unauthorized"), (interrupted.wait_with_output().unwrap(), "taken away")]
    {
        assert!(!end.status.success() && String::from_utf8_lossy(&end.stderr).contains(why), "{end:?}");
    }
    assert_eq!(database.value("select id from seckill_sales"), None);
}

/// The first would win an election, and knows nothing of the other's sale.
#[test]
fn a_node_with_books_of_its_own_keeps_nobody_from_repairing() {
    let redis = redis();
    let (url, file, database) = (redis_url(&redis), Database::sqlite(), Database::postgres());
    let _stray = Served::start_at(free_port(), &file.url(), &url, None, &["--lock", &url]);
    let served = Served::start_at(free_port(), &database.url(), &url, None, &["--lock", &url]);
    served.open(1);
    assert_eq!(served.buy("ann").unwrap().0, 201);
    database.run("update seckill_orders set pay_until = 0");
    let begun = Instant::now();
    while database.value("select state from seckill_orders").unwrap() != "expired" {
        assert!(begun.elapsed() < HANG, "the order never ends");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn slips_of_the_pen_are_refused_and_an_audit_creates_nothing() {
    let database = Database::sqlite();
    let end = Command::new(env!("CARGO_BIN_EXE_seckill"))
        .args(["audit", "s", "--db", &database.url()])
        .output()
        .unwrap();
    assert!(
        !end.status.success() && !std::fs::exists(&database.hasty_url()["sqlite:".len()..]).unwrap(),
        "{end:?}"
    );
    let served = Served::guarded(&database.url(), &[]);
    assert_eq!(
        served.send("GET", "/sales/s/orders?status=paid", &["authorization: Bearer boss"], "").unwrap().0,
        400
    );
    let in_milliseconds = tenure_seckill::http::signed("hush", "ann", tenure_seckill::now_ms());
    assert_eq!(
        served.send("GET", "/orders/1", &[&format!("authorization: {in_milliseconds}")], "").unwrap().0,
        401
    );
}

#[test]
fn a_node_that_gets_too_few_connections_sells_all_the_same() {
    let options = tenure_testkit::server::PostgresOptions {
        extra: vec!["max_connections=8".to_owned()],
        ..Default::default()
    };
    let server = PostgresServer::start(options).unwrap();
    let served = Served::start(&server.url(), "memory", None);
    served.open(1);
    assert_eq!(served.buy("ann").unwrap().0, 201);
}
