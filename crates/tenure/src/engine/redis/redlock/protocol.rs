//! The requests to Redlock voters and their replies, independent of the transport.
//!
//! A lock belongs to the owner to which a majority of the voters has granted it. Each acquire request, a [`Bid`],
//! carries a *ballot*: a timestamp by the voters' clocks. A voter accepts a bid only if its ballot is greater than
//! every ballot that it has seen for the key. Any two majorities share a voter, so the ballot can serve as the
//! fencing token. The manual's page `docs/internals/redlock.md` has the full safety argument.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::base::error::{Error, Result};
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::contract::{Holder, Page};

/// The tolerated clock skew between voters. A voter rejects a ballot that is further than this ahead of its own clock.
#[doc(alias = "MAX_CLOCK_SKEW")]
pub const AHEAD: Duration = Duration::from_secs(10);
/// How long a voter keeps the last ballot of a key. Any ballot that it has discarded is older than this.
pub const REMEMBERED: Duration = Duration::from_secs(3600);

/// Returns the length of a voter's *silence*, or quarantine: how long it abstains after it may have lost its grants.
/// By then they have all expired, even by a clock that runs slightly slow.
#[doc(alias = "quarantine", alias = "delayed_restart")]
#[must_use]
pub fn silence(max_ttl: Duration) -> Duration {
    max_ttl + max_ttl / 40
}

/// A request to acquire a key. Every voter receives the same bid.
#[derive(Clone, Debug)]
pub struct Bid {
    /// The requested key.
    pub key: Key,
    /// The acquisition that bids. A later bid of the same owner has a greater ballot.
    pub owner: Owner,
    /// The proposed fencing token: microseconds since the Unix epoch, by the voters' clocks.
    pub ballot: u64,
    /// The TTL of the lock.
    pub ttl: Duration,
    /// The value that is stored with the lock, and that other clients can read.
    pub value: Vec<u8>,
    /// When the client made the bid, in Unix milliseconds by its own clock. It is used only for display.
    pub since_unix_ms: u64,
    /// Whether the owner already holds the key. If so, the ballot and the value change, but the TTL does not.
    pub again: bool,
}

/// A voter's reply to a batch of bids.
#[derive(Clone, Debug)]
pub struct Votes {
    /// The voter's clock, in microseconds since the Unix epoch.
    pub clock: u64,
    /// One vote for each bid, in order.
    pub says: Vec<Vote>,
}

/// A vote on one bid.
#[derive(Clone, Debug)]
pub enum Vote {
    /// The voter has granted the key to the owner.
    Yes,
    /// Another owner holds the key.
    Held {
        /// The remaining TTL of that owner's lock.
        remaining: Duration,
        /// The holder, for display.
        holder: Option<String>,
    },
    /// The voter has seen this ballot, or a greater one.
    Old {
        /// The greatest ballot that the voter has seen.
        last: u64,
    },
    /// The ballot is too far ahead of the voter's clock.
    Far,
    /// The voter may have lost its grants, and abstains until its silence ends.
    Silent {
        /// The remaining duration of the silence.
        remaining: Duration,
    },
    /// The voter could not vote on this bid. The error says why.
    Refused(Error),
}

/// A voter's report of its silence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    /// Identifies this period of silence. A later one has a different value.
    pub mark: Vec<u8>,
    /// A lower bound on how long the voter has run without losing data, or `None` if that is unknown.
    pub remembers: Option<Duration>,
}

/// A lock to renew or release.
#[derive(Clone, Debug)]
pub struct Held {
    /// The held key.
    pub key: Key,
    /// The holder.
    pub owner: Owner,
    /// The lock's ballot, or `None` to match any. A renewal matches this ballot and later ones. A release matches
    /// this ballot and earlier ones.
    pub ballot: Option<u64>,
    /// The TTL that a renewal sets.
    pub ttl: Duration,
}

/// A request to release a lock.
#[derive(Clone, Debug)]
pub struct Release {
    /// The lock, and the ballot up to which it is released.
    pub held: Held,
    /// The owner's greatest ballot that may still be in flight.
    pub last: u64,
}

/// A voter's reply to the release of one lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removal {
    /// Whether the voter had the lock.
    pub existed: bool,
    /// The number of waiting clients to which the voter announced the release.
    pub waiters: usize,
    /// The period of the [reservation](Voter::reserve) that was announced with it, or zero.
    pub reserved: Duration,
}

impl Removal {
    /// Creates a reply without a reservation.
    #[must_use]
    pub fn new(existed: bool, waiters: usize) -> Removal {
        Removal { existed, waiters, reserved: Duration::ZERO }
    }
}

/// What a voter tells a client that has subscribed to a key. It is only a hint, and may be late or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// The subscription has begun, or has resumed after an interruption.
    Subscribed {
        /// The number of subscribed clients, including this one.
        waiters: usize,
    },
    /// The subscription was interrupted.
    Unsubscribed,
    /// The key was released, and is free on this voter.
    Released {
        /// The release's [`Release::last`], which identifies it across voters.
        ballot: u64,
        /// The number of subscribed clients, including this one.
        waiters: usize,
    },
    /// Like [`Released`](Notice::Released), but a waiter has [reserved](Voter::reserve) the first turn.
    Reserved {
        /// The release's [`Release::last`].
        ballot: u64,
        /// The number of subscribed clients, including this one.
        waiters: usize,
        /// For how long the other waiters should not bid.
        period: Duration,
    },
}

/// A callback for the notices about one key. It is cheap to clone, can be called from any thread, and never blocks.
#[derive(Clone)]
pub struct Listener(Arc<dyn Fn(Notice) + Send + Sync>);

impl Listener {
    /// Creates a listener that passes each notice to `on_notice`.
    #[must_use]
    pub fn new(on_notice: impl Fn(Notice) + Send + Sync + 'static) -> Listener {
        Listener(Arc::new(on_notice))
    }

    /// Delivers a notice.
    pub fn notify(&self, notice: Notice) {
        (self.0)(notice);
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listener")
    }
}

/// One of the independent servers that vote on who holds a key.
///
/// A request may have been sent even if its future is dropped, and may have taken effect even if it returns an error.
#[async_trait]
pub trait Voter: fmt::Debug + Send + Sync + 'static {
    /// Votes on each bid, in order.
    async fn bid(&self, bids: &[Bid]) -> Result<Votes>;

    /// Extends existing locks, and never shortens or creates one. Returns the remaining TTL of each lock, in order,
    /// or `None` for a lock that the voter does not have.
    ///
    /// # Errors
    /// Fails if the request fails, and while the voter is silent.
    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>>;

    /// Removes locks. The voter then rejects each key's ballots up to [`Release::last`], so that a delayed bid has no
    /// effect.
    ///
    /// Returns whether each lock existed, in order, or `None` for a lock whose release failed.
    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>>;

    /// Like [`release`](Voter::release), but also announces each key that is now free to its subscribers. The undo of
    /// a bid, which names its [ballot](Held::ballot), is not announced. The default announces nothing.
    async fn release_and_announce(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        let existed = self.release(releases).await?;
        Ok(existed.into_iter().map(|existed| Some(Removal::new(existed?, 0))).collect())
    }

    /// Whether the voter announces releases, as far as that is known. If it does not, waiters poll.
    fn announces(&self) -> bool {
        false
    }

    /// Starts to pass the notices about a key to `listener`. A client has at most one subscription per key. This must
    /// not block.
    fn subscribe(&self, key: &Key, listener: Listener) {
        let _ = (key, listener);
    }

    /// Ends the subscription to a key. This must not block.
    fn unsubscribe(&self, key: &Key) {
        let _ = key;
    }

    /// Asks the other waiters not to bid for `period` after the key's next release, if that is announced within `ttl`.
    /// The longest of several reservations wins. None has an effect on votes. The default does nothing.
    async fn reserve(&self, key: &Key, period: Duration, ttl: Duration) -> Result<()> {
        let _ = (key, period, ttl);
        Ok(())
    }

    /// Returns the voter's current silence, or `None` if it is voting.
    async fn silent(&self) -> Result<Option<Silence>> {
        Ok(None)
    }

    /// Returns a moment by which the voter's silence had ended, for every vote and renewal that it has returned so far.
    /// Its reply to a request that was sent earlier does not count. The default suits a voter that is never silent.
    fn voting_since(&self) -> Moment {
        Moment::default()
    }

    /// Shortens the silence that `mark` identifies. The caller asserts that any grant the voter may have lost is
    /// older than `age`, unless all its voters were replaced. [`Duration::MAX`] asserts that there never was a grant.
    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let _ = (mark, age);
        Ok(())
    }

    /// Returns the key's holder on this voter.
    async fn inspect(&self, key: &Key) -> Result<Option<Holder>>;

    /// Returns a page of the keys that are held on this voter.
    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page>;
}
