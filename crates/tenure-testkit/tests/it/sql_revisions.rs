//! Outdated routines block only the acquires of a client that has not yet seen current ones.

use std::time::Duration;

use tenure::{ErrorKind, Outage, Policy, Released};
use tenure_lab::server::{MariadbServer, PostgresServer};

use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

/// `outdate` gives one routine an earlier revision, as an older `init` would.
async fn rejected_until_init(url: &str, outdate: impl Fn()) {
    tenure::init(url).await.unwrap();
    let holder = connect(url).await;
    let lease = holder.mutex("held").ttl(HOUR).acquire().await.unwrap();
    outdate();

    let newcomer = connect(url).await;
    let degrading = Policy::new().outage(Outage::RunWithoutLock(LONG));
    for _ in 0..20 {
        let error = in_time(newcomer.mutex("k").policy(degrading).acquire()).await.unwrap_err();
        assert_refused(&error, ErrorKind::Unsupported, "they have revision 12");
        assert_refused(&error, ErrorKind::Unsupported, "run: tenure init URL");
    }
    assert_eq!(newcomer.inspect("held").await.unwrap().holders.len(), 1);
    lease.extend(HOUR).await.unwrap();
    take_a_turn(holder.mutex("k")).await;

    tenure::init(url).await.unwrap();
    take_a_turn(newcomer.mutex("k")).await;
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_rejects_outdated_functions_in_both_modes() {
    let server = PostgresServer::start(Default::default()).unwrap();
    let outdate = || {
        server.sql(
            "do $do$ begin execute regexp_replace(pg_get_functiondef('tenure.clock'::regproc),
                 'tenure revision [0-9]+', 'tenure revision 12'); end $do$",
        );
    };
    for hold in ["rows", "session"] {
        rejected_until_init(&format!("{}?timeout=60s&hold={hold}", server.url()), outdate).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_rejects_outdated_procedures() {
    let server = MariadbServer::start(Default::default()).unwrap();
    let outdate = || drop(server.sql("alter procedure tenure_settle comment 'tenure revision 12'"));
    for query in ["", "&connections=1"] {
        rejected_until_init(&format!("{}?timeout=60s{query}", server.url()), outdate).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_accepts_a_hidden_catalog_and_the_overloads_of_other_applications() {
    let server = PostgresServer::start(Default::default()).unwrap();
    server.spoil();
    tenure::init(server.url()).await.unwrap();
    server.sql(
        "create function tenure.clock(zone text) returns int language sql as 'select 7';
         create role client login password 'secret'; grant usage on schema tenure to client;
         grant select, insert, update, delete on all tables in schema tenure to client",
    );
    let url = format!("postgres://client:secret@{}/{}?timeout=60s", server.address(), server.database());
    take_a_turn(connect(&url).await.mutex("k")).await;
    server.sql("revoke select on pg_proc from public");
    take_a_turn(connect(&url).await.mutex("k")).await;
    tenure::init(&url).await.unwrap();
}
