//! The connections and permissions that commands need on a database, and the errors when those are missing.

mod demotion;
mod durability;
mod maintenance;
mod mysql;
mod revisions;
mod unique_keys;

use tenure_lab::patience::HANG;
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

use crate::support::{Launch, Setup, init, tenure, until, with_long_timeout};

/// Runs until the file `go` exists.
const UNTIL_GO: &str = "while [ ! -e go ]; do sleep 0.1; done";

/// A database, and a query for its number of client connections.
struct Database {
    url: String,
    count: Box<dyn Fn() -> String>,
}

/// The URL with which the superuser connects.
fn superuser_url(server: &MariadbServer) -> String {
    let socket = server.folder().join("socket");
    format!("mysql://root@localhost/{}?socket={}&timeout=60s", server.database(), socket.display())
}

fn postgres(extra: &[&str]) -> Database {
    let extra = extra.iter().map(|setting| (*setting).to_owned()).collect();
    let options = PostgresOptions { password: Some("x".to_owned()), extra, ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    let count = "select count(*) from pg_stat_activity where usename = 'app'";
    init(&server.url());
    Database { url: server.url(), count: Box::new(move || server.value(count).unwrap()) }
}

fn mariadb(extra: &[&str]) -> Database {
    let extra = extra.iter().map(|setting| (*setting).to_owned()).collect();
    let server = MariadbServer::start(MariadbOptions { extra, ..MariadbOptions::default() }).unwrap();
    let count = "select count(*) from information_schema.processlist where user = 'app'";
    init(&server.url());
    Database { url: server.url(), count: Box::new(move || server.value(count).unwrap()) }
}

#[test]
fn a_holder_or_waiter_uses_one_connection() {
    let setup = Setup::new();
    for database in [postgres(&[]), mariadb(&[])] {
        let run = |command: &str| setup.sh_on(&with_long_timeout(&database.url), &["k"], command);
        let holder = run(&format!("touch held; {UNTIL_GO}"));
        until("the lock is held", || setup.file("held").exists());
        let waiters: Vec<_> = (0..3).map(|_| run("true")).collect();
        until("each has one", || (database.count)() == "4");
        // The count stays the same after the queue entries were refreshed for a while.
        std::thread::sleep(std::time::Duration::from_secs(2));
        until("each has one", || (database.count)() == "4");
        setup.write("go", "");
        for command in waiters.into_iter().chain([holder]) {
            command.exits(0);
        }
        setup.remove(&["go", "held"]);
    }
}

/// More commands want the lock than the server has connections.
#[test]
fn a_client_retries_at_the_connection_limit_for_as_long_as_it_may_wait() {
    let setup = Setup::new();
    for database in [postgres(&["max_connections=10"]), mariadb(&["max-connections=10"])] {
        let run =
            |words: &[&str], script: &str| setup.sh_on(&database.url, &[words, &["k"]].concat(), script);
        let holder = run(&[], &format!("touch held; {UNTIL_GO}"));
        until("the lock is held", || setup.file("held").exists());
        let waiters: Vec<_> = (0..12).map(|_| run(&[], "echo x >> ran")).collect();
        let retry_notice = "retrying until the store responds";
        until("a connection is rejected", || waiters.iter().any(|waiter| waiter.stderr_has(retry_notice)));
        let end = run(&["--no-wait"], "true").end();
        assert!(end.code() == 75 || end.code() == 69 && end.err.contains("max_connections"), "{end:?}");
        setup.write("go", "");
        for command in waiters.into_iter().chain([holder]) {
            command.end_within(HANG * 2).exits(0);
        }
        assert_eq!(setup.until_written("ran").lines().count(), 12, "each command acquired the lock");
        setup.remove(&["go", "held", "ran"]);
    }
}

/// The statements that a page lists under *Permissions*, for the database and the two users of this test.
fn documented_grants(page: &str, database: &str) -> Vec<String> {
    let block = page.split("### Permissions").nth(1).unwrap().split("```").nth(1).unwrap();
    let lines =
        block.lines().skip(1).map(|line| line.split("--").next().unwrap().trim().trim_end_matches(';'));
    let named = |line: &str| {
        let line = line.replace("shop", database).replace(" TO admin", " TO lock_admin");
        line.replace(" TO app", " TO lock_app")
    };
    lines.filter(|line| !line.is_empty()).map(named).collect()
}

/// Runs the statements of the engine pages unchanged. One user runs `init`, and another acquires locks.
#[test]
fn the_documented_permissions_suffice_and_a_missing_one_is_reported() {
    let setup = Setup::new();
    let postgres =
        PostgresServer::start(PostgresOptions { password: Some("x".to_owned()), ..Default::default() });
    let postgres = postgres.unwrap();
    let mariadb = MariadbServer::start(MariadbOptions::default()).unwrap();
    postgres.spoil();
    mariadb.spoil();
    let ask_postgres = |sql: &str| drop(postgres.sql(sql));
    let ask_mariadb = |sql: &str| drop(mariadb.sql(sql));
    type Ask<'a> = &'a dyn Fn(&str);
    let both: [(&str, &str, String, &str, Ask<'_>); 2] = [
        (
            include_str!("../../../../docs/engines/postgres.md"),
            postgres.database(),
            format!("postgres://USER:x@{}/{}?timeout=60s", postgres.address(), postgres.database()),
            "create role USER login password 'x'",
            &ask_postgres,
        ),
        (
            include_str!("../../../../docs/engines/mysql.md"),
            mariadb.database(),
            format!("mysql://USER:x@{}/{}?timeout=60s", mariadb.address(), mariadb.database()),
            "create user USER identified by 'x'",
            &ask_mariadb,
        ),
    ];
    for (page, database, url, create, ask) in both {
        let admin = url.replace("USER", "lock_admin");
        let app = url.replace("USER", "lock_app");
        ["lock_admin", "lock_app"].iter().for_each(|user| ask(&create.replace("USER", user)));
        let rights = documented_grants(page, database);
        assert!(rights.len() > 1, "{rights:?}");
        ask(&rights[0]);
        tenure(&["init", &admin]).exits(0);
        let end = setup.run_on(&app, &["k", "--", "true"]).exits(69);
        end.says("denied");
        // The error lists the grants, because its reader may not have the manual.
        for right in &rights[1..] {
            let right = right.replace("lock_app", "<user>").replace("SCHEMA tenure", "SCHEMA <schema>");
            end.says(&right.replace(&format!("{database}.*"), "<database>.*"));
        }
        rights[1..].iter().for_each(|right| ask(right));
        // A container runs `init` at each start, as the unprivileged user.
        for words in
            [&["init", &app][..], &["run", "--engine", &app, "k", "--", "true"], &["who", "--engine", &app]]
        {
            tenure(words).exits(0);
        }
    }
}

/// Each error is one plain sentence, with advice.
#[test]
fn a_setup_error_includes_its_fix() {
    let setup = Setup::new();
    let password = || Some("x".to_owned());
    let [postgres, secure] = [false, true]
        .map(|tls| PostgresOptions { password: password(), tls, ..Default::default() })
        .map(|options| PostgresServer::start(options).unwrap());
    let [mariadb, safe] = [false, true]
        .map(|tls| MariadbOptions { password: password(), tls, ..Default::default() })
        .map(|options| MariadbServer::start(options).unwrap());
    let replica = postgres.standby().unwrap();
    let read_only =
        MariadbServer::start(MariadbOptions { extra: vec!["read-only=ON".to_owned()], ..Default::default() });
    let read_only = read_only.unwrap();
    let elsewhere = |url: &str| format!("{}/none", url.rsplit_once('/').unwrap().0);
    let tls = "?sslmode=require";
    let table = [
        (
            postgres.url().replace(":x@", ":y@"),
            69,
            "password authentication failed",
            "check the user, the password",
        ),
        (elsewhere(&postgres.url()), 64, "does not exist", "create the database"),
        (postgres.url(), 64, "does not exist", "run: tenure init URL"),
        (secure.url(), 69, "no encryption", "sslmode=verify-full"),
        (postgres.url() + tls, 69, "does not support TLS", "sslmode=disable"),
        (secure.url() + tls, 69, "TLS failed", "ca=PATH"),
        (replica.url(), 69, "read-only replica", "connect to the primary"),
        (mariadb.url().replace(":x@", ":y@"), 69, "Access denied", "check the user and password"),
        (elsewhere(&mariadb.url()), 69, "Access denied", "create the database"),
        (mariadb.url(), 64, "does not exist", "run: tenure init URL"),
        (safe.url(), 69, "Access denied", "sslmode=verify-full"),
        (mariadb.url() + tls, 69, "does not support TLS", "sslmode=disable"),
        (safe.url() + tls, 69, "TLS failed", "verify=no"),
        (read_only.url(), 69, "read-only", "connect to the primary"),
        ("postgres://u:x@127.0.0.1:1/d".to_owned(), 69, "no server is listening", "check the host and port"),
        ("mysql://u:x@127.0.0.1:1/d".to_owned(), 69, "no server is listening", "check the host and port"),
    ];
    for (url, code, found, advice) in table {
        let end = setup.run_on(&with_long_timeout(&url), &["--no-wait", "k", "--", "true"]).end();
        end.says(found).says(advice);
        assert_eq!((end.code(), end.err.lines().count()), (code, 1), "{url}: {end:?}");
        for never in ["may have taken effect", "Other(", "Error", "\\'", "\\\""] {
            assert!(!end.err.contains(never), "{url}: {end:?}");
        }
    }
}
