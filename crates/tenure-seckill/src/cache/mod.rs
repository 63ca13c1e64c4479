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
#[doc(hidden)]
pub use self::state::{Contents, LeaseRequest, LoadLock, RejectionLease};
pub use self::state::{Correction, Decision, Known, Open, Reservation, Snapshot, Stock, Taken};
use crate::books::{Books, BooksError, ShopId, Truth};
use crate::sale::{Line, Name, Order, Sale, Wish};

/// Retries renew a reservation for this long after it was made, so that no buyer can hold units forever.
const MAX_RENEWAL_MS: i64 = 60_000;
/// The most names in one call of [`Cache::add_former_buyers`].
pub(crate) const FORMER_BUYERS_PER_CALL: usize = 1000;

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
pub async fn agrees(cache: &dyn Cache, books: &Books, sale: &Name) -> Result<Option<bool>, BooksError> {
    let Ok(Some(known)) = cache.known(sale).await else { return Ok(None) };
    // Reading all buyers is expensive, and cannot change the result while there are reservations.
    if !known.open.is_empty() {
        return Ok(Some(false));
    }
    let Ok(buyers) = cache.buyers(sale).await else { return Ok(None) };
    let truth = books.truth(sale).await?;
    Ok(Some(known.agrees(&truth.tally()) && buyers == truth.buyers))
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
/// A cache that relies on the default methods cannot oversell. It can stay wrong for longer, and its rejections have
/// less detail.
#[async_trait]
pub trait Cache: Send + Sync {
    /// Tells the cache which shop uses it, so that it can keep this shop's sales apart from those of others.
    fn belongs_to(&self, _shop: &ShopId) {}

    /// Atomically checks that the sale is open, that the buyer has no units yet and that enough are left, and reserves
    /// them.
    async fn take(&self, wish: &Wish) -> Result<Taken, CacheError>;

    /// Like [`take`](Cache::take), with the details of a rejection.
    async fn reserve(&self, wish: &Wish) -> Result<Decision, CacheError> {
        Ok(Decision { is_in_flight: true, ..Decision::new(self.take(wish).await?) })
    }

    /// Like [`reserve`](Cache::reserve), but decides nothing if the buyer may have an order that has ended.
    #[doc(hidden)]
    async fn reserve_unless_former(&self, wish: &Wish) -> Result<Decision, CacheError> {
        self.reserve(wish).await
    }

    /// Lets a node reject orders by itself for a moment. By default, nodes ask the cache every time.
    #[doc(hidden)]
    async fn lease(
        &self,
        _sale: &Name,
        _request: &LeaseRequest<'_>,
    ) -> Result<Option<RejectionLease>, CacheError> {
        Ok(None)
    }

    /// Whether the cache stores epochs, which it needs if several nodes share it or if it can lose data.
    #[doc(hidden)]
    fn has_epochs(&self) -> bool {
        false
    }

    /// Locks the replacement of the epoch `outdated` for the load with the ID `load`.
    #[doc(hidden)]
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
    #[doc(hidden)]
    async fn unlock_load(&self, _sale: &Name, _load: u64) -> Result<(), CacheError> {
        Ok(())
    }

    /// Returns the cache's epoch, if it has had the request's reservation in every epoch from `admitted` on.
    #[doc(hidden)]
    async fn reservation_epoch(&self, _wish: &Wish, _admitted: i64) -> Result<Option<i64>, CacheError> {
        Ok(None)
    }

    /// Whether the latest request for a reservation got no reply at all. The fault may then be this node's alone.
    #[doc(hidden)]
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
    /// be negative. By default the reservation keeps its age.
    async fn renew(&self, _sale: &Name, _open: &Open, _shift_ms: i64) -> Result<(), CacheError> {
        Ok(())
    }

    /// Like [`renew`](Cache::renew), for a request that certainly created no order. The buyer's next request takes the
    /// reservation over, even with another idempotency key or basket.
    async fn park(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError> {
        self.renew(sale, open, shift_ms).await
    }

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

    /// Like [`add`](Cache::add), for units that the operator removed. By default the reconciler removes them later.
    async fn withdraw(&self, _sale: &Name, _lines: &[Line], _filled: i64) -> Result<(), CacheError> {
        Ok(())
    }

    /// Like [`withdraw`](Cache::withdraw), for an order that a late payment has revived. It also restores the buyer
    /// with the order's idempotency key, which by default the reconciler does.
    #[doc(hidden)]
    async fn revive(&self, order: &Order, _request: &Name, filled: i64) -> Result<(), CacheError> {
        self.withdraw(&order.sale, &order.lines, filled).await
    }

    /// Returns the counts and reservations of a sale, or `None` if it is unknown.
    async fn known(&self, sale: &Name) -> Result<Option<Known>, CacheError>;

    /// Returns only the counts, which stays cheap when there are many reservations. Fails if they may be stale.
    async fn stock(&self, sale: &Name) -> Result<Option<Stock>, CacheError> {
        Ok(self.snapshot(sale).await?.map(|snapshot| snapshot.stock))
    }

    /// Like [`known`](Cache::known), with the lines of each reservation.
    async fn snapshot(&self, sale: &Name) -> Result<Option<Snapshot>, CacheError> {
        Ok(self.known(sale).await?.map(Snapshot::from))
    }

    /// Returns the buyers who have a reservation or a live order, each with the idempotency key.
    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError>;

    /// Returns the buyers who have a reservation or any order, including one that has ended.
    async fn customers(&self, sale: &Name) -> Result<HashSet<String>, CacheError> {
        Ok(self.buyers(sale).await?.into_keys().collect())
    }

    /// Remembers buyers who have had an order that ended, so that repeating its request still returns that order.
    async fn add_former_buyers(&self, _sale: &Name, _buyers: &[String]) -> Result<(), CacheError> {
        Ok(())
    }

    /// Replaces the sale's data if its change count is still `changes`, where `None` stands for an unknown sale.
    /// Returns whether it did.
    async fn load(&self, sale: &Sale, truth: &Truth, changes: Option<i64>) -> Result<bool, CacheError>;

    /// Like [`load`](Cache::load). A cache with epochs takes over the customers and the epoch even if the
    /// sale has changed.
    #[doc(hidden)]
    async fn install(&self, contents: &Contents, changes: Option<i64>) -> Result<bool, CacheError> {
        let is_loaded = self.load(&contents.sale, &contents.truth, changes).await?;
        for names in contents.customers.chunks(FORMER_BUYERS_PER_CALL) {
            self.add_former_buyers(&contents.sale.id, names).await?;
        }
        Ok(is_loaded)
    }

    /// Corrects counts and keeps the reservations, if the [`Stock::generation`] is unchanged. Returns whether it
    /// corrected any, which by default it does not.
    async fn correct(
        &self,
        _sale: &Name,
        _generation: i64,
        _corrections: &[Correction],
    ) -> Result<bool, CacheError> {
        Ok(false)
    }

    /// Returns when a sale opens and closes. With the default, `None`, the reconciler does not repair the hours.
    async fn hours(&self, _sale: &Name) -> Result<Option<(i64, i64)>, CacheError> {
        Ok(None)
    }

    /// Updates the hours of a known sale. By default the sale is loaded again with its own counts, which has no effect
    /// if a purchase comes in between.
    async fn keep(&self, sale: &Sale) -> Result<(), CacheError> {
        let Some(known) = self.known(&sale.id).await? else { return Ok(()) };
        let truth = Truth { available: known.available, buyers: self.buyers(&sale.id).await? };
        self.load(sale, &truth, Some(known.changes)).await.map(drop)
    }

    /// Like [`keep`](Cache::keep), if the [`Stock::generation`] is unchanged. Returns whether it was.
    #[doc(hidden)]
    async fn replace_hours(&self, sale: &Sale, _generation: Option<i64>) -> Result<bool, CacheError> {
        self.keep(sale).await.map(|()| true)
    }

    /// Removes all data of a sale. By default the data stays until a later sale of the same name replaces it.
    async fn forget(&self, _sale: &Name) -> Result<(), CacheError> {
        Ok(())
    }

    /// Checks that the cache replies and accepts writes.
    async fn ping(&self) -> Result<(), CacheError>;
}
