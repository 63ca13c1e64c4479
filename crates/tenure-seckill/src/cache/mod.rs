//! The layer before the database: counts of the remaining stock, decremented atomically, so that refusing a late buyer costs next
//! to nothing.
//!
//! The cache may count too few units for a while, and then sells fewer; it never sells more than the database allows. The
//! [reconciler](crate::reconcile) repairs it.

mod memory;
mod redis;

use std::collections::BTreeMap;

use async_trait::async_trait;

pub use self::memory::MemoryCache;
pub use self::redis::RedisCache;
use crate::books::{Books, BooksError, Tally, Truth};
use crate::sale::{Line, Name, Sale, Wish};

/// The outcome of [`Cache::take`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Taken {
    /// The units are reserved for this request, until it is [settled](Cache::settle) or [undone](Cache::undo).
    Held,
    /// This very request has them already.
    Again,
    /// The buyer has some, by another request.
    Already,
    /// Too little is left.
    SoldOut,
    /// The sale has not begun, or is over.
    Closed,
    /// The cache knows nothing of this sale: it is new, or it has forgotten.
    Unknown,
}

/// A request that took units, and is neither settled nor undone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    /// The buyer.
    pub buyer: Name,
    /// The request id.
    pub request: Name,
    /// The request's age, by the cache's clock.
    pub age_ms: i64,
}

impl Open {
    /// What a wish has just begun.
    #[must_use]
    pub fn by(wish: &Wish) -> Open {
        Open { buyer: wish.buyer.clone(), request: wish.request.clone(), age_ms: 0 }
    }

    /// The field in the cache: two buyers may use the same request id. A colon in a buyer becomes a blank, which no name has.
    fn name(&self) -> String {
        format!("{}:{}", self.buyer.as_str().replace(':', " "), self.request)
    }

    fn of(name: &str, age_ms: i64) -> Option<Open> {
        let (buyer, request) = name.split_once(':')?;
        Some(Open { buyer: buyer.replace(' ', ":").parse().ok()?, request: request.parse().ok()?, age_ms })
    }
}

/// What a cache knows of a sale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// How often the counts were changed.
    pub changes: i64,
    /// The remaining stock, according to the cache.
    pub available: BTreeMap<String, i64>,
    /// How many have bought.
    pub buyers: usize,
    /// Requests in flight.
    pub open: Vec<Open>,
}

impl Known {
    /// Whether the database counts the same, and no request is in flight.
    #[must_use]
    pub fn agrees(&self, tally: &Tally) -> bool {
        self.open.is_empty() && self.available == tally.available && self.buyers == tally.buyers
    }
}

/// Compares a cache with the database, buyers included; `None` if the cache fails. Meant for a sale without ongoing purchases.
///
/// # Errors
/// If the database does not answer.
pub async fn agrees(cache: &dyn Cache, books: &Books, sale: &Name) -> Result<Option<bool>, BooksError> {
    let (Ok(known), Ok(buyers)) = (cache.known(sale).await, cache.buyers(sale).await) else {
        return Ok(None);
    };
    let truth = books.truth(sale).await?;
    Ok(Some(known.is_some_and(|known| known.agrees(&truth.tally())) && buyers == truth.buyers))
}

/// Counts as people read them.
#[must_use]
pub fn words(counts: &BTreeMap<String, i64>) -> String {
    let words: Vec<String> = counts.iter().map(|(item, count)| format!("{count} of {item}")).collect();
    if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
}

/// A cache that does not answer, or with an error.
#[derive(Debug, thiserror::Error)]
#[error("the cache failed: {0}")]
pub struct CacheError(pub String);

/// A store for counts.
///
/// With the default methods a cache may be wrong for longer. That oversells nothing: the database decides.
#[async_trait]
pub trait Cache: Send + Sync {
    /// Atomically checks that the sale is open, the buyer has nothing yet and enough is left, and takes the units.
    async fn take(&self, wish: &Wish) -> Result<Taken, CacheError>;

    /// Ends an open request whose order the database has now.
    async fn settle(&self, sale: &Name, open: &Open) -> Result<(), CacheError>;

    /// Puts back, once, the units of a request that got no order. Returns whether there were any.
    async fn undo(&self, sale: &Name, open: &Open) -> Result<bool, CacheError>;

    /// When the sale was last loaded from the database, by the cache's own clock; `None` if it is unknown. Call it before the
    /// change in the database that [`add`](Cache::add) then repeats.
    async fn filled(&self, sale: &Name) -> Result<Option<i64>, CacheError>;

    /// Adds units. `buyer`, whose order returned them, may buy again. Does nothing if the sale was loaded since `filled`, perhaps
    /// with these units.
    async fn add(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError>;

    /// As [`add`](Cache::add), for units that the operator took back. By default that is left to the reconciler.
    async fn withdraw(&self, _sale: &Name, _lines: &[Line], _filled: i64) -> Result<(), CacheError> {
        Ok(())
    }

    /// Returns the counts of a sale; `None` if it is unknown.
    async fn known(&self, sale: &Name) -> Result<Option<Known>, CacheError>;

    /// Returns the buyers with their request ids. The reply is large if there are many.
    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError>;

    /// Replaces the sale's data if its count of changes is still `changes` (`None`: unknown sale). Returns whether it did.
    async fn load(&self, sale: &Sale, truth: &Truth, changes: Option<i64>) -> Result<bool, CacheError>;

    /// When a sale opens and closes; `None` if it is unknown, and by default: then the reconciler does not repair its hours.
    async fn hours(&self, _sale: &Name) -> Result<Option<(i64, i64)>, CacheError> {
        Ok(None)
    }

    /// Updates the hours of a known sale. By default the sale is loaded again with its own counts, which has no effect if a
    /// purchase comes in between.
    async fn keep(&self, sale: &Sale) -> Result<(), CacheError> {
        let Some(known) = self.known(&sale.id).await? else { return Ok(()) };
        let truth = Truth { available: known.available, buyers: self.buyers(&sale.id).await? };
        self.load(sale, &truth, Some(known.changes)).await.map(drop)
    }

    /// Removes all data of a sale. By default it stays, until a later sale of that name replaces it.
    async fn forget(&self, _sale: &Name) -> Result<(), CacheError> {
        Ok(())
    }

    /// Checks that the cache replies.
    async fn ping(&self) -> Result<(), CacheError>;
}
