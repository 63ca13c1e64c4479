//! Group commit for the stores in which every commit is expensive: PostgreSQL, MySQL and etcd (R16 in DESIGN.md).
//!
//! A store implements [`Database`], and [`Batched`] turns it into an engine. Acquire and release requests that are
//! ready at the same time share one call and one commit, so the cost per request falls as load grows. Renewals,
//! updates and queries bypass the queue, so a backlog of acquire requests cannot delay them.
//!
//! # States of a request
//!
//! ```text
//! queued --> in a batch --> completed
//!    |           |              ^
//!    v           v              |
//! discarded   retried alone ----+
//! ```
//!
//! A request is retried alone, once, if its row was locked, if it was left unfinished, or if its batch failed without
//! taking effect. If the outcome of a batch is unknown, so is the outcome of each of its requests. A request that has
//! been queued for longer than the request timeout fails without being sent, unless the queue keeps advancing.
//!
//! In SQL, a request whose row was locked first returns to the queue a few times, as long as its batches make progress.
//!
//! # Threads and locks
//!
//! Callers queue requests from any thread. Tasks on the client's request runtime form the batches and send them.
//! [`Batcher`], [`Renewals`] and its refreshers, [`OptionalRoutine`] and [`Mailboxes`] each have their own mutex. This
//! module never holds two of them at once, and never holds one across an `await`.
//!
//! # Invariants
//!
//! - **Order per key.** Requests for one key are never in two calls at once, so a release cannot overtake its acquire
//!   request. They share a batch only if the database executes them in order.
//! - **A backlog costs no lease.** The release of a held lock passes the queued acquire requests, and a grant's
//!   validity does not count the time for which its request was queued.
//! - **Bounded concurrency.** Only one batch is in flight, unless a full batch or half of the load is queued. Then up
//!   to [`Capacity::batches`] are.
//! - **No waiting in a batch.** A batch never waits for a locked row, so one key cannot delay the others. A lone
//!   request may wait, but soon stops counting as the batch in flight.
//!
//! # Cancellation
//!
//! Dropping a caller's future never cancels a call that is in flight. A cancelled acquire request is discarded if it
//! has not been sent yet. So is one whose [callers](crate::contract::demand) have all left, if the store has answered
//! since it was queued. A cancelled release is still sent, because waiters depend on it.

mod batcher;
mod optional_routine;
mod owners;
mod poller;
mod refresher;
mod renewals;
mod returning;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use self::batcher::Batcher;
pub(crate) use self::optional_routine::{OptionalRoutine, optional};
pub(crate) use self::owners::ActiveOwners;
use self::poller::Poller;
use self::renewals::Renewals;
use super::mailboxes::{Mailboxes, Registration};
use super::renewal;
use super::requests::check_value;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Guarantees, Wakes};
use crate::base::key::{Key, Owner};
use crate::base::request_slots::RequestSlots;
use crate::base::time::{Moment, refresh_interval};
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Busy, Cursor, Engine, EventListener, Grant, Holder, LockEntry, Page, PrunePage,
    RateReply, RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, View, Wake, update,
};

/// How long after a lock's expiry the first waiter retries. The margin is needed because timers count whole
/// milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(2);

/// One request in a batch.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Acquires the key, or joins its queue.
    Acquire(AcquireRequest),
    /// Releases the key, or leaves its queue.
    Release(LockEntry),
}

impl Request {
    pub(crate) fn key(&self) -> &Key {
        match self {
            Request::Acquire(request) => &request.key,
            Request::Release(entry) => &entry.key,
        }
    }
}

/// The reply to one request in a batch.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The owner holds the lock.
    Granted(Grant),
    /// A holder or an earlier waiter blocks the acquire request.
    Busy(Blocker),
    /// The release is complete. The value is false if the owner had neither a lock nor a queue entry.
    Released(bool),
    /// Nothing was done, for example because another transaction has locked the row. The request must be retried alone.
    Alone,
    /// The request has partly taken effect, and must be retried alone to complete. If that fails, the caller must undo
    /// it.
    Unfinished,
    /// The request was rejected and changed nothing, for example because the permit total differs or the queue is full.
    Refused(Error),
}

/// The reply to a renewal.
#[derive(Debug)]
pub(crate) enum RenewReply {
    /// The owner holds the lock for `ttl` longer. `raw` is its token, if the reply proves the grant durable.
    Holds { ttl: Duration, raw: Option<u64> },
    /// The owner is still waiting, and its queue entry was refreshed.
    Waits(Blocker),
    /// The owner has neither a lock nor a queue entry.
    Lost,
    /// Nothing was done, because another transaction has locked the row.
    Unclear,
}

/// What blocks an acquire request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocker {
    /// The number of waiters ahead, or `None` if the request is not queued.
    pub(crate) ahead: Option<usize>,
    /// The time until the first blocking lock expires, unless it is renewed.
    pub(crate) ends_in: Option<Duration>,
    /// The `pid@host` of a holder.
    pub(crate) holder: Option<String>,
}

impl Blocker {
    /// Returns the reply for a blocked request. The first waiter refreshes its entry when the blocking lock expires.
    fn into_busy(self, ttl: Duration, wake: Wake) -> Busy {
        let ask_within = match self.ends_in {
            Some(ends_in) if self.ahead == Some(0) => refresh_interval(ttl).min(ends_in + EXPIRY_MARGIN),
            _ => refresh_interval(ttl),
        };
        Busy { ahead: self.ahead, wake, ask_within, holder: self.holder }
    }
}

/// The state of a key in the database.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) holders: Vec<Holder>,
    pub(crate) waiters: Vec<Owner>,
    pub(crate) note: Option<(Record, Duration)>,
    /// Every name under which the database stores data of the key.
    pub(crate) physical: Vec<String>,
}

impl Snapshot {
    pub(crate) fn view(self, wake: Wake) -> View {
        let Snapshot { holders, waiters, note, physical } = self;
        View { holders, waiters, record: note, physical, wake }
    }
}

/// The limits of a database for batches.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    /// The timeout of one call. The queue may also stand still for this long.
    pub(crate) timeout: Duration,
    /// The maximum number of batches in flight, which is the number of connections available for them.
    pub(crate) batches: usize,
    /// The maximum number of concurrent calls that are not batched: updates, run records and reads.
    pub(crate) queries: usize,
    /// Whether one connection carries concurrent renewals. Otherwise those that wait for it are merged.
    pub(crate) is_pipelined: bool,
    /// The maximum number of requests in one batch.
    pub(crate) requests: usize,
    /// The minimum number of requests in a batch that is sent while another is in flight. If this is less than
    /// `requests`, a load that would fit into one batch is divided between two.
    pub(crate) min_concurrent_requests: usize,
    /// The maximum number of requests for one key in one batch. It may exceed 1 only if the database executes them in
    /// order.
    pub(crate) of_a_key: usize,
    /// Whether an acquire request must be the last request for its key in a batch.
    pub(crate) ends_with_an_acquire: bool,
}

/// A store that executes batches.
///
/// Every call has the database's own timeout, and its error reports whether the call may have taken effect. Dropping
/// the future of a call does not cancel the call in the database.
#[async_trait]
pub(crate) trait Database: fmt::Debug + Send + Sync + 'static {
    /// Returns the engine's guarantees on this database.
    fn guarantees(&self) -> Guarantees;

    /// Returns the limits for batches.
    fn capacity(&self) -> Capacity;

    /// Executes requests, which are sorted by key, in one call and one commit. Returns one reply per request, in order.
    ///
    /// A batch never waits for a row that another transaction has locked. It replies [`Reply::Alone`] to such a
    /// request. If `alone` is true, there is exactly one request, and it may wait for less than the timeout. A deadlock
    /// or a lock timeout means that nothing was done.
    async fn execute(&self, requests: &[Request], alone: bool) -> Result<Vec<Reply>>;

    /// Fails if an acquire request was answered with [`Reply::Busy`] only because of a limit of the database.
    async fn check_blocked(&self, _request: &AcquireRequest) -> Result<()> {
        Ok(())
    }

    /// Executes an acquire request only if its owner already holds the key. A busy reply means that it does not.
    ///
    /// Returns `None`, and changes nothing, if the database's routines are too old for such a request.
    async fn update_lock(&self, request: &AcquireRequest) -> Result<Option<Reply>>;

    /// Renews locks and refreshes queue entries, without queuing behind batches. Returns one reply per entry, in order.
    /// The entries are not sorted, and several may have the same key.
    async fn renew(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>>;

    /// Like [`renew`](Database::renew), for entries of one key whose row was locked. It waits for that row, but never
    /// on a connection that the renewal of another owner needs.
    ///
    /// The default suits a database that skips no renewal.
    async fn renew_alone(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        self.renew(entries).await
    }

    /// Returns where the engine must record its owners, if the database needs them to choose a connection.
    fn active_owners(&self) -> Option<&ActiveOwners> {
        None
    }

    /// Reads the positions of queue entries, and writes nothing. The replies are only hints. `Holds` suggests that a
    /// renewal will return the token of a handoff.
    ///
    /// The default suits a database that notifies its waiters.
    async fn poll(&self, _entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        Err(cannot_poll())
    }

    /// Stores a run record if the entry holds the lock, and returns whether it did.
    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<bool>;

    /// Reads the state of a key without changing it.
    async fn inspect(&self, key: &Key) -> Result<Snapshot>;

    /// Like [`inspect`](Database::inspect), but may omit the waiters.
    async fn inspect_holders(&self, key: &Key) -> Result<Snapshot> {
        self.inspect(key).await
    }

    /// Returns one page of the keys that are held.
    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page>;

    /// Returns one page of the keys that have a run record.
    async fn list_records(&self, _starts_with: &str, _after: Option<&Cursor>) -> Result<RecordPage> {
        Err(crate::contract::cannot_list_records())
    }

    /// Deletes one batch of unused keys and expired run records. The default deletes nothing.
    async fn prune(&self, _idle: Duration, _after: Option<&Cursor>) -> Result<PrunePage> {
        Ok(PrunePage::default())
    }

    /// Executes the request of a rate limit in a transaction that touches no lock.
    async fn rate_limit(&self, _request: &RateRequest) -> Result<Vec<RateReply>> {
        Err(crate::contract::no_rate_limits())
    }

    /// Returns the database's clock as the time since the Unix epoch.
    async fn time(&self) -> Result<Duration>;

    /// Registers the listener for events of the store.
    fn subscribe(&self, listener: EventListener);
}

/// An engine that sends its requests to a database in batches. Use it through the [`Engine`](crate::contract::Engine)
/// trait.
#[cfg_attr(not(feature = "mysql"), expect(unreachable_pub, reason = "only the MySQL engine exports it"))]
pub struct Batched {
    guarantees: Guarantees,
    batcher: Arc<Batcher>,
    renewals: Arc<Renewals>,
    queries: RequestSlots,
    /// Used only if the database sends notifications.
    mailboxes: Arc<Mailboxes>,
    /// Exists only if the database sends no notifications.
    poller: Option<Arc<Poller>>,
    update_routine: OptionalRoutine,
    inspect_routine: OptionalRoutine,
}

impl fmt::Debug for Batched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Batched").field(&self.batcher.database).finish()
    }
}

impl Batched {
    /// Creates an engine for a connected database. Keys in the database's notifications start with `prefix`.
    pub(crate) fn new(database: Arc<dyn Database>, prefix: &str, background: &Background) -> Batched {
        let guarantees = database.guarantees();
        let batcher = Arc::new(Batcher::new(database.clone(), background));
        let mailboxes = Arc::new(Mailboxes::new(prefix, release_unwanted(&batcher)));
        let renewals = Arc::new(Renewals::new(&database, batcher.solo_permits.clone(), background));
        let poller = (guarantees.wakes == Wakes::Poll)
            .then(|| Arc::new(Poller::new(database.clone(), renewals.clone(), background)));
        Batched {
            guarantees,
            batcher,
            renewals,
            queries: RequestSlots::new(database.capacity().queries, background),
            mailboxes,
            poller,
            update_routine: OptionalRoutine::new(background),
            inspect_routine: OptionalRoutine::new(background),
        }
    }

    /// Returns the mailboxes to which the database must deliver its notifications.
    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(crate) fn mailboxes(&self) -> Arc<Mailboxes> {
        self.mailboxes.clone()
    }

    /// Records a request of `owner`, and returns whether it has made the owner active.
    fn activate(&self, owner: Owner, ttl: Duration) -> bool {
        let owners = self.batcher.database.active_owners();
        owners.is_some_and(|owners| owners.insert(owner, ttl, self.batcher.background.now()))
    }

    fn deactivate(&self, owner: Owner) {
        if let Some(owners) = self.batcher.database.active_owners() {
            owners.remove(owner);
        }
    }

    fn renewed(&self, entry: &LockEntry, reply: RenewReply, sent: Moment) -> Renewed {
        match reply {
            RenewReply::Holds { ttl, .. } => Renewed::Kept(ttl),
            RenewReply::Waits(blocker) => {
                let wake = match &self.poller {
                    Some(poller) => poller.wakeup(entry.clone(), blocker.ahead.unwrap_or_default(), sent),
                    None => self.mailboxes.listen_again(entry.owner),
                };
                Renewed::Waiting(blocker.into_busy(entry.term, wake))
            }
            RenewReply::Lost => {
                self.deactivate(entry.owner);
                self.mailboxes.entry_lost(entry.owner);
                Renewed::Lost
            }
            RenewReply::Unclear => {
                let what = "the renewal was skipped because another transaction has locked the key's row";
                Renewed::Unknown(Error::new(ErrorKind::Unavailable, what).contended())
            }
        }
    }

    async fn renew_entries(&self, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        for entry in entries {
            self.activate(entry.owner, entry.term);
        }
        let sent = self.batcher.background.now();
        let replies = self.renewals.renew(entries).await?;
        Ok(entries.iter().zip(replies).map(|(entry, reply)| self.renewed(entry, reply, sent)).collect())
    }
}

/// Returns the callback that releases a lock which was handed to a waiter that no longer exists.
fn release_unwanted(batcher: &Arc<Batcher>) -> super::mailboxes::ReleaseUnwanted {
    let batcher = Arc::downgrade(batcher);
    Box::new(move |(key, owner)| {
        let Some(batcher) = batcher.upgrade() else { return };
        // Under overload, a waiter often gets its handoff while its request to leave is queued. That request releases
        // the lock too, and a second one would sustain the overload.
        if batcher.has_unsent_leave(owner) {
            return;
        }
        let mode = crate::contract::Mode::Exclusive;
        let entry = LockEntry { key, owner, mode, term: Duration::ZERO, raw: None };
        batcher.background.clone().spawn(async move {
            // If the release fails, the lock expires after the short TTL of a handoff.
            let _ = batcher.send(Request::Release(entry)).await;
        });
    })
}

pub(crate) fn cannot_poll() -> Error {
    Error::new(ErrorKind::Unsupported, "the store has no routine that reads a waiter's position")
}

/// Returns whether none of the entries is a lock. Only a queue entry has no token.
pub(crate) fn are_queue_entries(entries: &[LockEntry]) -> bool {
    entries.iter().all(|entry| entry.raw.is_none())
}

fn mismatched_reply() -> Error {
    Error::new(ErrorKind::Internal, "the store's reply does not match the request").maybe()
}

#[async_trait]
impl Engine for Batched {
    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees)?;
        // The limit keeps a full batch of maximum-size values at half of MariaDB's packet size limit.
        check_value(request)?;
        let expects_notification = request.join && self.poller.is_none();
        // Register before sending, so that no notification is missed.
        let mailbox = expects_notification.then(|| self.mailboxes.register(&request.key, request.owner));
        let is_new = self.activate(request.owner, request.ttl);
        let sent = self.batcher.background.now();
        let reply = self.batcher.send(Request::Acquire(request.clone())).await;
        if is_new && !matches!(reply, Ok(Reply::Granted(_) | Reply::Busy(Blocker { ahead: Some(_), .. }))) {
            self.deactivate(request.owner);
        }
        match reply? {
            Reply::Granted(grant) => {
                self.mailboxes.accept(request.owner);
                Ok(Answer::Granted(grant))
            }
            Reply::Busy(blocker) => {
                self.batcher.database.check_blocked(request).await?;
                let wake = match (blocker.ahead, &self.poller) {
                    (Some(ahead), Some(poller)) => poller.wakeup(request.lock_entry(), ahead, sent),
                    (Some(_), None) => mailbox.map_or_else(Wake::never, Registration::into_wake),
                    (None, _) => Wake::never(),
                };
                Ok(Answer::Busy(blocker.into_busy(request.ttl, wake)))
            }
            Reply::Refused(error) => Err(error),
            Reply::Released(_) | Reply::Alone | Reply::Unfinished => Err(mismatched_reply()),
        }
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let request = update::as_request(self, entry, value)?;
        check_value(&request)?;
        if self.poller.is_none() {
            self.mailboxes.check_not_finished(entry)?;
        }
        match self.update_routine.call(self.queries.run(self.batcher.database.update_lock(&request))).await? {
            None => update::by_acquire(self, entry, value).await,
            Some(Reply::Granted(grant)) => Ok(Grant { made: false, ..grant }),
            Some(Reply::Busy(_)) => Err(not_held()),
            Some(Reply::Refused(error)) => Err(error),
            Some(Reply::Alone) => Err(batcher::row_locked()),
            Some(Reply::Released(_) | Reply::Unfinished) => Err(mismatched_reply()),
        }
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, self.renew_entries(&request.entries)).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        self.renewals.group_of(&entry.key)
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.deactivate(entry.owner);
        let reply = self.batcher.enqueue(Request::Release(entry.clone()));
        // A handoff without a mailbox is released automatically. If that release came first, this one would report the
        // lock as lost.
        self.mailboxes.finish(entry.owner);
        match reply?.await? {
            Reply::Released(true) => Ok(Released::Released),
            Reply::Released(false) => Ok(Released::WasLost),
            Reply::Refused(error) => Err(error),
            Reply::Granted(_) | Reply::Busy(_) | Reply::Alone | Reply::Unfinished => Err(mismatched_reply()),
        }
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let is_stored = self.queries.run(self.batcher.database.write_record(entry, record)).await?;
        if is_stored { Ok(()) } else { Err(not_held()) }
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        let snapshot = self.queries.run(self.batcher.database.inspect(key)).await?;
        Ok(snapshot.view(super::polling::poll_again(&self.batcher.background)))
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        let read = async { optional(self.queries.run(self.batcher.database.inspect_holders(key)).await) };
        match self.inspect_routine.call(read).await? {
            Some(snapshot) => Ok(snapshot.view(super::polling::poll_again(&self.batcher.background))),
            None => self.inspect(key).await,
        }
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.queries.run(self.batcher.database.list(starts_with, after.as_ref())).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.queries.run(self.batcher.database.list_records(starts_with, after.as_ref())).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.batcher.database.prune(idle, after.as_ref()).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.batcher.database.rate_limit(request).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        self.queries.run(self.batcher.database.time()).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.batcher.events.register(listener.clone());
        self.batcher.database.subscribe(listener);
    }
}

#[cfg(test)]
mod tests {
    mod discards;

    use super::*;

    #[test]
    fn only_the_first_waiter_refreshes_when_the_lock_expires() {
        let ask_within = |ahead, ends_in_ms| {
            let ends_in = Some(Duration::from_millis(ends_in_ms));
            let blocker = Blocker { ahead: Some(ahead), ends_in, holder: None };
            blocker.into_busy(Duration::from_secs(30), Wake::never()).ask_within.as_millis()
        };
        assert_eq!([ask_within(0, 20_000), ask_within(0, 5), ask_within(1, 5)], [1000, 7, 1000]);
    }
}
