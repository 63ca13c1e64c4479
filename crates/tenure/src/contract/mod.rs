//! The contract between the core and the engines: the [`Engine`] trait, and the types of its requests and replies.

pub(crate) mod demand;
mod events;
pub(crate) mod interest;
pub(crate) mod permits;
mod rate;
mod requests;
pub(crate) mod update;
mod views;
mod wake;

use std::any::Any;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

pub use self::demand::Demand;
pub use self::events::{EventListener, StoreEvent};
pub use self::interest::{AttemptKind, Interest};
pub(crate) use self::rate::no_rate_limits;
pub use self::rate::{RateReply, RateRequest, RateTake};
pub(crate) use self::requests::check_mode;
pub use self::requests::{
    AcquireRequest, Answer, Busy, Grant, LockEntry, Mode, Released, RenewRequest, Renewed,
};
pub use self::views::{Cursor, Holder, Page, PrunePage, Record, RecordPage, View};
pub use self::wake::{Wake, Woken};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;

/// The maximum number of entries in one call of [`Engine::renew`].
///
/// It is small enough that a busy store replies within the request timeout. With larger batches, a client with a
/// thousand leases could lose them all in one timeout, and again with each retry.
pub const MAX_RENEWAL_BATCH: usize = 256;

/// The maximum size of a candidate's or leader's value, in bytes.
pub const MAX_LEADER_VALUE_BYTES: usize = 65_536;

/// A backend that decides, in a store, who holds each key.
///
/// # Contract
///
/// - Every request has a timeout that the engine enforces. A renewal waits beyond it while its [`Interest`] lasts.
/// - The engine rejects a request that fails its [`check`](AcquireRequest::check). The client adds the operation, the
///   key and the engine's name to every error.
/// - Every error says whether the request [may have taken effect](Error::may_have_taken_effect).
/// - Dropping a returned future must not cancel a request that was already sent.
/// - The store's clock decides when a lock expires. An engine replies with durations, and Tenure counts them from
///   before the request was sent.
/// - A released owner is finished. An engine may release a lock by itself, such as a handoff that has no waiter, only
///   if it can no longer report that lock as granted. It never repeats an acquire request that may have taken effect.
/// - An engine that wraps another should forward every method, including those that have a default.
///
/// [`Memory`](crate::engine::memory::Memory) is the simplest implementation.
///
/// The trait extends `Any`, so that a caller can downcast an engine to its concrete type.
///
/// # Examples
/// ```
/// # async fn example() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let _lease = tenure.mutex("reports").acquire().await?;
///
/// let view = tenure.engine().inspect(&tenure::Key::new("reports")?).await?;
/// assert_eq!(view.holders.len(), 1);
/// # Ok(()) }
/// ```
#[doc(alias = "Backend", alias = "Provider")]
#[async_trait]
pub trait Engine: fmt::Debug + Any + Send + Sync {
    /// Returns this engine's guarantees.
    #[doc(alias = "capabilities")]
    fn guarantees(&self) -> Guarantees;

    /// Tries to acquire a key. This takes one round trip if nothing blocks the request.
    ///
    /// If the owner already holds the key, the request changes the value and issues a new token, but never changes
    /// the TTL. [`Grant::made`] is then false. An engine whose token is that of the queue entry keeps the same token.
    ///
    /// With [`AcquireRequest::join`], a busy reply means that the owner now waits in the key's queue, if the engine has
    /// queues. Without it, a busy reply means that nothing was written that could block others.
    ///
    /// # Errors
    /// After an error that may have taken effect, the caller must undo the request with [`release`](Engine::release).
    #[doc(alias = "lock")]
    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer>;

    /// Gives a lock that the entry's owner already holds the entry's mode and a new value, and returns its token.
    ///
    /// Tenure uses this to fetch the token of a handoff whose notification it has missed, to change a leader's value,
    /// and to downgrade. It never changes the TTL, and **never creates a lock**: a holder that has lost its lock must
    /// find that out, even if the reply is lost.
    ///
    /// The default calls [`acquire`](Engine::acquire), which may create a lock. It therefore fails with `Lost` unless
    /// the reply shows the existing lock, or the request has certainly had no effect.
    ///
    /// # Errors
    /// `Lost` if the owner must give up the lock, because it does not hold the key, because another holder prevents
    /// the new mode, or because the request may have created a lock. After any other error, the lease remains valid.
    #[doc(alias = "proclaim", alias = "convert")]
    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        update::by_acquire(self, entry, value).await
    }

    /// Renews locks and refreshes queue entries. Returns one reply per entry, in order.
    ///
    /// A renewal never creates a lock and never shortens a TTL. If a key is free and has a queue, refreshing any of its
    /// entries hands the key to the first waiter. A waiter that turns out to hold the key, because its wakeup was lost,
    /// gets [`Renewed::Kept`].
    #[doc(alias = "extend", alias = "keepalive")]
    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed>;

    /// Returns the same number for all entries whose renewals are answered together. Tenure renews each group in a
    /// separate call, so that a slow reply delays no other group. The default puts all entries into one group.
    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        let _ = entry;
        0
    }

    /// Releases the owner's lock, or removes its queue entry. It is idempotent, and safe even if the outcome of the
    /// acquire request is unknown.
    #[doc(alias = "unlock")]
    async fn release(&self, entry: &LockEntry) -> Result<Released>;

    /// Stores a run record with the key, atomically with a check that the entry still holds the key. The record
    /// outlives the lock, and must be as durable as a fencing token when this method returns.
    ///
    /// If the record [is older than](Record::is_older_than) the stored one, the call must succeed and change nothing.
    ///
    /// # Errors
    /// `Lost` if the entry does not hold the key. The default implementation returns `Unsupported`.
    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let _ = (entry, record);
        Err(Error::new(ErrorKind::Unsupported, "this engine does not support run records")
            .engine(self.guarantees().engine))
    }

    /// Returns the holders, the waiters and the run record of a key.
    async fn inspect(&self, key: &Key) -> Result<View>;

    /// Like [`inspect`](Engine::inspect), but may omit the waiters. Waiters and observers repeat this request, so its
    /// cost should not grow with the queue. The default calls `inspect`.
    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.inspect(key).await
    }

    /// Returns one page of the held keys that start with a prefix. It may scan the store, so it is not meant for hot
    /// paths.
    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page>;

    /// Like [`list`](Engine::list), for run records. They must be as current as those of [`inspect`](Engine::inspect),
    /// and may have expired.
    ///
    /// # Errors
    /// The default implementation returns `Unsupported`.
    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let _ = (starts_with, after);
        Err(cannot_list_records().engine(self.guarantees().engine))
    }

    /// Returns the time since the Unix epoch, by the clock that timestamps this key's run records.
    ///
    /// # Errors
    /// The default implementation returns `Unsupported`. Such an engine cannot run daily jobs.
    async fn time(&self, key: &Key) -> Result<Duration> {
        let _ = key;
        Err(Error::new(ErrorKind::Unsupported, "this engine cannot report the time of day")
            .engine(self.guarantees().engine))
    }

    /// Returns whether the store may have no clock. If it has none, [`time`](Engine::time) fails and the age of a run
    /// record is unknown. Such an engine reports an age of zero for that case alone.
    ///
    /// The default is `false`, so an engine without `time` can still run periodic jobs.
    fn may_lack_clock(&self) -> bool {
        false
    }

    /// Returns the [`time`](Engine::time) before which the store may have lost writes to this key's run record,
    /// because its server started without durable data or was promoted. The answer covers every read that has
    /// already returned.
    ///
    /// The default is `None`, which suits a store that keeps every confirmed write.
    fn records_complete_since(&self, key: &Key) -> Option<Duration> {
        let _ = key;
        None
    }

    /// Deletes one batch of data that is no longer needed: run records that [have expired](Record::is_expired) and
    /// whose key has no holder, and what the store keeps about keys that have been unused for `idle`.
    ///
    /// It must not delete a record that was replaced in the meantime, and must not cause a fencing token to decrease.
    ///
    /// # Errors
    /// The default implementation returns `Unsupported`.
    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        let _ = (idle, after);
        Err(Error::new(ErrorKind::Unsupported, "this engine does not support pruning")
            .engine(self.guarantees().engine))
    }

    /// Takes units of a rate limit, or resets it. Returns one reply per take, in order.
    ///
    /// A take has no owner and cannot be undone, so the engine must not repeat a request that may have taken effect.
    /// Each name in use can have a request in flight, and together they must not delay renewals.
    ///
    /// # Errors
    /// The default implementation returns `Unsupported`.
    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        let _ = request;
        Err(no_rate_limits().engine(self.guarantees().engine))
    }

    /// Returns how long a dead holder's lock can outlast its TTL for a client that has not been waiting for it.
    ///
    /// The default is zero, which suits a store that expires locks itself. `None` means that the lock never ends by
    /// itself: a client must wait for it for a whole TTL, so a single attempt can never take it over.
    fn takeover_delay(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// Registers the listener for what the engine notices about its store. Tenure calls this once, before any request.
    ///
    /// The default ignores the listener, which suits an engine that detects losses only through renewals.
    fn subscribe(&self, listener: EventListener) {
        let _ = listener;
    }
}

pub(crate) fn cannot_list_records() -> Error {
    Error::new(ErrorKind::Unsupported, "this engine cannot list run records")
}
