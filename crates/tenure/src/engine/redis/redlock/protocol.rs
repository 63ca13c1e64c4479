//! The requests to voters and their replies, independent of the transport.
//!
//! A lock belongs to the owner to which a majority of the voters granted it. Each bid carries a ballot, a time by the voters'
//! clocks, and a voter accepts a bid only if its ballot is above all that it has seen for the key. So the ballot is the fencing
//! token. The argument is in `docs/engines/redlock.md`.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::engine::{Holder, Page};
use crate::error::{Error, Result};
use crate::key::{Key, Owner};

/// How far the clocks of voters may disagree: a voter takes no ballot that is further ahead of its own clock.
pub const AHEAD: Duration = Duration::from_secs(10);
/// For how long a voter remembers the last ballot of a key. Whatever it has forgotten is older than that.
pub const REMEMBERED: Duration = Duration::from_secs(3600);

/// How long a voter is silent after it may have forgotten its grants: by then all of them have expired, even by a clock that is a
/// little slow.
#[must_use]
pub fn silence(longest_term: Duration) -> Duration {
    longest_term + longest_term / 40
}

/// A request for a key, the same to all voters.
#[derive(Clone, Debug)]
pub struct Bid {
    /// The requested key.
    pub key: Key,
    /// The bidder. A later bid of the same owner has a greater ballot.
    pub owner: Owner,
    /// A time in microseconds since 1970, by the clocks of the voters.
    pub ballot: u64,
    /// How long the grant lasts unless renewed.
    pub term: Duration,
    /// The value that other clients see with the holder.
    pub value: Vec<u8>,
    /// When the client bid, by its own clock, in milliseconds since 1970. Other clients see this too.
    pub since_unix_ms: u64,
    /// Whether the owner has the key already: then its ballot and value change, and its term does not.
    pub again: bool,
}

/// A voter's reply to a batch of bids.
#[derive(Clone, Debug)]
pub struct Votes {
    /// The voter's clock, in microseconds since 1970.
    pub clock: u64,
    /// One vote for each bid, in order.
    pub says: Vec<Says>,
}

/// A vote on one bid.
#[derive(Clone, Debug)]
pub enum Says {
    /// The owner has the key here.
    Yes,
    /// Another owner holds the key.
    Held {
        /// The remaining term of that hold.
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
    /// The voter may have forgotten its grants, and does not vote until its silence ends.
    Silent {
        /// The rest of the silence.
        remaining: Duration,
    },
    /// The voter cannot vote on this bid, and nothing took effect.
    Refused(Error),
}

/// A voter's report of its silence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silent {
    /// Identifies this silence: a later one has another mark.
    pub mark: Vec<u8>,
    /// A lower bound on how long the voter has run without losing data; `None` if unknown.
    pub remembers: Option<Duration>,
}

/// A hold to renew or release.
#[derive(Clone, Debug)]
pub struct Held {
    /// The held key.
    pub key: Key,
    /// The holder.
    pub owner: Owner,
    /// The hold's ballot; `None`: any. A renewal matches the owner's ballots from this one on, a release those up to it.
    pub ballot: Option<u64>,
    /// The term that a renewal grants.
    pub term: Duration,
}

/// A hold to release.
#[derive(Clone, Debug)]
pub struct Return {
    /// The hold, and the ballot up to which it is released.
    pub held: Held,
    /// The owner's greatest ballot that may still be in flight.
    pub last: u64,
}

/// One of several independent servers that vote on who has a key.
///
/// A call that is dropped may have been sent. An error says nothing about what the voter did.
#[async_trait]
pub trait Voter: fmt::Debug + Send + Sync + 'static {
    /// Votes on bids, one after the other.
    async fn bid(&self, bids: &[Bid]) -> Result<Votes>;

    /// Extends existing holds; never shortens or creates one. Returns each hold's remaining term, in order; `None` if the voter
    /// does not have it.
    ///
    /// # Errors
    /// Also fails while the voter is silent.
    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>>;

    /// Removes holds, and from then on refuses the key's ballots up to `last`, so that a late bid of the owner has no effect.
    /// Returns for each hold, in order, whether it existed; `None` if its release was refused.
    async fn release(&self, backs: &[Return]) -> Result<Vec<Option<bool>>>;

    /// The voter's current silence; `None` if it votes.
    async fn silent(&self) -> Result<Option<Silent>> {
        Ok(None)
    }

    /// Shortens the silence with that mark: any grant that the voter may have forgotten is older than `age`.
    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let _ = (mark, age);
        Ok(())
    }

    /// The key's holder on this voter.
    async fn look(&self, key: &Key) -> Result<Option<Holder>>;

    /// A page of the keys that are held on this voter.
    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page>;
}
