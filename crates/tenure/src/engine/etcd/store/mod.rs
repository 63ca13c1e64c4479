//! Locking on etcd.
//!
//! [`Store`] implements [`Database`], so the shared batching layer decides which requests travel together. Its methods
//! are grouped by subject:
//!
//! | module | subject |
//! | --- | --- |
//! | [`batch`] | turns a batch of requests into one transaction |
//! | [`uncontended`] | a cheaper transaction for a batch that meets no other client |
//! | [`acquire`] | creates entries and finds their position |
//! | [`wait`] | watches a waiter's predecessors until it is admitted |
//! | [`notify`] | the successor notification protocol, which makes most of that watching unnecessary |
//! | [`renew`] | keeps leases alive, and moves entries between them |
//! | [`release`] | deletes entries |
//! | [`expiry`] | deletes entries that were not renewed |
//! | [`records`] | writes, reads and prunes run records |
//! | [`inspect`] | reads locks for operators |
//!
//! # Invariants
//!
//! - **The queue decides.** An entry holds the lock when it is compatible with all older entries. Older entries can
//!   only disappear, so an admitted entry stays admitted. Its create revision is its raw fencing token.
//! - **Record before sending.** An entry is recorded before the request that creates it is sent, so it can be deleted
//!   even if the response is lost.
//! - **Late writes cannot hit a newer entry.** Names are reused, so a write to an existing entry compares its create
//!   revision. That revision may be unknown, so an unanswered deletion or update also retires the entry's leases. The
//!   name contains a lease id, and is therefore never used again.
//! - **No orphans on a live lease.** If a request with an unknown outcome may still create an entry, its lease is
//!   retired, so that the entry expires with it.
//! - **Late moves are harmless.** An entry never returns to a lease from which a move is unanswered.
//! - **Validity is a lower bound.** The reported validity ends when any lease that the entry may be on can expire, or
//!   when the client itself would delete the entry.
//!
//! # Threads and locks
//!
//! Batches, wait tasks, listeners and the expiry task run on the request runtime and use the `requests` connection.
//! Renewals run in the renewer's task and use the `renewals` connection. The locks of `entries`, `leases`, `listeners`
//! and `events` are never nested and never held across an `await`. Long-lived tasks hold only a weak reference to
//! the store while they sleep, so they do not keep the client alive.
//!
//! # Cancellation
//!
//! The batching layer runs each batch in its own task, so a caller cannot cancel an acquire or release halfway. A
//! renewal can be dropped at any `await`. Its requests still complete, and any move that it began stays recorded as
//! unanswered. Inspection only reads.

mod acquire;
mod batch;
mod expiry;
mod inspect;
mod notify;
mod records;
mod release;
mod renew;
mod uncontended;
mod wait;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Semaphore;

use self::notify::Listeners;
use self::renew::Moves;
use self::uncontended::Streak;
use super::client::proto::{Op, OpResult, RangeRequest};
use super::client::{Connection, Failure};
use super::clock::Clock;
use super::entries::OwnEntries;
use super::leases::{Lease, Leases};
use super::queue::Queue;
use super::watches::Watches;
use super::{Options, names, version_check};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::contract::{
    AcquireRequest, Cursor, EventListener, LockEntry, Page, PrunePage, Record, RecordPage,
};
use crate::engine_common::batch::{Capacity, Database, RenewReply, Reply, Request, Snapshot};
use crate::engine_common::events::EventSender;
use crate::engine_common::mailboxes::Mailboxes;
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::renewal_connections::RenewalConnections;

const LOG_TARGET: &str = "tenure::engine::etcd";
/// No server grants a shorter lease, because TTLs are whole seconds.
const MIN_LEASE_TTL: Duration = Duration::from_secs(1);
/// The number of entries that a limited read of a queue returns. It covers the holder and the next few waiters.
const QUEUE_READ_LIMIT: i64 = 12;
const MAX_BATCHES_IN_FLIGHT: usize = 4;
const MAX_QUERIES_IN_FLIGHT: usize = 64;
/// By default the server accepts 128 operations in a transaction, and nested operations count toward that limit.
const MAX_BATCH_REQUESTS: usize = 120;

pub(super) struct Store {
    background: Background,
    prefix: String,
    /// The suffix of this client's entry names: `<pid>@<host>`.
    identity: String,
    guarantees: Guarantees,
    requests: Arc<Connection>,
    /// Renewals have dedicated connections, so that slow acquire requests cannot delay them.
    renewals: RenewalConnections<Arc<Connection>>,
    clock: Arc<Clock>,
    /// Whether the cluster's version is safe. It is `None` if the URL accepts every version.
    version_check: Option<RenewalCheck>,
    leases: Leases,
    entries: OwnEntries,
    watches: Watches,
    /// Limits the concurrent reads of the wait tasks.
    wait_reads: Arc<Semaphore>,
    listeners: Listeners,
    uncontended: Streak,
    mailboxes: OnceLock<Arc<Mailboxes>>,
    events: EventSender,
    weak_self: Weak<Store>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Store {
    pub(super) async fn connect(options: Options, background: &Background) -> Result<Arc<Store>> {
        let prefix = options.prefix.clone();
        let max_ttl = options.max_ttl;
        let clock = Clock::new(options.clone(), background);
        let renewals = Connection::for_renewals(&options, background);
        let requests = Connection::for_requests(&options, background);
        requests.connect().await?;
        requests.check_login().await?;
        let prepare = async {
            // Connect before the first renewal, because connecting to a distant server can outlast a short TTL.
            renewals.main.connect().await?;
            probe_min_ttl(&requests).await
        };
        let version_check = (!options.accepts_lease_revocation).then(RenewalCheck::default);
        let check = async {
            // A failure is reported by the first acquire, because inspection works on every version.
            let _ = require_safe_version(version_check.as_ref(), &requests, &clock).await;
            Ok(())
        };
        let (min_ttl, ()) = tokio::try_join!(biased; prepare, check)?;
        if max_ttl < min_ttl {
            let what = format!("max_ttl in the URL must be at least {min_ttl:?}, the server's minimum TTL");
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        let store = Arc::new_cyclic(|weak_self| Store {
            background: background.clone(),
            prefix,
            identity: names::identity(),
            guarantees: Guarantees { shortest_term: min_ttl, longest_term: max_ttl, ..super::guarantees() },
            watches: Watches::new(&requests, background.requests()),
            requests,
            renewals,
            clock,
            version_check,
            leases: Leases::default(),
            entries: OwnEntries::default(),
            wait_reads: Arc::new(Semaphore::new(wait::MAX_CONCURRENT_READS)),
            listeners: Listeners::default(),
            uncontended: Streak::default(),
            mailboxes: OnceLock::new(),
            events: EventSender::default(),
            weak_self: weak_self.clone(),
        });
        background.requests().spawn(expiry::run(Arc::downgrade(&store)));
        Ok(store)
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Sets where handoffs are delivered. Only the first call has an effect.
    pub(super) fn set_mailboxes(&self, mailboxes: Arc<Mailboxes>) {
        let _ = self.mailboxes.set(mailboxes);
    }

    fn directory(&self, key: &Key) -> Vec<u8> {
        names::directory(&self.prefix, key)
    }

    /// Reads the part of a key's queue that `range` covers.
    async fn read_queue(&self, key: &Key, range: RangeRequest) -> Result<Queue, Failure> {
        Ok(Queue::parse(&self.directory(key), self.requests.send(&range).await?))
    }

    /// The operation that reads a key's whole queue inside a transaction.
    fn read_queue_op(&self, key: &Key) -> Op {
        Op::read(RangeRequest::directory(&self.directory(key)))
    }

    /// Parses a key's queue from the result of a read inside a transaction. A missing result is an empty queue.
    fn parse_queue(&self, key: &Key, result: Option<OpResult>) -> Queue {
        Queue::parse(&self.directory(key), result.and_then(|result| result.range).unwrap_or_default())
    }
}

/// Finds the server's minimum TTL by requesting a one-second lease, which the server rounds up. That lease is left to
/// expire.
async fn probe_min_ttl(connection: &Arc<Connection>) -> Result<Duration, Failure> {
    match Lease::grant(MIN_LEASE_TTL.as_secs(), connection).await {
        // A full store grants no lease, but its locks must still be inspected and released. Accepting a TTL below the
        // server's minimum is safe: the lock of a dead client only lasts longer.
        Err(failure) if failure.is_full() => Ok(MIN_LEASE_TTL),
        granted => Ok(granted?.ttl),
    }
}

async fn require_safe_version(
    check: Option<&RenewalCheck>,
    connection: &Arc<Connection>,
    clock: &Arc<Clock>,
) -> Result<()> {
    let Some(check) = check else { return Ok(()) };
    check.require(|| version_check::check(connection, clock)).await
}

#[async_trait]
impl Database for Store {
    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            timeout: self.requests.request_timeout,
            batches: MAX_BATCHES_IN_FLIGHT,
            queries: MAX_QUERIES_IN_FLIGHT,
            is_pipelined: true,
            requests: MAX_BATCH_REQUESTS,
            min_concurrent_requests: MAX_BATCH_REQUESTS,
            of_a_key: MAX_BATCH_REQUESTS,
            // Two acquire requests for one key in one transaction would both succeed, with the same create revision.
            ends_with_an_acquire: true,
        }
    }

    async fn execute(&self, requests: &[Request], alone: bool) -> Result<Vec<Reply>> {
        if requests.iter().any(|request| matches!(request, Request::Acquire(_))) {
            require_safe_version(self.version_check.as_ref(), &self.requests, &self.clock).await?;
        }
        match requests {
            [Request::Acquire(request)] if alone => Ok(vec![self.acquire_alone(request).await?]),
            [Request::Release(lock_entry)] if alone => Ok(vec![self.release_alone(lock_entry).await?]),
            _ => self.execute_batch(requests).await,
        }
    }

    async fn update_lock(&self, request: &AcquireRequest) -> Result<Option<Reply>> {
        self.update_entry(request).await.map(Some)
    }

    async fn renew(&self, lock_entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let renew =
            |moves| self.renewals.send(move |connection| self.renew_all(lock_entries, moves, connection));
        match renew(Moves::Allowed).await {
            // Moving an entry is a write, which a full store rejects.
            Err(failure) if failure.is_full() => Ok(renew(Moves::Forbidden).await?),
            replies => Ok(replies?),
        }
    }

    async fn write_record(&self, lock_entry: &LockEntry, record: &Record) -> Result<bool> {
        self.put_record(lock_entry, record).await
    }

    async fn time(&self) -> Result<Duration> {
        self.clock.precise().await
    }

    async fn prune(&self, _idle: Duration, after: Option<&Cursor>) -> Result<PrunePage> {
        self.prune_page(after).await
    }

    async fn inspect(&self, key: &Key) -> Result<Snapshot> {
        self.snapshot(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        self.list_page(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<&Cursor>) -> Result<RecordPage> {
        self.list_record_page(starts_with, after).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.events.register(listener);
    }
}
