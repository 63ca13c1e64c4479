//! A primary that is demoted while clients are connected to it.
//!
//! Nothing may be written there: the server is about to become a replica, and a write of its own would stop
//! replication.

use std::time::Duration;

use sqlx::mysql::{MySqlConnection, MySqlDatabaseError};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _};
use tenure::engine::{AcquireRequest, Mode, Owner, Record, RenewRequest, Renewed};
use tenure::{ErrorKind, Key, LossCause};

use super::installation::{Procedures, log_position, superuser_url, with_binary_log};
use super::{ALONE, claim, client, release, send, tenure};
use crate::support::{assert_refused, connect, grant_of, in_time};

fn exclusive(key: &str, owner: u128) -> AcquireRequest {
    AcquireRequest::new(
        Key::new(key).unwrap(),
        Owner::from_id(owner),
        Mode::Exclusive,
        Duration::from_secs(3600),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_neither_writes_to_a_demoted_primary_nor_reads_from_it() {
    let server = with_binary_log();
    let held = exclusive("held", 1);
    let wanted = exclusive("orders/1", 2);
    for procedures in Procedures::ALL {
        for url in [server.url() + "?timeout=60s", superuser_url(&server)] {
            Procedures::Current.install(&server);
            // A client drops its connection after the first rejection, so each request has a client.
            let mut clients = Vec::new();
            for _ in 0..6 {
                clients.push(connect(&url).await);
            }
            // An older `init` can replace the procedures after the clients have checked them.
            procedures.install(&server);
            let engine = |index: usize| clients[index].engine();
            grant_of(engine(0).acquire(&held).await);
            server.sql("set global read_only = 1");
            let before = log_position(&server);

            let renewed = engine(0).renew(&RenewRequest::new(&[held.lock_entry()])).await;
            let results = [
                engine(1).acquire(&wanted).await.map(drop),
                engine(2).write_record(&held.lock_entry(), &Record(b"done".to_vec())).await,
                engine(3).release(&held.lock_entry()).await.map(drop),
                engine(4).inspect(&held.key).await.map(drop),
                engine(5).list("", None).await.map(drop),
            ];

            assert_eq!(log_position(&server), before, "{procedures:?} wrote for {url}");
            assert!(matches!(renewed[..], [Renewed::Unknown(_)]), "{renewed:?}");
            for result in results {
                assert_refused(&result.unwrap_err(), ErrorKind::Unavailable, "connect to the primary");
            }
            server.sql("set global read_only = 0");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_on_a_demoted_primary_expires() {
    for procedures in Procedures::ALL {
        let server = with_binary_log();
        Procedures::Current.install(&server);
        let tenure = tenure(&server).await;
        procedures.install(&server);
        let held = tenure.mutex("held").ttl(Duration::from_secs(3)).acquire().await.unwrap();
        server.sql("set global read_only = 1");
        let error = tenure.mutex("other").try_acquire().await.expect_err("it is no primary");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert_eq!(in_time(held.lost()).await, LossCause::Expired, "nothing was renewed");
    }
}

/// Released clients call the procedures without a check of their own.
#[tokio::test]
async fn the_procedures_reject_every_caller_on_a_demoted_primary() {
    let server = with_binary_log();
    Procedures::Current.install(&server);
    let mut superuser = MySqlConnection::connect_with(&server.superuser()).await.unwrap();
    let requests = [claim("held", 1, ALONE, false), claim("idle", 2, ALONE, false), release("idle", 2)];
    send(&mut superuser, &requests).await.unwrap();
    server.sql("set global read_only = 1");
    let before = log_position(&server);
    let owner = format!("x'{:032x}'", 1);
    let calls = [
        format!("call tenure_renew(concat('{:010}{:019}', {owner}, '0004held'))", 1, 7_200_000_000_i64),
        format!("call tenure_note('held', {owner}, 'done')"),
        "call tenure_prune(0, 100)".to_owned(),
        "call tenure_look('held')".to_owned(),
    ];
    let mut results = vec![send(&mut superuser, &[claim("new", 3, ALONE, false)]).await.map(drop)];
    for call in calls {
        results.push(superuser.execute(sqlx::raw_sql(AssertSqlSafe(call))).await.map(drop));
    }
    // A transaction that a procedure left open would be committed here.
    superuser.execute("commit").await.unwrap();
    assert_eq!(log_position(&server), before);
    for result in results {
        let error = result.unwrap_err();
        assert_eq!(error.as_database_error().unwrap().downcast_ref::<MySqlDatabaseError>().number(), 1290);
    }
}

/// The server can be demoted between the check and the commit. An empty check stands in for that moment.
#[tokio::test]
async fn the_server_rejects_a_commit_that_follows_the_demotion() {
    let server = with_binary_log();
    Procedures::Current.install(&server);
    server.sql("drop procedure if exists tenure_check_writable");
    server.sql("create procedure tenure_check_writable() begin end");
    let mut connection = client(&server).await.unwrap();
    server.sql("set global read_only = 1");
    let before = log_position(&server);
    let result = send(&mut connection, &[claim("new", 1, ALONE, false)]).await;
    assert_eq!(log_position(&server), before);
    assert!(result.is_err(), "{result:?}");
}

#[tokio::test]
async fn init_and_its_script_write_nothing_to_a_demoted_primary() {
    let server = with_binary_log();
    server.sql("set global read_only = 1");
    let before = log_position(&server);
    let result = tenure::init(superuser_url(&server)).await;
    assert_eq!(log_position(&server), before);
    assert_refused(&result.unwrap_err(), ErrorKind::Unavailable, "connect to the primary");
    let statements = Procedures::Current.statements();
    let error = statements.iter().find_map(|statement| server.try_sql(statement).err());
    assert_eq!(log_position(&server), before);
    assert!(error.unwrap().to_string().contains("read-only"));
}
