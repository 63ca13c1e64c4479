//! The engine for a single Redis or Valkey primary, which may be found through Sentinel.
//!
//! A lock is one string key under its plain name, set with `SET … NX PX`. Tenure and other programs that follow this
//! convention therefore exclude each other. Waiters are queued in auxiliary keys. A release hands the lock to the
//! first waiter and wakes it with one pub/sub message.
//!
//! Most programs pass a URL to [`connect`](crate::connect). Use [`Options`] for settings that a URL cannot express.
//! The [`cluster`] and [`redlock`] modules provide the engines for Redis Cluster and for a quorum of independent
//! servers. The manual's page `docs/engines/redis.md` describes requirements, guarantees and failure modes.

// A client has two connections. One carries acquire requests, releases and wakeups, so that they arrive in the
// server's order. The other carries renewals, so that a stalled acquire request cannot delay them. With
// `min_replicas`, a third runs WAIT. A spare for renewals is open only while one of them is overdue.
//
// `lock` encodes requests and parses replies, `connection` sends them, and `handshake` prepares each new socket. After
// a restart or a failover, `watch` notifies the holders while `restart` delays new grants.

pub mod cluster;
mod connection;
mod eviction;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod handshake;
mod identity;
mod lock;
mod merge;
mod options;
mod rate;
mod records;
pub mod redlock;
mod renew;
mod replicas;
mod resp;
mod restart;
mod sentinel;
mod server_error;
mod watch;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Once};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;

use self::connection::{Connection, ConnectionGroup, Request, Subscriber};
use self::lock::counter::Counter;
use self::lock::names::{self, Names};
use self::lock::replies::{
    self, Blocker, FOREIGN_POLL, FastPath, Reply, parse_fast_path, parse_reply, parse_view,
};
use self::lock::requests::{self, AcquireKind, Entry};
use self::lock::value;
use self::options::Deployment;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Options};
use self::replicas::Acks;
use self::resp::Value;
use self::server_error::{is_out_of_memory, server_error, unexpected};
use self::watch::{RefreshMap, Watch};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::{Key, Owner};
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Busy, Cursor, Engine, EventListener, Grant, LockEntry, Mode, Page, PrunePage,
    RateReply, RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, StoreEvent, View, Wake,
    update,
};
pub use crate::engine_common::credentials::Credentials;
use crate::engine_common::events::EventSender;
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::mailboxes::{self, Mailboxes};
use crate::engine_common::rate_queue::RateQueue;
use crate::engine_common::renewal_connections::RenewalConnections;
use crate::engine_common::requests::Waiters;
use crate::engine_common::{admission, renewal};

const ENGINE: &str = "redis";
/// The maximum number of clients that wait for one key. The scripts use the same limit.
const MAX_WAITERS: usize = 4096;
/// How often the acquire script is run before a token that stays too small becomes an error.
const MAX_TOKEN_ATTEMPTS: usize = 3;

/// The engine for a single Redis primary. See [`Options`] for an example.
#[doc(alias = "Valkey", alias = "Sentinel")]
pub struct Redis {
    options: Options,
    /// The id in the names of this client's notification channels.
    client: Owner,
    /// The name of the token counter. It is unused on a cluster, where each slot has its own counter.
    counter: Vec<u8>,
    /// `<pid>@<host>`, which is stored in the value of each lock.
    process: String,
    /// Carries acquire requests, releases and wakeups.
    commands: Connection,
    renewals: Arc<RenewalConnections<Connection>>,
    /// Starts the [`Watch`] when the server first has a lock of this client.
    watch: Once,
    refresh_map: Option<RefreshMap>,
    group: Arc<ConnectionGroup>,
    mailboxes: Arc<Mailboxes>,
    /// Set if replicas must acknowledge grants.
    acks: Option<Acks>,
    rate_limits: RateQueue<Value>,
    background: Background,
}

/// What all nodes of a cluster share.
#[derive(Clone)]
struct ClusterLink {
    mailboxes: Arc<Mailboxes>,
    refresh_map: RefreshMap,
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis").field("prefix", &self.options.prefix).finish_non_exhaustive()
    }
}

impl Options {
    /// Connects to the server, and checks its version and the user's permissions.
    ///
    /// # Errors
    /// - `Denied` if the password is wrong or a permission is missing. The error names the permission.
    /// - `Unsupported` if the server is older than Redis 6.0, or is Garnet.
    /// - `Unavailable` if the server cannot be reached, or is a replica.
    pub async fn connect(self, background: &Background) -> Result<Redis> {
        let redis = Redis::new(self, background.owner(), None, EventSender::default(), background);
        let logins = async {
            // The first connection checks the permissions, so its error takes precedence.
            join_all(redis.connections().map(Connection::connect))
                .await
                .into_iter()
                .try_for_each(|login| login.map(drop))
        };
        let connected = connect_within(redis.options.timeout * MAX_TIMEOUTS, background, logins).await;
        connected.map_err(|error| redis.options.redactor.error(error).operation("connect").engine(ENGINE))?;
        if let Some(sentinels) = &redis.options.sentinels {
            let following = sentinels.clone().follow(redis.options.clone(), Arc::downgrade(&redis.group));
            background.renewals().spawn(following);
        }
        Ok(redis)
    }
}

/// Returns the callback that releases a lock that was handed to a waiter that has left. The release uses the
/// connection that delivered the handoff.
fn release_unwanted(commands: &Connection, prefix: &str, counter: &[u8]) -> mailboxes::ReleaseUnwanted {
    let commands = Arc::clone(commands);
    let prefix = prefix.to_owned();
    let counter = counter.to_vec();
    Box::new(move |(key, owner)| {
        let Ok(names) = Names::new(&prefix, &key) else { return };
        let request = requests::release(names, owner, &Counter::of_server(&counter), Entry::Unknown);
        // If the release cannot be sent, the lock expires after the short TTL of a handoff.
        if let Err(error) = commands.send(request) {
            tracing::debug!(%error, "could not release a lock that was handed to a departed waiter");
        }
    })
}

impl Redis {
    /// Parses a URL into [`Options`], which can be adjusted before connecting. [`connect`](crate::connect()) documents
    /// the syntax.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(|error| error.operation("connect").engine(ENGINE))
    }

    /// Creates an engine whose connections are not started yet.
    fn new(
        options: Options,
        client: Owner,
        cluster: Option<ClusterLink>,
        events: EventSender,
        background: &Background,
    ) -> Redis {
        let prefix = &options.prefix;
        let group = Arc::new(ConnectionGroup::new(events, background));
        let mut commands = Connection::new(options.clone(), &group, background.requests());
        let counter = names::counter(prefix);
        let channel = cluster.is_none().then(|| names::channel(prefix, client));
        let own = || Arc::new(Mailboxes::new(prefix, release_unwanted(&commands, prefix, &counter)));
        let mailboxes = cluster.as_ref().map_or_else(own, |cluster| cluster.mailboxes.clone());
        commands.subscriber = Some(Subscriber { channel, mailboxes: mailboxes.clone() });
        Redis {
            client,
            counter,
            process: crate::base::process::plain_label(),
            commands,
            renewals: Arc::new(Connection::for_renewals(&options, &group, background)),
            watch: Once::new(),
            refresh_map: cluster.map(|cluster| cluster.refresh_map),
            mailboxes,
            // Renewals also wait for acknowledgments, and the application may block the runtime of the requests.
            acks: (options.min_replicas > 0).then(|| Acks::new(&options, &group, background.renewals())),
            rate_limits: RateQueue::pipelined(background),
            group,
            options,
            background: background.clone(),
        }
    }

    fn connections(&self) -> impl Iterator<Item = &Connection> {
        [&self.commands, &self.renewals.main]
            .into_iter()
            .chain(self.acks.as_ref().map(|acks| &acks.connection))
    }

    fn start_watch(&self) {
        self.watch.call_once(|| {
            let watch = Watch {
                connections: Arc::downgrade(&self.renewals),
                events: self.group.events.clone(),
                refresh_map: self.refresh_map.clone(),
                background: self.background.clone(),
            };
            self.background.renewals().spawn(watch.run());
        });
    }

    /// Fails while the server has only just begun to serve.
    fn check_restart_wait(&self) -> Result<()> {
        self.group.restart_wait.check(&self.options)
    }

    /// Whether the server is a cluster node, which has a counter and a channel for each slot.
    fn is_cluster_node(&self) -> bool {
        matches!(self.options.deployment, Deployment::Cluster)
    }

    fn names<'a>(&'a self, key: &'a Key) -> Result<Names<'a>> {
        Names::new(&self.options.prefix, key)
    }

    /// Returns the token counter that a request on this connection uses for a key.
    fn counter(&self, names: &Names<'_>, connection: &Connection) -> Counter<'_> {
        if !self.is_cluster_node() {
            return Counter::of_server(&self.counter);
        }
        let repl_id = connection.lock().repl_id;
        Counter::of_slot(&self.options.prefix, names.slot(), repl_id)
    }

    /// Returns this client's channel for a slot, once the client is subscribed to it.
    ///
    /// A single server has one channel, to which the handshake subscribes. On a cluster, each slot's channel is
    /// subscribed to on first use.
    async fn ensure_subscribed(&self, slot: u16) -> Result<Cow<'_, [u8]>> {
        if let Some(Subscriber { channel: Some(channel), .. }) = &self.commands.subscriber {
            return Ok(Cow::Borrowed(channel));
        }
        let channel = names::slot_channel(&self.options.prefix, slot, self.client);
        let is_subscribed = self.commands.lock().subscribed.contains(&channel);
        if !is_subscribed {
            let reply = self.commands.request(Request::command(&[b"SSUBSCRIBE", &channel])).await?;
            let Value::Push(_) = reply else { return Err(reply.error()) };
        }
        Ok(Cow::Owned(channel))
    }

    /// Acquires a key on the server, without waiting for replicas. An exclusive request tries the fast path first.
    async fn acquire_on_server(&self, request: &AcquireRequest) -> Result<Answer> {
        let names = self.names(&request.key)?;
        if request.mode != Mode::Exclusive {
            return Box::pin(self.acquire_by_script(request, names, AcquireKind::Ordinary)).await;
        }
        let encode = |value: &[&[u8]]| {
            requests::acquire_free(names, request, value, &self.counter(&names, &self.commands))
        };
        let encoded =
            value::encode_parts(request.owner, &self.process, value::unix_ms(), &request.value, encode);
        let replies = self.commands.request(encoded).await?;
        let replies = replies.list()?;
        // A server that is out of memory rejects SET even if the owner was handed the lock and only needs its token.
        // The script can still serve that owner.
        if !request.join && replies.first().is_some_and(is_out_of_memory) {
            return Box::pin(self.acquire_by_script(request, names, AcquireKind::Ordinary)).await;
        }
        let kind = match parse_fast_path(replies, request.owner)? {
            FastPath::Acquired { raw } if raw > self.commands.minimum() => {
                // An unread handoff message for this owner is now stale, and must not cause this lock to be released.
                self.mailboxes.accept(request.owner);
                return Ok(Answer::Granted(Grant::new(raw, request.ttl)));
            }
            FastPath::Acquired { .. } => {
                // The counter was lost, so an empty server may have replaced this one behind a proxy.
                self.commands.lock().request_identity_check();
                AcquireKind::AfterCreation
            }
            FastPath::Unconfirmed => AcquireKind::AfterCreation,
            FastPath::Occupied => AcquireKind::Ordinary,
        };
        self.group.events.send(StoreEvent::StepAnswered(request.owner));
        // Boxing keeps the future small on the fast path.
        Box::pin(self.acquire_by_script(request, names, kind)).await
    }

    /// Runs the acquire script, for shared and permit modes, for a holder, and whenever the fast path was not enough.
    async fn acquire_by_script(
        &self,
        request: &AcquireRequest,
        names: Names<'_>,
        kind: AcquireKind,
    ) -> Result<Answer> {
        let value = value::encode(request.owner, &self.process, value::unix_ms(), &request.value);
        // The mailbox and the subscription must exist before the request, so that no wakeup is missed.
        let mailbox = request.join.then(|| self.mailboxes.register(&request.key, request.owner));
        // Once a step has granted the lock, no later failure is without effect.
        let mut has_lock = kind == AcquireKind::AfterCreation;
        let failure = |error: Error, has_lock| if has_lock { error.maybe() } else { error };
        let channel = if request.join {
            let subscribing = self.group.events.step(request.owner, self.ensure_subscribed(names.slot()));
            subscribing.await.map_err(|error| failure(error.surely(), has_lock))?
        } else {
            Cow::default()
        };
        for attempt in 0..MAX_TOKEN_ATTEMPTS {
            let minimum = self.commands.minimum();
            let kind =
                if attempt > 0 && kind == AcquireKind::AfterCreation { AcquireKind::Ordinary } else { kind };
            let counter = self.counter(&names, &self.commands);
            let encoded = requests::acquire(names, request, &value, &counter, &channel, minimum, kind);
            let reply = self.commands.request(encoded).await.and_then(|reply| parse_reply(&reply));
            match reply.map_err(|error| failure(error, has_lock))? {
                // The counter was lost between two requests. The next attempt gets a new token while the lock is held.
                Reply::Granted(grant) if grant.raw <= self.commands.minimum() => has_lock = true,
                Reply::Granted(grant) => {
                    self.mailboxes.accept(request.owner);
                    return Ok(Answer::Granted(grant));
                }
                Reply::Busy(blocker) => {
                    let wake = mailbox.map_or_else(Wake::never, mailboxes::Registration::into_wake);
                    return Ok(Answer::Busy(self.busy(blocker, request.ttl, wake)));
                }
                Reply::ModeConflict(mode) => {
                    admission::check(request.mode, Some(mode)).map_err(|error| failure(error, has_lock))?;
                }
                Reply::Lost if kind == AcquireKind::HolderOnly => return Err(not_held()),
                Reply::Kept(_) | Reply::Lost => return Err(unexpected(&[])),
            }
        }
        let what =
            "the server issues fencing tokens that are too small: its counter and its clock are behind";
        Err(Error::new(ErrorKind::Internal, what).maybe().advice("check the server's clock"))
    }

    fn busy(&self, blocker: Blocker, ttl: Duration, wake: Wake) -> Busy {
        let ask_within = blocker.ask_within(ttl, || self.background.jitter(FOREIGN_POLL));
        Busy { ahead: blocker.ahead, wake, ask_within, holder: blocker.holder }
    }

    async fn view(&self, key: &Key, waiters: Waiters) -> Result<View> {
        let names = self.names(key)?;
        let reply = self.commands.request(requests::inspect(names, waiters)).await?;
        parse_view(&reply, names, crate::engine_common::polling::poll_again(&self.background))
    }

    async fn renew_entries(&self, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        // On a cluster, a lock can move to a node from which this client has acquired nothing.
        self.start_watch();
        self.renewals.send(|connection| self.renew_on(connection, entries)).await
    }
}

/// Parses the reply of a script that returns 0 if the owner did not have the key.
fn was_held(reply: &Value) -> Result<bool> {
    Ok(reply.count().ok_or_else(|| reply.error())? > 0)
}

/// The engine's URL forms.
pub(crate) const URLS: &[&str] = &[
    "redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]",
    "rediss://… (over TLS)",
    "redis+unix://[USER:PASSWORD@]/PATH",
    "redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]…[/DATABASE]?master=NAME",
    "rediss+sentinel://… (over TLS)",
];

/// The engine's guarantees. `max_ttl` may lower the maximum TTL.
pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: ENGINE,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes: Wakes::Push,
        run_records: true,
        rate_limits: true,
        ends: Ends::Ttl,
        token: "the server's clock does not step back across a loss of the token counter; the clock of a \
                promoted, restored or replaced server is at most 10 s behind its predecessor's; the counter is \
                not lowered in a running server (restart the server after restoring keys into it); no failover \
                happens behind an open connection (it is detected within 10 s, and tokens issued in that time \
                may be too small)",
        exclusion: "a restart or a failover that loses the last writes, if the holder cannot reach the new \
                    primary within restart_wait, its work needs over 2 s to stop, or either client is of \
                    version 0.1.7; a failover behind an open connection, for up to 5 s; a server clock that \
                    steps forward, or a replica's clock that is ahead; a primary that is partitioned from the \
                    Sentinels and still accepts writes; the demotion of a primary that has \
                    replica-read-only off, for up to 5 s; eviction that was accepted, hidden or enabled \
                    later; FLUSHALL or DEL of a held key by another client; an Active-Active or \
                    geo-replicated database, which grants each key once in each region; an eventually \
                    consistent database, which can grant a key on each side of a partition",
        shortest_term: options::MIN_TTL,
        longest_term: options::MAX_TTL,
        longest_queue: MAX_WAITERS,
    }
}

#[async_trait]
impl Engine for Redis {
    fn guarantees(&self) -> Guarantees {
        Guarantees { longest_term: self.options.max_ttl, ..guarantees() }
    }

    /// With `min_replicas`, a grant counts only after the replicas have acknowledged it.
    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees())?;
        self.commands.require_no_eviction().await?;
        self.check_restart_wait()?;
        self.start_watch();
        let server_changes = self.group.server_changes();
        let answer = self.acquire_on_server(request).await?;
        // The request may have waited for a socket, and reached a new server.
        let grant = match answer {
            Answer::Granted(grant) => grant,
            // A waiter keeps its position, because a handoff is checked too.
            Answer::Busy(Busy { ahead: Some(_), .. }) => return Ok(answer),
            Answer::Busy(_) => return self.check_restart_wait().map(|()| answer),
        };
        self.check_restart_wait().map_err(Error::maybe)?;
        if self.acks.is_some() {
            // Boxing keeps the future small for clients that need no acknowledgment.
            Box::pin(self.confirm_grant(request, grant, server_changes)).await?;
        }
        Ok(answer)
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.mailboxes.check_not_finished(entry)?;
        let server_changes = self.group.server_changes();
        let request = update::as_request(self, entry, value)?;
        let answer =
            self.acquire_by_script(&request, self.names(&entry.key)?, AcquireKind::HolderOnly).await?;
        let grant = update::grant_of(answer)?;
        // An owner without a token is a waiter, which is about to become a holder.
        if entry.raw.is_none() {
            self.check_restart_wait().map_err(Error::maybe)?;
        }
        self.await_replicas(server_changes, &entry.key).await.map_err(Error::maybe)?;
        Ok(grant)
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, self.renew_entries(&request.entries)).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let names = self.names(&entry.key)?;
        let counter = self.counter(&names, &self.commands);
        let request = requests::release(names, entry.owner, &counter, Entry::of(entry));
        let answered = self.commands.request(request);
        // The mailbox is removed only after the release is enqueued. A handoff without a mailbox is released
        // automatically, and if that release came first, this one would report the lock as lost.
        self.mailboxes.finish(entry.owner);
        Ok(if was_held(&answered.await?)? { Released::Released } else { Released::WasLost })
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let names = self.names(&entry.key)?;
        let server_changes = self.group.server_changes();
        if !was_held(&self.commands.request(requests::write_record(names, entry.owner, &record.0)).await?)? {
            return Err(not_held());
        }
        self.await_replicas(server_changes, &entry.key).await.map_err(Error::maybe)
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Listed).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Omitted).await
    }

    /// Scans one page of names, and returns those that are Tenure locks.
    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let after = after.as_ref().map(|cursor| &*cursor.0);
        let reply = self.commands.request(requests::scan(after, &self.options.prefix, starts_with)?).await?;
        let (names, next) = replies::parse_scan(&reply)?;
        let mut keys = Vec::new();
        if !names.is_empty() {
            let prefixes = self.commands.request(requests::value_prefixes(&names)).await?;
            let prefixes = prefixes.list()?;
            // A key that this user may not read is skipped, but a command that the user may not run is an error.
            let is_command_denied = |reply: &&Value| match reply {
                Value::Error(text) => text.starts_with("NOPERM") && text.contains("command"),
                _ => false,
            };
            if let Some(Value::Error(text)) = prefixes.iter().find(is_command_denied) {
                return Err(server_error(text));
            }
            let locks =
                names.iter().zip(prefixes).filter(|(_, prefix)| prefix.text().is_some_and(value::is_ours));
            keys.extend(locks.filter_map(|(name, _)| names::key_of(name, &self.options.prefix)));
        }
        keys.sort();
        keys.dedup();
        Ok(Page { keys, next })
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.record_page(starts_with, after, self).await
    }

    async fn prune(&self, _idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        let Page { keys, next } = self.keys_with_records(after).await?;
        let deletions = keys.iter().map(|key| self.delete_expired_record(key)).collect();
        records::collect_deletions(deletions, next).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.take_rate(request).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        self.commands.request(Request::command(&[b"TIME"])).await?.time()
    }

    fn records_complete_since(&self, _key: &Key) -> Option<Duration> {
        self.group.restart_wait.records_complete_since()
    }

    fn subscribe(&self, listener: EventListener) {
        self.group.events.register(listener);
    }
}
