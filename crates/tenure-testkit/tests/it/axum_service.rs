//! Runs two replicas of the example `axum_service`. It is compiled into this program, which saves building it again.

use std::net::SocketAddr;
use std::time::Duration;

use sqlx::PgPool;
use tenure::{Builder, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::raw::dial;
use tenure_lab::raw::http::Request;
use tenure_lab::server::{PostgresOptions, PostgresServer, RedisOptions, RedisServer};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::support::in_time;

#[path = "../../../tenure/examples/axum_service.rs"]
#[allow(dead_code, reason = "the test replaces main")]
mod example;

const REFRESH: &str = "POST /products/7/refresh";
const LOCK: &str = "shop/products/7";

struct Replica {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Replica {
    async fn start(name: &str, locks: Builder, database: &PgPool) -> Replica {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let stopped = async { drop(stopped.await) };
        let serving = example::serve(name.to_owned(), locks, database.clone(), listener, stopped);
        Replica { address, stop, task: tokio::spawn(async { serving.await.unwrap() }) }
    }
}

/// No lock can expire during the test, so only a release frees one.
fn locks(database: &PgPool) -> Builder {
    let builder = Tenure::builder().sqlx_postgres(&database.connect_options());
    builder.parameter("timeout", "60s").default_ttl(Duration::from_secs(3600))
}

/// Returns the status and the body. On a busy machine the service may report an outage, so that reply is retried.
async fn ask(address: SocketAddr, request: &str) -> String {
    let (method, path) = request.split_once(' ').unwrap();
    in_time(async {
        loop {
            let request = Request::new(method, path);
            // The service runs on this thread, so the client must block another one.
            let reply = spawn_blocking(move || request.send(dial(address, HANG)?)).await.unwrap().unwrap();
            if reply.status != 503 {
                return format!("{} {}", reply.status, reply.body.trim_end());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
}

async fn until_replies(address: SocketAddr, request: &str, expected: &str) {
    until(expected, HANG, async || ask(address, request).await == expected).await;
}

#[tokio::test]
async fn the_example_service_locks_fences_elects_and_shuts_down() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let database = PgPool::connect(&server.url()).await.unwrap();
    let first = Replica::start("first", locks(&database), &database).await;
    assert_eq!(ask(first.address, "GET /leader").await, "200 first");
    let observer = locks(&database).connect().await.unwrap();

    until_replies(first.address, REFRESH, "200 1007").await;
    let second = Replica::start("second", locks(&database), &database).await;
    assert_eq!(ask(second.address, "GET /leader").await, "200 first");

    until_replies(first.address, "GET /ready", "200 leader").await;
    assert_eq!(ask(second.address, "GET /ready").await, "200 follower");
    server.sql("insert into outbox (message) values ('hello')");
    let unsent = || server.value("select count(*) from outbox");
    until("the message is sent", HANG, async || unsent().as_deref() == Some("0")).await;

    let lease = observer.mutex(LOCK).acquire().await.unwrap();
    assert_eq!(ask(second.address, REFRESH).await, "409 another refresh is in progress");
    lease.release().await.unwrap().or_lost().unwrap();
    // The rejected request leaves the queue in the background, and may be handed the lock first.
    until("the lock is unused", HANG, async || {
        let view = observer.inspect(LOCK).await.unwrap();
        view.holders.is_empty() && view.waiters.is_empty()
    })
    .await;

    // A request that is in progress when the leader stops is completed, and does not delay the next leader. A
    // locked table keeps it in progress.
    let mut blocker = database.begin().await.unwrap();
    sqlx::query("lock table prices").execute(&mut *blocker).await.unwrap();
    let request = tokio::spawn(ask(first.address, REFRESH));
    let is_blocked = "select count(*) from pg_locks where not granted and relation = 'prices'::regclass";
    until("the request is blocked", HANG, async || server.value(is_blocked).as_deref() == Some("1")).await;
    first.stop.send(()).unwrap();
    until_replies(second.address, "GET /leader", "200 second").await;
    blocker.commit().await.unwrap();
    assert_eq!(request.await.unwrap(), "200 1007");
    in_time(first.task).await.unwrap();

    // A mark above every token makes the next holder a stale one.
    server.sql("update prices set cents = 1; update tenure.marks set writers = 9000000000000000000");
    until_replies(second.address, REFRESH, "409 a newer refresh has finished first").await;
    assert_eq!(server.value("select cents from prices").as_deref(), Some("1"));

    second.stop.send(()).unwrap();
    in_time(second.task).await.unwrap();
    assert_eq!(observer.list_held("", 10).await.unwrap().keys, []);
}

/// The locks are in a Redis server, whose clock the test sets.
#[tokio::test]
async fn the_example_service_writes_its_report_at_two_and_not_before() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let database = PgPool::connect(&server.url()).await.unwrap();
    let redis = RedisServer::start(RedisOptions { own_clock: true, ..RedisOptions::default() }).unwrap();
    let locks = || {
        Tenure::builder()
            .url(format!("redis://{}?restart_wait=0", redis.address()))
            .parameter("timeout", "60s")
    };
    let two: jiff::Timestamp = "2040-03-01T02:00:00Z".parse().unwrap();
    let set_clock_before_two = |seconds: i64| {
        redis.step_clock(two.as_second() - seconds - jiff::Timestamp::now().as_second()).unwrap()
    };

    // A deployment shortly before the time neither runs the job, nor has to wait for it at its shutdown.
    set_clock_before_two(240);
    let early = Replica::start("early", locks(), &database).await;
    let observer = locks().connect().await.unwrap();
    let status = async || observer.job_status("shop/report").await.unwrap();
    until("the job is registered", HANG, async || status().await.is_some()).await;
    early.stop.send(()).unwrap();
    in_time(early.task).await.unwrap();
    assert!(!status().await.unwrap().has_run);

    set_clock_before_two(2);
    let _replicas =
        [Replica::start("one", locks(), &database).await, Replica::start("other", locks(), &database).await];
    until("the report is written", HANG, async || status().await.unwrap().succeeded_at.is_some()).await;
    let started = observer.inspect("shop/report").await.unwrap().last_run().unwrap().tick.unwrap();
    assert!(started.starts_with("2040-03-01T02:0"), "{started}");
    assert_eq!(server.value("select day from reports").as_deref(), Some("2040-03-01"));
}
