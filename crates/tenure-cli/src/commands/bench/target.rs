//! The engine under test, and the namespace that is unique to this benchmark.

use std::sync::Arc;
use std::time::Duration;

use super::Result;
use super::etcd::Etcd;
use super::fence::Fixture;
use super::load::Load;
use super::redis::{Server, Voters};
use super::sql::{self, Mysql, Postgres};
use super::zookeeper::Zookeeper;
use crate::args::engine_url::is_database;
use crate::client::database::delete_keys_with_prefix;

/// The timeout for creating or dropping a table.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An engine, and the benchmark's keys in it.
#[derive(Clone)]
pub(super) struct Target {
    /// The URL may contain a password, so use it only to connect.
    pub(super) url: String,
    /// The prefix of every key.
    key_prefix: String,
    /// Direct access to the store, if its baselines can be measured.
    pub(super) store: Option<Store>,
    /// The tables for measuring fences, if the store is an SQL database.
    pub(super) fixture: Option<Arc<Fixture>>,
    /// Whether two clients of this URL see each other's locks.
    pub(super) is_shared: bool,
}

impl Target {
    /// Parses a URL. An invalid URL is left for the engine to reject.
    pub(super) fn of(url: &str) -> Target {
        let namespace = format!("tenure-bench:{:016x}:", rand::random::<u64>());
        let store = Store::of(url, &namespace);
        if let Some(Store::Redis(server)) = &store {
            let url = server.url.clone();
            return Target { url, key_prefix: String::new(), store, fixture: None, is_shared: true };
        }
        Target {
            store,
            fixture: Fixture::of(url, &namespace).map(Arc::new),
            is_shared: !url.starts_with("memory:"),
            url: url.to_owned(),
            key_prefix: namespace,
        }
    }

    /// The Redis server, if raw requests can be sent to it.
    pub(super) fn redis(&self) -> Option<&Server> {
        match &self.store {
            Some(Store::Redis(server)) => Some(server),
            _ => None,
        }
    }

    /// Whether the store is PostgreSQL or MySQL, which are measured with fewer clients.
    pub(super) fn is_sql(&self) -> bool {
        is_database(&self.url)
    }

    /// Removes the benchmark's data, as far as it can be distinguished from other data.
    pub(super) async fn remove_all(&self) -> Result<()> {
        if let Some(fixture) = &self.fixture {
            fixture.remove().await?;
        }
        // A request in flight may arrive after the first pass.
        for _ in 0..2 {
            if let Some(store) = &self.store {
                store.remove_all().await?;
            }
            delete_keys_with_prefix(&self.url, &self.key_prefix).await?;
        }
        Ok(())
    }

    /// Returns a key in the benchmark's namespace.
    pub(super) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.key_prefix)
    }
}

/// A store, accessed without Tenure.
#[derive(Clone)]
pub(super) enum Store {
    Redis(Server),
    Voters(Voters),
    Postgres(Postgres),
    Mysql(Mysql),
    Zookeeper(Zookeeper),
    Etcd(Etcd),
}

impl Store {
    /// `namespace` is the benchmark's key prefix.
    fn of(url: &str, namespace: &str) -> Option<Store> {
        let redis = Server::of(url, namespace).map(Store::Redis);
        let voters = || Voters::of(url, namespace).map(Store::Voters);
        let etcd = || Etcd::of(url, namespace).map(Store::Etcd);
        let zookeeper = || Zookeeper::of(url, namespace).map(Store::Zookeeper);
        redis.or_else(voters).or_else(|| sql::of(url, namespace)).or_else(etcd).or_else(zookeeper)
    }

    /// Creates the tables that the baselines need.
    pub(super) async fn prepare(&self) -> Result<()> {
        match self {
            Store::Postgres(database) => with_timeout(database.prepare()).await,
            Store::Mysql(database) => with_timeout(database.prepare()).await,
            _ => Ok(()),
        }
    }

    /// Measures uncontended cycles with the raw client.
    pub(super) async fn raw(&self, tasks: usize, span: Duration) -> Result<Load> {
        match self {
            Store::Postgres(database) => database.raw(tasks, span).await,
            Store::Mysql(database) => database.raw(tasks, span).await,
            Store::Zookeeper(server) => server.raw(tasks, span).await,
            Store::Etcd(server) => server.raw(tasks, span).await,
            Store::Redis(_) | Store::Voters(_) => Err("this store has no raw benchmark of this kind".into()),
        }
    }

    /// The names of the notification figures, if the store has notifications: the p50, the p99, and the ratio of a
    /// handoff to a notification.
    pub(super) fn messages(&self) -> Option<[&'static str; 3]> {
        match self {
            Store::Redis(_) => Some(["publish_p50_ms", "publish_p99_ms", "over_publish"]),
            Store::Postgres(_) => Some(["notify_p50_ms", "notify_p99_ms", "over_notify"]),
            Store::Zookeeper(_) | Store::Etcd(_) => Some(["sight_p50_ms", "sight_p99_ms", "over_sight"]),
            Store::Voters(_) | Store::Mysql(_) => None,
        }
    }

    /// The time from sending a notification to its delivery on another connection, after an idle period.
    pub(super) async fn message(self, idle: Duration) -> Result<Duration> {
        match self {
            Store::Redis(server) => server.publish(idle).await,
            Store::Postgres(database) => database.message(idle).await,
            Store::Zookeeper(server) => server.watch_latency(idle).await,
            Store::Etcd(server) => server.watch_latency(idle).await,
            Store::Voters(_) | Store::Mysql(_) => Err("this store has no notifications".into()),
        }
    }

    /// The server's version, and the settings that determine the cost of a commit.
    pub(super) async fn facts(&self) -> Result<Option<String>> {
        Ok(Some(match self {
            Store::Redis(server) => format!("redis {}", server.info("server", "redis_version").await?),
            Store::Voters(_) => return Ok(None),
            Store::Postgres(database) => with_timeout(database.facts()).await?,
            Store::Mysql(database) => with_timeout(database.facts()).await?,
            Store::Zookeeper(server) => server.facts().await?,
            Store::Etcd(server) => server.facts().await?,
        }))
    }

    /// Removes the data of the raw client.
    pub(super) async fn remove_all(&self) -> Result<()> {
        match self {
            Store::Redis(server) => server.remove_all().await,
            Store::Voters(servers) => servers.remove_all().await,
            Store::Postgres(database) => with_timeout(database.remove_all()).await,
            Store::Mysql(database) => with_timeout(database.remove_all()).await,
            // The nodes are ephemeral, and end with their sessions.
            Store::Zookeeper(_) => Ok(()),
            Store::Etcd(server) => server.remove_all().await,
        }
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| "a request of the raw benchmark timed out";
    tokio::time::timeout(TIMEOUT, work).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_urls_prefix_precedes_the_namespace() {
        let target = Target::of("redis://u:p%40w@127.0.0.1:7000/3?prefix=a%3A&ttl=5s");
        let Some(Store::Redis(server)) = target.store else { panic!("it is a Redis server") };
        assert!(server.prefix.starts_with("a:tenure-bench:"), "{}", server.prefix);
        let read = tenure::internals::Url::read(&server.url).unwrap();
        assert_eq!((read.parameter("ttl"), read.parameter("prefix")), (Some("5s"), Some(&*server.prefix)));
        assert!(target.url.starts_with("redis://u:p%40w@127.0.0.1:7000/3?"));
    }

    #[test]
    fn other_engines_get_namespaced_keys() {
        for url in ["memory:", "rediss://h", "sqlite:x", "nonsense"] {
            let target = Target::of(url);
            assert!(!matches!(target.store, Some(Store::Redis(_))));
            assert_eq!(target.url, url);
            assert!(target.key("x").starts_with("tenure-bench:"), "{}", target.key("x"));
        }
    }
}
