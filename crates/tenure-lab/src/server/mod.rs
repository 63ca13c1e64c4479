//! Server processes that tests start, pause, resume, kill and restart.
//!
//! A server belongs to one test at a time. It listens on a reserved loopback port, and keeps its data and log in a
//! temporary folder. It is killed by its process ID when it is dropped, and also when the test process is killed.
//! Servers that start slowly, such as [`PostgresServer`], are pooled and reused.

mod account;
mod address;
mod certificate;
mod clock;
pub mod etcd;
mod instance;
mod kubernetes;
pub mod launcher;
mod mariadb;
mod minio;
mod pair;
mod pgbouncer;
pub mod pool;
mod ports;
mod postgres;
mod process;
mod profile;
mod redis;
mod replicated_mariadb;
mod replicated_postgres;
mod seaweedfs;
mod sql;
mod sqlite;
mod url;
mod wait;
mod watchdog;
mod zookeeper;

pub use address::MovingAddress;
pub use clock::{clock_library, set_clock, use_clock};
pub use etcd::{EtcdCluster, EtcdOptions, EtcdServer};
pub use instance::{Server, Store};
pub use kubernetes::{AuditedRequest, KubernetesServer};
pub use mariadb::{MariadbOptions, MariadbServer};
pub use minio::{MinioOptions, MinioServer, S3Reply};
pub use pair::{OperationError, Replicated};
pub use pgbouncer::PgBouncer;
pub use ports::free_port;
pub use postgres::{PostgresOptions, PostgresServer};
pub use process::Process;
pub use process::tail;
pub use redis::{
    Member, NODE_TIMEOUT, PRIMARY, RedisCluster, RedisOptions, RedisServer, ReplicatedRedis, Sentinel,
    SlotMigration, WatchedRedis,
};
pub use replicated_mariadb::ReplicatedMariadb;
pub use replicated_postgres::ReplicatedPostgres;
pub use seaweedfs::SeaweedfsServer;
pub use sql::{Database, Rows};
pub use sqlite::ForeignWrite;
pub use url::percent;
pub use zookeeper::{ZookeeperEnsemble, ZookeeperOptions, ZookeeperServer};

/// Whether a test that cannot run here fails (`TENURE_REQUIRE_ALL=1`) instead of being skipped.
#[must_use]
pub fn all_are_required() -> bool {
    std::env::var_os("TENURE_REQUIRE_ALL").is_some_and(|value| value != "0")
}

/// Returns whether a test can run. `missing` describes a missing prerequisite, and is printed if there is
/// one.
///
/// # Panics
/// If a prerequisite is missing and [all tests are required](all_are_required).
#[must_use]
pub fn can_run(missing: Option<String>) -> bool {
    let Some(reason) = missing else { return true };
    assert!(!all_are_required(), "{reason}");
    eprintln!("not run: {reason}");
    false
}

/// What happens to the data at a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// The data survives.
    Kept,
    /// The data is lost, as after a failed disk or a failover to an empty replica.
    Dropped,
}
