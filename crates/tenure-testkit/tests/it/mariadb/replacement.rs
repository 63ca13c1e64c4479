//! `init` alongside clients, and alongside itself.

use std::time::Duration;

use futures_util::future::join_all;
use sqlx::mysql::MySqlConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _};
use tenure::{ErrorKind, Released};
use tenure_lab::server::{MariadbOptions, MariadbServer};

use super::installation::{Procedures, log_position, superuser_url, with_binary_log};
use super::{ALONE, claim, client, release, send, tenure, with_schema};
use crate::support::{assert_refused, connect, in_time};

#[tokio::test]
async fn init_writes_nothing_unless_something_is_outdated_or_missing() {
    let server = with_binary_log();
    let url = superuser_url(&server);
    let writes = async || {
        let before = log_position(&server);
        for result in join_all([&url; 3].map(tenure::init)).await {
            result.unwrap();
        }
        log_position(&server) != before
    };
    assert!(writes().await);
    assert!(!writes().await, "the procedures were current");
    Procedures::FirstRevision.install(&server);
    assert!(writes().await, "an older init replaced the procedures");
    for damage in ["drop procedure tenure_settle", "drop table tenure_notes", "drop view tenure_held"] {
        server.sql(damage);
        assert!(writes().await, "{damage}");
    }
    Procedures::Current.install(&server);
    assert!(!writes().await, "the printed script installs the same revision");
}

/// The caller does not retry, like a released client. Only MariaDB can replace a procedure atomically.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_lacks_no_procedure_while_init_replaces_them() {
    let server = with_schema(MariadbOptions::default()).await;
    let mut connection = client(&server).await.unwrap();
    let upgrades = async {
        for _ in 0..8 {
            server.sql("alter procedure tenure_version comment 'outdated'");
            tenure::init(server.url()).await.unwrap();
            assert!(server.sql("show procedure status where comment = 'outdated'").is_empty());
        }
    };
    let calls = async {
        loop {
            let requests =
                [claim("k", 1, ALONE, true), claim("k", 2, ALONE, true), release("k", 1), release("k", 2)];
            send(&mut connection, &requests).await.unwrap();
        }
    };
    tokio::select! {
        () = upgrades => {}
        () = calls => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_waits_for_a_procedure_that_is_being_replaced() {
    let server = with_schema(MariadbOptions::default()).await;
    let tenure = tenure(&server).await;
    let lease = tenure.mutex("held").ttl(Duration::from_secs(3600)).acquire().await.unwrap();

    // The administrator's script has taken its lock, and pauses after it has dropped procedures.
    let mut administrator = MySqlConnection::connect_with(&server.superuser()).await.unwrap();
    let statements = Procedures::Current.statements();
    let lock = statements.iter().find(|statement| statement.contains("get_lock")).unwrap();
    administrator.execute(sqlx::raw_sql(AssertSqlSafe(lock.clone()))).await.unwrap();
    let mut connecting = Vec::new();
    for procedure in ["tenure_fly", "tenure_version"] {
        server.sql(&format!("drop procedure {procedure}"));
        connecting.push(tokio::spawn(connect(server.url() + "?timeout=60s")));
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    let releasing = tokio::spawn(async move { lease.release().await });
    tokio::time::sleep(Duration::from_millis(150)).await;
    for statement in statements {
        administrator.execute(sqlx::raw_sql(AssertSqlSafe(statement))).await.unwrap();
    }
    administrator.close().await.unwrap();
    assert_eq!(in_time(releasing).await.unwrap().unwrap(), Released::Released);
    for connected in in_time(join_all(connecting)).await {
        connected.unwrap();
    }

    server.sql("drop procedure tenure_fly");
    let error = in_time(tenure.mutex("other").try_acquire()).await.unwrap_err();
    assert_refused(&error, ErrorKind::Unsupported, "run: tenure init URL");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_definer_is_reported_and_init_replaces_it() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.spoil();
    server.sql(&format!("create user temporary; grant all on {}.* to temporary", server.database()));
    tenure::init(server.url().replace("app@", "temporary@")).await.unwrap();
    let connected = tenure(&server).await;
    server.sql("drop user temporary");
    let errors = [
        connected.mutex("k").try_acquire().await.unwrap_err(),
        tenure::connect(server.url() + "?timeout=60s").await.unwrap_err(),
    ];
    for error in errors {
        assert_refused(&error, ErrorKind::Denied, "run: tenure init URL");
    }
    tenure::init(server.url()).await.unwrap();
    assert!(connected.mutex("k").try_acquire().await.unwrap().is_some());
}
