//! Watches: handles that observe a lease without keeping its lock.
//!
//! A watch refers to the lease's hold, which tells it about a loss, and to an [`EndSignal`], which tells it about the
//! release. It needs both, because a local handoff passes the hold to another task, and the hold then stays valid.
//!
//! # Invariants
//!
//! - The signal is sent before the turn ends, and a watch reads the signal after the hold. So a watch never reports the
//!   state of a later holder.
//! - All watches of a lease report the same kind of end, and keep reporting it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::watch;

use crate::base::background::Background;
use crate::base::key::{Key, Token};
use crate::base::time::Moment;
use crate::core::hold::{Hold, LossCause};
use crate::core::local_queue::Turn;
use crate::primitives::election::Leadership;
use crate::primitives::lease::{Lease, loss_at, wait_for_loss};
use crate::primitives::lock_set::LeaseSet;
use crate::primitives::once::Run;

/// How a lease ended. [`LeaseWatch::ended`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LeaseEnd {
    /// The holder released, dropped or downgraded the lease, and knew of no loss. The store may not have processed the
    /// release yet.
    Released,
    /// The lease was lost before the holder gave it up.
    Lost(LossCause),
}

impl fmt::Display for LeaseEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LeaseEnd::Released => f.write_str("released"),
            LeaseEnd::Lost(cause) => write!(f, "lost, because {cause}"),
        }
    }
}

/// Observes a lease from any task or thread. [`Lease::watch`], [`Leadership::watch`] and [`Run::watch`] return one.
///
/// A watch keeps neither the lock nor the client alive, and is cheap to clone. Use it to stop workers when the lease
/// ends, or to answer "is this process the leader?" in a request handler.
///
/// A lease that was [reentered](Lease::reenter), or that [blocking work](Lease::spawn_blocking) uses, ends with the
/// last of its users.
///
/// # Examples
/// ```
/// # async fn process_orders() { std::future::pending().await }
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders").acquire().await?;
///
/// let watch = lease.watch();
/// let worker = tokio::spawn(async move {
///     tokio::select! {
///         biased;
///         end = watch.ended() => println!("stopping, because the lease was {end}"),
///         () = process_orders() => {}
///     }
/// });
///
/// lease.release().await?; // The watch does not delay the release.
/// worker.await.expect("the worker does not panic");
/// # tenure.close().await }
/// ```
#[doc(alias("LossWatcher", "CancellationToken", "WeakLease"))]
#[derive(Clone)]
#[must_use]
pub struct LeaseWatch {
    key: Key,
    token: Token,
    hold: Arc<Hold>,
    end: watch::Receiver<Option<LeaseEnd>>,
    background: Background,
}

/// Tells the watches of a lease that its holder has given it up.
pub(crate) struct EndSignal(watch::Sender<Option<LeaseEnd>>);

impl EndSignal {
    pub(crate) fn new() -> EndSignal {
        EndSignal(watch::Sender::new(None))
    }

    pub(crate) fn send(self, hold: &Hold, now: Moment) {
        // The hold is read under the channel's lock, so this includes every loss that a watch has already reported.
        self.0.send_modify(|end| *end = Some(loss_at(hold, now).map_or(LeaseEnd::Released, LeaseEnd::Lost)));
    }
}

impl LeaseWatch {
    pub(crate) fn new(turn: &Turn, end_signal: &EndSignal, background: &Background) -> LeaseWatch {
        LeaseWatch {
            key: turn.key().clone(),
            token: turn.token,
            hold: turn.hold.clone(),
            end: end_signal.0.subscribe(),
            background: background.clone(),
        }
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the lease's fencing token. It stays the same after the lease has ended.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns whether the lease is valid at this moment. It may end immediately afterwards. A
    /// [degraded](Lease::is_degraded) lease is never held.
    #[doc(alias("is_leader", "is_locked"))]
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.hold.report_is_held() && self.end.borrow().is_none()
    }

    /// Returns how long the lease remains valid unless it is renewed, or zero if it is not held.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let remaining = self.remaining_unreported();
        if self.is_held() { remaining } else { Duration::ZERO }
    }

    fn remaining_unreported(&self) -> Duration {
        let remaining = self.hold.valid_until().since(self.background.now());
        if self.hold.is_held() && self.end.borrow().is_none() { remaining } else { Duration::ZERO }
    }

    /// Resolves when the lease is released or lost, or immediately if that has already happened. A loss is reported as
    /// early as by [`Lease::lost`].
    ///
    /// The future does not borrow the watch, so it can be spawned.
    ///
    /// # Cancel safety
    /// This method only waits. The future may be dropped and recreated at any time.
    #[doc(alias("lost", "cancelled", "closed"))]
    pub fn ended(&self) -> impl Future<Output = LeaseEnd> + Send + use<> {
        let hold = self.hold.clone();
        let mut end = self.end.clone();
        async move {
            let loss = tokio::select! {
                biased;
                () = async { drop(end.wait_for(Option::is_some).await) } => None,
                cause = wait_for_loss(&hold) => Some(LeaseEnd::Lost(cause)),
            };
            // The signal takes precedence, because a loss after it belongs to a later holder.
            let signalled = *end.borrow();
            signalled.or(loss).unwrap_or(LeaseEnd::Released)
        }
    }

    /// Returns why the lease was lost, if it was.
    fn loss(&self) -> Option<LossCause> {
        let loss = self.hold.loss();
        match *self.end.borrow() {
            None => loss,
            Some(LeaseEnd::Lost(cause)) => Some(cause),
            Some(LeaseEnd::Released) => None,
        }
    }
}

impl fmt::Debug for LeaseWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseWatch")
            .field("key", &self.key)
            .field("token", &self.token)
            .field("remaining", &self.remaining_unreported())
            .finish_non_exhaustive()
    }
}

/// Observes a [`LeaseSet`] as a [`LeaseWatch`] observes one lease. [`LeaseSet::watch`] returns it.
#[derive(Clone, Debug)]
#[must_use]
pub struct LeaseSetWatch {
    /// Never empty, because a set has at least one lock.
    watches: Arc<[LeaseWatch]>,
}

impl LeaseSetWatch {
    /// Returns the watch of each lease, in the order of [`LeaseSet::leases`].
    pub fn watches(&self) -> &[LeaseWatch] {
        &self.watches
    }

    /// Returns the fencing token of `key`, or `None` if the key is not in the set.
    #[must_use]
    pub fn token(&self, key: &str) -> Option<Token> {
        self.watches.iter().find(|watch| watch.key.as_str() == key).map(LeaseWatch::token)
    }

    /// Returns whether all leases are valid at this moment.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.watches.iter().all(LeaseWatch::is_held)
    }

    /// Resolves when the first lease is released or lost. If several have ended, a loss takes precedence.
    ///
    /// # Cancel safety
    /// This method only waits.
    pub fn ended(&self) -> impl Future<Output = LeaseEnd> + Send + use<> {
        let watches = self.watches.clone();
        async move {
            let endings: Vec<_> = watches.iter().map(LeaseWatch::ended).map(Box::pin).collect();
            let (first, ..) = select_all(endings).await;
            // A holder that notices a loss releases the other leases, and those may be seen first.
            watches.iter().find_map(LeaseWatch::loss).map_or(first, LeaseEnd::Lost)
        }
    }
}

impl LeaseSet {
    /// Returns a handle that observes these leases without keeping their locks. See [`LeaseWatch`].
    pub fn watch(&self) -> LeaseSetWatch {
        LeaseSetWatch { watches: self.leases().iter().map(Lease::watch).collect() }
    }
}

impl Leadership {
    /// Returns a handle that observes this leadership without keeping it. Its [`is_held`](LeaseWatch::is_held) says
    /// whether this process is still the leader.
    pub fn watch(&self) -> LeaseWatch {
        self.lease().watch()
    }
}

impl Run {
    /// Returns a handle that observes the lease of this run without keeping the lock.
    pub fn watch(&self) -> LeaseWatch {
        self.lease().watch()
    }
}
