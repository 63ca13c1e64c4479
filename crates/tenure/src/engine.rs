//! What an engine is: eight questions that a store answers about keys, and what it tells unasked.
//!
//! [`Engine`] is the contract between the core and a store. Its one default method refuses, so that an
//! engine built of another one cannot bypass it unnoticed. Users rarely need this module; authors
//! of engines run `tenure-testkit`'s suite over theirs.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;

use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::Promises;

mod admission;
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
mod batch;
#[cfg(feature = "_servers")]
mod credentials;
#[cfg(feature = "_servers")]
mod dial;
pub(crate) mod driver;
#[cfg(feature = "etcd")]
pub mod etcd;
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
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod sql;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "_tls")]
mod tls;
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

pub use registry::{Known, known};

/// The most stakes in one renewal: few enough that a busy store answers within its time limit. Were they more, a client
/// with a thousand leases could lose them all at once, and again with each try.
pub const MOST_RENEWED: usize = 256;

/// The longest value of a candidate or leader, in bytes.
pub const MAX_OFFICE_VALUE_BYTES: usize = 65_536;
/// The time limit of one request, where an engine is not told another.
pub(crate) const REQUEST_LIMIT: Duration = Duration::from_secs(2);

/// How often somebody who looks is told to look again.
#[cfg(any(
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain",
    feature = "sqlite"
))]
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Tells somebody who looks to look again, where the store tells of no changes.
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
        // The caller's runtime may have no timer; an error means that the client was closed.
        let _ = runtime.spawn(async { tokio::time::sleep(LOOK_AGAIN).await }).await;
        Woken::Ask
    })
}

/// `<pid>@<host>` of this process.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite", feature = "zookeeper"))]
fn host() -> String {
    format!("{}@{}", std::process::id(), rustix::system::uname().nodename().to_string_lossy())
}

/// A store that decides who holds a key.
///
/// Every request has a time limit of the engine's own, and ends with an error that says whether it
/// may have taken effect. Dropping a returned future must not take back what is on the wire.
/// Engines have no clock of their own: they answer with durations, and the core stamps the moment
/// before the request was sent. Expiry is judged by the store's clock. An engine is `Any`, so that a caller
/// that needs more than the contract of one engine can find out whether it has that one.
#[async_trait]
pub trait Engine: fmt::Debug + Any + Send + Sync {
    /// What this engine guarantees.
    fn promises(&self) -> Promises;

    /// Asks to enter. One round trip when nobody is in the way.
    ///
    /// Asking as an owner that holds the key already changes the value, never the term, and mints a
    /// new number ([`Grant::made`] is false); where the number is that of the place in the queue, it is the same one. With `join`, a busy answer means that the owner now
    /// waits in the key's queue, if the engine keeps one; without, nothing that blocks others was
    /// written. An error that may have taken effect must be undone with [`release`](Engine::release).
    async fn claim(&self, claim: &Claim) -> Result<Answer>;

    /// Prolongs what is held and refreshes places in queues: one answer per stake, in order.
    ///
    /// There are at most [`MOST_RENEWED`] of them.
    /// Never creates a hold that was not there, never shortens a term. Where a key is free and has a
    /// queue, refreshing any place of it hands the key to the head. A waiting stake that turns out
    /// to hold the key answers `Kept`: the message that told of it was lost.
    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed>;

    /// Gives back a hold, or leaves the queue. By owner, idempotent, in any state of knowledge.
    async fn release(&self, stake: &Stake) -> Result<Released>;

    /// Stores a record beside the key, in one step with "the stake still holds it". It outlives the
    /// hold.
    ///
    /// # Errors
    /// `Lost` if the stake does not hold the key.
    async fn note(&self, stake: &Stake, record: &Record) -> Result<()>;

    /// Who holds the key, who waits, and the record beside it.
    async fn look(&self, key: &Key) -> Result<View>;

    /// A page of the keys that are held and start with a text. Bounded; not for hot paths.
    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page>;

    /// How long ago 1970 began, by the clock that the records beside this key are dated by.
    ///
    /// # Errors
    /// `Unsupported` unless an engine says otherwise: then jobs cannot be run once a day.
    async fn time(&self, key: &Key) -> Result<Duration> {
        let error = Error::new(ErrorKind::Unsupported, "this engine does not tell the time of day");
        Err(error.operation("time").key(key).engine(self.promises().engine))
    }

    /// Gives the engine what it calls when it learns, by itself, that a hold or a place may be gone:
    /// because a connection ended, a session expired, a key was deleted. The core then renews that
    /// stake at once. An engine that learns of it by renewals only does nothing with it.
    fn on_doubt(&self, doubt: Doubt);
}

/// Tells the core that what an owner has may be gone. Cheap to clone, to call often, and from any
/// thread; it never waits.
#[derive(Clone)]
pub struct Doubt(Arc<dyn Fn(Owner) + Send + Sync>);

impl Doubt {
    /// Calls `told` with each owner that is in doubt.
    #[must_use]
    pub fn new(told: impl Fn(Owner) + Send + Sync + 'static) -> Doubt {
        Doubt(Arc::new(told))
    }

    /// Something of this owner may be gone.
    pub fn tell(&self, owner: Owner) {
        (self.0)(owner);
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
    /// Alone.
    Exclusive,
    /// Together with other shared holders.
    Shared,
    /// `take` permits of a total `of`.
    Permits {
        /// How many.
        take: u32,
        /// Of how many; the same for all who use the key.
        of: u32,
    },
}

/// A request to enter.
#[derive(Clone, Debug)]
pub struct Claim {
    /// What is asked for.
    pub key: Key,
    /// Who asks.
    pub owner: Owner,
    /// How it is to be held.
    pub mode: Mode,
    /// For how long, unless renewed.
    pub term: Duration,
    /// What others see beside the holder; may be empty.
    pub value: Vec<u8>,
    /// Whether to queue if it is busy.
    pub join: bool,
}

impl Claim {
    /// The stake that this claim creates.
    #[must_use]
    pub fn stake(&self) -> Stake {
        Stake { key: self.key.clone(), owner: self.owner, mode: self.mode, term: self.term, raw: None }
    }
}

/// The answer to a claim.
#[derive(Debug)]
pub enum Answer {
    /// It is held now.
    Granted(Grant),
    /// Somebody is in the way.
    Busy(Busy),
}

/// A hold that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The number, below 2^53, larger than that of every earlier grant of the key.
    pub raw: u64,
    /// For how long it was granted.
    pub term: Duration,
    /// Whether this very request made the grant. If not (it was pushed, or was there already), its
    /// validity counts from an earlier request (R1).
    pub made: bool,
}

/// Somebody is in the way.
#[derive(Debug)]
pub struct Busy {
    /// How many wait before this owner; `None` if it does not wait.
    pub ahead: Option<usize>,
    /// Resolves when the key was handed over, or when refreshing the place may be worthwhile.
    pub wake: Wake,
    /// The latest time to refresh the place, counted from the answer.
    pub ask_within: Duration,
    /// Who holds it, for people; as far as the engine can say.
    pub holder: Option<String>,
}

/// What a waiter is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Woken {
    /// The key was handed over.
    Granted(Grant),
    /// Something may have changed: refresh the place.
    Ask,
}

/// A future that ends when a waiter should do something. It may never end: a wake is a hint.
pub struct Wake(Pin<Box<dyn Future<Output = Woken> + Send>>);

impl Wake {
    /// A wake that ends with `future`.
    pub fn new(future: impl Future<Output = Woken> + Send + 'static) -> Wake {
        Wake(Box::pin(future))
    }

    /// A wake that never ends.
    #[must_use]
    pub fn never() -> Wake {
        Wake::new(std::future::pending())
    }
}

impl Future for Wake {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        self.0.as_mut().poll(cx)
    }
}

impl fmt::Debug for Wake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wake")
    }
}

/// What a client has at an engine: a hold or a place in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stake {
    /// The key.
    pub key: Key,
    /// Whose it is.
    pub owner: Owner,
    /// How it is, or will be, held.
    pub mode: Mode,
    /// The term that a renewal grants.
    pub term: Duration,
    /// The store's number, once granted.
    pub raw: Option<u64>,
}

/// The answer to a renewal of one stake.
#[derive(Debug)]
pub enum Renewed {
    /// It holds the key, and from now on for this long at least.
    Kept(Duration),
    /// It waits; its place was refreshed. The wake of the first answer stays the one that counts.
    Waiting(Busy),
    /// It neither holds nor waits.
    Lost,
    /// Nothing is known; the clock runs on.
    Unknown(Error),
}

/// The answer to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use = "it may have been lost before, and the work have overlapped with somebody else's: see `or_lost`"]
pub enum Released {
    /// It was held, or waited, and is given back now.
    Released,
    /// There was nothing to give back: it had been lost before.
    WasLost,
}

impl Released {
    /// `Lost` if it had been lost before, for `lease.release().await?.or_lost()?`: what was done under it may have overlapped
    /// with somebody else's work. Where that is done and cannot be taken back, drop the lease instead.
    ///
    /// # Errors
    /// `Lost`.
    pub fn or_lost(self) -> Result<()> {
        match self {
            Released::Released => Ok(()),
            Released::WasLost => Err(crate::Error::new(
                crate::ErrorKind::Lost,
                "the lease was lost before it was given back; what was done under it may have overlapped with somebody else's work",
            )),
        }
    }
}

/// A record that is kept beside a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub Vec<u8>);

/// What an engine says about a key.
#[derive(Debug)]
pub struct View {
    /// Who holds it. Empty: nobody.
    pub holders: Vec<Holder>,
    /// Who waits, the next one first.
    pub waiters: Vec<Owner>,
    /// The record beside it, and how long ago it was stored by the store's clock.
    pub note: Option<(Record, Duration)>,
    /// Every name under which the store keeps something of this key, the hold itself first, whether or
    /// not there is anything now (R9).
    pub physical: Vec<String>,
    /// Resolves when looking again may be worthwhile.
    pub wake: Wake,
}

/// One holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Whose hold it is; `None` if it is not one of Tenure's.
    pub owner: Option<Owner>,
    /// How it is held.
    pub mode: Mode,
    /// How long it lasts unless renewed.
    pub remaining: Duration,
    /// The number of the grant, where the store keeps it.
    pub raw: Option<u64>,
    /// Host and process, `pid@host`, where known.
    pub host: Option<String>,
    /// When it entered, as milliseconds since 1970 by its own clock, where known. For people only.
    pub since_unix_ms: Option<u64>,
    /// The holder's value.
    pub value: Vec<u8>,
}

/// Where to go on in a listing; made by the engine, opaque to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(pub String);

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Keys that are held, in no order.
    pub keys: Vec<Key>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<Cursor>,
}
