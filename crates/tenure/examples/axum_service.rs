//! A complete web service, of which any number of replicas can run. It has a lock in a handler, a fenced write, a
//! nightly job, a leader, and a clean shutdown.
//!
//! ```text
//! export DATABASE_URL=postgres://app@127.0.0.1/shop
//! cargo run -p tenure --features postgres,sqlx-postgres,daily --example axum_service -- 127.0.0.1:3000
//! curl -X POST 127.0.0.1:3000/products/7/refresh
//! curl 127.0.0.1:3000/leader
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
use tenure::{Builder, Election, ErrorKind, JobRun, Lease, Retry, Tenure};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How long a request waits for its lock. This does not limit the work that follows.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// How long after 02:00 a report that was missed or has failed is still written.
const CATCH_UP: Duration = Duration::from_secs(6 * 3600);
/// A report that hangs would block all replicas.
const REPORT_LIMIT: Duration = Duration::from_secs(600);
const ELECTION: &str = "shop/leader";

#[derive(Clone)]
struct App {
    tenure: Tenure,
    database: PgPool,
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
    let app = App { tenure: locks.connect().await?, database };
    app.tenure.mutex("shop/migrate").run(async |_| create_tables(&app.database).await).await??;

    let nightly = app.tenure.once("shop/report").daily_at("02:00 UTC").catch_up(CATCH_UP).retry_failed(true);
    let database = app.database.clone();
    let reports =
        nightly.max_hold(REPORT_LIMIT).start(async move |run| write_report(&database, &run).await)?;
    tokio::spawn(stand_for_election(app.tenure.election(ELECTION), name));
    let router = Router::new()
        .route("/products/{id}/refresh", post(refresh_price))
        .route("/leader", get(show_leader))
        .with_state(app.clone());

    // First finish the requests in progress, and then the job. Close the client last, because closing ends every lease.
    // It also resigns, so the next leader need not wait for the TTL.
    let served = axum::serve(listener, router).with_graceful_shutdown(stop).await;
    reports.stop().await;
    app.tenure.close().await?;
    Ok(served?)
}

async fn create_tables(database: &PgPool) -> Result<(), BoxError> {
    let tables = "create table if not exists prices (product bigint primary key, cents bigint not null);
                  create table if not exists reports (day date primary key, products bigint not null)";
    sqlx::raw_sql(tables).execute(database).await?;
    Fence::postgres().create(&mut *database.acquire().await?).await?;
    Ok(())
}

/// Fetches a product's price from its supplier. The lock admits one refresh per product, across all replicas.
async fn refresh_price(State(app): State<App>, Path(product): Path<i64>) -> Result<String, Failure> {
    let lock = app.tenure.mutex(format!("shop/products/{product}")).class("products");
    // The work is cancelled if the lease is lost or the HTTP client disconnects. The lock is released in every case.
    let refreshed = lock.run_within(LOCK_WAIT, async move |lease| {
        let cents = ask_supplier(product).await;
        store_price(&app.database, lease, product, cents).await?;
        Ok(format!("{cents}\n"))
    });
    refreshed.await?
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

/// Leads whenever this replica is elected. After a loss, an outage or a panic, it stands again.
async fn stand_for_election(election: Election, name: String) {
    loop {
        let (election, value) = (election.clone(), name.clone());
        // A panic ends only this task.
        let leading = tokio::spawn(async move {
            election.run(value, async |leadership| lead(leadership.token()).await).await
        });
        match leading.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.kind() == ErrorKind::Closed => return,
            Ok(Err(error)) => eprintln!("{name} is not the leader: {error}"),
            Err(panic) => eprintln!("{name} has resigned: {panic}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Stands for work that only one replica may do, such as consuming a queue. It is cancelled when the leadership is
/// lost.
async fn lead(token: tenure::Token) {
    println!("leading with token {token}");
    std::future::pending().await
}

/// Writes the nightly report. A failed run is repeated, so the job is idempotent, and takes its date from the scheduled
/// time.
async fn write_report(database: &PgPool, run: &JobRun) -> sqlx::Result<()> {
    let report = "insert into reports select $1::date, count(*) from prices on conflict (day) do nothing";
    let query = sqlx::query(report).bind(run.scheduled_at().map(ToString::to_string));
    query.execute(database).await.inspect_err(|error| eprintln!("the nightly report failed: {error}"))?;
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
