//! Deliberately broken engines, which show that the tests can detect faults.
//!
//! Each engine makes one mistake that real lock libraries have made. Wrap the engines of all clients in a run with the
//! same [`Plot`], because a mistake may depend on what the other clients did.

use std::fmt;
use std::sync::Arc;

use tenure::engine::Engine;
use tenure::internals::unpoisoned::Mutex;

use self::engine::{BrokenEngine, State};

mod engine;

/// Defines [`Broken`] from one row per mistake, with its name, its side and the invariants that it breaks.
macro_rules! mistakes {
    ($($(#[$doc:meta])+ $mistake:ident = $name:literal, $side:ident, $invariants:expr;)+) => {
        /// A deliberate mistake.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Broken {
            $($(#[$doc])+ $mistake,)+
        }

        impl Broken {
            /// All mistakes.
            pub const ALL: [Broken; 21] = [$(Broken::$mistake),+];

            /// Returns the name that selects the mistake in `TENURE_SIM_BROKEN`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Broken::$mistake => $name,)+
                }
            }

            /// Returns the invariants that the mistake breaks. A violation of any other does not show the mistake.
            #[must_use]
            pub fn invariants(self) -> &'static [&'static str] {
                match self {
                    $(Broken::$mistake => &$invariants,)+
                }
            }

            /// Returns whether the client or the store makes the mistake.
            #[must_use]
            pub fn side(self) -> Side {
                match self {
                    $(Broken::$mistake => Side::$side,)+
                }
            }
        }
    };
}

mistakes! {
    /// A release deletes the key's holder without checking the owner.
    ReleaseWithoutOwnerCheck = "release_without_owner_check", Store, ["exclusion", "tokens_grow", "fifo"];
    /// Validity counts from the reply, not from before the request was sent.
    ValidityAfterReply = "validity_after_reply", Client, ["exclusion", "tokens_grow"];
    /// A holder trusts its whole TTL, without a drift allowance.
    NoAllowance = "no_allowance", Client, ["exclusion", "tokens_grow", "fifo"];
    /// The token counter restarts whenever the key is free.
    CounterRestarts = "counter_restarts", Store, ["tokens_grow"];
    /// Renewing a lock that is gone recreates it.
    RenewalRecreates = "renewal_recreates", Store, ["gone_is_gone", "exclusion", "tokens_grow"];
    /// Renewing a lock that is gone reports success.
    RenewalAlwaysKept = "renewal_always_kept", Store, ["exclusion", "tokens_grow"];
    /// An acquire request that timed out is not undone.
    NoUndoAfterTimeout = "no_undo_after_timeout", Client, ["gone_is_gone"];
    /// After an undo, the client acquires again with the same owner ID.
    OwnerReusedAfterUndo = "owner_reused_after_undo", Client, ["gone_is_gone"];
    /// An acquire request is sent again after its owner was released.
    ClaimResentAfterRelease = "claim_resent_after_release", Store, ["gone_is_gone"];
    /// The lock is handed off, but the waiter is not notified, even by a queue refresh.
    WaiterNotWoken = "waiter_not_woken", Store, ["served"];
    /// A departure wakes all waiters.
    EveryoneWoken = "everyone_woken", Store, ["no_herd"];
    /// A waiter that comes later is served before the head of the queue.
    HeadIsSkipped = "head_is_skipped", Store, ["fifo"];
    /// A handoff grants the full TTL before the new holder has shown that it is alive.
    PushedGrantWithoutShortTerm = "pushed_grant_without_short_term", Store, ["served"];
    /// One notification wakes two waiters.
    PushCountedTwice = "push_counted_twice", Store, ["exclusion", "tokens_grow", "fifo"];
    /// The fencing token is issued with the request instead of with the grant.
    TokenMintedBeforeTheGrant = "token_minted_before_the_grant", Client, ["tokens_grow"];
    /// A reader overtakes a waiting writer.
    ReadersPassWriter = "readers_pass_writer", Store, ["fifo", "served"];
    /// A semaphore counts its holders instead of their permits.
    PermitsWithoutWeight = "permits_without_weight", Store, ["exclusion"];
    /// The first reader that leaves frees the key.
    OneReaderFreesAll = "one_reader_frees_all", Store, ["exclusion"];
    /// A writer that becomes a reader releases the key first.
    DowngradeWithGap = "downgrade_with_gap", Store, ["exclusion", "tokens_grow", "served"];
    /// The permits of a dead holder never expire.
    PermitsWithoutTerm = "permits_without_term", Store, ["served", "nothing_left"];
    /// One released permit wakes all waiters for permits.
    PermitWakesEveryone = "permit_wakes_everyone", Store, ["no_herd"];
}

/// The side of the simulated network on which a mistake is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client makes the mistake, so its wrapper goes outside [`Chaos`](crate::chaos::Chaos).
    Client,
    /// The store makes the mistake, so its wrapper goes inside `Chaos`.
    Store,
}

impl Broken {
    /// The mistake with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Broken> {
        Broken::ALL.into_iter().find(|broken| broken.name() == name)
    }

    /// Creates the state with which all clients of one run make this mistake.
    #[must_use]
    pub fn plot(self) -> Plot {
        Plot { broken: self, state: Arc::default() }
    }
}

/// A mistake that the clients of one run make together.
pub struct Plot {
    broken: Broken,
    state: Arc<Mutex<State>>,
}

impl Plot {
    /// Wraps a client's engine so that it makes the mistake.
    #[must_use]
    pub fn wrap(&self, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(BrokenEngine { inner, broken: self.broken, state: self.state.clone() })
    }

    /// Like [`wrap`](Plot::wrap), but returns the engine unchanged if the mistake belongs to the other side.
    pub fn wrap_on(&self, side: Side, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        if self.broken.side() == side { self.wrap(inner) } else { inner }
    }
}

impl fmt::Debug for Plot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plot({})", self.broken.name())
    }
}
