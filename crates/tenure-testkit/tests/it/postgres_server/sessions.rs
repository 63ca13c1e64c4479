//! With `hold=session`, closing a connection frees its locks. The client must not do that while a holder relies on
//! them.

use std::time::Duration;

use sqlx::postgres::PgConnection;
use sqlx::{Connection as _, Executor as _};
use tenure::{ErrorKind, Lease, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::PostgresServer;

use super::with_schema;
use crate::support::{connect, in_time, release_all};

const HOUR: Duration = Duration::from_secs(3600);

async fn hold(tenure: &Tenure, key: &str) -> Lease {
    in_time(tenure.mutex(key).ttl(HOUR).acquire()).await.unwrap()
}

async fn rival(server: &PostgresServer) -> Tenure {
    connect(server.url() + "?hold=session&connections=1&timeout=60s").await
}

async fn is_free(rival: &Tenure, key: &str) -> bool {
    rival.mutex(key).try_acquire().await.unwrap().is_some()
}

async fn assert_stays_held(lease: &Lease, rival: &Tenure) {
    // A client that gives a session up also has it terminated, a moment later.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!is_free(rival, lease.key().as_str()).await, "the lock was freed under its holder");
    assert!(lease.is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_reply_frees_no_lock() {
    let server = with_schema().await;
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let holder = connect(server.url_at(proxy.address()) + "?hold=session&connections=1").await;
    let rival = rival(&server).await;
    let lease = hold(&holder, "held").await;

    proxy.hold(Direction::Reply, true);
    let error = in_time(holder.mutex("late").ttl(HOUR).try_acquire()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    proxy.hold(Direction::Reply, false);

    assert_stays_held(&lease, &rival).await;
    until("the session renews again", HANG, async || lease.extend(HOUR).await.is_ok()).await;
    until("the late grant is undone", HANG, async || is_free(&rival, "late").await).await;
    release_all([lease]).await;
    assert!(is_free(&rival, "held").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_release_frees_no_other_lock() {
    let server = with_schema().await;
    let holder = connect(server.url() + "?hold=session&connections=1&timeout=60s").await;
    let rival = rival(&server).await;
    let kept = hold(&holder, "kept").await;
    let released = hold(&holder, "released").await;

    let mut migration = PgConnection::connect(&server.url()).await.unwrap();
    migration.execute("begin; lock table tenure.session_places").await.unwrap();
    in_time(released.release()).await.expect_err("the table is locked");
    migration.execute("commit").await.unwrap();

    assert_stays_held(&kept, &rival).await;
    drop(kept);
    for key in ["kept", "released"] {
        until("the session is closed", HANG, async || is_free(&rival, key).await).await;
    }
    until("the client has a new session", HANG, async || holder.mutex("next").try_acquire().await.is_ok())
        .await;
}

/// Such a session cannot see its own start time in `pg_stat_activity`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_with_a_default_role_can_hold_session_locks() {
    let server = with_schema().await;
    server.spoil();
    server.sql(
        "create role owners;
         create role rotating login password 'secret' in role owners;
         alter role rotating set role owners;
         grant usage on schema tenure to owners;
         grant select, insert, update, delete on all tables in schema tenure to owners;
         grant usage, select, update on all sequences in schema tenure to owners",
    );
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let url = format!("postgres://rotating:secret@{}/{}", proxy.address(), server.database());
    let holder = connect(url + "?hold=session&connections=1&timeout=60s").await;
    let rival = rival(&server).await;
    let lease = hold(&holder, "held").await;
    assert!(!is_free(&rival, "held").await);
    assert_eq!(holder.inspect("held").await.unwrap().holders.len(), 1);

    proxy.cut();
    in_time(lease.lost()).await;
    until("the client has a new session", HANG, async || {
        holder.mutex("held").try_acquire().await.is_ok_and(|lease| lease.is_some())
    })
    .await;
}
