//! This node's sold-out flags, with which it rejects late buyers without a request to the cache.
//!
//! A flag lasts for a moment. Halfway through, one buyer passes as a probe and renews it. Units that come back through
//! this node are on sale immediately, and those that come back elsewhere as soon as a probe finds them.
//!
//! A flag never rejects a buyer who has a reservation or an order, because a repeated request must get its order. So
//! it holds the names of those buyers. Whoever has units of the item took them before it ran out, so the names stay
//! valid until units come back.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tenure::unpoisoned::Mutex;
use tokio::time::Instant;

use crate::cache::Cache;
use crate::sale::{Name, Shortage, Wish};

/// A flag lasts this many times longer while its probe is in flight, because a slow cache must not get all buyers.
const PROBE_GRACE_FACTOR: u32 = 4;
/// A sale with more buyers than this gets no flag, because fetching their names would block the cache.
const MAX_CUSTOMERS: usize = 100_000;
/// The shortest pause between two fetches of the names, for each full thousand of them.
const FETCH_PAUSE_PER_THOUSAND: Duration = Duration::from_millis(50);
/// The names are fetched again after this many pauses, because nodes of version 0.1.0 do not report returned units.
const PAUSES_UNTIL_REFETCH: u32 = 5;

pub(super) struct SoldOutFlags {
    lifetime: Duration,
    sales: Mutex<HashMap<Name, SaleFlags>>,
}

#[derive(Default)]
struct SaleFlags {
    items: HashMap<Name, Flag>,
    /// The earliest time of the next fetch of names.
    next_fetch: Option<Instant>,
}

struct Flag {
    /// When the cache last confirmed that the item is sold out.
    confirmed: Instant,
    /// When the last probe passed.
    probed: Instant,
    /// When the last confirmation was requested.
    requested: Instant,
    /// Until these are known, the flag rejects nobody.
    customers: Option<Arc<Customers>>,
}

struct Customers {
    names: HashSet<String>,
    generation: Option<i64>,
    valid_until: Instant,
}

impl Flag {
    fn rejects(&mut self, buyer: &Name, lifetime: Duration) -> bool {
        let now = Instant::now();
        let age = now - self.confirmed;
        if age > lifetime / 2 && now - self.probed > lifetime / 2 {
            self.probed = now;
            return false;
        }
        let lifetime = if self.probed > self.confirmed { lifetime * PROBE_GRACE_FACTOR } else { lifetime };
        age < lifetime
            && self.customers.as_ref().is_some_and(|customers| !customers.names.contains(buyer.as_str()))
    }
}

impl SoldOutFlags {
    /// A lifetime of zero disables the flags.
    pub(super) fn new(lifetime: Duration) -> SoldOutFlags {
        SoldOutFlags { lifetime, sales: Mutex::default() }
    }

    /// Returns an item of the basket that is sold out for this buyer.
    pub(super) fn shortage(&self, wish: &Wish) -> Option<Shortage> {
        let mut sales = self.sales.lock();
        let items = &mut sales.get_mut(&wish.sale)?.items;
        let mut lines = wish.basket.lines().iter();
        let line = lines.find(|line| {
            items.get_mut(&line.item).is_some_and(|flag| flag.rejects(&wish.buyer, self.lifetime))
        })?;
        Some(Shortage { item: line.item.clone(), available: 0 })
    }

    /// Clears the flags of a basket for which the cache had enough units.
    pub(super) fn clear_items(&self, wish: &Wish) {
        if let Some(sale) = self.sales.lock().get_mut(&wish.sale) {
            for line in wish.basket.lines() {
                sale.items.remove(&line.item);
            }
        }
    }

    /// Clears all flags of a sale, because units have come back.
    pub(super) fn clear_sale(&self, sale: &Name) {
        if let Some(sale) = self.sales.lock().get_mut(sale) {
            sale.items.clear();
        }
    }

    /// Sets or renews a flag after the cache has rejected a basket.
    pub(super) async fn learn(&self, cache: &dyn Cache, wish: &Wish, shortage: Option<&Shortage>) {
        let item = match (shortage, wish.basket.lines()) {
            (Some(Shortage { item, available: 0 }), _) => item,
            (None, [line]) if line.quantity == 1 => &line.item,
            _ => return,
        };
        if !self.lifetime.is_zero() {
            self.confirm(cache, &wish.sale, item).await;
        }
    }

    async fn confirm(&self, cache: &dyn Cache, sale: &Name, item: &Name) -> Option<()> {
        let now = Instant::now();
        let previous = self.begin_confirmation(sale, item, now)?.customers;
        let stock = cache.stock(sale).await.ok()??;
        if stock.buyers > MAX_CUSTOMERS || *stock.available.get(item.as_str())? > 0 {
            return None;
        }
        let is_valid = |customers: &Arc<Customers>| {
            stock.generation.is_some()
                && customers.generation == stock.generation
                && now < customers.valid_until
        };
        let customers = match previous.filter(is_valid) {
            Some(customers) => customers,
            None => {
                let pause = FETCH_PAUSE_PER_THOUSAND * u32::try_from(stock.buyers / 1000).ok()?;
                self.begin_fetch(sale, now, pause)?;
                let names = cache.customers(sale).await.ok()?;
                let valid_until = now + pause * PAUSES_UNTIL_REFETCH;
                Arc::new(Customers { names, generation: stock.generation, valid_until })
            }
        };
        // If units have come back in the meantime, the flag is gone or belongs to a later confirmation.
        let mut sales = self.sales.lock();
        let flag = sales.get_mut(sale)?.items.get_mut(item).filter(|flag| flag.requested == now)?;
        flag.confirmed = now;
        flag.customers = Some(customers);
        Some(())
    }

    /// Returns the flag's previous state, or `None` if another request has just begun to confirm it.
    fn begin_confirmation(&self, sale: &Name, item: &Name, now: Instant) -> Option<Previous> {
        let mut sales = self.sales.lock();
        let items = &mut sales.entry(sale.clone()).or_default().items;
        let Some(flag) = items.get_mut(item) else {
            items.insert(item.clone(), Flag { confirmed: now, probed: now, requested: now, customers: None });
            return Some(Previous { customers: None });
        };
        if now.duration_since(flag.requested) < self.lifetime / 2 {
            return None;
        }
        flag.requested = now;
        Some(Previous { customers: flag.customers.clone() })
    }

    /// Returns `None` if the sale's last fetch of names was too recent.
    fn begin_fetch(&self, sale: &Name, now: Instant, pause: Duration) -> Option<()> {
        let mut sales = self.sales.lock();
        let next_fetch = &mut sales.get_mut(sale)?.next_fetch;
        if next_fetch.is_some_and(|earliest| now < earliest) {
            return None;
        }
        *next_fetch = Some(now + pause);
        Some(())
    }
}

/// What a flag knew before a confirmation began.
struct Previous {
    customers: Option<Arc<Customers>>,
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::books::Truth;
    use crate::cache::{MemoryCache, Open, Taken};
    use crate::sale::{Basket, Line, Sale};

    const LIFETIME: Duration = Duration::from_millis(50);

    fn wish(buyer: &str) -> Wish {
        let basket = Basket::try_from(vec![Line { item: "tea".parse().unwrap(), quantity: 1 }]).unwrap();
        Wish {
            sale: "s".parse().unwrap(),
            buyer: buyer.parse().unwrap(),
            request: "r".parse().unwrap(),
            basket,
        }
    }

    /// A cache in which ann has reserved the last unit, after `earlier_buyers` others.
    async fn sold_out_cache(earlier_buyers: u32) -> MemoryCache {
        let id = "s".parse().unwrap();
        let sale = Sale { id, opens_at: 0, closes_at: i64::MAX, most_per_order: 1, pay_within_ms: 1 };
        let buyers = (0..earlier_buyers).map(|buyer| (buyer.to_string(), "r".to_owned())).collect();
        let cache = MemoryCache::default();
        assert!(
            cache.load(&sale, &Truth { available: [("tea".into(), 1)].into(), buyers }, None).await.unwrap()
        );
        assert_eq!(cache.take(&wish("ann")).await.unwrap(), Taken::Held);
        cache
    }

    #[tokio::test(start_paused = true)]
    async fn a_flag_ends_by_itself_and_when_units_come_back() {
        let cache = sold_out_cache(0).await;
        let flags = SoldOutFlags::new(LIFETIME);
        let rejects = |buyer| flags.shortage(&wish(buyer)).is_some();
        for ending in ["expiry", "a successful reservation", "returned units"] {
            assert!(!rejects("bob"));
            flags.learn(&cache, &wish("bob"), None).await;
            assert!(rejects("bob") && rejects("eve"));
            assert!(!rejects("ann"), "a buyer who has an order must get it");
            match ending {
                "expiry" => {
                    sleep(Duration::from_millis(60)).await;
                    assert!(!rejects("bob"), "one request checks whether the item is still sold out");
                    assert!(rejects("eve"), "the other buyers are still rejected");
                    sleep(Duration::from_millis(200)).await;
                }
                "a successful reservation" => flags.clear_items(&wish("bob")),
                _ => flags.clear_sale(&wish("bob").sale),
            }
        }
        assert!(!rejects("bob"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_notices_a_unit_that_was_returned_and_resold_through_another_node() {
        let cache = sold_out_cache(20_000).await;
        let flags = SoldOutFlags::new(LIFETIME);
        flags.learn(&cache, &wish("eve"), None).await;
        assert!(flags.shortage(&wish("bob")).is_some());
        assert!(cache.undo(&wish("ann").sale, &Open::by(&wish("ann"))).await.unwrap());
        assert_eq!(cache.take(&wish("bob")).await.unwrap(), Taken::Held);
        sleep(Duration::from_secs(2)).await;
        flags.learn(&cache, &wish("eve"), None).await;
        assert!(flags.shortage(&wish("eve")).is_some() && flags.shortage(&wish("bob")).is_none());
    }
}
