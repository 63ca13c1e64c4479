//! A rolling upgrade: clients of a release and of this tree use the same keys on the same deployment.
//!
//! Each test starts one deployment, and runs every scenario that the released engine supports. A test's name contains
//! the engine's name in the suite, because `cargo xtask nightly ENGINE` selects tests by it. The target `cloud` has the
//! tests for Kubernetes and S3.

mod client;
mod contention;
mod scenarios;

use tempfile::TempDir;
use tenure_testkit::harness::{RedisHarness, RedlockHarness};
use tenure_testkit::server::{
    EtcdServer, MariadbServer, PostgresServer, RedisServer, WatchedRedis, ZookeeperServer,
};

use self::client::{Client, Fleet};
use crate::history::{Release, V0_1_0, V0_1_1};
use crate::support::{Launch, with_long_timeout};

/// Defines each test once per release. A test is a function of this module that takes the release.
macro_rules! with_each_release {
    ($($test:ident),+ $(,)?) => {
        mod commit_bd52f63 {
            $(#[test] fn $test() { super::$test(&super::V0_1_0); })+
        }
        mod commit_ec28f570 {
            $(#[test] fn $test() { super::$test(&super::V0_1_1); })+
        }
    };
}

with_each_release!(
    sqlite,
    redis,
    redis_sentinel,
    cluster,
    redlock,
    postgres_with_the_released_schema,
    postgres_with_the_current_schema,
    postgres_sessions_with_the_released_schema,
    postgres_sessions_with_the_current_schema,
    mysql_with_the_released_schema,
    mysql_with_the_current_schema,
    etcd,
    zookeeper,
);

fn sqlite(release: &'static Release) {
    // The version that connects first creates the file's tables.
    for creator in [Creator::Released, Creator::Current] {
        let folder = TempDir::new().unwrap();
        let fleet = Fleet::new(release, &format!("sqlite:{}", folder.path().join("locks.sqlite").display()));
        let [creator, _] = creator.and_other(&fleet);
        creator.run(&["first"], "true").exits(0);
        scenarios::run_all("sqlite", &fleet);
    }
}

fn redis(release: &'static Release) {
    let server = RedisServer::start(Default::default()).unwrap();
    run_on_server(release, "redis", &format!("redis://{}", server.address()));
}

fn redis_sentinel(release: &'static Release) {
    let deployment = WatchedRedis::start().unwrap();
    run_on_server(release, "redis", &deployment.url());
}

fn cluster(release: &'static Release) {
    let deployment = RedisHarness::cluster();
    run_on_server(release, "cluster", &deployment.url());
}

fn redlock(release: &'static Release) {
    let deployment = RedlockHarness::of(3);
    run_on_server(release, "redlock", &deployment.url());
}

fn postgres_with_the_released_schema(release: &'static Release) {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database(release, "postgres", &server.url(), Creator::Released);
}

fn postgres_with_the_current_schema(release: &'static Release) {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database(release, "postgres", &server.url(), Creator::Current);
}

fn postgres_sessions_with_the_released_schema(release: &'static Release) {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database(
        release,
        "postgres-session",
        &format!("{}?hold=session", server.url()),
        Creator::Released,
    );
}

fn postgres_sessions_with_the_current_schema(release: &'static Release) {
    let server = PostgresServer::start(Default::default()).unwrap();
    run_on_database(release, "postgres-session", &format!("{}?hold=session", server.url()), Creator::Current);
}

fn mysql_with_the_released_schema(release: &'static Release) {
    let server = MariadbServer::start(Default::default()).unwrap();
    run_on_database(release, "mysql", &server.url(), Creator::Released);
}

fn mysql_with_the_current_schema(release: &'static Release) {
    let server = MariadbServer::start(Default::default()).unwrap();
    run_on_database(release, "mysql", &server.url(), Creator::Current);
}

fn etcd(release: &'static Release) {
    let server = EtcdServer::start(Default::default()).unwrap();
    let fleet = Fleet::new(release, &with_long_timeout(&format!("etcd://{}", server.address())));
    scenarios::run_all("etcd", &fleet);
    if fleet.released.guarantees("etcd")["notes"] != true {
        scenarios::records_are_not_locks(&fleet.current, &fleet.released);
    }
}

fn zookeeper(release: &'static Release) {
    let server = ZookeeperServer::start(Default::default()).unwrap();
    run_on_server(release, "zookeeper", &format!("zk://{}", server.address()));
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

fn run_on_server(release: &'static Release, engine: &str, url: &str) {
    scenarios::run_all(engine, &Fleet::new(release, &with_long_timeout(url)));
}

/// Runs the scenarios on the schema of `creator`. Then the other version runs `init` while both versions hold locks.
fn run_on_database(release: &'static Release, engine: &str, url: &str, creator: Creator) {
    let fleet = Fleet::new(release, &with_long_timeout(url));
    let [creator, other] = creator.and_other(&fleet);
    creator.command("init").exits(0);
    scenarios::run_all(engine, &fleet);
    scenarios::init_keeps_held_locks(other, creator);
}
