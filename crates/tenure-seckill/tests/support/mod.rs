//! Test servers, and the service both in-process and as a child process. No test binary uses all of this.

#![allow(dead_code)]

pub(crate) mod cache_losses;
pub(crate) mod late_writes;
pub(crate) mod preparation;
pub(crate) mod readiness;
pub(crate) mod replies;
pub(crate) mod retries;
pub(crate) mod search;
pub(crate) mod served;
mod session;
pub(crate) mod shop;
pub(crate) mod unique_keys;

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, MariadbServer, PostgresServer, RedisServer};
use tenure_seckill::admission::{Admission, Rules};
use tenure_seckill::cache::{Cache, MemoryCache, RedisCache};
use tenure_seckill::database::{Bought, Database, DatabaseError, Guard};
use tenure_seckill::sale::{Basket, Line, Name, Order, Purchase, Sale};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::{now_ms, reconcile};

use self::session::Session;

pub(crate) const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// One hour in milliseconds.
pub(crate) const HOUR: i64 = 3_600_000;

/// A database that lasts as long as the test.
pub(crate) enum TestDatabase {
    Postgres(PostgresServer),
    Mariadb(MariadbServer),
    Sqlite(tempfile::TempDir),
}

/// Evaluates an expression on the database's server, whichever type that has.
macro_rules! server {
    ($database:expr, $server:ident => $call:expr) => {
        match $database {
            TestDatabase::Postgres($server) => $call,
            TestDatabase::Mariadb($server) => $call,
            TestDatabase::Sqlite(_) => panic!("SQLite has no server"),
        }
    };
}

impl TestDatabase {
    /// Starts one database of each kind.
    pub(crate) fn all() -> [TestDatabase; 3] {
        [TestDatabase::sqlite(), TestDatabase::postgres(), TestDatabase::mariadb()]
    }

    pub(crate) fn sqlite() -> TestDatabase {
        TestDatabase::Sqlite(tempfile::TempDir::new().unwrap())
    }

    pub(crate) fn postgres() -> TestDatabase {
        TestDatabase::Postgres(PostgresServer::start(Default::default()).unwrap())
    }

    pub(crate) fn mariadb() -> TestDatabase {
        TestDatabase::Mariadb(MariadbServer::start(Default::default()).unwrap())
    }

    /// Starts the databases that have a server.
    pub(crate) fn production() -> [TestDatabase; 2] {
        [TestDatabase::postgres(), TestDatabase::mariadb()]
    }

    /// Returns the URL with a long timeout, for a database into which the test injects no fault.
    pub(crate) fn url(&self) -> String {
        with_long_timeout(self.plain_url())
    }

    /// Returns the URL with the default timeouts, for a database that the test makes unresponsive.
    pub(crate) fn plain_url(&self) -> String {
        match self {
            TestDatabase::Postgres(server) => server.url(),
            TestDatabase::Mariadb(server) => server.url(),
            TestDatabase::Sqlite(folder) => {
                format!("sqlite:{}", folder.path().join("seckill.sqlite").display())
            }
        }
    }

    /// Starts a proxy in front of the database. Returns it with the URL that connects through it.
    pub(crate) fn proxy(&self) -> (Proxy, String) {
        server!(self, server => {
            let proxy = Proxy::start(server.address(), Opaque).unwrap();
            let url = server.url_at(proxy.address());
            (proxy, url)
        })
    }

    /// Queries the database directly for one value.
    pub(crate) fn value(&self, sql: &str) -> Option<String> {
        match self {
            TestDatabase::Sqlite(_) => Session::open(self).run(sql),
            _ => server!(self, server => server.value(sql)),
        }
    }

    pub(crate) fn count(&self, sql: &str) -> i64 {
        self.value(sql).unwrap().parse().unwrap()
    }

    pub(crate) fn run(&self, sql: &str) {
        self.value(sql);
    }

    /// Runs a statement in a transaction, which keeps its locks until the returned session is dropped.
    pub(crate) fn hold(&self, sql: &str) -> Session {
        let session = Session::open(self);
        session.run("begin");
        session.run(sql);
        session
    }

    /// Locks all stock rows, so that no order can be written.
    pub(crate) fn stall(&self) -> Session {
        self.hold("update seckill_stock set version = version + 1")
    }

    /// Locks the stock row of one item. On SQLite that locks the whole file.
    pub(crate) fn lock_item(&self, sale: &str, item: &str) -> Session {
        self.hold(&format!(
            "update seckill_stock set version = version + 1 where sale = '{sale}' and item = '{item}'"
        ))
    }

    /// Waits for all transactions that have written to the ledger, and keeps out new ones, as `create index` does.
    pub(crate) fn lock_ledger(&self) -> Session {
        match self {
            TestDatabase::Postgres(_) => self.hold("lock table seckill_ledger in share mode"),
            TestDatabase::Mariadb(_) => self.hold("lock tables seckill_ledger read"),
            TestDatabase::Sqlite(_) => self.stall(),
        }
    }

    /// Returns the name of the product, for the message of a failed assertion.
    pub(crate) fn product(&self) -> &'static str {
        match self {
            TestDatabase::Postgres(_) => "PostgreSQL",
            TestDatabase::Mariadb(_) => "MariaDB",
            TestDatabase::Sqlite(_) => "SQLite",
        }
    }

    pub(crate) fn pause(&self) {
        server!(self, server => server.pause().unwrap())
    }

    pub(crate) fn resume(&self) {
        server!(self, server => server.resume().unwrap())
    }

    pub(crate) fn kill(&self) {
        server!(self, server => server.kill())
    }

    pub(crate) fn restart(&self) {
        server!(self, server => server.restart(Data::Kept).unwrap())
    }

    pub(crate) async fn connect(&self) -> Database {
        self.connect_with(Guard::Decrement).await
    }

    pub(crate) async fn connect_with(&self, guard: Guard) -> Database {
        Database::open(&self.url(), guard, 6).await.unwrap()
    }

    /// Opens the database, and creates the sale named `s`.
    pub(crate) async fn selling(&self, stock: &[(&str, u32)]) -> Database {
        let db = self.connect().await;
        db.create(&sale("s"), &basket(stock), "test").await.unwrap();
        db
    }
}

pub(crate) fn redis() -> RedisServer {
    RedisServer::start(Default::default()).unwrap()
}

/// Adds a long timeout to a URL. Without an injected fault, a timeout would show only that the machine is slow.
pub(crate) fn with_long_timeout(url: impl Display) -> String {
    with_parameter(url, "timeout=60s")
}

pub(crate) fn with_parameter(url: impl Display, parameter: &str) -> String {
    let url = url.to_string();
    format!("{url}{}{parameter}", if url.contains('?') { '&' } else { '?' })
}

pub(crate) fn redis_url(server: &RedisServer) -> String {
    with_long_timeout(format!("redis://{}?restart_wait=0", server.address()))
}

/// Buys one unit of tea.
pub(crate) async fn buy(service: &Service, buyer: impl Display) -> Result<Order, Refusal> {
    service.buy(tea(buyer), LOCALHOST).await
}

/// Asserts that a purchase has created an order, and returns the order.
#[track_caller]
pub(crate) fn new_order(bought: Result<Bought, DatabaseError>) -> Order {
    let Ok(Bought::New(order)) = bought else { panic!("{bought:?}") };
    order
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// A sale in which no order expires during a test.
pub(crate) fn sale(id: &str) -> Sale {
    let opens_at = now_ms() - HOUR;
    let closes_at = now_ms() + HOUR;
    Sale { id: name(id), opens_at, closes_at, most_per_order: 10, pay_within_ms: HOUR }
}

pub(crate) fn basket(lines: &[(&str, u32)]) -> Basket {
    let line = |(item, quantity): &(&str, u32)| Line { item: name(item), quantity: *quantity };
    Basket::try_from(lines.iter().map(line).collect::<Vec<_>>()).unwrap()
}

pub(crate) fn purchase(sale: &str, buyer: &str, request: &str, lines: &[(&str, u32)]) -> Purchase {
    Purchase { sale: name(sale), buyer: name(buyer), request: name(request), basket: basket(lines) }
}

/// A request for one unit of tea in the sale named `s`.
pub(crate) fn tea(buyer: impl Display) -> Purchase {
    purchase("s", &buyer.to_string(), "r", &[("tea", 1)])
}

pub(crate) async fn on_redis(server: &RedisServer) -> Arc<dyn Cache> {
    Arc::new(RedisCache::connect(&redis_url(server)).await.unwrap())
}

pub(crate) fn in_memory() -> Arc<dyn Cache> {
    Arc::new(MemoryCache::default())
}

/// Returns layers that consist of the database alone. Tests add the others.
pub(crate) fn layers(db: Database) -> Layers {
    Layers {
        admission: Admission::new(Rules::default()),
        cache: None,
        sold_out_for: Duration::ZERO,
        turns: None,
        database: db,
        writers: (8, 10_000),
        patience: HANG,
    }
}

pub(crate) fn with_cache(db: Database, cache: Arc<dyn Cache>) -> Layers {
    Layers { cache: Some(cache), sold_out_for: Duration::from_millis(300), ..layers(db) }
}

/// Starts a service, and opens the sale named `s` with `units` units of tea.
pub(crate) async fn open(layers: Layers, units: u32) -> Service {
    let service = Service::new(layers);
    service.create(&sale("s"), &basket(&[("tea", units)])).await.unwrap();
    service
}

pub(crate) async fn until(what: &str, condition: impl AsyncFnMut() -> bool) {
    tenure_lab::patience::until(what, HANG, condition).await;
}

/// Reconciles until the cache agrees with the database.
pub(crate) async fn until_the_cache_agrees(service: &Service) {
    until("the cache agrees", async || {
        let _ = reconcile::once(service, Duration::ZERO, true).await;
        service.cache_agrees(&name("s")).await == Ok(Some(true))
    })
    .await;
}

/// Asserts that the audit finds no violation, and that the sale has these totals.
pub(crate) async fn assert_sound(db: &Database, sale: &str, units: i64, orders: i64) {
    let sale = name(sale);
    assert_eq!(db.audit(&sale).await.unwrap(), []);
    let totals = db.totals(&sale).await.unwrap();
    assert_eq!((totals.sold, totals.orders), (units, orders), "{totals:?}");
}
