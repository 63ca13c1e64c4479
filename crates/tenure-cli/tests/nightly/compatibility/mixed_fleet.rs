//! A rolling upgrade: clients of the latest release and of this tree use the same keys on the same deployment.
//!
//! Each test starts one deployment, and runs every scenario that the released engine supports. A test's name contains
//! the engine's name in the suite, because `cargo xtask nightly ENGINE` selects tests by it. The target `cloud` has the
//! tests for Kubernetes and S3.

mod client;
mod contention;
mod scenarios;

use tempfile::TempDir;
use tenure_lab::server::{
    EtcdServer, MariadbServer, PostgresServer, RedisServer, WatchedRedis, ZookeeperServer,
};
use tenure_testkit::harness::{RedisHarness, RedlockHarness};

use self::client::{Client, Fleet};
use crate::support::{Launch, with_long_timeout};

#[test]
fn sqlite() {
    // The version that connects first creates the file's tables.
    for creator in [Creator::Released, Creator::Current] {
        let folder = TempDir::new().unwrap();
        let fleet = Fleet::new(&format!("sqlite:{}", folder.path().join("locks.sqlite").display()));
        let [creator, _] = creator.and_other(&fleet);
        creator.run(&["first"], "true").exits(0);
        scenarios::run_all("sqlite", &fleet);
    }
}

#[test]
fn redis() {
    let server = RedisServer::start(Default::default()).unwrap();
    run_on_server("redis", &format!("redis://{}", server.address()));
}

#[test]
fn redis_sentinel() {
    let deployment = WatchedRedis::start().unwrap();
    run_on_server("redis", &deployment.url());
}

#[test]
fn cluster() {
    let deployment = RedisHarness::cluster();
    run_on_server("cluster", &deployment.url());
}

#[test]
fn redlock() {
    let deployment = RedlockHarness::of(3);
    run_on_server("redlock", &deployment.url());
}

#[test]
fn postgres_with_the_released_schema() {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database("postgres", &server.url(), Creator::Released);
}

#[test]
fn postgres_with_the_current_schema() {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database("postgres", &server.url(), Creator::Current);
}

#[test]
fn postgres_sessions_with_the_released_schema() {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database("postgres-session", &format!("{}?hold=session", server.url()), Creator::Released);
}

#[test]
fn postgres_sessions_with_the_current_schema() {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database("postgres-session", &format!("{}?hold=session", server.url()), Creator::Current);
}

#[test]
fn mysql_with_the_released_schema() {
    let server = MariadbServer::start(Default::default()).unwrap();
    run_on_database("mysql", &server.url(), Creator::Released);
}

#[test]
fn mysql_with_the_current_schema() {
    let server = MariadbServer::start(Default::default()).unwrap();
    run_on_database("mysql", &server.url(), Creator::Current);
}

#[test]
fn etcd() {
    let server = EtcdServer::start(Default::default()).unwrap();
    run_on_server("etcd", &format!("etcd://{}", server.address()));
}

#[test]
fn zookeeper() {
    let server = ZookeeperServer::start(Default::default()).unwrap();
    run_on_server("zookeeper", &format!("zk://{}", server.address()));
}

/// The version that creates the tables.
#[derive(Clone, Copy)]
enum Creator {
    Released,
    Current,
}

impl Creator {
    fn and_other(self, fleet: &Fleet) -> [&Client; 2] {
        match self {
            Creator::Released => [&fleet.released, &fleet.current],
            Creator::Current => [&fleet.current, &fleet.released],
        }
    }
}

fn run_on_server(engine: &str, url: &str) {
    scenarios::run_all(engine, &Fleet::new(&with_long_timeout(url)));
}

/// Runs the scenarios on the schema of `creator`. Then the other version runs `init` while both versions hold locks.
fn run_on_database(engine: &str, url: &str, creator: Creator) {
    let fleet = Fleet::new(&with_long_timeout(url));
    let [creator, other] = creator.and_other(&fleet);
    creator.command("init").exits(0);
    scenarios::run_all(engine, &fleet);
    scenarios::init_keeps_held_locks(other, creator);
}
