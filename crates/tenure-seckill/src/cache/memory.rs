//! Counts in this process: for one node.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use async_trait::async_trait;

use super::{Cache, CacheError, Known, Open, Taken};
use crate::books::Truth;
use crate::now_ms;
use crate::sale::{Basket, Line, Name, Sale, Wish};

/// A cache that ends with the process.
#[derive(Debug, Default)]
pub struct MemoryCache(Mutex<HashMap<Name, Counts>>);

#[derive(Debug)]
struct Counts {
    opens_at: i64,
    closes_at: i64,
    changes: i64,
    /// How many changes there had been when it was filled.
    filled: i64,
    available: BTreeMap<String, i64>,
    buyers: BTreeMap<String, String>,
    /// What each request in flight has taken, and when: by buyer and request.
    open: HashMap<(Name, Name), (Basket, Instant)>,
}

impl MemoryCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<Name, Counts>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, sale: &Name, lines: &[Line], sign: i64, buyer: Option<&Name>, filled: i64) {
        if let Some(counts) = self.lock().get_mut(sale).filter(|counts| counts.filled == filled) {
            counts.changes += 1;
            counts.add(lines, sign);
            buyer.map(|buyer| counts.buyers.remove(buyer.as_str()));
        }
    }

    /// Ends a request. Returns whether it was open.
    fn end(&self, sale: &Name, open: &Open, puts_back: bool) -> bool {
        let mut all = self.lock();
        let Some(counts) = all.get_mut(sale) else { return false };
        counts.changes += 1;
        let Some((basket, _)) = counts.open.remove(&(open.buyer.clone(), open.request.clone())) else {
            return false;
        };
        if puts_back {
            counts.add(basket.lines(), 1);
            counts.buyers.remove(open.buyer.as_str());
        }
        true
    }
}

impl Counts {
    fn add(&mut self, lines: &[Line], sign: i64) {
        for line in lines {
            *self.available.entry(line.item.to_string()).or_default() += sign * i64::from(line.quantity);
        }
    }
}

#[async_trait]
impl Cache for MemoryCache {
    async fn take(&self, wish: &Wish) -> Result<Taken, CacheError> {
        let (mut all, now) = (self.lock(), now_ms());
        let Some(counts) = all.get_mut(&wish.sale) else { return Ok(Taken::Unknown) };
        match counts.buyers.get(wish.buyer.as_str()) {
            Some(request) if request == wish.request.as_str() => return Ok(Taken::Again),
            _ if now < counts.opens_at || now >= counts.closes_at => return Ok(Taken::Closed),
            Some(_) => return Ok(Taken::Already),
            None => {}
        }
        let left = |line: &Line| counts.available.get(line.item.as_str()).copied().unwrap_or(0);
        if wish.basket.lines().iter().any(|line| left(line) < i64::from(line.quantity)) {
            return Ok(Taken::SoldOut);
        }
        counts.changes += 1;
        counts.add(wish.basket.lines(), -1);
        counts.buyers.insert(wish.buyer.to_string(), wish.request.to_string());
        counts.open.insert((wish.buyer.clone(), wish.request.clone()), (wish.basket.clone(), Instant::now()));
        Ok(Taken::Held)
    }

    async fn settle(&self, sale: &Name, open: &Open) -> Result<(), CacheError> {
        self.end(sale, open, false);
        Ok(())
    }

    async fn undo(&self, sale: &Name, open: &Open) -> Result<bool, CacheError> {
        Ok(self.end(sale, open, true))
    }

    async fn filled(&self, sale: &Name) -> Result<Option<i64>, CacheError> {
        Ok(self.lock().get(sale).map(|counts| counts.filled))
    }

    async fn add(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError> {
        self.change(sale, lines, 1, buyer, filled);
        Ok(())
    }

    async fn withdraw(&self, sale: &Name, lines: &[Line], filled: i64) -> Result<(), CacheError> {
        self.change(sale, lines, -1, None, filled);
        Ok(())
    }

    async fn known(&self, sale: &Name) -> Result<Option<Known>, CacheError> {
        let open = |((buyer, request), (_, since)): (&(Name, Name), &(Basket, Instant))| {
            let age_ms = i64::try_from(since.elapsed().as_millis()).unwrap_or(i64::MAX);
            Open { buyer: buyer.clone(), request: request.clone(), age_ms }
        };
        Ok(self.lock().get(sale).map(|counts| Known {
            changes: counts.changes,
            available: counts.available.clone(),
            buyers: counts.buyers.len(),
            open: counts.open.iter().map(open).collect(),
        }))
    }

    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError> {
        Ok(self.lock().get(sale).map(|counts| counts.buyers.clone()).unwrap_or_default())
    }

    async fn load(&self, sale: &Sale, truth: &Truth, changes: Option<i64>) -> Result<bool, CacheError> {
        let mut all = self.lock();
        if all.get(&sale.id).map(|counts| counts.changes) != changes {
            return Ok(false);
        }
        let filled = changes.unwrap_or(0) + 1;
        let counts = Counts {
            opens_at: sale.opens_at,
            closes_at: sale.closes_at,
            changes: filled,
            filled,
            available: truth.available.clone(),
            buyers: truth.buyers.clone(),
            open: HashMap::new(),
        };
        all.insert(sale.id.clone(), counts);
        Ok(true)
    }

    async fn hours(&self, sale: &Name) -> Result<Option<(i64, i64)>, CacheError> {
        Ok(self.lock().get(sale).map(|counts| (counts.opens_at, counts.closes_at)))
    }

    async fn keep(&self, sale: &Sale) -> Result<(), CacheError> {
        if let Some(counts) = self.lock().get_mut(&sale.id) {
            (counts.opens_at, counts.closes_at) = (sale.opens_at, sale.closes_at);
        }
        Ok(())
    }

    async fn forget(&self, sale: &Name) -> Result<(), CacheError> {
        self.lock().remove(sale);
        Ok(())
    }

    async fn ping(&self) -> Result<(), CacheError> {
        Ok(())
    }
}
