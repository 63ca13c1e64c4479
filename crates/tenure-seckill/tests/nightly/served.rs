//! The command as a process: its start, its shutdown and its subcommands.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tenure_lab::patience::HANG;
use tenure_lab::server::{PgBouncer, PostgresOptions, PostgresServer};

use crate::support::served::{
    ADMIN_TOKEN, FAR_FUTURE, OPERATOR, SECRET, Served, assert_failed, buyer_header, new_sale, report,
    seckill, serve, wait_until,
};
use crate::support::{TestDatabase, redis, redis_url, with_long_timeout};

#[test]
fn the_listen_backlog_holds_a_burst_of_connections() {
    let database = TestDatabase::sqlite();
    let served = Served::start(&database.url(), "memory");
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    served.signal(Signal::STOP);
    for number in 0..allowed.trim().parse::<u32>().unwrap().min(300) {
        let connected = std::net::TcpStream::connect_timeout(&([127, 0, 0, 1], served.port).into(), HANG);
        assert!(connected.is_ok(), "connection {number}: {connected:?}");
    }
    served.signal(Signal::CONT);
}

/// On SIGTERM the service finishes the order in flight first. An audit then finds that order.
#[test]
fn a_shutdown_finishes_the_orders_in_flight() {
    let database = TestDatabase::postgres();
    let mut served = Served::start(&database.url(), "memory");
    served.open(3);
    let with_default_timeouts = Served::start(&database.plain_url(), "none");
    database.pause();
    assert_eq!(with_default_timeouts.get("/ready").0, 503, "the database is paused");
    database.resume();
    with_default_timeouts.until_ready();
    assert_eq!(served.buy("bob").unwrap().0, 201);
    database.pause();
    std::thread::scope(|scope| {
        let buying = scope.spawn(|| served.buy("ann"));
        // Ann's request has passed the cache, and waits for the database.
        wait_until("ann's unit is reserved", || served.get("/sales/s/stock").1["tea"] == 1);
        served.signal(Signal::TERM);
        database.resume();
        let (status, order) = buying.join().unwrap().unwrap();
        assert_eq!((status, &order["state"]), (201, &"reserved".into()), "{order}");
    });
    assert!(served.child.wait().unwrap().success());

    let audit = || {
        let end = seckill(&["audit", "s"]).env("SECKILL_DB", database.url()).output().unwrap();
        let printed = report(&end);
        (end.status.code(), printed["units_sold"].clone(), printed["findings"][0]["invariant"].clone())
    };
    assert_eq!(audit(), (Some(0), 2.into(), Value::Null));
    database.run("update seckill_stock set available = 2");
    assert_eq!(audit(), (Some(1), 2.into(), "stock".into()));
}

#[test]
fn only_the_operator_can_record_a_payment() {
    let database = TestDatabase::sqlite();
    let served = Served::with_auth(&database.url(), &[]);
    let ann = buyer_header("ann");
    let new = new_sale("s", (0, FAR_FUTURE), &[("tea", 1)]).to_string();
    assert_eq!(served.send("POST", "/sales", &[&ann], &new).0, 401);
    served.open(1);
    assert_eq!(served.buy("ann").unwrap().0, 401, "the buyer is not authenticated");
    let order = served.buy_of("s", &[("tea", 1)], &ann).unwrap().1;
    let path = format!("/orders/{}/payment", order["number"].as_str().unwrap());
    assert_eq!(served.send("POST", &path, &[&ann], "").0, 401, "a buyer must not record a payment");
    assert_eq!(served.send("POST", &path, &[OPERATOR], "").1["state"], "paid");
}

#[test]
fn the_service_works_behind_a_transaction_pooler() {
    let server = PostgresServer::start(Default::default()).unwrap();
    let strict = PgBouncer::start(&server, HANG).unwrap();
    let end = seckill(&["audit", "s", "--db", &with_long_timeout(server.url_at(strict.address()))])
        .output()
        .unwrap();
    let setting = "ignore_startup_parameters = extra_float_digits";
    assert_failed(&end, setting);

    let pooler = PgBouncer::start_with(&server, HANG, &format!("{setting}\nserver_round_robin = 1")).unwrap();
    let served =
        Served::ready(serve(&with_long_timeout(server.url_at(pooler.address())), "memory").arg("--dev"));
    let end = seckill(&["load", &served.url, "--stock", "10", "--buyers", "30"]).output().unwrap();
    assert!(end.status.success(), "{end:?}");
    let printed = report(&end);
    assert_eq!(printed["audit"]["units_sold"], 10, "{printed}");
    assert!(!server.log().contains("prepared statement \"sqlx"), "{}", server.log());
}

#[test]
fn an_interrupted_or_unauthorized_load_fails_and_removes_its_sale() {
    let database = TestDatabase::postgres();
    let served = Served::with_auth(&database.url(), &[]);
    let load = |secret: &str, buyers: &str| {
        let mut load = seckill(&["load", &served.url, "--rate", "10", "--buyers", buyers]);
        load.env("SECKILL_SECRET", secret).env("SECKILL_ADMIN_TOKEN", ADMIN_TOKEN);
        load.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    assert_failed(&load("wrong", "3").wait_with_output().unwrap(), "unauthorized");
    let interrupted = load(SECRET, "1000");
    wait_until("a purchase arrives", || database.value("select number from seckill_orders").is_some());
    kill_process(Pid::from_child(&interrupted), Signal::INT).unwrap();
    assert_failed(&interrupted.wait_with_output().unwrap(), "the sale was removed");
    assert_eq!(database.value("select id from seckill_sales"), None);
}

#[test]
fn a_node_with_a_private_database_does_not_block_the_reconciler() {
    let redis = redis();
    let url = redis_url(&redis);
    let file = TestDatabase::sqlite();
    let database = TestDatabase::postgres();
    let node = |db: &TestDatabase| Served::ready(serve(&db.url(), &url).args(["--dev", "--lock", &url]));
    let _stray = node(&file);
    let served = node(&database);
    served.open(1);
    assert_eq!(served.buy("ann").unwrap().0, 201);
    database.run("update seckill_orders set pay_until = 0");
    wait_until("the order expires", || {
        database.value("select state from seckill_orders").unwrap() == "expired"
    });
}

#[test]
fn an_audit_creates_no_file_however_its_url_is_written() {
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("mode=test.sqlite");
    let url = format!("sqlite:{}", file.display());
    for url in [format!("{url}?mode=rwc"), format!("{url}?cache=private"), format!("'{url}'"), url] {
        assert_failed(&seckill(&["audit", "s", "--db", &url]).output().unwrap(), "the database at");
        assert!(!file.exists(), "{url}");
    }
}

#[test]
fn an_unknown_query_parameter_and_an_expiry_in_milliseconds_are_rejected() {
    let database = TestDatabase::sqlite();
    let served = Served::with_auth(&database.url(), &[]);
    assert_eq!(served.send("GET", "/sales/s/orders?status=paid", &[OPERATOR], "").0, 400);
    let in_milliseconds = tenure_seckill::http::signed(SECRET, "ann", tenure_seckill::now_ms());
    assert_eq!(served.send("GET", "/orders/1", &[&format!("authorization: {in_milliseconds}")], "").0, 401);
}

#[test]
fn a_node_sells_even_if_it_cannot_fill_its_connection_pool() {
    let options = PostgresOptions { extra: vec!["max_connections=8".to_owned()], ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let served = Served::start(&server.url(), "memory");
    served.open(1);
    assert_eq!(served.buy_until_decided("ann").0, 201);
}

#[test]
fn a_log_on_a_full_disk_changes_no_outcome() {
    let full = || std::fs::File::options().write(true).open("/dev/full").unwrap();
    assert_eq!(serve("unknown:", "memory").arg("--dev").stderr(full()).status().unwrap().code(), Some(69));
    let database = TestDatabase::sqlite();
    let mut command = serve(&database.url(), "memory");
    let served =
        Served::ready(command.args(["--dev", "--patience", "60"]).env("RUST_LOG", "info").stderr(full()));
    served.open(1);
    assert_eq!(served.buy("ann").unwrap().0, 201);
}

/// The rate limit admits only the click that arrives first, which can be either.
#[test]
fn a_buyer_of_load_cancels_the_order_whichever_click_has_won() {
    let database = TestDatabase::sqlite();
    let options = ["--dev", "--patience", "60", "--per-buyer", "1"];
    let served = Served::ready(serve(&database.url(), "memory").args(options));
    let mut load = seckill(&["load", &served.url, "--stock", "100", "--buyers", "100", "--rate", "10000"]);
    let printed = report(&load.args(["--twice", "100", "--give-up", "100"]).output().unwrap());
    assert!(printed["outcomes"]["too-often"].as_u64() > Some(0), "{printed}");
    assert_eq!(printed["given_up"], 100, "{printed}");
}
