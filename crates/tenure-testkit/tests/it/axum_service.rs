//! Runs two replicas of the example `axum_service`. It is compiled into this program, which saves building it again.

use std::net::SocketAddr;
use std::time::Duration;

use sqlx::PgPool;
use tenure::{Builder, RunState, Tenure};
use tenure_raw::dial;
use tenure_raw::http::Request;
use tenure_testkit::patience::{HANG, until};
use tenure_testkit::server::{PostgresOptions, PostgresServer};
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
    async fn start(name: &str, database: &PgPool) -> Replica {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let stopped = async { drop(stopped.await) };
        let serving = example::serve(name.to_owned(), locks(database), database.clone(), listener, stopped);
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
async fn the_example_service_locks_fences_schedules_elects_and_shuts_down() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let database = PgPool::connect(&server.url()).await.unwrap();
    let first = Replica::start("first", &database).await;
    assert_eq!(ask(first.address, "GET /leader").await, "200 first");
    let observer = locks(&database).connect().await.unwrap();
    until("the report is written", HANG, async || {
        let view = observer.inspect("shop/report").await.unwrap();
        view.last_run().is_some_and(|run| run.state == RunState::Done)
    })
    .await;
    assert_eq!(server.value("select products from reports").as_deref(), Some("0"));

    until_replies(first.address, REFRESH, "200 1007").await;
    let second = Replica::start("second", &database).await;
    assert_eq!(ask(second.address, "GET /leader").await, "200 first");

    let lease = observer.mutex(LOCK).acquire().await.unwrap();
    assert_eq!(ask(second.address, REFRESH).await, "409 another refresh is in progress");
    lease.release().await.unwrap().or_lost().unwrap();
    // The rejected request leaves the queue in the background, and may be handed the lock first.
    until("the lock is unused", HANG, async || {
        let view = observer.inspect(LOCK).await.unwrap();
        view.holders.is_empty() && view.waiters.is_empty()
    })
    .await;

    // A request that is in progress when the leader stops is completed. A locked table keeps it in progress.
    let mut blocker = database.begin().await.unwrap();
    sqlx::query("lock table prices").execute(&mut *blocker).await.unwrap();
    let request = tokio::spawn(ask(first.address, REFRESH));
    let is_blocked = "select count(*) from pg_locks where not granted and relation = 'prices'::regclass";
    until("the request is blocked", HANG, async || server.value(is_blocked).as_deref() == Some("1")).await;
    first.stop.send(()).unwrap();
    blocker.commit().await.unwrap();
    assert_eq!(request.await.unwrap(), "200 1007");
    in_time(first.task).await.unwrap();
    assert_eq!(ask(second.address, "GET /leader").await, "200 second");

    // A mark above every token makes the next holder a stale one.
    server.sql("update prices set cents = 1; update tenure.marks set writers = 9000000000000000000");
    until_replies(second.address, REFRESH, "409 a newer refresh has finished first").await;
    assert_eq!(server.value("select cents from prices").as_deref(), Some("1"));

    second.stop.send(()).unwrap();
    in_time(second.task).await.unwrap();
    assert_eq!(observer.list_held("", 10).await.unwrap().keys, []);
    // A second run would have counted the product. It is legitimate only if 02:00 came during the test.
    let is_near_two = "select (now() at time zone 'UTC')::time between '01:50' and '02:10'";
    if server.value(is_near_two).as_deref() == Some("f") {
        assert_eq!(server.value("select max(products) from reports").as_deref(), Some("0"));
    }
}
