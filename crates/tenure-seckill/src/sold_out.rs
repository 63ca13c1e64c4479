//! This node's memory of sold-out items: for a moment, a late buyer is refused without a request to the cache.
//!
//! Halfway through that time one buyer is let through as a probe. Units that come back through this node are for sale at once,
//! and those that come back elsewhere when the probe finds them.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::cache::Cache;
use crate::sale::{Name, Wish};

/// The flag lasts so many times longer while a probe is in flight: if all buyers went to a slow cache, it would be slower still.
const WHILE_PROBING: u32 = 4;
/// With more buyers than this the flag refuses none: fetching their names so often would cost too much.
const MOST_KNOWN: usize = 10_000;

/// Items by sale.
pub(crate) struct SoldOut {
    lasts: Duration,
    items: Mutex<HashMap<(Name, Name), Flag>>,
}

/// The sold-out flag of an item.
struct Flag {
    since: Instant,
    /// Buyers that have an order, which a repeated request must return. While this is `None` the flag refuses no request.
    buyers: Option<HashSet<String>>,
    /// When the last probe was let through.
    tried: Instant,
    /// When these data were last requested from the cache.
    fetched: Instant,
}

impl SoldOut {
    /// Remembers for so long; zero: nothing.
    pub(crate) fn new(lasts: Duration) -> SoldOut {
        SoldOut { lasts, items: Mutex::default() }
    }

    /// Whether an item in the basket is sold out, and the buyer has no order to return instead.
    pub(crate) fn refuses(&self, wish: &Wish) -> bool {
        let (mut items, now) = (self.lock(), Instant::now());
        let mut is_gone = |item: &Name| {
            let Some(flag) = items.get_mut(&(wish.sale.clone(), item.clone())) else { return false };
            let (age, half) = (now - flag.since, self.lasts / 2);
            if age > half && now - flag.tried > half {
                flag.tried = now;
                return false;
            }
            let lasts = if flag.tried > flag.since { self.lasts * WHILE_PROBING } else { self.lasts };
            age < lasts && flag.buyers.as_ref().is_some_and(|buyers| !buyers.contains(wish.buyer.as_str()))
        };
        wish.basket.lines().iter().any(|line| is_gone(&line.item))
    }

    /// The cache had enough for this basket.
    pub(crate) fn found(&self, wish: &Wish) {
        let mut items = self.lock();
        if !items.is_empty() {
            items.retain(|(sale, item), _| {
                *sale != wish.sale || wish.basket.lines().iter().all(|line| line.item != *item)
            });
        }
    }

    /// The cache refused this basket. Only a basket of one unit of one item shows which item is sold out, and that no unit of it
    /// is left.
    pub(crate) async fn learn(&self, wish: &Wish, cache: &dyn Cache) {
        let [line] = wish.basket.lines() else { return };
        if line.quantity != 1 || self.lasts.is_zero() {
            return;
        }
        let (now, key) = (Instant::now(), (wish.sale.clone(), line.item.clone()));
        {
            let mut items = self.lock();
            let is_fresh = |flag: &Flag| now.duration_since(flag.fetched) < self.lasts / 2;
            match items.get_mut(&key) {
                Some(flag) if is_fresh(flag) => return,
                Some(flag) => flag.fetched = now,
                None => drop(
                    items.insert(key.clone(), Flag { since: now, buyers: None, tried: now, fetched: now }),
                ),
            }
        }
        // One request fetches for all: the reply may be large.
        let Ok(Some(known)) = cache.known(&wish.sale).await else { return };
        if known.buyers > MOST_KNOWN || known.available.get(line.item.as_str()) != Some(&0) {
            return;
        }
        let Ok(buyers) = cache.buyers(&wish.sale).await else { return };
        // Every buyer with units took them before the stock ran out, so is listed. Returned units have removed the flag.
        if let Some(flag) = self.lock().get_mut(&key).filter(|flag| flag.fetched == now) {
            (flag.since, flag.buyers) = (now, Some(buyers.into_keys().collect()));
        }
    }

    /// Units have come back.
    pub(crate) fn forget(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(Name, Name), Flag>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::books::Truth;
    use crate::cache::{MemoryCache, Taken};
    use crate::now_ms;
    use crate::sale::{Basket, Line, Sale};

    fn wish(buyer: &str) -> Wish {
        let line = Line { item: "tea".parse().unwrap(), quantity: 1 };
        let basket = Basket::try_from(vec![line]).unwrap();
        Wish {
            sale: "s".parse().unwrap(),
            buyer: buyer.parse().unwrap(),
            request: "r".parse().unwrap(),
            basket,
        }
    }

    /// F18: units that come back must not stay unsold.
    #[tokio::test(start_paused = true)]
    async fn it_ends_by_itself_and_when_units_come_back() {
        let (cache, flag) = (MemoryCache::default(), SoldOut::new(Duration::from_millis(50)));
        let sale = Sale {
            id: "s".parse().unwrap(),
            opens_at: 0,
            closes_at: now_ms() + 60_000,
            most_per_order: 1,
            pay_within_ms: 1,
        };
        let truth = Truth { available: [("tea".to_owned(), 1)].into(), ..Truth::default() };
        assert!(cache.load(&sale, &truth, None).await.unwrap());
        assert_eq!(cache.take(&wish("ann")).await.unwrap(), Taken::Held);

        for end in [0, 1, 2] {
            assert!(!flag.refuses(&wish("bob")));
            flag.learn(&wish("bob"), &cache).await;
            assert!(flag.refuses(&wish("bob")) && flag.refuses(&wish("eve")));
            assert!(!flag.refuses(&wish("ann")), "a buyer who has an order gets that answer");
            match end {
                0 => {
                    tokio::time::sleep(Duration::from_millis(60)).await;
                    assert!(
                        !flag.refuses(&wish("bob")),
                        "one request checks whether the item is still sold out"
                    );
                    assert!(flag.refuses(&wish("eve")), "the other buyers are still refused");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                1 => flag.found(&wish("bob")),
                _ => flag.forget(),
            }
        }
        assert!(!flag.refuses(&wish("bob")));
    }
}
