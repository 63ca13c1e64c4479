//! The interface through which the suite tests an engine.
//!
//! A [`Harness`] creates clients, reads the store's ground truth without the engine's code, and offers [`Faults`] to
//! inject.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::Engine;
use tenure::{Background, Guarantees, Key, Lock, Tenure};
use tenure_lab::proxy::Proxy;
use tenure_lab::server::Data;

use crate::guise::Guise;

#[macro_use]
mod forward;

mod cas;
mod etcd;
mod kubernetes;
mod memory;
mod mysql;
mod permissions;
mod postgres;
mod postgres_session;
mod redis;
mod redlock;
mod sqlite;
mod zookeeper;

pub use cas::{CasDeployment, CasHarness, RawCell, RawHolder};
pub use etcd::EtcdHarness;
pub use kubernetes::KubernetesDeployment;
pub use memory::MemoryHarness;
pub use mysql::MysqlHarness;
pub(crate) use permissions::Access;
pub use permissions::Permission;
pub use postgres::PostgresHarness;
pub use postgres_session::PostgresSessionHarness;
pub use redis::RedisHarness;
pub use redlock::RedlockHarness;
pub use sqlite::SqliteHarness;
pub use zookeeper::ZookeeperHarness;

/// A deployment of one engine for one case, with the means to inspect it and to inject faults.
#[async_trait]
pub trait Harness: Send + Sync {
    /// Returns the name that reports use.
    fn name(&self) -> &'static str;

    /// Returns the engine's guarantees.
    fn guarantees(&self) -> Guarantees;

    /// Returns the lock variant that the cases use as a mutex.
    fn guise(&self) -> Guise {
        Guise::Mutex
    }

    /// Creates an independent engine on the same store, with dedicated threads.
    async fn engine(&self) -> Arc<dyn Engine>;

    /// Creates an independent client on the same store.
    async fn tenure(&self) -> Tenure;

    /// Returns the URL of the harness's clients. Without one, the cases that vary the URL check nothing.
    fn client_url(&self) -> Option<String> {
        None
    }

    /// Connects to a variation of that URL as a program would, without any retries by the harness.
    async fn connect_to(&self, url: &str) -> tenure::Result<Tenure> {
        tenure::connect(url).await
    }

    /// Returns the permissions that renewals need. The list is empty if the deployment has no accounts.
    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        Vec::new()
    }

    /// Returns the key's holders, read without the engine under test if the store allows that. An owner ID is 32
    /// hexadecimal digits, and a foreign holder's value is returned unchanged.
    async fn truth(&self, key: &Key) -> Vec<String>;

    /// Returns the time until the store expires the lock, or `None` if the key is free.
    async fn remaining(&self, key: &Key) -> Option<Duration>;

    /// Waits until a grant has reached every server. A Redlock acquire returns once a majority has voted, so the next
    /// request could overtake it on the other servers.
    async fn spread(&self, _key: &Key) {}

    /// Removes the lock without the client's knowledge, as an operator or an expiry would.
    async fn evict(&self, key: &Key);

    /// Replaces the current lock with a foreign one that has the given TTL.
    async fn usurp(&self, key: &Key, ttl: Duration);

    /// Writes what these jobs would have left in the store, without the engine. Returns `false` if the harness cannot.
    fn store_in_bulk(&self, _jobs: &[OldJob]) -> bool {
        false
    }

    /// Lists everything in the store except the token counters, which are meant to stay.
    async fn leftovers(&self) -> Vec<String>;

    /// Returns the servers' logs, which are shown if the case fails.
    fn log(&self) -> String {
        String::new()
    }

    /// Called after the case has passed, so that the next case can reuse an expensive deployment.
    fn passed(&self) {}

    /// Returns a TTL that expires soon, but not before a busy machine has checked the lock.
    fn ttl(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns the faults that can be injected, or `None` if there is no connection between client and store.
    fn faults(&self) -> Option<&dyn Faults> {
        None
    }

    /// Returns the Redis harness, for the cases that are specific to Redis.
    fn redis(&self) -> Option<&RedisHarness> {
        None
    }

    /// Returns whether the engine is the [compare-and-swap engine](tenure::engine::cas). It reads before it acquires,
    /// sends no batches, and stores a key under the name of its cell.
    fn is_cas(&self) -> bool {
        false
    }
}

impl dyn Harness + '_ {
    /// Returns the lock that this run uses as a mutex.
    pub fn lock(&self, tenure: &Tenure, key: impl AsRef<str>) -> Lock {
        self.guise().lock(tenure, key.as_ref())
    }
}

/// The faults that a case can inject into the connections and the server.
#[async_trait]
pub trait Faults: Send + Sync {
    /// Returns the proxy that all clients of the harness share.
    fn line(&self) -> &Proxy;

    /// Freezes the server, so that it neither accepts connections nor replies.
    async fn pause(&self);

    /// Resumes the server.
    async fn resume(&self);

    /// Kills the server and starts it again at the same address.
    async fn restart(&self, data: Data);

    /// Makes the server close every connection, as an operator can. New connections still work.
    async fn kill_connections(&self);

    /// Whether the proxy can read the messages.
    fn is_readable(&self) -> bool;

    /// Returns the encoding of a TTL in a request, if requests are readable.
    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8>;

    /// Whether the store notices that a client is gone when its connections close, and skips its queue entries.
    fn notices_the_dead(&self) -> bool {
        false
    }

    /// Creates a client with a dedicated proxy, so that it can be partitioned alone.
    async fn lone_client(&self) -> LoneClient;
}

/// A client with a dedicated proxy.
#[derive(Debug)]
pub struct LoneClient {
    /// The proxy, which no other client uses.
    pub line: Proxy,
    /// The client.
    pub tenure: Tenure,
}

/// A job that has left a run record, and an idle key if the store keeps those.
#[derive(Clone, Debug)]
pub struct OldJob {
    /// The key, which no store needs to escape.
    pub key: String,
    /// Whether the record has expired. Otherwise it has no expiry.
    pub is_expired: bool,
}

impl OldJob {
    pub(crate) fn record(&self) -> &'static str {
        if self.is_expired { "run1 done 0 1@host;keep=1 tick" } else { "run1 done 0 1@host tick" }
    }

    /// Returns the rows for a table of run records, as the list that follows `values` in SQL.
    fn rows(jobs: &[OldJob], prefix: &str) -> String {
        let rows = jobs.iter().map(|job| format!("('{prefix}{}', '{}', 1)", job.key, job.record()));
        rows.collect::<Vec<_>>().join(",")
    }
}

/// A requirement of a case that not every harness meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A proxy that can cut, hold and delay, and a server that can be paused and restarted.
    Faults,
    /// A proxy that can read messages, so that a case can select some of them.
    Words,
    /// A Redis server.
    Redis,
    /// The engine guarantees FIFO order.
    Queue,
    /// The engine supports shared locks.
    Shared,
    /// The engine lets a holder change its mode.
    Converts,
    /// The engine supports permits.
    Permits,
    /// The engine supports run records.
    Notes,
    /// All cores for several seconds. Such a case runs only in the nightly tests.
    Processors,
}

impl Need {
    /// Returns whether the harness meets this requirement.
    #[must_use]
    pub fn met_by(self, harness: &dyn Harness) -> bool {
        match self {
            Need::Faults => harness.faults().is_some(),
            Need::Words => harness.faults().is_some_and(Faults::is_readable),
            Need::Redis => harness.redis().is_some(),
            Need::Queue => harness.guarantees().fifo,
            Need::Shared => harness.guarantees().shared,
            Need::Converts => harness.guarantees().converts,
            Need::Permits => harness.guarantees().permits,
            Need::Notes => harness.guarantees().run_records,
            Need::Processors => true,
        }
    }
}

/// Returns the guarantees of a built-in engine.
fn guarantees_of(engine: &str) -> Guarantees {
    let known = tenure::engine::known().into_iter().map(|known| known.guarantees);
    known.into_iter().find(|guarantees| guarantees.engine == engine).expect("an engine of this build")
}

/// Starts the threads of a client.
fn background() -> Background {
    Background::threads().expect("a test can start threads")
}

tokio::task_local! {
    /// Whether the current case drops no message, so that every request eventually gets a reply.
    pub(crate) static IS_ANSWERED: bool;
}

/// Adds a long timeout to the URL if the case drops no message. A shorter timeout would only test the machine's speed.
pub(crate) fn with_case_timeout(url: &str) -> String {
    match IS_ANSWERED.try_get() {
        Ok(true) if !url.starts_with("sqlite:") => {
            format!("{url}{}timeout=60s", if url.contains('?') { '&' } else { '?' })
        }
        _ => url.to_owned(),
    }
}

/// Connects a client. It retries, because a server that has just started on a busy machine may reply late.
async fn connect_client(url: &str) -> Tenure {
    let retry = tenure::Retry::default();
    Tenure::builder()
        .url(with_case_timeout(url))
        .retry(retry)
        .connect()
        .await
        .unwrap_or_else(|error| panic!("{error}"))
}

/// Connects a client through a dedicated proxy.
async fn connect_lone_client(proxy: Proxy, url_through: impl FnOnce(&Proxy) -> String) -> LoneClient {
    let url = url_through(&proxy);
    LoneClient { line: proxy, tenure: connect_client(&url).await }
}
