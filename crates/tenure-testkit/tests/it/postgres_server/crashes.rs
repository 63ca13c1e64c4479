//! Session tokens increase across a crash that loses the sequence's latest log record.

use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::{Connection as _, Executor as _, PgConnection};
use tenure::Tenure;
use tenure_lab::patience::HANG;
use tenure_lab::server::{Data, PostgresServer};

use super::with_schema;
use crate::support::{connect, take_a_turn, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

fn sequence(server: &PostgresServer) -> u64 {
    server.value("select last_value from tenure.session_tokens").unwrap().parse().unwrap()
}

fn stop_wal_writer(server: &PostgresServer) {
    let query =
        "select pid from pg_stat_activity where backend_type = 'walwriter' and wait_event_type = 'Activity'";
    let pid = wait_for("the WAL writer is idle", HANG, || server.value(query));
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_a_session_token_that_was_never_flushed_is_not_issued_again() {
    let server = with_schema().await;
    server.spoil();
    let client = || connect(server.url() + "?hold=session&connections=1&timeout=60s");
    let token = |tenure: &Tenure| take_a_turn(tenure.mutex("k").ttl(HOUR));
    let tenure = client().await;
    token(&tenure).await;
    let mut unfinished = PgConnection::connect(&server.url()).await.unwrap();
    // The sequence stays ahead of the clock however slow the restart is, and its next use writes a log record.
    server.sql("select setval('tenure.session_tokens', tenure.session_now() + 3600000000)");
    stop_wal_writer(&server);
    unfinished.execute("begin; select nextval('tenure.session_tokens')").await.unwrap();
    let before = token(&tenure).await;
    drop(tenure);

    server.restart(Data::Kept).unwrap();
    for after in join_all([(); 3].map(|()| async { token(&client().await).await })).await {
        assert!(after > before, "{after} after {before}");
    }

    let last = sequence(&server);
    server.sql("select tenure.session_prune('0', 100)");
    token(&client().await).await;
    assert_eq!(sequence(&server), last + 1, "only a crash skips tokens");
}
