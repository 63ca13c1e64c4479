//! The layer in front of the database. It counts the remaining stock and decides, atomically and in order of arrival,
//! which buyers get it.
//!
//! A request that gets units holds a *reservation* until one of three things happens:
//!
//! - Its order is committed, and the reservation is [settled](Cache::settle).
//! - The database rejects it, and the units are [released](Cache::undo).
//! - Its buyer is told to retry, and the reservation is [renewed](Cache::renew) until that retry is overdue.
//!
//! The [reconciler](crate::reconcile) ends reservations that have grown too old, and repairs wrong counts. A wrong
//! count can delay a sale but cannot oversell it, because only the database accepts orders.

mod memory;
mod redis;
mod state;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use async_trait::async_trait;

pub use self::memory::MemoryCache;
pub use self::redis::RedisCache;
pub use self::state::{
    Contents, Correction, Decision, Known, LeaseRequest, LoadLock, Open, RejectionLease, Reservation,
    Snapshot, Stock, Taken,
};
use crate::database::{Database, DatabaseError, Inventory, ShopId};
use crate::sale::{Line, Name, Order, Purchase, Sale};

/// Retries renew a reservation for this long after it was made, so that no buyer can hold units forever.
const MAX_RENEWAL_MS: i64 = 60_000;

/// Whether a former buyer's idempotency key must be looked up in the database before units are reserved for it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyCheck {
    Required,
    Done,
}

/// Compares a cache with the database, including the buyers. Returns `None` if the cache fails or does not know
/// the sale. The result is meaningful only while nobody buys.
///
/// # Errors
/// If the database fails.
pub async fn agrees(
    cache: &dyn Cache,
    database: &Database,
    sale: &Name,
) -> Result<Option<bool>, DatabaseError> {
    let Ok(Some(known)) = cache.known(sale).await else { return Ok(None) };
    // Reading all buyers is expensive, and cannot change the result while there are reservations.
    if !known.open.is_empty() {
        return Ok(Some(false));
    }
    let Ok(buyers) = cache.buyers(sale).await else { return Ok(None) };
    let inventory = database.inventory(sale).await?;
    Ok(Some(known.agrees(&inventory.tally()) && buyers == inventory.buyers))
}

/// Formats counts for a message, such as "2 of cup, 7 of tea".
#[must_use]
pub fn words(counts: &BTreeMap<String, i64>) -> String {
    let words: Vec<String> = counts.iter().map(|(item, count)| format!("{count} of {item}")).collect();
    if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
}

/// The cache timed out or returned an error.
#[derive(Debug, thiserror::Error)]
#[error("the cache failed: {0}")]
pub struct CacheError(pub String);

/// A store for the counts of sales.
///
/// The default methods for shops, epochs and lost replies describe a cache that belongs to one process.
#[async_trait]
pub trait Cache: Send + Sync {
    /// Tells the cache which shop uses it, so that it can keep this shop's sales apart from those of others.
    fn belongs_to(&self, _shop: &ShopId) {}

    /// Atomically checks that the sale is open, that the buyer has no units yet and that enough are left, and reserves
    /// them.
    async fn reserve(&self, purchase: &Purchase) -> Result<Decision, CacheError>;

    /// Like [`reserve`](Cache::reserve), but returns only the outcome.
    async fn take(&self, purchase: &Purchase) -> Result<Taken, CacheError> {
        Ok(self.reserve(purchase).await?.taken)
    }

    /// Like [`reserve`](Cache::reserve), but decides nothing if the buyer may have an order that has ended.
    async fn reserve_unless_former(&self, purchase: &Purchase) -> Result<Decision, CacheError>;

    /// Lets a node reject orders by itself for a moment.
    async fn lease(
        &self,
        sale: &Name,
        request: &LeaseRequest<'_>,
    ) -> Result<Option<RejectionLease>, CacheError>;

    /// Whether the cache stores epochs, which it needs if several nodes share it or if it can lose data.
    fn has_epochs(&self) -> bool {
        false
    }

    /// Locks the replacement of the epoch `outdated` for the load with the ID `load`.
    async fn lock_load(
        &self,
        _sale: &Name,
        _outdated: i64,
        _load: u64,
        _ttl: Duration,
    ) -> Result<LoadLock, CacheError> {
        Ok(LoadLock::Acquired)
    }

    /// Releases that lock, if the load still holds it.
    async fn unlock_load(&self, _sale: &Name, _load: u64) -> Result<(), CacheError> {
        Ok(())
    }

    /// Returns the cache's epoch, if it has had the request's reservation in every epoch from `admitted` on.
    async fn reservation_epoch(
        &self,
        _purchase: &Purchase,
        _admitted: i64,
    ) -> Result<Option<i64>, CacheError> {
        Ok(None)
    }

    /// Whether the latest request for a reservation got no reply at all. The fault may then be this node's alone.
    fn has_lost_a_reply(&self) -> bool {
        false
    }

    /// Ends a reservation whose order has been committed.
    async fn settle(&self, sale: &Name, open: &Open) -> Result<(), CacheError>;

    /// Ends a reservation and puts its units back on sale. Returns whether it did.
    ///
    /// If `open` has a positive age, a reservation that has been renewed since is kept.
    async fn undo(&self, sale: &Name, open: &Open) -> Result<bool, CacheError>;

    /// Keeps a reservation for a buyer who was told to retry. Its age then counts from `shift_ms` after now, which may
    /// be negative.
    async fn renew(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError>;

    /// Like [`renew`](Cache::renew), for a request that certainly created no order. The buyer's next request takes the
    /// reservation over, even with another idempotency key or basket.
    async fn park(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError>;

    /// Returns a value that changes whenever the counts are loaded from the database, or `None` if the sale is unknown.
    /// Call it before the change in the database that [`add`](Cache::add) then repeats.
    async fn filled(&self, sale: &Name) -> Result<Option<i64>, CacheError>;

    /// Adds units, and lets `buyer`, whose order returned them, buy again. Changes no count if the sale was loaded
    /// since `filled`, because the load may have included these units.
    async fn add(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError>;

    /// Like [`add`](Cache::add), for units that the operator removed.
    async fn withdraw(&self, sale: &Name, lines: &[Line], filled: i64) -> Result<(), CacheError>;

    /// Like [`withdraw`](Cache::withdraw), for an order that a late payment has revived. It also restores the buyer
    /// with the order's idempotency key.
    async fn revive(&self, order: &Order, request: &Name, filled: i64) -> Result<(), CacheError>;

    /// Returns the counts and reservations of a sale, or `None` if it is unknown.
    async fn snapshot(&self, sale: &Name) -> Result<Option<Snapshot>, CacheError>;

    /// Like [`snapshot`](Cache::snapshot), without the lines of the reservations.
    async fn known(&self, sale: &Name) -> Result<Option<Known>, CacheError> {
        Ok(self.snapshot(sale).await?.map(Known::from))
    }

    /// Returns only the counts, which stays cheap when there are many reservations. Fails if they may be stale.
    async fn stock(&self, sale: &Name) -> Result<Option<Stock>, CacheError>;

    /// Returns the buyers who have a reservation or a live order, each with the idempotency key.
    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError>;

    /// Returns the buyers who have a reservation or any order, including one that has ended.
    async fn customers(&self, sale: &Name) -> Result<HashSet<String>, CacheError>;

    /// Remembers buyers who have had an order that ended, so that repeating its request still returns that order.
    async fn add_former_buyers(&self, sale: &Name, buyers: &[String]) -> Result<(), CacheError>;

    /// Replaces the sale's data if its change count is still `changes`, where `None` stands for an unknown sale.
    /// Returns whether it did. A cache with epochs takes over the customers and the epoch even if the sale has changed.
    async fn install(&self, contents: &Contents, changes: Option<i64>) -> Result<bool, CacheError>;

    /// Like [`install`](Cache::install), without former buyers and without an epoch. Benchmarks and tests use it.
    async fn load(
        &self,
        sale: &Sale,
        inventory: &Inventory,
        changes: Option<i64>,
    ) -> Result<bool, CacheError> {
        let contents = Contents {
            sale: sale.clone(),
            inventory: inventory.clone(),
            customers: Vec::new(),
            epoch: None,
            hold: Duration::ZERO,
        };
        self.install(&contents, changes).await
    }

    /// Corrects counts and keeps the reservations, if the [`Stock::generation`] is unchanged. Returns whether it
    /// corrected any.
    async fn correct(
        &self,
        sale: &Name,
        generation: i64,
        corrections: &[Correction],
    ) -> Result<bool, CacheError>;

    /// Returns when a sale opens and closes, or `None` if it is unknown.
    async fn hours(&self, sale: &Name) -> Result<Option<(i64, i64)>, CacheError>;

    /// Updates the hours of a known sale, if the [`Stock::generation`] is unchanged. Returns whether it did.
    async fn replace_hours(&self, sale: &Sale, generation: i64) -> Result<bool, CacheError>;

    /// Removes all data of a sale.
    async fn forget(&self, sale: &Name) -> Result<(), CacheError>;

    /// Checks that the cache replies and accepts writes.
    async fn ping(&self) -> Result<(), CacheError>;
}
