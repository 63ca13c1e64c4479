//! The requests that acquire, renew and release a lock, and their replies.

use std::fmt;
use std::time::Duration;

use super::{Demand, Interest, Wake};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::{Key, Owner};
use crate::base::time::check_ttl;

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

/// Rejects a mode that the engine cannot provide soundly, or an invalid number of permits, before any request is sent.
pub(crate) fn check_mode(mode: Mode, guarantees: &Guarantees) -> Result<()> {
    let missing = match mode {
        Mode::Shared if !guarantees.shared => "shared locks",
        Mode::Permits { .. } if !guarantees.permits => "permits",
        _ => return check_permits(mode),
    };
    Err(Error::new(ErrorKind::Unsupported, format!("this engine does not support {missing}"))
        .advice("run `tenure engines` to see which engines do"))
}

/// Rejects a permit count that could never be granted.
fn check_permits(mode: Mode) -> Result<()> {
    match mode {
        Mode::Permits { take, of } if take == 0 || take > of => {
            let what =
                format!("cannot take {take} of {of} permits: the count must be between 1 and the total");
            Err(Error::new(ErrorKind::Invalid, what))
        }
        _ => Ok(()),
    }
}

/// A request to acquire a key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AcquireRequest {
    /// The key to acquire.
    pub key: Key,
    /// The id of this acquisition. The client chooses it, so that it can repeat or undo a request whose reply was lost.
    pub owner: Owner,
    /// How the key is to be held.
    pub mode: Mode,
    /// The TTL: how long the lock lasts unless it is renewed.
    pub ttl: Duration,
    /// Data that is stored with the lock, and that other clients can read. It may be empty.
    pub value: Vec<u8>,
    /// Whether to join the queue if the key is busy.
    pub join: bool,
    /// Whether a caller still waits for this request.
    pub demand: Demand,
}

impl AcquireRequest {
    /// Creates a request without a value, which does not join the queue.
    #[must_use]
    pub fn new(key: Key, owner: Owner, mode: Mode, ttl: Duration) -> AcquireRequest {
        AcquireRequest { key, owner, mode, ttl, value: Vec::new(), join: false, demand: Demand::default() }
    }

    /// Sets the [`mode`](AcquireRequest::mode).
    #[must_use]
    pub fn with_mode(self, mode: Mode) -> AcquireRequest {
        AcquireRequest { mode, ..self }
    }

    /// Sets the TTL.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> AcquireRequest {
        AcquireRequest { ttl, ..self }
    }

    /// Sets the [`value`](AcquireRequest::value).
    #[must_use]
    pub fn with_value(self, value: impl Into<Vec<u8>>) -> AcquireRequest {
        AcquireRequest { value: value.into(), ..self }
    }

    /// Sets whether the request [joins](AcquireRequest::join) the queue.
    #[must_use]
    pub fn with_join(self, join: bool) -> AcquireRequest {
        AcquireRequest { join, ..self }
    }

    /// Checks the TTL and the mode. An engine calls this before it sends anything, because a program can give
    /// it a request directly.
    ///
    /// # Errors
    /// `Invalid` if the TTL is outside the engine's bounds, or if the permits could never be granted. `Unsupported` if
    /// the engine lacks the mode.
    pub fn check(&self, guarantees: &Guarantees) -> Result<()> {
        let checked = check_ttl(self.ttl, guarantees).and_then(|_| check_mode(self.mode, guarantees));
        checked.map_err(|error| error.operation("acquire").key(&self.key).engine(guarantees.engine))
    }

    /// Returns the entry that this request creates, which has no token yet.
    #[must_use]
    pub fn lock_entry(&self) -> LockEntry {
        LockEntry { key: self.key.clone(), owner: self.owner, mode: self.mode, term: self.ttl, raw: None }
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
#[non_exhaustive]
pub struct Grant {
    /// The store's fencing token. It is below 2^53, and greater than that of every earlier grant of the key.
    #[doc(alias = "token", alias = "fencing_token")]
    pub raw: u64,
    /// The granted TTL.
    pub ttl: Duration,
    /// Whether this request created the lock. If the key was handed off or already held, the TTL started earlier, so
    /// the lease's validity counts from an earlier request.
    pub made: bool,
    /// How long the engine kept the request in a queue before it sent any of it. The lease's validity starts this much
    /// later, so a backlog does not use it up.
    pub unsent_for: Duration,
}

impl Grant {
    /// Describes a lock that this request has created.
    #[must_use]
    pub const fn new(raw: u64, ttl: Duration) -> Grant {
        Grant { raw, ttl, made: true, unsent_for: Duration::ZERO }
    }

    /// Describes a lock that was handed off, or that the owner already held.
    #[must_use]
    pub const fn found(raw: u64, ttl: Duration) -> Grant {
        Grant { raw, ttl, made: false, unsent_for: Duration::ZERO }
    }
}

/// The reply to an acquire request that another owner blocks.
#[derive(Debug)]
#[non_exhaustive]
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

impl Busy {
    /// Creates the reply for an owner that is not queued, and that is not told the holder.
    #[must_use]
    pub fn new(wake: Wake, ask_within: Duration) -> Busy {
        Busy { ahead: None, wake, ask_within, holder: None }
    }
}

/// What one acquisition has in a store: a held lock or a queue entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockEntry {
    /// The key.
    pub key: Key,
    /// The acquisition that the entry belongs to.
    pub owner: Owner,
    /// How the key is, or will be, held.
    pub mode: Mode,
    /// The TTL that a renewal sets.
    #[doc(alias = "ttl")]
    pub term: Duration,
    /// The store's fencing token, once the lock is granted.
    pub raw: Option<u64>,
}

/// A request to renew locks and to refresh queue entries.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RenewRequest {
    /// The entries, of which there are at most [`MAX_RENEWAL_BATCH`](super::MAX_RENEWAL_BATCH).
    pub entries: Vec<LockEntry>,
    /// Whether the locks are renewed for as long as they are held. An engine that detects a dead client
    /// ([`Ends::Process`](crate::engine::Ends::Process)) may then keep them beyond their TTL. Otherwise they must
    /// expire one TTL after the request.
    pub is_repeated: bool,
    /// For how long the reply can still save a lease.
    pub interest: Interest,
}

impl RenewRequest {
    /// Creates a request for locks that are renewed repeatedly. Only the request timeout limits it.
    #[must_use]
    pub fn new(entries: &[LockEntry]) -> RenewRequest {
        RenewRequest { entries: entries.to_vec(), is_repeated: true, interest: Interest::default() }
    }

    /// Returns the replies for a request that has failed as a whole.
    #[must_use]
    pub fn unknown(&self, error: &Error) -> Vec<Renewed> {
        self.entries.iter().map(|_| Renewed::Unknown(error.clone())).collect()
    }
}

/// The reply to the renewal of one entry.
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
            Released::WasLost => Err(Error::new(
                ErrorKind::Lost,
                "the lease was lost before it was released; work done under it may have overlapped with another holder's work",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_one_to_all_permits_can_be_taken() {
        let can = [0, 1, 4, 5].map(|take| check_permits(Mode::Permits { take, of: 4 }).is_ok());
        assert_eq!(can, [false, true, true, false]);
    }
}
