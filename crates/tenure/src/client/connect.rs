//! The functions that create a client from a URL.

use super::Tenure;
use crate::base::error::Result;

/// Connects to the store that a URL names.
///
/// | URL | engine | feature |
/// | --- | --- | --- |
/// | `memory:` | this client only, for tests and examples | always enabled |
/// | `redis://` `rediss://[user:password@]host[:port][/database]` | one Redis server | `redis` |
/// | `redis+unix://[user:password@]/path` | one Redis server, over a Unix socket | `redis` |
/// | `redis+sentinel://` `rediss+sentinel://[user:password@]host[:port],host[:port]…[/database]?master=NAME` | the Redis primary that the Sentinels report | `redis` |
/// | `redis+cluster://` `rediss+cluster://[user:password@]host[:port][,host[:port]…]` | a Redis Cluster | `redis` |
/// | `redlock://` `redlocks://[user:password@]host[:port],host[:port],host[:port]…` | a quorum of independent Redis servers | `redis` |
/// | `sqlite:PATH` | a file, shared by the processes of one machine | `sqlite` |
/// | `local:` | such a file in the user's state directory | `sqlite` |
/// | `postgres://[user[:password]@]host[:port]/database` | PostgreSQL | `postgres` |
/// | `mysql://[user[:password]@]host[:port]/database` | MySQL or MariaDB | `mysql` |
/// | `etcd://` `etcds://[user:password@]host[:port][,host[:port]…]` | etcd | `etcd` |
/// | `zk://` `zks://[user:password@]host[:port][,host[:port]...][/path]` | a ZooKeeper ensemble | `zookeeper` |
/// | `s3://bucket[/prefix]` | objects in Amazon S3 or a compatible store | `s3` |
/// | `kubernetes:` `kubernetes://namespace` | Kubernetes Leases, after `tenure_kubernetes::register()` | the crate `tenure-kubernetes` |
///
/// Valkey uses the Redis URLs, with either `redis` or `valkey` in the scheme.
///
/// Parameters follow a `?`. On every engine, `ttl=10s` sets the default for [`Lock::ttl`](crate::Lock::ttl). On engines
/// with a server, `timeout=500ms` sets the request timeout. Each engine's documentation lists its other parameters.
///
/// For a lazy or retrying start, a TLS configuration or a credentials provider, use [`Tenure::builder`].
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:?ttl=1m30s").await?;
/// assert_eq!(tenure.default_ttl().as_secs(), 90);
/// # tenure.close().await }
/// ```
///
/// # Errors
/// - `Invalid` for a malformed URL, or a `ttl` outside the engine's bounds.
/// - `Denied` if the store rejects the login, or a required permission is missing.
/// - `Unsupported` if the store's version is too old.
/// - `Unavailable` if the store cannot be reached, or is so slow that connecting takes ten request timeouts. An attempt
///   that fails within the request timeout is repeated once. A slow lookup of a host name gets up to 15 s.
///
/// # Cancel safety
/// Connecting acquires nothing. Dropping the future closes any connections that it opened.
pub async fn connect(url: impl AsRef<str>) -> Result<Tenure> {
    Tenure::builder().url(url).connect().await
}
