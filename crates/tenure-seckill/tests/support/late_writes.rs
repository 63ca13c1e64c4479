//! An order whose write outlasts its timeout.

use std::time::{Duration, Instant};

use tenure_lab::proxy::Trap;
use tenure_seckill::cache::Open;
use tenure_seckill::database::Guard;
use tenure_seckill::reconcile;
use tenure_seckill::sale::Purchase;
use tenure_seckill::service::{Layers, Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{
    decided, eventual_order, is_final, open_database, retry_after, start_reconciler,
};
use crate::support::shop::Shop;
use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, basket, on_redis, purchase, sale, tea, until, with_cache,
    with_parameter,
};

pub(crate) const CONNECTIONS: u32 = 4;
/// Ann's idempotency key, by which a proxy recognizes her write.
pub(crate) const KEY: &str = "late-key";
/// How long a reservation outlives its `Retry-After`, plus a margin.
pub(crate) const RESERVATION_MARGIN: Duration = Duration::from_millis(4000);
/// The timeout of the node's writes. On a busy machine, a write through a proxy can take longer than a second.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// A node with short timeouts, and a sale of one unit that ann wants.
pub(crate) struct Scene {
    pub(crate) node: Service,
    pub(crate) ann: Purchase,
    pub(crate) shop: Shop,
}

impl Scene {
    pub(crate) async fn new(database: TestDatabase, url: &str) -> Scene {
        Scene::with_timeout(database, url, TIMEOUT).await
    }

    pub(crate) async fn with_timeout(database: TestDatabase, url: &str, timeout: Duration) -> Scene {
        let shop = Shop::on_redis(database);
        let url = with_parameter(url, &format!("timeout={}ms", timeout.as_millis()));
        let db = open_database(&url, Guard::Decrement, CONNECTIONS).await;
        let layers = with_cache(db, on_redis(shop.redis()).await);
        let node = Service::new(Layers { patience: timeout + Duration::from_secs(1), ..layers });
        for (id, units) in [("s", 1), ("warm-up", 100)] {
            decided(async || node.create(&sale(id), &basket(&[("tea", units)])).await).await.unwrap();
        }
        // On a new connection, only the preparation of the statement would be late, and it would never be executed.
        for buyer in 0..3 * CONNECTIONS {
            let purchase = purchase("warm-up", &buyer.to_string(), "r", &[("tea", 1)]);
            until("an order is written", async || node.database().buy(&purchase, None).await.is_ok()).await;
        }
        Scene { node, ann: purchase("s", "ann", KEY, &[("tea", 1)]), shop }
    }

    /// Sends ann's request, which cannot be written in time. Returns its `Retry-After`.
    pub(crate) async fn order_in_vain(&self) -> Duration {
        let answer = self.node.buy(self.ann.clone(), LOCALHOST).await;
        let delay = answer.as_ref().err().and_then(retry_after);
        delay.unwrap_or_else(|| panic!("{}: ann must be told to retry: {answer:?}", self.shop))
    }

    pub(crate) async fn deliver_late(&self, trap: Trap) {
        let delay = self.order_in_vain().await;
        trap.stop();
        let deliver = async || {
            for message in trap.caught() {
                message.deliver().await;
            }
        };
        self.return_late(delay, deliver).await;
    }

    /// Ann returns after her reservation has run out, and after bob has tried to reserve the unit. Only then does
    /// `unblock` let her first write continue.
    pub(crate) async fn return_late(&self, delay: Duration, unblock: impl AsyncFnOnce()) {
        let Scene { node, ann, shop } = self;
        let cache = node.cache().unwrap();
        let end = Instant::now() + delay + RESERVATION_MARGIN;
        while Instant::now() < end
            && cache.known(&ann.sale).await.unwrap().is_some_and(|known| !known.open.is_empty())
        {
            sleep(Duration::from_millis(200)).await;
            // The round may fail on the same obstacle as the order.
            let _ = reconcile::once(node, node.abandoned_after(), false).await;
        }
        // Bob's request never reaches the database, so the unit is still there for ann's first write.
        cache.take(&tea("bob")).await.unwrap();
        let answer = node.buy(ann.clone(), LOCALHOST).await;

        unblock().await;
        // The lock is granted once the late write has ended.
        drop(shop.database.lock_ledger());
        let db = shop.database.connect().await;
        let order = db.order_of(&ann.sale, &ann.buyer, &ann.request).await.unwrap();
        match &answer {
            Err(Refusal::SoldOut) => assert_eq!(order, None, "{shop}: ann was told sold-out"),
            Ok(told) => assert_eq!(order.as_ref(), Some(told), "{shop}"),
            Err(_) => assert!(!is_final(&answer), "{shop}: {answer:?}"),
        }

        // Whatever became of the write, the unit is not lost.
        cache.undo(&ann.sale, &Open::by(&tea("bob"))).await.unwrap();
        let _reconciler = start_reconciler(node).await;
        eventual_order(node, ann).await;
        assert_sound(&db, "s", 1, 1).await;
    }
}
