//! What this node remembers of items that are sold out: for a moment, who comes too late costs not even a question to the cache.
//!
//! Half way through the moment one buyer is let through, to see whether it is still so. Units that come back through this node are for sale
//! at once, and those that come back elsewhere when that one has found them.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::cache::Cache;
use crate::sale::{Name, Wish};

/// It lasts so many times longer while the cache is asked again and takes its time: if all asked then, it would take longer still.
const WHILE_ASKED: u32 = 4;
/// With more buyers than this nobody is refused here: who they are would have to be asked too often.
const MOST_KNOWN: usize = 10_000;

/// Items by sale.
pub(crate) struct SoldOut {
    lasts: Duration,
    items: Mutex<HashMap<(Name, Name), Said>>,
}

/// What the cache said of an item.
struct Said {
    since: Instant,
    /// Who has an order, and must hear of it if they ask again. Not known yet: nobody is refused.
    buyers: Option<HashSet<String>>,
    /// When the last one was let through to see whether it is still so.
    tried: Instant,
    /// When the cache was last asked for all this.
    asked: Instant,
}

impl SoldOut {
    /// Remembers for so long; zero: nothing.
    pub(crate) fn new(lasts: Duration) -> SoldOut {
        SoldOut { lasts, items: Mutex::default() }
    }

    /// Whether something in the basket is sold out, and its buyer has no order that they should hear of.
    pub(crate) fn refuses(&self, wish: &Wish) -> bool {
        let (mut items, now) = (self.lock(), Instant::now());
        let mut is_gone = |item: &Name| {
            let Some(said) = items.get_mut(&(wish.sale.clone(), item.clone())) else { return false };
            let (age, half) = (now - said.since, self.lasts / 2);
            if age > half && now - said.tried > half {
                said.tried = now;
                return false;
            }
            let lasts = if said.tried > said.since { self.lasts * WHILE_ASKED } else { self.lasts };
            age < lasts && said.buyers.as_ref().is_some_and(|buyers| !buyers.contains(wish.buyer.as_str()))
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

    /// The cache refused this basket. Only where one unit of one item was asked for it is certain which it is, and that not even
    /// one is left for anybody.
    pub(crate) async fn learn(&self, wish: &Wish, cache: &dyn Cache) {
        let [line] = wish.basket.lines() else { return };
        if line.quantity != 1 || self.lasts.is_zero() {
            return;
        }
        let (now, key) = (Instant::now(), (wish.sale.clone(), line.item.clone()));
        {
            let mut items = self.lock();
            let is_asked = |said: &Said| now.duration_since(said.asked) < self.lasts / 2;
            match items.get_mut(&key) {
                Some(said) if is_asked(said) => return,
                Some(said) => said.asked = now,
                None => {
                    drop(items.insert(key.clone(), Said { since: now, buyers: None, tried: now, asked: now }))
                }
            }
        }
        // This one asks for all: it may be a long answer.
        let Ok(Some(known)) = cache.known(&wish.sale).await else { return };
        if known.buyers > MOST_KNOWN || known.available.get(line.item.as_str()) != Some(&0) {
            return;
        }
        let Ok(buyers) = cache.buyers(&wish.sale).await else { return };
        // Whoever has units took them before there were none: they are among these. If units came back meanwhile, it is forgotten.
        if let Some(said) = self.lock().get_mut(&key).filter(|said| said.asked == now) {
            (said.since, said.buyers) = (now, Some(buyers.into_keys().collect()));
        }
    }

    /// Units have come back.
    pub(crate) fn forget(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(Name, Name), Said>> {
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
            assert!(!flag.refuses(&wish("ann")), "she has one, and is told so");
            match end {
                0 => {
                    tokio::time::sleep(Duration::from_millis(60)).await;
                    assert!(!flag.refuses(&wish("bob")), "one looks whether it is still so");
                    assert!(flag.refuses(&wish("eve")), "the others hear of it");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                1 => flag.found(&wish("bob")),
                _ => flag.forget(),
            }
        }
        assert!(!flag.refuses(&wish("bob")));
    }
}
