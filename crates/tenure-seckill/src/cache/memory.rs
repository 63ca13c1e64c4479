//! The cache within this process, for a shop with one node. It makes the same decisions as the Redis scripts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::unpoisoned::Mutex;
use tokio::time::Instant;

use super::{
    Cache, CacheError, Contents, Correction, Decision, KeyCheck, LeaseRequest, MAX_RENEWAL_MS, Open,
    RejectionLease, Reservation, Snapshot, Stock, Taken,
};
use crate::database::Inventory;
use crate::sale::{Basket, Line, Name, Order, Purchase, Sale};
use crate::{millis, now_ms};

/// A cache whose data ends with the process.
#[derive(Debug, Default)]
pub struct MemoryCache(Mutex<HashMap<Name, CachedSale>>);

#[derive(Debug, Default)]
struct CachedSale {
    opens_at: i64,
    closes_at: i64,
    changes: i64,
    /// The value of `changes` at the last load or correction.
    filled: i64,
    /// The value of `changes` when units last came back, or the hours changed.
    generation: i64,
    available: BTreeMap<String, i64>,
    buyers: BTreeMap<String, String>,
    former_buyers: HashSet<String>,
    /// Everybody who has been in `buyers` or `former_buyers`.
    customers: CustomerLog,
    /// By buyer and idempotency key.
    reservations: HashMap<(Name, Name), Reserved>,
    /// By item. The lease for the hours has none.
    leases: HashMap<Option<Name>, Lease>,
}

/// Names in the order of their addition, so that a node fetches only the new ones.
#[derive(Debug)]
struct CustomerLog {
    /// Tells this log from that of an earlier sale with the same name.
    id: u64,
    names: Vec<String>,
    seen: HashSet<String>,
}

impl Default for CustomerLog {
    fn default() -> CustomerLog {
        CustomerLog { id: rand::random(), names: Vec::new(), seen: HashSet::new() }
    }
}

impl CustomerLog {
    fn add(&mut self, name: &str) {
        if self.seen.insert(name.to_owned()) {
            self.names.push(name.to_owned());
        }
    }

    /// Returns the position of the log's end, and the names after an earlier position.
    fn since(&self, position: &str) -> (String, Vec<String>) {
        let prefix = format!("{} ", self.id);
        let start = position.strip_prefix(&prefix).and_then(|length| length.parse().ok()).unwrap_or(0);
        (format!("{prefix}{}", self.names.len()), self.names[start..].to_vec())
    }
}

/// Until when nodes may reject orders for more than `ceiling` units by themselves.
#[derive(Clone, Copy, Debug)]
struct Lease {
    until: Instant,
    ceiling: i64,
}

impl Lease {
    fn remaining(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}

#[derive(Debug)]
struct Reserved {
    basket: Basket,
    created: Instant,
    /// The order must not be written before this time.
    delayed_until: Option<Instant>,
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

    fn wait(&self) -> Option<Duration> {
        self.delayed_until?.checked_duration_since(Instant::now())
    }

    /// Renews the reservation for a new request. Returns its age if it is too old for that.
    fn restart(&mut self) -> Duration {
        self.renew(0);
        Duration::from_millis(u64::try_from(self.age_ms()).unwrap_or(0))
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
    fn reserve(&mut self, purchase: &Purchase, key_check: KeyCheck) -> Decision {
        let closed = self.closed();
        let stored_key = self.buyers.get(purchase.buyer.as_str()).and_then(|key| key.parse::<Name>().ok());
        let is_former = self.former_buyers.contains(purchase.buyer.as_str());
        let may_have_order = is_former || (stored_key.is_some() && closed.is_some());
        // A repeat of an order that has ended must reserve nothing, and only the database knows its key.
        if may_have_order && key_check == KeyCheck::Required && stored_key.as_ref() != Some(&purchase.request)
        {
            return Decision { must_check_key: true, ..Decision::new(Taken::Already) };
        }
        if let Some(stored_key) = stored_key
            && (closed.is_none() || stored_key == purchase.request)
        {
            return self.reserve_again(purchase, stored_key);
        }
        if let Some(rejection) = closed.or_else(|| self.deduct(&purchase.basket)) {
            return Decision { may_have_order, ..rejection };
        }
        self.store(
            purchase,
            Reserved {
                basket: purchase.basket.clone(),
                created: Instant::now(),
                delayed_until: self.rejected_until(&purchase.basket),
                moved_ms: 0,
                is_parked: false,
                is_joined: false,
            },
        )
    }

    /// Returns the rejection for every request while the sale is closed.
    fn closed(&self) -> Option<Decision> {
        let is_closed = !(self.opens_at..self.closes_at).contains(&now_ms());
        is_closed.then(|| Decision {
            hours: Some((self.opens_at, self.closes_at)),
            ..Decision::new(Taken::Closed)
        })
    }

    /// Returns until when a node may reject a request for this basket from a buyer whose name it does not have yet.
    fn rejected_until(&self, basket: &Basket) -> Option<Instant> {
        let against = |line: &Line| {
            self.current_lease(Some(&line.item)).filter(|lease| lease.ceiling < i64::from(line.quantity))
        };
        let leases = basket.lines().iter().filter_map(against).chain(self.current_lease(None));
        leases.map(|lease| lease.until).max()
    }

    fn current_lease(&self, item: Option<&Name>) -> Option<Lease> {
        self.leases.get(&item.cloned()).copied().filter(|lease| !lease.remaining().is_zero())
    }

    fn lease(&mut self, request: &LeaseRequest<'_>) -> Option<RejectionLease> {
        let now = now_ms();
        let current = self.current_lease(request.item);
        let available =
            request.item.and_then(|item| self.available.get(item.as_str())).map_or(0, |units| 0.max(*units));
        let mut duration = request.duration;
        // If units have come back or the sale has opened, the current lease runs out, and nobody can extend it.
        match (request.item, current) {
            (Some(_), Some(lease)) if available > lease.ceiling => return None,
            (None, _) if now < self.opens_at => {
                duration = duration.min(Duration::from_millis((self.opens_at - now).unsigned_abs()))
            }
            (None, _) if now < self.closes_at => return None,
            _ => {}
        }
        let until = Instant::now() + duration.max(current.map_or(Duration::ZERO, |lease| lease.remaining()));
        self.leases.insert(request.item.cloned(), Lease { until, ceiling: available });
        let (position, new_customers) = self.customers.since(request.position);
        Some(RejectionLease {
            duration,
            epoch: None,
            ceiling: available,
            hours: (self.opens_at, self.closes_at),
            position,
            new_customers,
        })
    }

    fn add_former_buyer(&mut self, buyer: &str) {
        self.former_buyers.insert(buyer.to_owned());
        self.customers.add(buyer);
    }

    fn reserve_again(&mut self, purchase: &Purchase, stored_key: Name) -> Decision {
        let is_same_key = stored_key == purchase.request;
        let decision = Decision::new(if is_same_key { Taken::Again } else { Taken::Already });
        let id = (purchase.buyer.clone(), stored_key);
        let Some(mut reserved) = self.reservations.remove(&id) else { return decision };
        if !reserved.is_parked {
            // Only an identical request may use a reservation that is in flight.
            let is_identical = is_same_key && reserved.basket == purchase.basket;
            let mut age = Duration::ZERO;
            if is_identical {
                reserved.is_joined = true;
                age = reserved.restart();
            }
            let wait = reserved.wait();
            self.reservations.insert(id, reserved);
            let taken = if is_identical { Taken::Again } else { Taken::Already };
            return Decision { is_in_flight: true, age, wait, ..Decision::new(taken) };
        }
        // A buyer who was told to retry keeps the place, even with another key or basket.
        if reserved.basket != purchase.basket {
            self.add(reserved.basket.lines(), 1);
            if let Some(rejection) = self.deduct(&purchase.basket) {
                self.add(reserved.basket.lines(), -1);
                self.reservations.insert(id, reserved);
                return Decision { may_have_order: true, ..rejection };
            }
            reserved.delayed_until = self.rejected_until(&purchase.basket);
        }
        let age = reserved.restart();
        let resumed =
            Reserved { basket: purchase.basket.clone(), is_parked: false, is_joined: false, ..reserved };
        Decision { is_taken_over: !is_same_key, age, ..self.store(purchase, resumed) }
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

    fn store(&mut self, purchase: &Purchase, reserved: Reserved) -> Decision {
        let wait = reserved.wait();
        self.buyers.insert(purchase.buyer.to_string(), purchase.request.to_string());
        self.reservations.insert((purchase.buyer.clone(), purchase.request.clone()), reserved);
        self.customers.add(purchase.buyer.as_str());
        Decision { wait, ..Decision::new(Taken::Held) }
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
        self.remove_buyer(&open.buyer, |key| key == &open.request);
        Some(())
    }

    /// Lets a buyer order again, if the buyer's current idempotency key meets `condition` and has no reservation.
    fn remove_buyer(&mut self, buyer: &Name, condition: impl FnOnce(&Name) -> bool) {
        let key = self.buyers.get(buyer.as_str()).and_then(|key| key.parse::<Name>().ok());
        if key.is_some_and(|key| condition(&key) && !self.reservations.contains_key(&(buyer.clone(), key))) {
            self.buyers.remove(buyer.as_str());
        }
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
            generation: self.generation,
            epoch: None,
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

    fn decide(&self, purchase: &Purchase, key_check: KeyCheck) -> Decision {
        self.with_sale(&purchase.sale, |sale| sale.reserve(purchase, key_check))
            .unwrap_or(Decision::new(Taken::Unknown))
    }

    /// Replaces a sale unless it has changed. Its leases and former buyers stay.
    fn replace(
        &self,
        sale: &Sale,
        inventory: &Inventory,
        customers: &[String],
        changes: Option<i64>,
    ) -> bool {
        let mut sales = self.0.lock();
        if sales.get(&sale.id).map(|cached| cached.changes) != changes {
            return false;
        }
        let cached = sales.entry(sale.id.clone()).or_default();
        cached.opens_at = sale.opens_at;
        cached.closes_at = sale.closes_at;
        cached.changes += 1;
        cached.filled = cached.changes;
        cached.generation = cached.changes;
        cached.available = inventory.available.clone();
        cached.buyers = inventory.buyers.clone();
        for buyer in inventory.buyers.keys() {
            cached.customers.add(buyer);
        }
        for buyer in customers {
            cached.add_former_buyer(buyer);
        }
        cached.reservations.clear();
        true
    }
}

#[async_trait]
impl Cache for MemoryCache {
    async fn reserve(&self, purchase: &Purchase) -> Result<Decision, CacheError> {
        Ok(self.decide(purchase, KeyCheck::Done))
    }

    async fn reserve_unless_former(&self, purchase: &Purchase) -> Result<Decision, CacheError> {
        Ok(self.decide(purchase, KeyCheck::Required))
    }

    async fn lease(
        &self,
        sale: &Name,
        request: &LeaseRequest<'_>,
    ) -> Result<Option<RejectionLease>, CacheError> {
        Ok(self.with_sale(sale, |sale| sale.lease(request)).flatten())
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
                reserved.is_parked |= !reserved.is_joined;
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
            if let Some(buyer) = buyer {
                sale.add_former_buyer(buyer.as_str());
            }
            if sale.filled == filled {
                sale.add(lines, 1);
                if let Some(buyer) = buyer {
                    sale.remove_buyer(buyer, |_| true);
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

    async fn revive(&self, order: &Order, request: &Name, filled: i64) -> Result<(), CacheError> {
        self.with_sale(&order.sale, |sale| {
            sale.add_former_buyer(order.buyer.as_str());
            if sale.filled == filled {
                sale.add(&order.lines, -1);
                sale.buyers.entry(order.buyer.to_string()).or_insert_with(|| request.to_string());
            }
        });
        Ok(())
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
        Ok(self
            .with_sale(sale, |sale| sale.buyers.keys().chain(&sale.former_buyers).cloned().collect())
            .unwrap_or_default())
    }

    async fn add_former_buyers(&self, sale: &Name, buyers: &[String]) -> Result<(), CacheError> {
        self.with_sale(sale, |sale| {
            for buyer in buyers {
                sale.add_former_buyer(buyer);
            }
        });
        Ok(())
    }

    async fn install(&self, contents: &Contents, changes: Option<i64>) -> Result<bool, CacheError> {
        Ok(self.replace(&contents.sale, &contents.inventory, &contents.customers, changes))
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

    async fn replace_hours(&self, sale: &Sale, generation: i64) -> Result<bool, CacheError> {
        let replace = |cached: &mut CachedSale| {
            if generation != cached.generation {
                return false;
            }
            cached.opens_at = sale.opens_at;
            cached.closes_at = sale.closes_at;
            cached.changes += 1;
            cached.generation = cached.changes;
            true
        };
        Ok(self.with_sale(&sale.id, replace).unwrap_or(false))
    }

    async fn forget(&self, sale: &Name) -> Result<(), CacheError> {
        self.0.lock().remove(sale);
        Ok(())
    }

    async fn ping(&self) -> Result<(), CacheError> {
        Ok(())
    }
}
