//! The cache within this process, for a shop with one node. It makes the same decisions as the Redis scripts.

use std::collections::{BTreeMap, HashMap, HashSet};

use async_trait::async_trait;
use tenure::unpoisoned::Mutex;
use tokio::time::Instant;

use super::{
    Cache, CacheError, Correction, Decision, Known, MAX_RENEWAL_MS, Open, Reservation, Snapshot, Stock, Taken,
};
use crate::books::Truth;
use crate::sale::{Basket, Line, Name, Sale, Wish};
use crate::{millis, now_ms};

/// A cache whose data ends with the process.
#[derive(Debug, Default)]
pub struct MemoryCache(Mutex<HashMap<Name, CachedSale>>);

#[derive(Debug)]
struct CachedSale {
    opens_at: i64,
    closes_at: i64,
    changes: i64,
    /// The value of `changes` at the last load or correction.
    filled: i64,
    /// The value of `changes` when units last came back.
    generation: i64,
    available: BTreeMap<String, i64>,
    buyers: BTreeMap<String, String>,
    former_buyers: HashSet<String>,
    /// By buyer and idempotency key.
    reservations: HashMap<(Name, Name), Reserved>,
}

#[derive(Debug)]
struct Reserved {
    basket: Basket,
    created: Instant,
    /// The reservation's age counts from this many milliseconds after its creation.
    moved_ms: i64,
    /// Whether the buyer was told to retry, and the request created no order.
    is_parked: bool,
    /// Whether a second request with the same key has arrived, and may still be in flight.
    is_joined: bool,
}

impl Reserved {
    fn age_ms(&self) -> i64 {
        millis(self.created.elapsed()) - self.moved_ms
    }

    fn renew(&mut self, shift_ms: i64) {
        // The other request needs the reservation for its whole timeout.
        let shift_ms = if self.is_joined { shift_ms.max(0) } else { shift_ms };
        let lifetime_ms = millis(self.created.elapsed());
        if lifetime_ms <= MAX_RENEWAL_MS {
            self.moved_ms = lifetime_ms + shift_ms;
        }
    }
}

impl CachedSale {
    fn reserve(&mut self, wish: &Wish) -> Decision {
        let is_open = (self.opens_at..self.closes_at).contains(&now_ms());
        let stored_key = self.buyers.get(wish.buyer.as_str()).and_then(|key| key.parse::<Name>().ok());
        if let Some(stored_key) = stored_key
            && (is_open || stored_key == wish.request)
        {
            return self.reserve_again(wish, stored_key);
        }
        let rejection = if is_open { self.deduct(&wish.basket) } else { Some(Decision::new(Taken::Closed)) };
        if let Some(rejection) = rejection {
            return Decision {
                may_have_order: self.former_buyers.contains(wish.buyer.as_str()),
                ..rejection
            };
        }
        self.store(
            wish,
            Reserved {
                basket: wish.basket.clone(),
                created: Instant::now(),
                moved_ms: 0,
                is_parked: false,
                is_joined: false,
            },
        )
    }

    fn reserve_again(&mut self, wish: &Wish, stored_key: Name) -> Decision {
        let is_same_key = stored_key == wish.request;
        let decision = Decision::new(if is_same_key { Taken::Again } else { Taken::Already });
        let id = (wish.buyer.clone(), stored_key);
        let Some(mut reserved) = self.reservations.remove(&id) else { return decision };
        if !reserved.is_parked {
            // Only an identical request may use a reservation that is in flight.
            let is_identical = is_same_key && reserved.basket == wish.basket;
            if is_identical {
                reserved.is_joined = true;
                reserved.renew(0);
            }
            self.reservations.insert(id, reserved);
            let taken = if is_identical { Taken::Again } else { Taken::Already };
            return Decision { is_in_flight: true, ..Decision::new(taken) };
        }
        // A buyer who was told to retry keeps the place, even with another key or basket.
        if reserved.basket != wish.basket {
            self.add(reserved.basket.lines(), 1);
            if let Some(rejection) = self.deduct(&wish.basket) {
                self.add(reserved.basket.lines(), -1);
                self.reservations.insert(id, reserved);
                return Decision { may_have_order: true, ..rejection };
            }
        }
        reserved.renew(0);
        let resumed =
            Reserved { basket: wish.basket.clone(), is_parked: false, is_joined: false, ..reserved };
        Decision { is_taken_over: !is_same_key, ..self.store(wish, resumed) }
    }

    /// Deducts a basket, or returns the rejection that names its first short item.
    fn deduct(&mut self, basket: &Basket) -> Option<Decision> {
        let shortage = basket.shortage(|item| self.available.get(item.as_str()).copied().unwrap_or(0));
        if shortage.is_some() {
            return Some(Decision { shortage, ..Decision::new(Taken::SoldOut) });
        }
        self.add(basket.lines(), -1);
        None
    }

    fn store(&mut self, wish: &Wish, reserved: Reserved) -> Decision {
        self.buyers.insert(wish.buyer.to_string(), wish.request.to_string());
        self.reservations.insert((wish.buyer.clone(), wish.request.clone()), reserved);
        Decision::new(Taken::Held)
    }

    fn add(&mut self, lines: &[Line], sign: i64) {
        self.changes += 1;
        if sign > 0 {
            self.generation = self.changes;
        }
        for line in lines {
            *self.available.entry(line.item.to_string()).or_default() += sign * i64::from(line.quantity);
        }
    }

    fn release(&mut self, open: &Open) -> Option<()> {
        let id = reservation_id(open);
        if open.age_ms > 0 && self.reservations.get(&id)?.age_ms() < open.age_ms {
            return None;
        }
        let reserved = self.reservations.remove(&id)?;
        self.add(reserved.basket.lines(), 1);
        self.buyers.remove(open.buyer.as_str());
        Some(())
    }

    fn correct(&mut self, generation: i64, corrections: &[Correction]) -> bool {
        if self.generation != generation {
            return false;
        }
        for correction in corrections {
            let count = self.available.entry(correction.item.clone()).or_default();
            if *count == correction.seen {
                *count = correction.correct;
                self.changes += 1;
                self.filled = self.changes;
                self.generation = self.changes;
            }
        }
        self.generation != generation
    }

    fn stock(&self) -> Stock {
        Stock {
            available: self.available.clone(),
            buyers: self.buyers.len(),
            changes: self.changes,
            generation: Some(self.generation),
        }
    }
}

fn reservation_id(open: &Open) -> (Name, Name) {
    (open.buyer.clone(), open.request.clone())
}

impl MemoryCache {
    /// Calls `work` with a sale, if it is known.
    fn with_sale<T>(&self, sale: &Name, work: impl FnOnce(&mut CachedSale) -> T) -> Option<T> {
        self.0.lock().get_mut(sale).map(work)
    }
}

#[async_trait]
impl Cache for MemoryCache {
    async fn take(&self, wish: &Wish) -> Result<Taken, CacheError> {
        Ok(self.reserve(wish).await?.taken)
    }

    async fn reserve(&self, wish: &Wish) -> Result<Decision, CacheError> {
        Ok(self.with_sale(&wish.sale, |sale| sale.reserve(wish)).unwrap_or(Decision::new(Taken::Unknown)))
    }

    async fn settle(&self, sale: &Name, open: &Open) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            sale.changes += 1;
            sale.reservations.remove(&reservation_id(open));
        });
        Ok(())
    }

    async fn undo(&self, sale: &Name, open: &Open) -> Result<bool, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.release(open)).flatten().is_some())
    }

    async fn renew(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            if let Some(reserved) = sale.reservations.get_mut(&reservation_id(open)) {
                reserved.renew(shift_ms);
            }
        });
        Ok(())
    }

    async fn park(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            if let Some(reserved) = sale.reservations.get_mut(&reservation_id(open)) {
                reserved.renew(shift_ms);
                reserved.is_parked = true;
            }
        });
        Ok(())
    }

    async fn filled(&self, sale: &Name) -> Result<Option<i64>, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.filled))
    }

    async fn add(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            sale.former_buyers.extend(buyer.map(Name::to_string));
            if sale.filled == filled {
                sale.add(lines, 1);
                if let Some(buyer) = buyer {
                    sale.buyers.remove(buyer.as_str());
                }
            }
        });
        Ok(())
    }

    async fn withdraw(&self, sale: &Name, lines: &[Line], filled: i64) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            if sale.filled == filled {
                sale.add(lines, -1);
            }
        });
        Ok(())
    }

    async fn known(&self, sale: &Name) -> Result<Option<Known>, CacheError> {
        Ok(self.snapshot(sale).await?.map(Known::from))
    }

    async fn stock(&self, sale: &Name) -> Result<Option<Stock>, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.stock()))
    }

    async fn snapshot(&self, sale: &Name) -> Result<Option<Snapshot>, CacheError> {
        let reservation = |((buyer, request), reserved): (&(Name, Name), &Reserved)| Reservation {
            open: Open { buyer: buyer.clone(), request: request.clone(), age_ms: reserved.age_ms() },
            lines: reserved.basket.lines().to_vec(),
        };
        Ok(self.with_sale(sale, |sale| Snapshot {
            stock: sale.stock(),
            reservations: sale.reservations.iter().map(reservation).collect(),
        }))
    }

    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.buyers.clone()).unwrap_or_default())
    }

    async fn customers(&self, sale: &Name) -> Result<HashSet<String>, CacheError> {
        let customers =
            |sale: &mut CachedSale| sale.buyers.keys().chain(&sale.former_buyers).cloned().collect();
        Ok(self.with_sale(sale, customers).unwrap_or_default())
    }

    async fn add_former_buyers(&self, sale: &Name, buyers: &[String]) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| sale.former_buyers.extend(buyers.iter().cloned()));
        Ok(())
    }

    async fn load(&self, sale: &Sale, truth: &Truth, changes: Option<i64>) -> Result<bool, CacheError> {
        let mut sales = self.0.lock();
        if sales.get(&sale.id).map(|cached| cached.changes) != changes {
            return Ok(false);
        }
        let changes = changes.unwrap_or(0) + 1;
        let loaded = CachedSale {
            opens_at: sale.opens_at,
            closes_at: sale.closes_at,
            changes,
            filled: changes,
            generation: changes,
            available: truth.available.clone(),
            buyers: truth.buyers.clone(),
            former_buyers: sales.remove(&sale.id).map(|cached| cached.former_buyers).unwrap_or_default(),
            reservations: HashMap::new(),
        };
        sales.insert(sale.id.clone(), loaded);
        Ok(true)
    }

    async fn correct(
        &self,
        sale: &Name,
        generation: i64,
        corrections: &[Correction],
    ) -> Result<bool, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.correct(generation, corrections)).unwrap_or(false))
    }

    async fn hours(&self, sale: &Name) -> Result<Option<(i64, i64)>, CacheError> {
        Ok(self.with_sale(sale, |sale| (sale.opens_at, sale.closes_at)))
    }

    async fn keep(&self, sale: &Sale) -> Result<(), CacheError> {
        self.with_sale(&sale.id, |cached| {
            cached.opens_at = sale.opens_at;
            cached.closes_at = sale.closes_at;
        });
        Ok(())
    }

    async fn forget(&self, sale: &Name) -> Result<(), CacheError> {
        self.0.lock().remove(sale);
        Ok(())
    }

    async fn ping(&self) -> Result<(), CacheError> {
        Ok(())
    }
}
