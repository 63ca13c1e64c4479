//! The values that a [`Cache`](super::Cache) takes and returns.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::database::{Inventory, NewEpoch, Tally};
use crate::sale::{Line, Name, Purchase, Sale, Shortage};

/// The outcome of [`Cache::take`](super::Cache::take).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Taken {
    /// The units are reserved for this request.
    Held,
    /// An earlier request with the same idempotency key has the units.
    Again,
    /// The buyer has units for a different request.
    Already,
    /// Too few units are left.
    SoldOut,
    /// The sale is not open.
    Closed,
    /// The cache does not know the sale, because the sale is new or the cache has lost its data.
    Unknown,
}

/// The outcome of [`Cache::reserve`](super::Cache::reserve).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The outcome.
    pub taken: Taken,
    /// With `SoldOut`, the item of which too few units are left.
    pub shortage: Option<Shortage>,
    /// With `Again` or `Already`, whether the buyer's other request may still be on its way to the database.
    pub is_in_flight: bool,
    /// With `Held`, whether the reservation was made for another idempotency key of this buyer.
    pub is_taken_over: bool,
    /// With `SoldOut` or `Closed`, whether this request may be the repetition of one that has an order.
    pub may_have_order: bool,
    /// With `Already`, whether the cache has decided nothing, because the key may belong to an order that has ended.
    pub(crate) must_check_key: bool,
    /// With `Closed`, when the sale opens and closes.
    pub(crate) hours: Option<(i64, i64)>,
    /// With a reservation, for how long a node may still reject a repeat of the request. The order must wait that long.
    pub(crate) wait: Option<Duration>,
    /// The age of a reservation that is too old to be renewed.
    pub(crate) age: Duration,
    /// The cache's epoch, if it has epochs. It is 0 if the sale was loaded without one.
    pub(crate) epoch: Option<i64>,
}

impl Decision {
    /// Creates a decision without details.
    #[must_use]
    pub fn new(taken: Taken) -> Decision {
        Decision {
            taken,
            shortage: None,
            is_in_flight: false,
            is_taken_over: false,
            may_have_order: false,
            must_check_key: false,
            hours: None,
            wait: None,
            age: Duration::ZERO,
            epoch: None,
        }
    }

    /// Whether the cache lacks the sale or its epoch.
    pub(crate) fn needs_load(&self) -> bool {
        self.taken == Taken::Unknown || self.epoch == Some(0)
    }
}

/// Identifies a reservation: a request that holds units and has no confirmed order yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    /// The buyer.
    pub buyer: Name,
    /// The idempotency key.
    pub request: Name,
    /// The time since the reservation was made or last renewed, by the cache's clock.
    pub age_ms: i64,
}

impl Open {
    /// Returns the reservation that a request has just made.
    #[must_use]
    pub fn by(purchase: &Purchase) -> Open {
        Open { buyer: purchase.buyer.clone(), request: purchase.request.clone(), age_ms: 0 }
    }
}

/// The state of a sale in the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// A number that grows with every change.
    pub changes: i64,
    /// The available units of each item.
    pub available: BTreeMap<String, i64>,
    /// The number of buyers who have a reservation or a live order.
    pub buyers: usize,
    /// The reservations.
    pub open: Vec<Open>,
}

impl Known {
    /// Whether there is no reservation, and the database has the same counts.
    #[must_use]
    pub fn agrees(&self, tally: &Tally) -> bool {
        self.open.is_empty() && self.available == tally.available && self.buyers == tally.buyers
    }
}

/// The counts of a sale in the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stock {
    /// The available units of each item.
    pub available: BTreeMap<String, i64>,
    /// The number of buyers who have a reservation or a live order.
    pub buyers: usize,
    /// A number that grows with every change.
    pub changes: i64,
    /// A number that changes whenever units may have come back, or the hours have changed.
    pub generation: i64,
    /// As in a [`Decision`].
    pub(crate) epoch: Option<i64>,
}

/// A reservation with its units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The buyer, the idempotency key and the age.
    pub open: Open,
    /// The reserved units.
    pub lines: Vec<Line>,
}

/// The counts and reservations of a sale at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The counts.
    pub stock: Stock,
    /// The reservations.
    pub reservations: Vec<Reservation>,
}

impl From<Snapshot> for Known {
    fn from(Snapshot { stock, reservations }: Snapshot) -> Known {
        let open = reservations.into_iter().map(|reservation| reservation.open).collect();
        Known { changes: stock.changes, available: stock.available, buyers: stock.buyers, open }
    }
}

/// A new count for one item. It applies only if the count is still the one that was seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Correction {
    /// The item.
    pub item: String,
    /// The count that was seen.
    pub seen: i64,
    /// The count to store.
    pub correct: i64,
}

/// Everything that a cache must know of a sale, which it receives in one step.
pub struct Contents {
    pub(crate) sale: Sale,
    pub(crate) inventory: Inventory,
    /// The buyers who have any order.
    pub(crate) customers: Vec<String>,
    /// The epoch that was opened before the other fields were read, if one was.
    pub(crate) epoch: Option<NewEpoch>,
    /// For how long the orders must wait if the cache did not know the sale.
    pub(crate) hold: Duration,
}

/// The answer to a node that wants to give the cache a new epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LoadLock {
    /// This load holds the lock.
    Acquired,
    /// Another load is in progress.
    Busy,
    /// Another load has already brought a newer epoch.
    Needless,
}

/// A node's request to reject orders by itself.
pub struct LeaseRequest<'a> {
    /// The item that is short, or `None` if the sale is closed.
    pub(crate) item: Option<&'a Name>,
    pub(crate) duration: Duration,
    /// Up to where the node has read the log of the customers' names. It is empty at first.
    pub(crate) position: &'a str,
}

/// The cache's promise to delay every new order that the node would reject.
pub struct RejectionLease {
    /// It counts from before the request was sent. It is zero until the node has read all names.
    pub(crate) duration: Duration,
    pub(crate) epoch: Option<i64>,
    /// The most units of the item that an order can get.
    pub(crate) ceiling: i64,
    pub(crate) hours: (i64, i64),
    /// The node's position in the log after `new_customers`.
    pub(crate) position: String,
    /// The next names of buyers who have had a reservation or an order.
    pub(crate) new_customers: Vec<String>,
}
