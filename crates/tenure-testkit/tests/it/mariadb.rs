//! The MariaDB test server, the stored procedures, and the failure modes that are specific to this engine.

mod demotion;
mod handoffs;
mod installation;
mod replacement;
mod settings;
mod uncontended;

use std::time::{Duration, UNIX_EPOCH};

use sqlx::mysql::MySqlConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, Row as _};
use tenure::{ErrorKind, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, MariadbOptions, MariadbServer};

use crate::support::{assert_error, connect};

async fn client(server: &MariadbServer) -> sqlx::Result<MySqlConnection> {
    MySqlConnection::connect(&server.url()).await
}

async fn with_schema(options: MariadbOptions) -> MariadbServer {
    let server = MariadbServer::start(options).unwrap();
    tenure::init(&server.url()).await.unwrap();
    server
}

async fn tenure(server: &MariadbServer) -> Tenure {
    connect(server.url() + "?timeout=60s").await
}

#[tokio::test]
async fn a_server_keeps_its_data_across_a_pause_and_a_kill() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.sql("create table t (n int primary key) engine = innodb");
    server.sql("insert into t values (7)");
    server.pause().unwrap();
    let asked = tokio::time::timeout(Duration::from_millis(300), client(&server)).await;
    assert!(asked.is_err(), "a paused server answered");
    server.resume().unwrap();
    let mut open = client(&server).await.unwrap();
    server.kill_connections();
    assert!(open.ping().await.is_err(), "the connection lives");
    server.restart(Data::Kept).unwrap();
    assert_eq!(server.value("select n from t").as_deref(), Some("7"));
    let mut open = client(&server).await.unwrap();
    let row = sqlx::query("select n from t where n = ?").bind(7).fetch_one(&mut open).await.unwrap();
    assert_eq!(row.get::<i32, _>(0), 7);
    server.restart(Data::Dropped).unwrap();
    assert!(server.try_sql("select n from t").is_err());
    client(&server).await.unwrap();
}

/// No request fails because an idle connection was closed, or was silently dropped by a firewall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_closed_while_idle_are_not_used() {
    let server = with_schema(MariadbOptions::default()).await;
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    // The client waits a quarter of the timeout for an unresponsive connection.
    let tenure = connect(server.url_at(proxy.address()) + "?timeout=12s").await;
    let engine = tenure.engine();
    let key = tenure::Key::new("k").unwrap();
    for silently in [false, true] {
        let looks = tokio::join!(engine.inspect(&key), engine.inspect(&key), engine.inspect(&key));
        assert!(looks.0.is_ok() && looks.1.is_ok() && looks.2.is_ok());
        // A login outlives the call that began it, so a connection may not be idle yet.
        let mut reads = 0;
        while reads != proxy.reads() {
            reads = proxy.reads();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        if silently {
            proxy.half_open()
        } else {
            server.kill_connections()
        }
        // After this long, the client checks an idle connection before it uses it.
        tokio::time::sleep(Duration::from_millis(300)).await;
        engine.inspect(&key).await.unwrap();
    }
}

/// A read-only server, such as a replica, is rejected with that reason, even if the client is already connected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_server_is_rejected() {
    let server = with_schema(MariadbOptions::default()).await;
    let tenure = tenure(&server).await;
    server.spoil();
    server.sql("set global read_only = 1");
    let error = tenure::connect(server.url() + "?timeout=60s").await.expect_err("it takes no writes");
    assert_error(&error, ErrorKind::Unavailable, "the server is read-only");
    let error = tenure.mutex("a").try_acquire().await.expect_err("it takes no writes");
    assert!(!error.may_have_taken_effect(), "{error}");
    server.sql("set global read_only = 0");
    let _ = tenure.mutex("a").try_acquire().await.unwrap().expect("it is free").release().await.unwrap();
}

// The next tests call the procedures without the engine.

const SECOND: i64 = 1_000_000;

async fn prepared() -> (MariadbServer, MySqlConnection) {
    let server = with_schema(MariadbOptions::default()).await;
    let connection = client(&server).await.unwrap();
    (server, connection)
}

fn claim(name: &str, owner: u128, mode: (i64, i64, i64), join: bool) -> Vec<u8> {
    request(1, name, owner, mode, join)
}

fn release(name: &str, owner: u128) -> Vec<u8> {
    request(2, name, owner, (1, 0, 0), false)
}

/// One request, as the procedure documents it. The value has bytes that are not valid text.
fn request(kind: u8, name: &str, owner: u128, mode: (i64, i64, i64), join: bool) -> Vec<u8> {
    let (mode, take, total) = mode;
    let join = u8::from(join);
    let mut text = format!("{kind}{mode}{join}{take:010}{total:010}{:019}", 3600 * SECOND).into_bytes();
    text.extend(owner.to_be_bytes());
    text.extend(format!("{:04}{:08}{name}", name.len(), 2).bytes());
    text.extend([0x00, 0xff]);
    text
}

async fn send(connection: &mut MySqlConnection, requests: &[Vec<u8>]) -> sqlx::Result<Vec<Vec<String>>> {
    let query = sqlx::query("call tenure_fly(0, 'me', ?)").bind(requests.concat());
    let rows = query.fetch_all(connection).await?;
    let replies: Vec<u8> = rows[0].try_get_unchecked(0)?;
    let replies = String::from_utf8(replies).unwrap();
    Ok(replies.lines().map(|line| line.split(',').map(str::to_owned).collect()).collect())
}

async fn verdicts(connection: &mut MySqlConnection, requests: &[Vec<u8>]) -> Vec<String> {
    send(connection, requests).await.unwrap().into_iter().map(|mut reply| reply.remove(1)).collect()
}

const ALONE: (i64, i64, i64) = (1, 0, 0);

#[tokio::test]
async fn a_waiter_learns_the_holder_and_gets_a_short_ttl_with_the_handoff() {
    let (server, mut one) = prepared().await;
    let replies = send(&mut one, &[claim("a", 1, ALONE, true), claim("b", 2, ALONE, true)]).await;
    let replies = replies.unwrap_or_else(|error| panic!("{error}: {}", server.log()));
    assert_eq!(replies.iter().map(|reply| &reply[1]).collect::<Vec<_>>(), ["1", "1"]);
    let replies = send(&mut one, &[claim("a", 3, ALONE, false)]).await.unwrap();
    assert_eq!((replies[0][1].as_str(), replies[0][4].as_str(), replies[0][5].as_str()), ("3", "", "6D65"));
    assert_eq!(verdicts(&mut one, &[claim("a", 4, ALONE, true)]).await, ["3"]);
    assert_eq!(verdicts(&mut one, &[release("a", 1), release("b", 7)]).await, ["4", "5"]);
    let holder = server.value("select hex(owner) from tenure_held where name = 'a'");
    assert_eq!(holder.unwrap(), format!("{:032X}", 4));
    let left = "select until_us div 1000000 - unix_timestamp() from tenure_held where name = 'a'";
    assert!(server.value(left).unwrap().parse::<i64>().unwrap() <= 3);
}

#[tokio::test]
async fn a_mode_conflict_names_the_mode_in_use() {
    let (_server, mut one) = prepared().await;
    for (name, used @ (mode, _, total)) in [("s", (2, 0, 0)), ("p", (3, 2, 3))] {
        assert_eq!(verdicts(&mut one, &[claim(name, 1, used, true)]).await, ["1"]);
        let replies = send(&mut one, &[claim(name, 2, (3, 1, 4), true)]).await.unwrap();
        let detail: i64 = replies[0][6].parse().unwrap();
        assert_eq!((replies[0][1].as_str(), detail >> 32, detail & 0xffff_ffff), ("7", mode, total));
    }
}

/// The settings of the caller's session affect neither the clock nor the stored data.
#[tokio::test]
async fn neither_time_zone_nor_sql_mode_matters() {
    let (server, mut one) = prepared().await;
    let mut last = 0;
    // MySQL has removed the mode ORACLE.
    let is_mariadb = server.value("select version()").unwrap().contains("MariaDB");
    let dialect = if is_mariadb { "ORACLE" } else { "ANSI" };
    for zone in ["+00:00", "+13:00", "-11:30"] {
        for mode in
            ["", "ANSI", "TRADITIONAL", "NO_BACKSLASH_ESCAPES", "PIPES_AS_CONCAT", "ANSI_QUOTES", dialect]
        {
            let set = format!("set session time_zone = '{zone}', sql_mode = '{mode}'");
            one.execute(sqlx::raw_sql(AssertSqlSafe(set))).await.unwrap();
            let name = "trailing  ";
            let replies = send(&mut one, &[claim(name, 1, ALONE, true)]).await.unwrap();
            assert_eq!(replies[0][1], "1", "{zone} {mode}");
            let raw: i64 = replies[0][2].parse().unwrap();
            assert!(raw > last, "{raw} after {last} with {zone} {mode}");
            assert!(last == 0 || raw < last + 30 * SECOND, "the clock jumped with {zone} {mode}");
            last = raw;
            for (name, owner) in [("trailing ", 2), ("TRAILING ", 3)] {
                assert_eq!(verdicts(&mut one, &[claim(name, owner, ALONE, false)]).await, ["1"]);
            }
            for (name, owner) in [("trailing  ", 1), ("trailing ", 2), ("TRAILING ", 3)] {
                assert_eq!(verdicts(&mut one, &[release(name, owner)]).await, ["4"]);
            }
        }
    }
    assert_eq!(server.value("select count(*) from tenure_held").as_deref(), Some("0"));
}

/// A row that another session has locked delays no other key.
#[tokio::test]
async fn a_batch_waits_for_no_row() {
    let (server, mut one) = prepared().await;
    send(&mut one, &[claim("a", 1, ALONE, true), claim("b", 2, ALONE, true)]).await.unwrap();
    let mut foreign = client(&server).await.unwrap();
    foreign.execute("start transaction").await.unwrap();
    foreign.execute("select * from tenure_keys where name = 'a' for update").await.unwrap();
    let batch = [release("a", 1), release("b", 2), claim("c", 3, ALONE, true)];
    assert_eq!(verdicts(&mut one, &batch).await, ["6", "4", "1"]);
    foreign.execute("rollback").await.unwrap();
    assert_eq!(verdicts(&mut one, &[release("a", 1)]).await, ["4"]);
}

/// Concurrent batches on the same keys never give two holders, issue increasing tokens, and report any deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn batches_with_common_keys_exclude_each_other() {
    let (server, _one) = prepared().await;
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..6u128 {
        let mut connection = client(&server).await.unwrap();
        clients.spawn(async move {
            let mut grants = Vec::new();
            for round in 0u128.. {
                // The number of grants depends on the scheduling.
                if round >= 60 && grants.len() >= 40 {
                    break;
                }
                let names: Vec<String> = (0..8).map(|name| format!("n{name}")).collect();
                let owner = |name: usize| number << 64 | round << 8 | name as u128;
                let requests: Vec<_> =
                    (0..8).map(|name| claim(&names[name], owner(name), ALONE, false)).collect();
                let Ok(replies) = send(&mut connection, &requests).await else { continue };
                let mut held = Vec::new();
                for (name, line) in replies.iter().enumerate() {
                    if line[1] == "1" {
                        grants.push((name, line[2].parse::<i64>().unwrap()));
                        held.push(release(&names[name], owner(name)));
                    }
                }
                while !held.is_empty() {
                    if let Ok(replies) = send(&mut connection, &held).await {
                        let mut replies = replies.iter();
                        held.retain(|_| replies.next().is_some_and(|reply| reply[1] == "6"));
                    }
                }
            }
            grants
        });
    }
    let mut all: Vec<(usize, i64)> =
        tokio::time::timeout(HANG * 2, clients.join_all()).await.expect("each is granted locks").concat();
    let many = all.len();
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), many, "a number was given twice");
    assert_eq!(server.value("select count(*) from tenure_held").as_deref(), Some("0"));
}

#[tokio::test]
async fn prune_raises_the_floor_first() {
    let server = with_schema(MariadbOptions { own_clock: true, ..MariadbOptions::default() }).await;
    let mut one = client(&server).await.unwrap();
    server.step_clock(3600).unwrap();
    let replies = send(&mut one, &[claim("a", 1, ALONE, true), claim("held", 2, ALONE, true)]).await.unwrap();
    let raw: i64 = replies[0][2].parse().unwrap();
    let ahead = raw - i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_micros()).unwrap();
    assert!((ahead - 3600 * SECOND).abs() < 60 * SECOND, "the number {raw} is not the server's clock");
    send(&mut one, &[release("a", 1)]).await.unwrap();
    let rows = sqlx::query("call tenure_prune(0, 100)").fetch_all(&mut one).await.unwrap();
    assert_eq!(rows[0].try_get_unchecked::<i64, _>(0).unwrap(), 1, "what is held stays");
    assert_eq!(server.value("select count(*) from tenure_keys where name = 'a'").as_deref(), Some("0"));
    server.step_clock(-3600).unwrap();
    let replies = send(&mut one, &[claim("a", 3, ALONE, true)]).await.unwrap();
    assert!(replies[0][2].parse::<i64>().unwrap() > raw, "the number restarted");
}

#[tokio::test]
async fn init_leaves_the_objects_of_other_applications_alone() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.sql("create table tenure_notes (id int)");
    let error = tenure::init(server.url()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, "table tenure_notes");
    assert_eq!(server.sql("show tables").len(), 1);
    server.sql("drop table tenure_notes; create table notes (id int)");
    tenure::init(server.url()).await.unwrap();
    tenure::init(server.url()).await.unwrap();
}

#[tokio::test]
async fn init_can_be_repeated_and_run_concurrently() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    let url = server.url();
    let (one, other) = tokio::join!(tenure::init(&url), tenure::init(&url));
    one.unwrap();
    other.unwrap();
    let mut open = client(&server).await.unwrap();
    send(&mut open, &[claim("a", 1, ALONE, true)]).await.unwrap();
    tenure::init(&url).await.unwrap();
    assert_eq!(server.value("select count(*) from tenure_held").as_deref(), Some("1"));
    server.sql("update tenure_meta set version = 2");
    let error = tenure::init(&url).await.unwrap_err();
    assert!(error.to_string().contains("but this release of Tenure supports version"), "{error}");
}

/// Counts the rows that the session reads for some calls.
async fn rows_read(connection: &mut MySqlConnection, calls: impl AsyncFnOnce(&mut MySqlConnection)) -> u64 {
    async fn total(connection: &mut MySqlConnection) -> u64 {
        let status = "show session status where variable_name in ('Handler_read_next', 'Handler_read_prev')";
        let rows = connection.fetch_all(status).await.unwrap();
        rows.iter().map(|row| row.get_unchecked::<String, _>(1).parse::<u64>().unwrap()).sum()
    }
    let before = total(connection).await;
    calls(connection).await;
    total(connection).await - before
}

fn numbers(count: u32) -> String {
    (1..=count).map(|number| format!("select {number} as n")).collect::<Vec<_>>().join(" union all ")
}

#[tokio::test]
async fn r28_a_waiter_does_not_read_the_whole_queue() {
    let (server, mut one) = prepared().await;
    let mut counts = Vec::new();
    for (name, waiters) in [("a", 50), ("b", 500)] {
        assert_eq!(
            verdicts(&mut one, &[claim(name, 1, ALONE, true), claim(name, 2, ALONE, true)]).await,
            ["1", "3"]
        );
        server.sql(&format!("delete from tenure_places where name = '{name}'"));
        server.sql(&format!(
            "insert into tenure_places select '{name}', n, lpad(n, 16, '0'), 1, 0, 0, 1000, 1 << 60, '', '' from ({}) x",
            numbers(waiters)
        ));
        let entry = format!("concat('{:010}{:019}', x'{:032x}', '0001{name}')", 1, 3600 * SECOND, 3);
        let calls = async |one: &mut MySqlConnection| {
            assert_eq!(send(one, &[claim(name, 3, ALONE, true)]).await.unwrap()[0][4], waiters.to_string());
            let inspect = format!("tenure_inspect('{name}', false)");
            for call in [format!("tenure_renew({entry})"), format!("tenure_poll({entry})"), inspect] {
                one.execute(sqlx::raw_sql(AssertSqlSafe(format!("call {call}")))).await.unwrap();
            }
        };
        counts.push(rows_read(&mut one, calls).await);
    }
    assert!(counts[0] > 0 && counts[1] <= counts[0] * 3 / 2, "{counts:?} rows behind 50 and 500 waiters");
}

#[tokio::test]
async fn r28_a_full_queue_is_counted_once() {
    let (server, mut one) = prepared().await;
    assert_eq!(
        verdicts(&mut one, &[claim("a", 1, ALONE, true), claim("a", 2, ALONE, true)]).await,
        ["1", "3"]
    );
    server.sql("delete from tenure_places");
    server.sql(&format!(
        "insert into tenure_places select 'a', n, lpad(n, 16, '0'), 1, 0, 0, 1000, 1 << 60, '', '' from ({}) x",
        numbers(1024)
    ));
    let reject = async |one: &mut MySqlConnection| {
        assert_eq!(verdicts(one, &[claim("a", 3, ALONE, true)]).await, ["8"])
    };
    reject(&mut one).await;
    let read = rows_read(&mut one, reject).await;
    assert!(read < 50, "a rejection read {read} rows");
}

#[tokio::test]
async fn a_listing_reads_no_row_beyond_its_prefix() {
    let (server, mut one) = prepared().await;
    let keys = format!("select concat('order/', n), 1, 1 from ({}) x", numbers(500));
    server.sql(&format!("insert into tenure_keys (name, raw, used_us) {keys}"));
    assert_eq!(verdicts(&mut one, &[claim("jobs/a", 1, ALONE, false)]).await, ["1"]);
    let list = async |one: &mut MySqlConnection| {
        assert_eq!(one.fetch_all("call tenure_list('jobs/', '', 1000)").await.unwrap().len(), 1);
    };
    let rows = rows_read(&mut one, list).await;
    assert!(rows < 10, "{rows} rows were read");
}
