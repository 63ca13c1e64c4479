//! Two nodes, each of which reaches the shared stores through its own proxies.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tenure_lab::proxy::{Opaque, Proxy, Resp};
use tenure_lab::server::{EtcdServer, RedisServer};
use tenure_seckill::cache::RedisCache;
use tenure_seckill::database::{Database, Guard};
use tenure_seckill::reconcile;
use tenure_seckill::service::{Layers, Service};
use tenure_seckill::turns::{Locks, Turns};
use tokio_util::task::AbortOnDropHandle;

use crate::support::retries::open_database;
use crate::support::{TestDatabase, redis, until, with_cache, with_long_timeout, with_parameter};

pub(super) const NODES: usize = 2;
/// The node that may lose a store for good.
pub(super) const CUT_NODE: usize = 0;
pub(super) const HEALTHY_NODE: usize = 1;
const DATABASE_TIMEOUT: &str = "timeout=600ms";
/// The timeout of the cache and the lock store.
const STORE_TIMEOUT: &str = "timeout=300ms";
const PATIENCE: Duration = Duration::from_millis(1600);
const WRITERS: usize = 4;
const CONNECTIONS: u32 = 10;

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    database: Product,
    guard: Guard,
    lock_store: Option<LockStore>,
    /// The store that [`CUT_NODE`] loses for good.
    lost_store: Option<Store>,
}

#[derive(Clone, Copy, Debug)]
enum Product {
    Postgres,
    /// PostgreSQL as it is used behind a transaction pooler, where each write ends with a separate `COMMIT`.
    PooledPostgres,
    Mariadb,
    Sqlite,
}

#[derive(Clone, Copy, Debug)]
enum LockStore {
    Redis,
    Etcd,
}

impl Setup {
    /// Any eight consecutive seeds cover each database with each guard.
    pub(super) fn of(seed: u64, random: &mut StdRng) -> Setup {
        let database = match seed % 4 {
            1 => Product::Postgres,
            2 => Product::Mariadb,
            3 => Product::Sqlite,
            _ => Product::PooledPostgres,
        };
        let guard = if (seed + seed / 4) % 2 == 1 { Guard::Decrement } else { Guard::Version };
        let lock_store = *[LockStore::Redis, LockStore::Etcd].choose(random).unwrap();
        let lost_store = match seed % 5 {
            1 if !matches!(database, Product::Sqlite) => Some(Store::Database),
            1 | 3 => Some(Store::Cache),
            4 => Some(Store::Locks),
            _ => None,
        };
        let has_locks = random.random_bool(0.5) || lost_store == Some(Store::Locks);
        Setup { database, guard, lock_store: has_locks.then_some(lock_store), lost_store }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Store {
    Cache,
    Locks,
    Database,
}

pub(super) struct Deployment {
    pub(super) nodes: Vec<Node>,
    /// Reads the database without faults and with a long timeout.
    pub(super) db: Database,
    pub(super) database: Arc<TestDatabase>,
    pub(super) cache: RedisServer,
    pub(super) lost_store: Option<Store>,
    _lock_server: Option<LockServer>,
}

pub(super) struct Node {
    pub(super) service: Service,
    _reconciler: AbortOnDropHandle<()>,
    pub(super) proxies: Vec<(Store, Proxy)>,
}

enum LockServer {
    Redis(Box<RedisServer>),
    Etcd(Box<EtcdServer>),
}

impl Deployment {
    pub(super) async fn start(setup: Setup) -> Deployment {
        let database = match setup.database {
            Product::Postgres | Product::PooledPostgres => TestDatabase::postgres(),
            Product::Mariadb => TestDatabase::mariadb(),
            Product::Sqlite => TestDatabase::sqlite(),
        };
        let db = database.connect().await;
        let cache = redis();
        let lock_server = setup.lock_store.map(LockServer::start);
        if let Some(server) = &lock_server {
            tenure::init(&with_long_timeout(server.url_at(server.address()))).await.unwrap();
        }
        let mut nodes = Vec::new();
        for _ in 0..NODES {
            nodes.push(Node::start(setup, &database, &cache, lock_server.as_ref()).await);
        }
        Deployment {
            nodes,
            db,
            database: Arc::new(database),
            cache,
            lost_store: setup.lost_store,
            _lock_server: lock_server,
        }
    }

    /// Returns the nodes to which a load balancer sends requests once the faults have ended.
    pub(super) fn healthy_nodes(&self) -> Range<usize> {
        if self.lost_store.is_some() { HEALTHY_NODE..NODES } else { 0..NODES }
    }
}

impl Node {
    async fn start(
        setup: Setup,
        database: &TestDatabase,
        cache: &RedisServer,
        lock_server: Option<&LockServer>,
    ) -> Node {
        let mut proxies = Vec::new();
        let mut url = database.plain_url();
        if !matches!(setup.database, Product::Sqlite) {
            let (proxy, proxied_url) = database.proxy();
            proxies.push((Store::Database, proxy));
            url = proxied_url;
        }
        if matches!(setup.database, Product::Postgres) {
            // The node would take the proxy for a pooler.
            url = with_parameter(url, "pgbouncer=false");
        }
        let db = open_database(&with_parameter(url, DATABASE_TIMEOUT), setup.guard, CONNECTIONS).await;

        let proxy = Proxy::start(cache.address(), Resp).unwrap();
        let url = with_parameter(format!("redis://{}", proxy.address()), STORE_TIMEOUT);
        proxies.push((Store::Cache, proxy));
        let cache = Arc::new(RedisCache::connect(&url).await.unwrap());

        let mut url = "memory:".to_owned();
        if let Some(server) = lock_server {
            let proxy = Proxy::start(server.address(), Opaque).unwrap();
            url = with_parameter(server.url_at(proxy.address()), STORE_TIMEOUT);
            proxies.push((Store::Locks, proxy));
        }
        let locks = Locks::connect(&url).await.unwrap();
        until("the lock store is connected", async || locks.get().is_some()).await;

        let turns = lock_server.map(|_| Turns::new(locks.clone()));
        let service = Service::new(Layers {
            turns,
            writers: (WRITERS, 100),
            patience: PATIENCE,
            ..with_cache(db, cache)
        });
        let reconciler = AbortOnDropHandle::new(tokio::spawn(reconcile::run(service.clone(), locks)));
        Node { service, _reconciler: reconciler, proxies }
    }

    /// Returns `None` if the node does not reach such a store over the network.
    pub(super) fn proxy(&self, store: Store) -> Option<&Proxy> {
        self.proxies.iter().find(|(known, _)| *known == store).map(|(_, proxy)| proxy)
    }
}

impl LockServer {
    fn start(store: LockStore) -> LockServer {
        match store {
            LockStore::Redis => LockServer::Redis(Box::new(redis())),
            LockStore::Etcd => LockServer::Etcd(Box::new(EtcdServer::start(Default::default()).unwrap())),
        }
    }

    fn address(&self) -> SocketAddr {
        match self {
            LockServer::Redis(server) => server.address(),
            LockServer::Etcd(server) => server.address(),
        }
    }

    fn url_at(&self, address: SocketAddr) -> String {
        match self {
            LockServer::Redis(_) => format!("redis://{address}?restart_wait=0"),
            LockServer::Etcd(_) => format!("etcd://{address}"),
        }
    }
}
