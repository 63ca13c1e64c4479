//! A database and a cache that several nodes share, for scenes that run on every kind of store.

use std::fmt;
use std::sync::Arc;

use futures_util::future::join_all;
use tenure_lab::proxy::{Proxy, Resp};
use tenure_lab::server::RedisServer;
use tenure_seckill::cache::{Cache, RedisCache};
use tenure_seckill::sale::{Order, Purchase};
use tenure_seckill::service::{Layers, Service};
use tokio::time::sleep;

use super::retries::{PROPAGATION, final_answer};
use super::{
    TestDatabase, in_memory, on_redis, redis, until_the_cache_agrees, with_cache, with_long_timeout,
};

pub(crate) struct Shop {
    pub(crate) database: TestDatabase,
    cache: SharedCache,
}

enum SharedCache {
    Redis(Box<RedisServer>),
    Memory(Arc<dyn Cache>),
}

/// Runs a scene concurrently on each database with Redis.
pub(crate) async fn with_redis(scene: impl AsyncFn(&Shop)) {
    let shops = TestDatabase::all().map(Shop::on_redis);
    join_all(shops.iter().map(|shop| scene(shop))).await;
}

/// Like [`with_redis`], and also on SQLite with the memory cache.
pub(crate) async fn with_each_cache(scene: impl AsyncFn(&Shop)) {
    let shop = Shop::in_memory();
    tokio::join!(with_redis(&scene), scene(&shop));
}

impl Shop {
    pub(crate) fn on_redis(database: TestDatabase) -> Shop {
        Shop { database, cache: SharedCache::Redis(Box::new(redis())) }
    }

    pub(crate) fn in_memory() -> Shop {
        Shop { database: TestDatabase::sqlite(), cache: SharedCache::Memory(in_memory()) }
    }

    pub(crate) fn redis(&self) -> &RedisServer {
        let SharedCache::Redis(server) = &self.cache else { panic!("this shop's cache is in memory") };
        server
    }

    /// Returns the layers of a new node, with long timeouts.
    pub(crate) async fn layers(&self) -> Layers {
        let cache = match &self.cache {
            SharedCache::Redis(server) => on_redis(server).await,
            SharedCache::Memory(cache) => cache.clone(),
        };
        with_cache(self.database.connect().await, cache)
    }

    /// Starts a node that sheds every new order, so that whatever it reserves stays reserved.
    pub(crate) async fn overloaded_node(&self) -> Service {
        Service::new(Layers { writers: (0, 0), ..self.layers().await })
    }

    /// Starts a node that reaches Redis through a proxy.
    pub(crate) async fn node_with_cache_proxy(&self) -> (Service, Proxy) {
        let proxy = Proxy::start(self.redis().address(), Resp).unwrap();
        let url = with_long_timeout(format!("redis://{}", proxy.address()));
        let cache = Arc::new(RedisCache::connect(&url).await.unwrap());
        (Service::new(with_cache(self.database.connect().await, cache)), proxy)
    }
}

impl fmt::Display for Shop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = match self.cache {
            SharedCache::Redis(_) => "Redis",
            SharedCache::Memory(_) => "the memory cache",
        };
        write!(f, "{} with {cache}", self.database.product())
    }
}

/// Orders in the sale named `s`, cancels, and waits until the units are on sale again. Returns the cancelled order.
pub(crate) async fn order_and_cancel(node: &Service, purchase: &Purchase) -> Order {
    let order = final_answer(node, purchase).await.unwrap();
    let cancelled = node.cancel(&order.number, &order.buyer).await.unwrap();
    until_the_cache_agrees(node).await;
    sleep(PROPAGATION).await;
    cancelled
}
