//! The engine for Redis Cluster.
//!
//! Each lock is stored on the node that has its hash slot, in the same way as on a single server. The client follows
//! slot migrations and failovers. Most programs pass a `redis+cluster://` URL to [`connect`](crate::connect). Use
//! [`Options`] for settings that a URL cannot express. The manual's page `docs/engines/redis.md` describes
//! requirements, guarantees and failure modes.

mod migration;
mod node;
mod nodes;
mod slot_map;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use tokio::net::TcpStream;

use self::node::Node;
use self::nodes::{Nodes, Repeat, redirect_as_outage};
use self::slot_map::Address;
pub(super) use self::slot_map::{first_slot_of, map_request};
use super::lock::requests::invalid_cursor;
use super::options::{Deployment, Options as ServerOptions, invalid};
use super::server_error::RetryHint;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::contract::interest::{AttemptKind, Interest};
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, RateReply,
    RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, View,
};
use crate::engine_common::credentials::Credentials;
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::renewal;
use crate::engine_common::settings::Settings;

const ENGINE: &str = "cluster";
/// How many times one call sends a renewal that keeps being redirected. The renewer retries later in any case.
const MAX_RENEWAL_ROUNDS: usize = 3;

/// The engine's URL forms.
pub(crate) const URLS: &[&str] =
    &["redis+cluster://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]…]", "rediss+cluster://… (over TLS)"];

pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: ENGINE,
        token: "if a failover, a restart or FLUSHALL loses a slot's token counter or its last increments, the \
                clock of the node that issues the next token is behind by less than that event took, and by at \
                most 10 s; no former primary regains its slots behind an open connection (that is detected \
                within 10 s, and tokens issued in that time may be too small)",
        exclusion: "a restart or a failover that loses the last writes, if the holder cannot reach the new \
                    primary within restart_wait, its work needs over 2 s to stop, or either client is of \
                    version 0.1.7; a primary that is partitioned from the other nodes, for up to \
                    cluster-node-timeout; a node's clock that steps forward, or a replica's clock that is \
                    ahead; a slot migration to a primary whose clock is ahead, which ends locks early and \
                    ages run records by the offset; a failover during a slot migration; eviction that was \
                    accepted, hidden or enabled later; FLUSHALL or DEL of a held key by another client; an \
                    Active-Active or geo-replicated database, which grants each key once in each region",
        ..super::guarantees()
    }
}

/// The settings for connecting to a Redis Cluster. Create them with [`Cluster::options`].
///
/// # Examples
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// use std::sync::Arc;
/// use std::time::Duration;
/// use tenure::engine::redis::cluster::Cluster;
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// let background = Background::threads()?;
/// let cluster = Cluster::options("redis+cluster://node1.internal,node2.internal")?
///     .prefix("orders:")?
///     .request_limit(Duration::from_secs(1))
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(Arc::new(cluster), background);
/// # Ok(()) }
/// ```
#[doc(alias = "Config", alias = "Builder")]
#[derive(Clone)]
#[must_use]
pub struct Options {
    seeds: Vec<Address>,
    /// The settings that all nodes share. Only host and port differ.
    node: ServerOptions,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("seeds", &self.seeds.len()).field("node", &self.node).finish()
    }
}

impl Options {
    fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = ServerOptions::parse_url(text, &["redis+cluster", "rediss+cluster"])?;
        let nodes = ServerOptions::for_each_server(&url, settings)?;
        let seeds = nodes.iter().map(|node| Address { host: node.host.clone(), port: node.port }).collect();
        let node = ServerOptions { deployment: Deployment::Cluster, ..nodes[0].clone() };
        if node.database != 0 {
            return Err(
                invalid("a cluster has only database 0").advice("remove the database number from the URL")
            );
        }
        Ok(Options { seeds, node })
    }

    /// Calls `ask` for the user and password on each attempt to connect, so that they can be rotated. This replaces
    /// the credentials in the URL. [`Builder::credentials`](crate::Builder::credentials) takes an async provider.
    #[doc(alias = "password", alias = "auth")]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.node = self.node.credentials(ask);
        self
    }

    /// Opens each socket with `dial`, which receives a host and port from the URL or from the cluster.
    ///
    /// Use it if the cluster reports addresses that this client cannot reach directly. The single server's
    /// [`dialer`](ServerOptions::dialer) states the requirements.
    #[doc(alias = "connector", alias = "proxy", alias = "tunnel")]
    pub fn dialer<F>(mut self, dial: impl Fn(String, u16) -> F + Send + Sync + 'static) -> Options
    where
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        self.node = self.node.dialer(dial);
        self
    }

    /// Sets the prefix of every key and channel name on the servers. It is empty by default.
    ///
    /// # Errors
    /// `Invalid` if the prefix contains control characters, is longer than 256 bytes, or has an opening brace without
    /// a complete hash tag.
    #[doc(alias = "namespace")]
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        self.node = self.node.prefix(prefix)?;
        Ok(self)
    }

    /// Sets the timeout for each request, including its redirections, and for each login step. The default is 2 s.
    #[doc(alias = "timeout", alias = "request_timeout")]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.node = self.node.request_limit(timeout);
        self
    }

    /// Connects to one of the nodes, discovers the others, and checks the user's permissions.
    ///
    /// # Errors
    /// - `Invalid` if the server is not a cluster node.
    /// - `Denied` if the password is wrong or a permission is missing. The error names the permission.
    /// - `Unsupported` if the servers are older than Redis 7.0.
    /// - `Unavailable` if no node can be reached.
    pub async fn connect(self, background: &Background) -> Result<Cluster> {
        let nodes = Nodes::new(self.seeds, self.node, background);
        let task_nodes = nodes.clone();
        // Timers and sockets must belong to the client's runtime, and not to the caller's.
        let connecting = background.requests().spawn(async move {
            task_nodes.install_map(task_nodes.fetch_map().await?);
            task_nodes.probe().await
        });
        let connecting = async { connecting.await.unwrap_or_else(|_| Err(closed())) };
        let connected = connect_within(nodes.options.timeout * MAX_TIMEOUTS, background, connecting).await;
        connected.map_err(|error| error.called("connect").within(ENGINE))?;
        Ok(Cluster { nodes })
    }
}

/// The engine for Redis Cluster. See [`Options`] for an example.
pub struct Cluster {
    nodes: Arc<Nodes>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("prefix", &self.nodes.options.prefix).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Parses a URL into [`Options`], which can be adjusted before connecting. [`connect`](crate::connect()) documents
    /// the syntax.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(|error| error.operation("connect").engine(ENGINE))
    }

    /// Renews the entries at the `pending` indices, each on its node, and stores the results in `answers`.
    ///
    /// An unresponsive node must not cause the leases on other nodes to be lost. With several nodes, the wait is
    /// therefore limited to a third of the shortest TTL.
    async fn renew_round(&self, entries: &[LockEntry], pending: &[usize], answers: &mut [Renewed]) {
        let mut groups: Vec<(Arc<Node>, Vec<usize>)> = Vec::new();
        for &index in pending {
            let node = self.nodes.slot(&entries[index].key).and_then(|slot| self.nodes.of_slot(slot));
            match node {
                Err(error) => answers[index] = Renewed::Unknown(error),
                Ok(node) => match groups.iter_mut().find(|(other, _)| other.address == node.address) {
                    Some((_, group)) => group.push(index),
                    None => groups.push((node, vec![index])),
                },
            }
        }
        let shortest = pending.iter().map(|index| entries[*index].term).min().unwrap_or_default();
        let is_single_node = groups.len() == 1;
        let background = &self.nodes.background;
        let deadline =
            background.now() + if is_single_node { self.nodes.options.timeout } else { shortest / 3 };
        let interest = &if is_single_node { Interest::current() } else { Interest::default() };
        let renewing = groups.into_iter().map(|(node, group)| async move {
            let node_entries: Vec<LockEntry> = group.iter().map(|index| entries[*index].clone()).collect();
            let renewed = tokio::select! {
                biased;
                renewed = node.renew(&node_entries) => renewed,
                () = interest.outlast(background.sleep_until(deadline)) => {
                    node_entries.iter().map(|_| Renewed::Unknown(no_reply(&node.address))).collect()
                }
            };
            (group, renewed)
        });
        for (group, renewed) in join_all(renewing).await {
            for (index, renewed) in group.into_iter().zip(renewed) {
                answers[index] = renewed;
            }
        }
    }

    /// Records the `MOVED` replies of a round, and returns the indices of the entries that were redirected.
    fn follow_redirections(
        &self,
        entries: &[LockEntry],
        pending: &[usize],
        answers: &[Renewed],
    ) -> Vec<usize> {
        let mut moved = Vec::new();
        let mut any_failed = false;
        for &index in pending {
            let Renewed::Unknown(error) = &answers[index] else { continue };
            any_failed = true;
            if let Some(RetryHint::Moved { host, port }) = RetryHint::cause_of(error)
                && let Ok(slot) = self.nodes.slot(&entries[index].key)
            {
                self.nodes.record_moved(slot, host, *port);
                moved.push(index);
            }
        }
        if any_failed {
            self.nodes.refresh_map_in_background();
        }
        moved
    }

    async fn renew_entries(&self, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        if Interest::current().kind() == Some(AttemptKind::Second) {
            // The node that has not replied may have been replaced.
            self.nodes.refresh_map_in_background();
        }
        let missing = Error::new(ErrorKind::Internal, "no result was recorded for the renewal");
        let mut answers: Vec<Renewed> = entries.iter().map(|_| Renewed::Unknown(missing.clone())).collect();
        let mut pending: Vec<usize> = (0..entries.len()).collect();
        for _ in 0..MAX_RENEWAL_ROUNDS {
            if pending.is_empty() {
                break;
            }
            self.renew_round(entries, &pending, &mut answers).await;
            pending = self.follow_redirections(entries, &pending, &answers);
        }
        migration::renew_rejected(&self.nodes, entries, &mut answers).await;
        for answer in &mut answers {
            if let Renewed::Unknown(error) = answer
                && let Some(RetryHint::Moved { .. } | RetryHint::Ask { .. }) = RetryHint::cause_of(error)
            {
                *error = redirect_as_outage("the slot is moving to another node", error);
            }
        }
        Ok(answers)
    }
}

fn no_reply(address: &Address) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{address} is not responding")).maybe()
}

impl Cluster {
    /// Returns one page of a scan of all nodes.
    async fn scan<T, F>(
        &self,
        after: Option<Cursor>,
        scan_node: impl FnOnce(Arc<Node>, Option<Cursor>) -> F,
    ) -> Result<(Vec<T>, Option<Cursor>)>
    where
        F: Future<Output = Result<(Vec<T>, Option<Cursor>)>>,
    {
        let addresses = self.nodes.addresses();
        // The nodes are scanned in sorted order. A cursor has the form `<address>/<that node's cursor>`.
        let (index, cursor) = match &after {
            None => (0, "0"),
            Some(Cursor(text)) => {
                let (address, cursor) = text.rsplit_once('/').ok_or_else(invalid_cursor)?;
                let (host, port) = address.rsplit_once(':').ok_or_else(invalid_cursor)?;
                let address =
                    Address { host: host.to_owned(), port: port.parse().map_err(|_| invalid_cursor())? };
                // If the node has left the cluster, the scan continues with the next one.
                match addresses.binary_search(&address) {
                    Ok(index) => (index, cursor),
                    Err(next) => (next, "0"),
                }
            }
        };
        let Some(address) = addresses.get(index) else { return Ok((Vec::new(), None)) };
        let (found, next) = scan_node(self.nodes.at(address), Some(Cursor(cursor.to_owned()))).await?;
        let next = match next {
            Some(Cursor(cursor)) => Some(Cursor(format!("{address}/{cursor}"))),
            None => addresses.get(index + 1).map(|next| Cursor(format!("{next}/0"))),
        };
        Ok((found, next))
    }

    async fn delete_expired_record(&self, key: &Key) -> Result<u64> {
        self.nodes
            .request(self.nodes.slot(key)?, Repeat::Always, |node| async move {
                node.redis.delete_expired_record(key).await
            })
            .await
    }
}

#[async_trait]
impl Engine for Cluster {
    fn guarantees(&self) -> Guarantees {
        Guarantees { longest_term: self.nodes.options.max_ttl, ..guarantees() }
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let acquire = |node: Arc<Node>| async move {
            node.open_renewal_socket()?;
            node.redis.acquire(request).await
        };
        let answer =
            self.nodes.request(self.nodes.slot(&request.key)?, Repeat::OnlyIfNotExecuted, acquire).await?;
        self.nodes.has_acquired.store(true, Ordering::Relaxed);
        Ok(answer)
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.nodes
            .request(self.nodes.slot(&entry.key)?, Repeat::OnlyIfNotExecuted, |node| async move {
                node.redis.update_lock(entry, value).await
            })
            .await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, self.renew_entries(&request.entries)).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        let node = self.nodes.slot(&entry.key).and_then(|slot| self.nodes.of_slot(slot));
        node.map_or(0, |node| renewal::group_of(&node.address))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.nodes.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.nodes
            .request(self.nodes.slot(&entry.key)?, Repeat::OnlyIfNotExecuted, |node| async move {
                node.redis.write_record(entry, record).await
            })
            .await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.nodes
            .request(
                self.nodes.slot(key)?,
                Repeat::Always,
                |node| async move { node.redis.inspect(key).await },
            )
            .await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.nodes
            .request(self.nodes.slot(key)?, Repeat::Always, |node| async move {
                node.redis.inspect_holders(key).await
            })
            .await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let scan = self.scan(after, |node, cursor| async move {
            node.redis.list(starts_with, cursor).await.map(|page| (page.keys, page.next))
        });
        scan.await.map(|(keys, next)| Page { keys, next })
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let scan = self.scan(after, |node, cursor| async move {
            node.redis.record_page(starts_with, cursor, self).await.map(|page| (page.records, page.next))
        });
        scan.await.map(|(records, next)| RecordPage { records, next })
    }

    async fn prune(&self, _idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        let (keys, next) = self
            .scan(after, |node, cursor| async move {
                node.redis.keys_with_records(cursor).await.map(|page| (page.keys, page.next))
            })
            .await?;
        let deletions = keys.iter().map(|key| self.delete_expired_record(key)).collect();
        super::records::collect_deletions(deletions, next).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.nodes
            .request(self.nodes.slot(&request.name)?, Repeat::OnlyIfNotExecuted, |node| async move {
                node.redis.take_rate(request).await
            })
            .await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.nodes
            .request(self.nodes.slot(key)?, Repeat::Always, |node| async move { node.redis.time(key).await })
            .await
    }

    fn records_complete_since(&self, key: &Key) -> Option<Duration> {
        let node = self.nodes.of_slot(self.nodes.slot(key).ok()?).ok()?;
        node.redis.records_complete_since(key)
    }

    fn subscribe(&self, listener: EventListener) {
        self.nodes.events.register(listener);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read() {
        let options = Options::from_url(
            "redis+cluster://u:p%2Cw@a,b:7000,[::1]:7001?prefix=app:&max_ttl=1h&min_replicas=1",
        )
        .unwrap();
        let seeds: Vec<String> = options.seeds.iter().map(Address::to_string).collect();
        assert_eq!(seeds, ["a:6379", "b:7000", "::1:7001"]);
        assert_eq!((options.node.prefix.as_str(), options.node.min_replicas), ("app:", 1));
        assert_eq!(options.node.max_ttl, Duration::from_secs(3600));
        assert_eq!(options.node.credentials.get_now().unwrap().password, "p,w");
        assert!(!format!("{options:?}").contains("p,w"));
        assert!(Options::from_url("rediss+cluster://a").unwrap().node.tls.is_some());
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("redis://:secret@a,b", "redis+cluster"),
            ("redis+cluster://:secret@a,,b", "host"),
            ("redis+cluster://:secret@a/1", "only database 0"),
            ("redis+cluster://:secret@a?db=1", "only database 0"),
            ("redis+cluster://:secret@a?ca=/x", "rediss"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            let message = format!("{error} {error:?}");
            assert!(message.contains(part) && !message.contains("secret"), "{message}");
        }
    }
}
