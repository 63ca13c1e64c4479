//! The code that several engines share. It depends on the [contract](crate::contract), and on no particular engine.

pub(crate) mod admission;
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
pub(crate) mod batch;
#[cfg(any(feature = "_tls", feature = "cas"))]
pub mod certificate_files;
#[cfg(feature = "_servers")]
pub(crate) mod credentials;
#[cfg(feature = "_servers")]
pub(crate) mod dial;
pub(crate) mod events;
#[cfg(feature = "_servers")]
pub(crate) mod host_errors;
pub(crate) mod local_wakeup;
#[cfg(any(
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain",
    feature = "zookeeper"
))]
pub(crate) mod login;
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres", feature = "redis-plain"))]
pub(crate) mod mailboxes;
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub(crate) mod members;
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub(crate) mod ordered;
#[cfg(any(
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain",
    feature = "sqlite"
))]
pub(crate) mod polling;
pub(crate) mod queue_limit;
pub(crate) mod rate;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis-plain", feature = "sqlite"))]
pub(crate) mod rate_queue;
pub(crate) mod renewal;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis-plain"))]
pub(crate) mod renewal_check;
#[cfg(any(feature = "etcd", feature = "redis-plain"))]
pub(crate) mod renewal_connections;
pub(crate) mod requests;
pub(crate) mod settings;
#[cfg(any(feature = "postgres", feature = "redis-plain"))]
pub mod simulated_network;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod sql;
#[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx-postgres")))]
pub(crate) mod sqlx_pool;
#[cfg(feature = "_tls")]
pub(crate) mod tls;
#[cfg(feature = "_servers")]
pub(crate) mod url_file;
