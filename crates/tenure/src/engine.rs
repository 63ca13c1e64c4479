//! The interface between Tenure and the stores that hold its locks.
//!
//! An *engine* is Tenure's backend for one kind of store. [`Engine`] is the contract that every engine fulfills, and
//! the rest of the crate is written against it. Most programs only use [`connect`](crate::connect) or the
//! [`Builder`](crate::Builder). This module is useful in three cases:
//!
//! - To open an engine directly, such as Redis with a dialer, use the `Options` of its submodule and a [`Background`].
//!   Then pass both to `Tenure::with_background(engine, background)`.
//! - To list the engines of this build and their guarantees, call [`known`].
//! - To write or wrap an engine, implement [`Engine`], and run the suite of `tenure-testkit` against it. A store
//!   with compare-and-swap needs only the smaller trait of the module `cas`. [`register`] gives the engine a URL.
//!
//! # Terms
//!
//! | Usual term | In this module |
//! | --- | --- |
//! | acquire request | [`Claim`] |
//! | a held lock or a queue entry | [`Stake`] |
//! | TTL | the `term` fields |
//! | fencing token, as the store issues it | the `raw` fields |
//! | wakeup | [`Wake`], [`Woken`] |
//! | loss hint | [`Doubt`] |
//! | run record | [`Record`], [`Engine::note`] |
//! | inspecting a key | [`Engine::look`], [`View`] |

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;

use self::events::StoreEvent;
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::promises::Guarantees;

mod admission;
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
mod batch;
#[cfg(feature = "cas")]
pub mod cas;
#[cfg(feature = "_servers")]
mod credentials;
#[cfg(feature = "_servers")]
mod dial;
pub(crate) mod driver;
#[cfg(feature = "etcd")]
pub mod etcd;
pub(crate) mod events;
mod hand_over;
pub(crate) mod interest;
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres", feature = "redis-plain"))]
mod mailboxes;
pub mod memory;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
mod ordered;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "redis-plain")]
pub mod redis;
pub(crate) mod registry;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis-plain"))]
mod renewal_check;
#[cfg(any(feature = "etcd", feature = "redis-plain"))]
mod renewal_connections;
pub(crate) mod request_slots;
#[cfg(feature = "s3")]
pub mod s3;
#[cfg(any(feature = "postgres", feature = "redis-plain"))]
#[doc(hidden)]
pub mod simulated_network;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod sql;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "_tls")]
mod tls;
mod update;
#[cfg(feature = "_servers")]
mod url;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;
#[cfg(feature = "_servers")]
#[doc(hidden)]
pub use self::{dial::dial, url::Url};
#[cfg(feature = "_tls")]
#[doc(hidden)]
pub use tls::{refused as tls_refused, tls_settings};

#[cfg(feature = "_servers")]
pub use credentials::Credentials;

pub use crate::background::{Background, Clock};
pub use crate::key::Owner;
pub use crate::promises::{Ends, Wakes};
pub use crate::time::{Moment, drift, pushed_term, refresh_interval};
pub use registry::{Connect, Known, known, register};

/// The maximum number of stakes in one call of [`Engine::renew`].
///
/// It is small enough that a busy store replies within the request timeout. With larger batches, a client with a
/// thousand leases could lose them all in one timeout, and again with each retry.
#[doc(alias = "MAX_RENEWAL_BATCH")]
pub const MOST_RENEWED: usize = 256;

/// The maximum size of a candidate's or leader's value, in bytes.
pub const MAX_LEADER_VALUE_BYTES: usize = 65_536;
/// The earlier name of [`MAX_LEADER_VALUE_BYTES`].
#[doc(hidden)]
pub const MAX_OFFICE_VALUE_BYTES: usize = MAX_LEADER_VALUE_BYTES;
/// The default request timeout.
pub(crate) const REQUEST_LIMIT: Duration = Duration::from_secs(2);

/// The interval at which an observer polls a key.
#[cfg(any(
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain",
    feature = "sqlite"
))]
const OBSERVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a wakeup that makes an observer poll again, for stores that do not report changes.
#[cfg(any(
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain",
    feature = "sqlite"
))]
fn look_again(background: &crate::background::Background) -> Wake {
    let runtime = background.requests().clone();
    Wake::new(async move {
        // The caller's runtime may have no timer. An error means that the client was closed.
        let _ = runtime.spawn(async { tokio::time::sleep(OBSERVER_POLL_INTERVAL).await }).await;
        Woken::Ask
    })
}

/// Returns `<pid>@<host>` for this process.
#[cfg(any(
    feature = "cas",
    feature = "mysql",
    feature = "postgres",
    feature = "sqlite",
    feature = "zookeeper"
))]
fn host() -> String {
    format!("{}@{}", std::process::id(), rustix::system::uname().nodename().to_string_lossy())
}

/// A backend that decides, in a store, who holds each key.
///
/// # Contract
///
/// - Every request has a timeout that the engine enforces.
/// - Every error says whether the request [may have taken effect](Error::may_have_taken_effect).
/// - Dropping a returned future must not cancel a request that was already sent.
/// - The store's clock decides when a lock expires. An engine replies with durations, and Tenure counts them from
///   before the request was sent.
/// - A released owner is finished. An engine may release a lock by itself, such as a handoff that has no waiter, only
///   if it can no longer report that lock as granted. It never repeats an acquire request that may have taken effect.
/// - An engine that wraps another should forward every method, including those that have a default.
///
/// [`Memory`](memory::Memory) implements this trait, and so does the engine type in each other submodule.
///
/// The trait extends `Any`, so that a caller can downcast an engine to its concrete type.
///
/// # Examples
/// ```
/// # async fn example() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let _lease = tenure.mutex("reports").acquire().await?;
///
/// let view = tenure.engine().look(&tenure::Key::new("reports")?).await?;
/// assert_eq!(view.holders.len(), 1);
/// # Ok(()) }
/// ```
#[doc(alias = "Backend", alias = "Provider")]
#[async_trait]
pub trait Engine: fmt::Debug + Any + Send + Sync {
    /// Returns this engine's guarantees.
    #[doc(alias = "guarantees", alias = "capabilities")]
    fn promises(&self) -> Guarantees;

    /// Tries to acquire a key. This takes one round trip if nothing blocks the request.
    ///
    /// If the owner already holds the key, the request changes the value and issues a new token, but never changes
    /// the TTL. [`Grant::made`] is then false. An engine whose token is that of the queue entry keeps the same token.
    ///
    /// With [`Claim::join`], a busy reply means that the owner now waits in the key's queue, if the engine has
    /// queues. Without it, a busy reply means that nothing was written that could block others.
    ///
    /// # Errors
    /// After an error that may have taken effect, the caller must undo the request with [`release`](Engine::release).
    #[doc(alias = "acquire", alias = "lock")]
    async fn claim(&self, claim: &Claim) -> Result<Answer>;

    /// Gives a lock that the stake's owner already holds the stake's mode and a new value, and returns its token.
    ///
    /// Tenure uses this to fetch the token of a handoff whose notification it has missed, to change a leader's value,
    /// and to downgrade. It never changes the TTL, and **never creates a lock**: a holder that has lost its lock must
    /// find that out, even if the reply is lost.
    ///
    /// The default calls [`claim`](Engine::claim), which may create a lock. It therefore fails with `Lost` unless the
    /// reply shows the existing lock, or the request has certainly had no effect.
    ///
    /// # Errors
    /// `Lost` if the owner must give up the lock, because it does not hold the key, because another holder prevents
    /// the new mode, or because the request may have created a lock. After any other error, the lease remains valid.
    #[doc(alias = "proclaim", alias = "convert")]
    async fn update_lock(&self, stake: &Stake, value: &[u8]) -> Result<Grant> {
        update::by_claim(self, stake, value).await
    }

    /// Renews locks and refreshes queue entries. Returns one reply per stake, in order.
    ///
    /// The caller passes at most [`MOST_RENEWED`] stakes. A renewal never creates a lock and never shortens a TTL. If
    /// a key is free and has a queue, refreshing any of its entries hands the key to the first waiter. A waiter that
    /// turns out to hold the key, because its wakeup was lost, gets [`Renewed::Kept`].
    #[doc(alias = "extend", alias = "keepalive")]
    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed>;

    /// Like [`renew`](Engine::renew), but for locks without automatic renewal, which must expire one TTL after the
    /// request.
    ///
    /// The default calls `renew`. Only an engine whose renewals outlast the TTL
    /// ([`Ends::Process`]) needs to override it.
    async fn renew_once(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.renew(stakes).await
    }

    /// Returns the same number for all stakes whose renewals are answered together. Tenure renews each group in a
    /// separate call, so that a slow reply delays no other group.
    #[doc(hidden)]
    fn renewal_group(&self, stake: &Stake) -> u64 {
        let _ = stake;
        0
    }

    /// Releases the owner's lock, or removes its queue entry. It is idempotent, and safe even if the outcome of the
    /// acquire request is unknown.
    #[doc(alias = "unlock")]
    async fn release(&self, stake: &Stake) -> Result<Released>;

    /// Stores a run record with the key, atomically with a check that the stake still holds the key. The record
    /// outlives the lock.
    ///
    /// # Errors
    /// `Lost` if the stake does not hold the key.
    async fn note(&self, stake: &Stake, record: &Record) -> Result<()>;

    /// Returns the holders, the waiters and the run record of a key.
    #[doc(alias = "inspect")]
    async fn look(&self, key: &Key) -> Result<View>;

    /// Returns one page of the held keys that start with a prefix. It may scan the store, so it is not meant for hot
    /// paths.
    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page>;

    /// Returns the time since the Unix epoch, by the clock that timestamps this key's run records.
    ///
    /// # Errors
    /// The default implementation returns `Unsupported`. Such an engine cannot run daily jobs.
    async fn time(&self, key: &Key) -> Result<Duration> {
        let error = Error::new(ErrorKind::Unsupported, "this engine cannot report the time of day");
        Err(error.operation("time").key(key).engine(self.promises().engine))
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
        let error = Error::new(ErrorKind::Unsupported, "this engine does not support pruning");
        Err(error.operation("prune").engine(self.promises().engine))
    }

    /// Returns how long a dead holder's lock can outlast its TTL for a client that has not been waiting for it.
    ///
    /// The default is zero, which suits a store that expires locks itself. `None` means that the lock never ends by
    /// itself: a client must wait for it for a whole TTL, so a single attempt can never take it over.
    fn takeover_delay(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// Registers the callback for loss hints.
    ///
    /// The engine calls it when a lock or a queue entry may be gone, for example because a connection closed, a
    /// session expired or a key was deleted. Tenure then renews that stake immediately to find out. An engine that
    /// detects losses only through renewals ignores the callback.
    fn on_doubt(&self, doubt: Doubt);
}

/// A callback for loss hints: it reports that an owner's lock or queue entry may be gone.
///
/// It is cheap to clone, can be called from any thread, and never blocks.
#[doc(alias = "LossHint")]
#[derive(Clone)]
pub struct Doubt {
    on_hint: Arc<dyn Fn(Owner) + Send + Sync>,
    /// Receives what a built-in engine notices about the store as a whole. It travels with the callback, because every
    /// wrapper of an engine forwards that.
    on_event: Arc<dyn Fn(StoreEvent) + Send + Sync>,
}

impl Doubt {
    /// Creates a callback that passes each reported owner to `told`.
    #[must_use]
    pub fn new(told: impl Fn(Owner) + Send + Sync + 'static) -> Doubt {
        Doubt { on_hint: Arc::new(told), on_event: Arc::new(drop) }
    }

    pub(crate) fn with_events(self, on_event: impl Fn(StoreEvent) + Send + Sync + 'static) -> Doubt {
        Doubt { on_event: Arc::new(on_event), ..self }
    }

    /// Reports that this owner's lock or queue entry may be gone.
    pub fn tell(&self, owner: Owner) {
        (self.on_hint)(owner);
    }
}

impl fmt::Debug for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Doubt")
    }
}

/// How a key is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// By a single holder.
    Exclusive,
    /// Together with other shared holders, as by the readers of a read-write lock.
    Shared,
    /// As `take` permits of a semaphore that has `of` permits in total.
    Permits {
        /// The number of permits to take.
        take: u32,
        /// The total number of permits. All clients of the key must use the same total.
        of: u32,
    },
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mode::Exclusive => f.pad("exclusive"),
            Mode::Shared => f.pad("shared"),
            Mode::Permits { take, of } => f.pad(&format!("{take} of {of} permits")),
        }
    }
}

/// A request to acquire a key.
#[doc(alias = "AcquireRequest")]
#[derive(Clone, Debug)]
pub struct Claim {
    /// The key to acquire.
    pub key: Key,
    /// The id of this acquisition. The client chooses it, so that it can repeat or undo a request whose reply was lost.
    pub owner: Owner,
    /// How the key is to be held.
    pub mode: Mode,
    /// The TTL: how long the lock lasts unless it is renewed.
    #[doc(alias = "ttl")]
    pub term: Duration,
    /// Data that is stored with the lock, and that other clients can read. It may be empty.
    pub value: Vec<u8>,
    /// Whether to join the queue if the key is busy.
    pub join: bool,
}

impl Claim {
    /// Returns the stake that this request creates, which has no token yet.
    #[must_use]
    pub fn stake(&self) -> Stake {
        Stake { key: self.key.clone(), owner: self.owner, mode: self.mode, term: self.term, raw: None }
    }
}

/// The reply to an acquire request.
#[derive(Debug)]
pub enum Answer {
    /// The owner now holds the key.
    Granted(Grant),
    /// Another owner blocks the request.
    Busy(Busy),
}

/// A lock that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The store's fencing token. It is below 2^53, and greater than that of every earlier grant of the key.
    #[doc(alias = "token", alias = "fencing_token")]
    pub raw: u64,
    /// The granted TTL.
    #[doc(alias = "ttl")]
    pub term: Duration,
    /// Whether this request created the lock. If the key was handed off or already held, the TTL started earlier, so
    /// the lease's validity counts from an earlier request.
    pub made: bool,
}

/// The reply to an acquire request that another owner blocks.
#[derive(Debug)]
pub struct Busy {
    /// How many waiters are ahead of this owner, or `None` if the owner is not queued.
    pub ahead: Option<usize>,
    /// Resolves when the key has been handed off, or when refreshing the queue entry may be worthwhile.
    pub wake: Wake,
    /// The longest time to wait before refreshing the queue entry, counted from the reply.
    pub ask_within: Duration,
    /// The holder, for display, if the engine knows it.
    pub holder: Option<String>,
}

/// Why a waiter was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Woken {
    /// The key was handed off to the waiter.
    Granted(Grant),
    /// Something may have changed, so the waiter should refresh its queue entry.
    Ask,
}

/// A wakeup: a future that resolves when a waiter should act. It is only a hint, and may never resolve.
#[doc(alias = "Wakeup", alias = "Notification")]
pub struct Wake(
    // The mutex is never locked. It makes the future `Sync`, so that a task can borrow a `View` across an await.
    Mutex<Pin<Box<dyn Future<Output = Woken> + Send>>>,
);

impl Wake {
    /// Creates a wakeup that resolves with `future`.
    pub fn new(future: impl Future<Output = Woken> + Send + 'static) -> Wake {
        Wake(Mutex::new(Box::pin(future)))
    }

    /// Creates a wakeup that never resolves, for an engine whose waiters poll.
    #[must_use]
    pub fn never() -> Wake {
        Wake::new(std::future::pending())
    }
}

impl Future for Wake {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll(cx)
    }
}

impl fmt::Debug for Wake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wake")
    }
}

/// What one acquisition has in a store: a held lock or a queue entry.
#[doc(alias = "LockEntry")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stake {
    /// The key.
    pub key: Key,
    /// The acquisition that the stake belongs to.
    pub owner: Owner,
    /// How the key is, or will be, held.
    pub mode: Mode,
    /// The TTL that a renewal sets.
    #[doc(alias = "ttl")]
    pub term: Duration,
    /// The store's fencing token, once the lock is granted.
    pub raw: Option<u64>,
}

/// The reply to the renewal of one stake.
#[derive(Debug)]
pub enum Renewed {
    /// The owner holds the key, with at least this much TTL remaining.
    Kept(Duration),
    /// The owner is still waiting, and its queue entry was refreshed. The waiter keeps using the wakeup from the
    /// first reply.
    Waiting(Busy),
    /// The owner neither holds the key nor waits for it.
    Lost,
    /// The outcome is unknown. The lease is not extended, and stays valid until its earlier deadline.
    Unknown(Error),
}

/// The reply to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Released {
    /// The caller gave up the lock or its queue entry, and no loss was found.
    ///
    /// This does not mean that the key is free. It may have been handed to a waiter. It also stays held while a
    /// [reentered](crate::Lease::reenter) lease or [blocking work](crate::Lease::spawn_blocking) remains.
    Released,
    /// There was nothing to release, because the lock had already been lost.
    WasLost,
}

impl Released {
    /// Converts [`WasLost`](Released::WasLost) into an error, because work done under a lost lease may have
    /// overlapped with another holder's.
    ///
    /// If that work is finished and cannot be undone, drop the lease instead.
    ///
    /// # Errors
    /// `Lost` if the lease was lost before it was released.
    ///
    /// # Examples
    /// ```
    /// # async fn example(tenure: tenure::Tenure) -> tenure::Result<()> {
    /// let lease = tenure.mutex("reports").acquire().await?;
    /// // Do the protected work here.
    /// lease.release().await?.or_lost()?;
    /// # Ok(()) }
    /// ```
    pub fn or_lost(self) -> Result<()> {
        match self {
            Released::Released => Ok(()),
            Released::WasLost => Err(crate::Error::new(
                crate::ErrorKind::Lost,
                "the lease was lost before it was released; work done under it may have overlapped with another holder's work",
            )),
        }
    }
}

/// A run record: data that is stored with a key and outlives its locks. Run-once jobs keep their state in it.
#[doc(alias = "RunRecord")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub Vec<u8>);

/// The state of a key, as an engine reports it.
///
/// An engine also sets two fields that programs do not need. `physical` lists the key's names in the store, with the
/// lock's own name first. `wake` is a [`Wake`] that resolves when inspecting the key again may be worthwhile.
#[derive(Debug)]
pub struct View {
    /// The holders. It is empty if the key is free.
    pub holders: Vec<Holder>,
    /// The waiters, in queue order.
    pub waiters: Vec<Owner>,
    /// The key's run record, and its age by the store's clock. [`last_run`](View::last_run) interprets it.
    pub note: Option<(Record, Duration)>,
    /// Every name under which the store may keep data for this key, whether or not it exists now. The lock's own name
    /// comes first.
    #[doc(hidden)]
    pub physical: Vec<String>,
    /// Resolves when inspecting the key again may be worthwhile.
    #[doc(hidden)]
    pub wake: Wake,
}

/// One holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The owner, or `None` if the holder is not a Tenure client.
    pub owner: Option<Owner>,
    /// How the key is held.
    pub mode: Mode,
    /// The remaining TTL.
    pub remaining: Duration,
    /// The store's fencing token, if the store keeps it with the lock.
    pub raw: Option<u64>,
    /// The holder's process as `pid@host`, if it is known.
    pub host: Option<String>,
    /// When the lock was acquired, in Unix milliseconds by the holder's clock, if that is known. It is meant only for
    /// display.
    pub since_unix_ms: Option<u64>,
    /// The holder's value.
    pub value: Vec<u8>,
}

/// The position at which a listing continues. Only the engine that created it can interpret it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(pub String);

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The held keys, in no particular order.
    pub keys: Vec<Key>,
    /// Where the next page starts, or `None` on the last page.
    pub next: Option<Cursor>,
}

/// What one call of [`Engine::prune`] has deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrunePage {
    /// The number of unused keys.
    pub keys: u64,
    /// The number of expired run records.
    pub records: u64,
    /// Where the next call continues, or `None` if pruning is complete.
    pub next: Option<Cursor>,
}
