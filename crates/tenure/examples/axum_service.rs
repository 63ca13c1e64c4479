//! A complete web service, of which any number of replicas can run. It has a lock in a handler, a fenced write, a
//! nightly job, a leader, and a clean shutdown.
//!
//! ```text
//! export DATABASE_URL=postgres://app@127.0.0.1/shop
//! cargo run -p tenure --features postgres,sqlx-postgres,daily --example axum_service -- 127.0.0.1:3000
//! curl -X POST 127.0.0.1:3000/products/7/refresh
//! curl 127.0.0.1:3000/leader 127.0.0.1:3000/ready
//! ```
//!
//! The locks are in the same PostgreSQL database as the data. To keep them in another store, change the builder in
//! `main`.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use sqlx::PgPool;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;
use tenure::{Builder, ErrorKind, JobHandle, JobRun, Leadership, Lease, Retry, Tenure};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How long a request waits for its lock. This does not limit the work that follows.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// How long after 02:00 a report that was missed is still written.
const CATCH_UP: Duration = Duration::from_secs(6 * 3600);
/// A report that hangs would block all replicas.
const REPORT_LIMIT: Duration = Duration::from_secs(600);
/// How long the job and the leader may continue after the signal to stop. Kubernetes kills the process after 30 s.
const STOP_LIMIT: Duration = Duration::from_secs(20);
const OUTBOX_POLL_INTERVAL: Duration = Duration::from_secs(1);
const ELECTION: &str = "shop/leader";

#[derive(Clone)]
struct App {
    tenure: Tenure,
    database: PgPool,
    outbox: JobHandle,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let database_url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to a postgres:// URL")?;
    let database = PgPool::connect(&database_url).await?;
    let locks = Tenure::builder().sqlx_postgres(&database.connect_options()).retry(Retry::default());

    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    // The name must tell the replicas apart. In Kubernetes, HOSTNAME is the name of the pod.
    let name = format!("{}/{}", std::env::var("HOSTNAME").unwrap_or_default(), listener.local_addr()?);

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    serve(name, locks, database, listener, stop).await
}

/// Runs one replica until `stop` completes.
pub(crate) async fn serve(
    name: String,
    locks: Builder,
    database: PgPool,
    listener: TcpListener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), BoxError> {
    // In production, a migration with more privileges usually creates all tables.
    locks.init().await?;
    let tenure = locks.connect().await?;
    tenure.mutex("shop/migrate").run(async |_| create_tables(&database).await).await??;

    let nightly = tenure.once("shop/report").daily_at("02:00 UTC").catch_up(CATCH_UP).retries(3);
    let pool = database.clone();
    let reports = nightly.max_hold(REPORT_LIMIT).start(async move |run| write_report(&pool, &run).await)?;
    let pool = database.clone();
    let election = tenure.election(ELECTION);
    let outbox = election.start(name, async move |leadership| send_messages(&pool, &leadership).await)?;
    let router = Router::new()
        .route("/products/{id}/refresh", post(refresh_price))
        .route("/leader", get(show_leader))
        .route("/ready", get(show_readiness))
        .with_state(App { tenure: tenure.clone(), database, outbox: outbox.clone() });

    // The loops stop at the signal, so that no run starts while the last requests finish.
    let loops = [reports, outbox];
    let stopped_loops = loops.clone();
    let stop = async move {
        stop.await;
        for handle in stopped_loops {
            drop(handle.stop_within(STOP_LIMIT));
        }
    };
    let served = axum::serve(listener, router).with_graceful_shutdown(stop).await;
    for handle in loops {
        handle.stop_within(STOP_LIMIT).await;
    }
    // Closing ends every lease, so it comes last.
    tenure.close().await?;
    Ok(served?)
}

async fn create_tables(database: &PgPool) -> Result<(), BoxError> {
    let tables = "create table if not exists prices (product bigint primary key, cents bigint not null);
                  create table if not exists reports (day date primary key, products bigint not null);
                  create table if not exists outbox (id bigserial primary key, message text not null)";
    sqlx::raw_sql(tables).execute(database).await?;
    Fence::postgres().create(&mut *database.acquire().await?).await?;
    Ok(())
}

/// Fetches a product's price from its supplier. The lock admits one refresh per product, across all replicas.
async fn refresh_price(State(app): State<App>, Path(product): Path<i64>) -> Result<String, Failure> {
    let lock = app.tenure.mutex(format!("shop/products/{product}")).class("products");
    let lease = lock.acquire_within(LOCK_WAIT).await?;
    // A loss of the lease cancels this step.
    let cents = lease.run(ask_supplier(product)).await?;
    // The fence alone decides about the write. Inside `run`, a loss could turn its commit into an error.
    store_price(&app.database, &lease, product, cents).await?;
    Ok(format!("{cents}\n"))
}

/// Stands for a slow call to another service.
async fn ask_supplier(product: i64) -> i64 {
    tokio::time::sleep(Duration::from_millis(50)).await;
    1000 + product.rem_euclid(1000)
}

/// Writes a price. A process that was paused may no longer hold its lock, so the fence checks the token in the same
/// transaction. An old price therefore never replaces a newer one.
async fn store_price(database: &PgPool, lease: &Lease, product: i64, cents: i64) -> Result<(), Failure> {
    let mut transaction = database.begin().await?;
    Fence::postgres().enter(&mut transaction, &format!("prices/{product}"), lease).await?;
    sqlx::query("insert into prices values ($1, $2) on conflict (product) do update set cents = $2")
        .bind(product)
        .bind(cents)
        .execute(&mut *transaction)
        .await?;
    Ok(transaction.commit().await?)
}

/// Replies with the name of the leader. Every replica can answer, because it asks the store.
async fn show_leader(State(app): State<App>) -> Result<String, Failure> {
    match app.tenure.election(ELECTION).leader().await? {
        Some(leader) => Ok(format!("{}\n", String::from_utf8_lossy(&leader.value))),
        None => Err(Failure(StatusCode::SERVICE_UNAVAILABLE, "there is no leader at the moment")),
    }
}

/// Replies with this replica's role, unless it cannot reach the store of its locks.
async fn show_readiness(State(app): State<App>) -> Result<&'static str, Failure> {
    match app.outbox.last_error() {
        Some(error) if error.kind() != ErrorKind::RunFailed => Err(Failure::unavailable(&error)),
        _ => Ok(if app.outbox.is_active() { "leader\n" } else { "follower\n" }),
    }
}

/// Sends the messages of the outbox while this replica leads. A stop lets the current message finish, so that a
/// deployment sends none twice. A loss of the leadership cancels the work.
async fn send_messages(database: &PgPool, leadership: &Leadership) -> Result<(), BoxError> {
    while !leadership.is_stopping() {
        let oldest = sqlx::query_as("select id, message from outbox order by id limit 1");
        let Some((id, message)): Option<(i64, String)> = oldest.fetch_optional(database).await? else {
            let _ = tokio::time::timeout(OUTBOX_POLL_INTERVAL, leadership.stopping()).await;
            continue;
        };
        let mut transaction = database.begin().await?;
        Fence::postgres().enter(&mut transaction, "outbox", leadership).await?;
        println!("sending {message:?}");
        sqlx::query("delete from outbox where id = $1").bind(id).execute(&mut *transaction).await?;
        transaction.commit().await?;
    }
    Ok(())
}

/// Writes the nightly report. A run may be repeated, so the job is idempotent, and takes its date from the scheduled
/// time.
async fn write_report(database: &PgPool, run: &JobRun) -> sqlx::Result<()> {
    let report = "insert into reports select $1::date, count(*) from prices on conflict (day) do nothing";
    let query = sqlx::query(report).bind(run.scheduled_at().map(ToString::to_string));
    tokio::select! {
        biased;
        written = query.execute(database) => {
            written.inspect_err(|error| eprintln!("the nightly report failed: {error}"))?;
        }
        // The report may take longer than a shutdown can wait, so another replica writes it.
        () = run.stopping() => run.hand_back(),
    }
    Ok(())
}

/// The reply to a failed request. The details go to the log, and not to the HTTP client.
struct Failure(StatusCode, &'static str);

impl Failure {
    fn unavailable(error: &dyn std::error::Error) -> Failure {
        eprintln!("a request failed: {error}");
        Failure(StatusCode::SERVICE_UNAVAILABLE, "try again later")
    }
}

impl From<tenure::Error> for Failure {
    fn from(error: tenure::Error) -> Failure {
        match error.kind() {
            ErrorKind::TimedOut => Failure(StatusCode::CONFLICT, "another refresh is in progress"),
            _ => Failure::unavailable(&error),
        }
    }
}

impl From<FenceError> for Failure {
    fn from(error: FenceError) -> Failure {
        match error {
            FenceError::Stale { .. } => Failure(StatusCode::CONFLICT, "a newer refresh has finished first"),
            _ => Failure::unavailable(&error),
        }
    }
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Failure {
        Failure::unavailable(&error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, format!("{}\n", self.1)).into_response()
    }
}
