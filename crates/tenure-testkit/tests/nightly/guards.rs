//! Every fence rejects the write of a holder that was paused for longer than its TTL. Without a fence, the
//! same write causes a lost update. All fences must also match the same model.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::aio::MultiplexedConnection;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::Connection as _;
use tenure::engine::Mode;
use tenure::fence::http::FenceLayer;
use tenure::fence::sql::Fence;
use tenure::fence::{FenceError, Guard, Mark, MemoryGuard, Stamp};
use tenure::{ErrorKind, Key};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{
    MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};
use tenure_testkit::examples;

use crate::support::{Killed, command};

/// Another process that holds the lock and writes on command.
struct Writer {
    child: Killed,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Writer {
    fn start(kind: &str, url: &str, locks: &str, value: i64, fencing: &str) -> Writer {
        let mut command = Command::new(examples::folder().join("guarded_writer"));
        command.args([kind, url, locks, &value.to_string(), fencing]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the example is built");
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut writer = Writer { child: Killed(child), input, output };
        assert_eq!(writer.receive(), "holding");
        writer
    }

    fn receive(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn write(&mut self) -> String {
        self.input.write_all(b"write\n").unwrap();
        self.receive()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
    }
}

/// Pauses a holder until a second one has acquired the lock and written. Then resumes the first holder, and
/// returns the outcome of its write.
fn late_write(kind: &str, url: &str, fencing: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let locks = format!("sqlite:{}", folder.path().join("locks").display());
    let mut first = Writer::start(kind, url, &locks, 1, fencing);
    first.signal(Signal::STOP);
    let mut second = Writer::start(kind, url, &locks, 2, fencing);
    assert_eq!(second.write(), "written", "{kind} {fencing}");
    first.signal(Signal::CONT);
    first.write()
}

fn check(kind: &str, url: &str, value: impl Fn() -> i64) {
    check_at(kind, [url, url], value);
}

/// Tries a late write without a fence at the first URL, and with a fence at the second.
fn check_at(kind: &str, urls: [&str; 2], value: impl Fn() -> i64) {
    assert_eq!(late_write(kind, urls[0], "bare"), "written");
    assert_eq!(value(), 1, "{kind}: without a fence, the late write must take effect");
    assert_eq!(late_write(kind, urls[1], "guarded"), "stale");
    assert_eq!(value(), 2, "{kind}: the late write must be rejected");
}

/// Creates a SQLite database for high-water marks in `folder`.
async fn marks_in(folder: &tempfile::TempDir) -> sqlx::SqlitePool {
    let options = sqlx::sqlite::SqliteConnectOptions::new().filename(folder.path().join("marks"));
    let pool = sqlx::SqlitePool::connect_with(options.create_if_missing(true)).await.unwrap();
    Fence::sqlite().create(&mut *pool.acquire().await.unwrap()).await.unwrap();
    pool
}

async fn connect(server: &RedisServer) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", server.address())).unwrap();
    client.get_multiplexed_async_connection().await.unwrap()
}

fn stamp(token: u64) -> Stamp {
    Stamp::new("redis", Key::new("k").unwrap(), Mode::Exclusive, token.to_string().parse().unwrap()).unwrap()
}

const TABLE: &str = "create table registers (value bigint)";

#[test]
fn a_late_write_is_rejected_in_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}?mode=rwc", folder.path().join("data").display());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let query = |sql: &'static str| {
        runtime.block_on(async {
            let mut connection = sqlx::SqliteConnection::connect(&url).await.unwrap();
            Fence::sqlite().create(&mut connection).await.unwrap();
            sqlx::query_scalar::<_, i64>(sql).fetch_optional(&mut connection).await.unwrap()
        })
    };
    query(TABLE);
    query("insert into registers values (0)");
    check("sqlite", &url, || query("select value from registers").unwrap());
}

#[tokio::test]
async fn a_late_write_is_rejected_in_postgres() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    server.sql(TABLE);
    server.sql("insert into registers values (0)");
    Fence::postgres().create(&mut sqlx::PgConnection::connect(&server.url()).await.unwrap()).await.unwrap();
    let value = || server.value("select value from registers").unwrap().parse().unwrap();
    check("postgres", &server.url(), value);
}

#[tokio::test]
async fn a_late_write_is_rejected_in_mariadb() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.sql(TABLE);
    server.sql("insert into registers values (0)");
    Fence::mysql().create(&mut sqlx::MySqlConnection::connect(&server.url()).await.unwrap()).await.unwrap();
    let value = || server.value("select value from registers").unwrap().parse().unwrap();
    check("mysql", &server.url(), value);
}

#[test]
fn a_late_write_is_rejected_in_redis() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let value = || command(&server, &["GET", "register"]).text().unwrap().parse().unwrap();
    check("redis", &format!("redis://{}", server.address()), value);
}

/// The high-water mark is stored in SQLite. The unfenced run uses the same service without the layer.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_write_is_rejected_behind_http() {
    let folder = tempfile::tempdir().unwrap();
    let value = Arc::new(AtomicI64::new(0));
    let store = value.clone();
    let app = axum::Router::new().route(
        "/register/{value}",
        axum::routing::put(async move |axum::extract::Path(new): axum::extract::Path<i64>| {
            store.store(new, Ordering::SeqCst);
        }),
    );
    let resource = |_: &http::Method, uri: &http::Uri| uri.path().split('/').nth(1).map(str::to_owned);
    let layer = FenceLayer::new(Fence::sqlite().over(marks_in(&folder).await), resource);
    let mut addresses = Vec::new();
    for app in [app.clone(), app.layer(layer)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        tokio::spawn(async move { axum::serve(listener, app).await });
    }
    check_at("http", [&addresses[0], &addresses[1]], || value.load(Ordering::SeqCst));
}

/// A Redis fence that checks the token and writes no data.
struct OverRedis(MultiplexedConnection);

#[async_trait::async_trait]
impl Guard for OverRedis {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        tenure::fence::redis::Fence::new().enter(&mut self.0.clone(), name, stamp).await
    }
}

/// For random tokens and modes, each fence must decide as `Mark::enter` does.
#[tokio::test(flavor = "multi_thread")]
async fn every_fence_matches_the_model() {
    let folder = tempfile::tempdir().unwrap();
    let postgres = PostgresServer::start(PostgresOptions::default()).unwrap();
    let pg = sqlx::PgPool::connect(&postgres.url()).await.unwrap();
    let mariadb = MariadbServer::start(MariadbOptions::default()).unwrap();
    let my = sqlx::MySqlPool::connect(&mariadb.url()).await.unwrap();
    let redis = RedisServer::start(RedisOptions::default()).unwrap();
    Fence::postgres().create(&mut *pg.acquire().await.unwrap()).await.unwrap();
    Fence::mysql().create(&mut *my.acquire().await.unwrap()).await.unwrap();
    let fences: Vec<(&str, Box<dyn Guard>)> = vec![
        ("memory", Box::new(MemoryGuard::default())),
        ("sqlite", Box::new(Fence::sqlite().over(marks_in(&folder).await))),
        ("postgres", Box::new(Fence::postgres().over(pg))),
        ("mysql", Box::new(Fence::mysql().over(my))),
        ("redis", Box::new(OverRedis(connect(&redis).await))),
    ];
    for (kind, fence) in &fences {
        for seed in 0..12 {
            assert_matches_model(kind, &**fence, seed).await;
        }
    }
}

async fn assert_matches_model(kind: &str, fence: &dyn Guard, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut mark = Mark::default();
    let mut bound = None;
    // Odd seeds use tokens near the maximum, which double-precision numbers cannot distinguish.
    let base = if seed.is_multiple_of(2) { 1 } else { (1 << 63) - 40 };
    for step in 0..25 {
        let mode = match random.random_range(0..10) {
            0 => Mode::Permits { take: 1, of: 3 },
            1..5 => Mode::Shared,
            _ => Mode::Exclusive,
        };
        let token = if random.random_range(0..12) == 0 { 0 } else { base + random.random_range(0..30_u64) };
        let key = if random.random_range(0..10) == 0 { "other" } else { "mine" };
        let stamp =
            Stamp::new("memory", Key::new(key).unwrap(), mode, token.to_string().parse().unwrap()).unwrap();
        let expected = match mark.enter(mode, stamp.token()) {
            Err(FenceError::Unsupported { .. }) => "unsupported",
            Err(FenceError::Degraded { .. }) => "degraded",
            _ if bound.is_some_and(|bound| bound != key) => "mismatch",
            Err(_) => "stale",
            Ok(next) => {
                mark = next;
                bound = Some(key);
                "passed"
            }
        };
        let outcome = match fence.enter(&format!("thing/{seed}"), &stamp).await {
            Ok(()) => "passed",
            Err(FenceError::Stale { .. }) => "stale",
            Err(FenceError::Mismatch { .. }) => "mismatch",
            Err(FenceError::Unsupported { .. }) => "unsupported",
            Err(FenceError::Degraded { .. }) => "degraded",
            Err(error) => panic!("{kind}: {error:?}"),
        };
        assert_eq!(outcome, expected, "{kind}, seed {seed}, step {step}: {stamp} after {mark:?}");
    }
}

/// The last write that the fence admits must have the largest token.
#[tokio::test(flavor = "multi_thread")]
async fn the_largest_token_wins_among_concurrent_redis_writes() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let client = redis::Client::open(format!("redis://{}", server.address())).unwrap();
    let fence = tenure::fence::redis::Fence::new();
    let mut all = tokio::task::JoinSet::new();
    for token in 1..=60_u64 {
        let fence = fence.clone();
        let client = client.clone();
        all.spawn(async move {
            let mut connection = client.get_multiplexed_async_connection().await.unwrap();
            tokio::time::sleep(Duration::from_micros(token * 37 % 500)).await;
            let _ = fence.set(&mut connection, "value", token, stamp(token)).await;
        });
    }
    all.join_all().await;
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    let value: u64 = redis::cmd("GET").arg("value").query_async(&mut connection).await.unwrap();
    assert_eq!(value, 60);
    let shown = fence.show(&mut connection, "value").await.unwrap().unwrap();
    assert_eq!((shown.mark.writers, shown.engine.as_str(), shown.key.as_str()), (60, "redis", "k"));
    assert!(fence.reset(&mut connection, "value").await.unwrap());
    assert_eq!(fence.show(&mut connection, "value").await.unwrap(), None);
}

/// Covers custom scripts, hash fields, deletion, hash slots, and foreign data under the fence's key.
#[tokio::test]
async fn fenced_redis_commands_write_data_and_report_errors() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let mut connection = connect(&server).await;
    let fence = tenure::fence::redis::Fence::new();
    assert!(fence.hset(&mut connection, "{a}:h", "field", 1, stamp(5)).await.unwrap());
    let sum = "redis.call('INCRBY', KEYS[2], ARGV[2]) return {#KEYS, #ARGV, ARGV[1]}";
    let script = fence.script(sum).key("{a}:x").key("{a}:y").arg("one").arg(7);
    let answer: (i64, i64, String) = script.run(&mut connection, stamp(6)).await.unwrap();
    assert_eq!(answer, (2, 2, "one".to_owned()));
    fence.set_expiring(&mut connection, "short", 1, Duration::from_secs(60), stamp(7)).await.unwrap();
    let left = command(&server, &["PTTL", "short"]).int().unwrap();
    assert!(left > 50_000, "{left}");
    assert_eq!(command(&server, &["PTTL", "tenure:fence:{short}"]), Value::Int(-1), "a mark has no expiry");
    assert!(fence.del(&mut connection, "short", stamp(8)).await.unwrap());
    let late = fence.set(&mut connection, "short", 1, stamp(7)).await.unwrap_err();
    assert!(late.is_stale(), "the mark outlives the data");
    let cross_slot =
        fence.script("").key("a").key("b").run::<()>(&mut connection, stamp(9)).await.unwrap_err();
    assert!(cross_slot.to_string().contains("must be in the same hash slot"), "{cross_slot}");
    command(&server, &["SET", "tenure:fence:{taken}", "x"]);
    let foreign = fence.set(&mut connection, "taken", 1, stamp(9)).await.unwrap_err();
    assert!(foreign.to_string().contains("is not a high-water mark"), "{foreign}");
    assert_eq!(command(&server, &["GET", "taken"]), Value::Nil);

    let classify = |error: &FenceError| match error {
        FenceError::Store(error) => (error.context().operation, error.kind(), error.may_have_taken_effect()),
        other => panic!("{other:?}"),
    };
    let script = fence.script("redis.call('INCR', KEYS[1]) return 'no number'").key("count");
    let undecodable = script.run::<i64>(&mut connection, stamp(9)).await.unwrap_err();
    assert_eq!(classify(&undecodable), (Some("enter"), ErrorKind::Internal, true));
    assert!(undecodable.to_string().contains("the script ran"), "{undecodable}");
    let count: i64 = redis::cmd("GET").arg("count").query_async(&mut connection).await.unwrap();
    assert_eq!(count, 1);

    let error = fence.show(&mut connection, "a}b").await.unwrap_err();
    assert_eq!(classify(&error), (Some("show"), ErrorKind::Invalid, false));
    let error = fence.show(&mut connection, "taken").await.unwrap_err();
    assert_eq!(classify(&error), (Some("show"), ErrorKind::Internal, false));
    let error = fence.reset(&mut connection, "a}b").await.unwrap_err();
    assert_eq!(classify(&error), (Some("reset"), ErrorKind::Invalid, false));
    redis::cmd("ACL").arg(&["SETUSER", "default", "-del"]).exec_async(&mut connection).await.unwrap();
    let error = fence.reset(&mut connection, "count").await.unwrap_err();
    assert_eq!(classify(&error), (Some("reset"), ErrorKind::Denied, true));
}
