//! While PostgreSQL or MySQL blocks its calls, a client keeps to its limit on sessions at the server (R23).

use std::time::{Duration, Instant};

use sqlx::{Connection as _, Executor as _, PgConnection};
use tenure::{ErrorKind, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{MariadbOptions, MariadbServer, PgBouncer, PostgresOptions, PostgresServer};

use crate::support::{assert_error, in_time};

const HOUR: Duration = Duration::from_secs(3600);
/// The connections for requests, and as many again for calls that have timed out.
const MAX_POSTGRES_SESSIONS: usize = 6;
const MAX_MYSQL_SESSIONS: usize = 8;
const WAITING_FOR_STANDBY: &str = "from pg_stat_activity where wait_event = 'SyncRep'";

async fn postgres() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure::init(server.url()).await.unwrap();
    server
}

async fn require_an_absent_standby(server: &PostgresServer) {
    server.spoil();
    server.sql("alter system set synchronous_standby_names = 'absent'");
    server.sql("select pg_reload_conf()");
    let is_applied = async || server.value("show synchronous_standby_names").as_deref() == Some("absent");
    until("the setting applies", HANG, is_applied).await;
    // The postmaster accepts a connection only after it has told all its processes to reload.
    PgConnection::connect(&server.url()).await.unwrap().close().await.unwrap();
    // The checkpointer applies the setting for all sessions, and reads it before it takes the second request.
    server.sql("checkpoint");
    server.sql("checkpoint");
}

/// Connects with a short timeout, so that many calls are abandoned in a few seconds.
async fn impatient_client(url: &str) -> Tenure {
    let began = Instant::now();
    loop {
        match tenure::connect(format!("{url}?timeout=1s")).await {
            Ok(tenure) => return tenure,
            Err(error) => assert!(began.elapsed() < HANG, "{error}"),
        }
    }
}

/// Tries and inspects new keys for eight timeouts, and returns the largest number of blocked sessions.
async fn peak_while_requesting(tenure: &Tenure, count_blocked: impl Fn() -> usize) -> usize {
    let began = Instant::now();
    let mut peak = 0;
    while peak == 0 || began.elapsed() < Duration::from_secs(8) {
        assert!(began.elapsed() < HANG, "no call was blocked");
        let key = began.elapsed().as_nanos().to_string();
        tokio::spawn(tenure.mutex(&key).ttl(HOUR).try_acquire());
        let tenure = tenure.clone();
        tokio::spawn(async move { tenure.inspect(key).await.map(drop) });
        tokio::time::sleep(Duration::from_millis(100)).await;
        peak = peak.max(count_blocked());
    }
    peak
}

async fn recovers(tenure: &Tenure) {
    let is_granted = async || matches!(tenure.mutex("later").try_acquire().await, Ok(Some(_)));
    until("the client recovers", HANG, is_granted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_standby_blocks_few_sessions_of_postgres() {
    for is_pooled in [false, true] {
        let server = postgres().await;
        let pooler = PgBouncer::start(&server, HOUR).unwrap();
        let tenure =
            impatient_client(&if is_pooled { server.url_at(pooler.address()) } else { server.url() }).await;
        require_an_absent_standby(&server).await;
        let count_blocked = || server.sql(&format!("select 1 {WAITING_FOR_STANDBY}")).len();
        let peak = peak_while_requesting(&tenure, count_blocked).await;
        assert!(peak <= MAX_POSTGRES_SESSIONS, "{peak} sessions were blocked; pooled: {is_pooled}");
        server.sql("alter system reset synchronous_standby_names");
        server.sql("select pg_reload_conf()");
        recovers(&tenure).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_table_blocks_few_sessions_of_postgres_behind_a_pooler() {
    let server = postgres().await;
    let pooler = PgBouncer::start(&server, HOUR).unwrap();
    let tenure = impatient_client(&server.url_at(pooler.address())).await;
    let mut other = PgConnection::connect(&server.url()).await.unwrap();
    other.execute("begin; lock tenure.keys").await.unwrap();
    let blocked =
        "select 1 from pg_stat_activity where wait_event_type = 'Lock' and datname = current_database()";
    let peak = peak_while_requesting(&tenure, || server.sql(blocked).len()).await;
    assert!(peak <= MAX_POSTGRES_SESSIONS, "{peak} sessions were blocked");
    drop(tenure);
    until("the server has ended the waits", HANG, async || server.sql(blocked).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_blocks_few_sessions_for_an_absent_replica() {
    let extra = ["log-bin=binlog", "server-id=1"].map(str::to_owned).into();
    let server = MariadbServer::start(MariadbOptions { extra, ..MariadbOptions::default() }).unwrap();
    tenure::init(server.url() + "?timeout=60s").await.unwrap();
    let tenure = impatient_client(&server.url()).await;
    server.spoil();
    server.sql("set global rpl_semi_sync_master_timeout = 3600000, global rpl_semi_sync_master_enabled = on");
    let blocked =
        "select 1 from information_schema.processlist where state like '%semi-sync%' and db = database()";
    let peak = peak_while_requesting(&tenure, || server.sql(blocked).len()).await;
    assert!(peak <= MAX_MYSQL_SESSIONS, "{peak} sessions were blocked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_is_not_delivered_after_postgres_has_stopped_waiting_for_its_standby() {
    let server = postgres().await;
    let options = "options=-c%20client_min_messages%3Derror";
    let tenure = tenure::connect(format!("{}?timeout=60s&{options}", server.url())).await.unwrap();
    require_an_absent_standby(&server).await;
    let attempt = tokio::spawn(tenure.mutex("k").ttl(HOUR).try_acquire());
    let cancel_until_it_ends = async || {
        server.sql(&format!("select pg_cancel_backend(pid) {WAITING_FOR_STANDBY}"));
        attempt.is_finished()
    };
    until("the attempt ends", HANG, cancel_until_it_ends).await;
    assert_error(&in_time(attempt).await.unwrap().unwrap_err(), ErrorKind::Unavailable, "");
}
