//! The cache on a Redis server, which all nodes share. Each change is one script, and therefore atomic.

mod batches;
mod connection;
mod keys;

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Once, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use redis::{Script, ScriptInvocation};

use self::batches::{Action, Batches};
use self::connection::Connection;
use self::keys::SaleKeys;
use super::{
    Cache, CacheError, Contents, Correction, Decision, KeyCheck, LeaseRequest, LoadLock, Open,
    RejectionLease, Reservation, Snapshot, Stock,
};
use crate::database::ShopId;
use crate::sale::{Line, Name, Order, Purchase, Sale};
use crate::{millis, now_ms};

/// How long the keys of a sale outlive it.
const RETENTION_MS: i64 = 24 * 3600 * 1000;

macro_rules! script {
    ($source:expr) => {
        LazyLock::new(|| Script::new(concat!(include_str!("prelude.lua"), $source)))
    };
}

static TAKE: LazyLock<Script> = script!(include_str!("take.lua"));
static FINISH: LazyLock<Script> = script!(include_str!("finish.lua"));
static ADD: LazyLock<Script> = script!(include_str!("add.lua"));
static ADD_FORMER: LazyLock<Script> = script!(include_str!("add_former.lua"));
static LOAD: LazyLock<Script> = script!(include_str!("load.lua"));
static LOCK_LOAD: LazyLock<Script> = script!(include_str!("lock_load.lua"));
static UNLOCK_LOAD: LazyLock<Script> = LazyLock::new(|| {
    Script::new("return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0")
});
static RESERVATION_EPOCH: LazyLock<Script> = script!(include_str!("reservation_epoch.lua"));
static LEASE: LazyLock<Script> = script!(include_str!("lease.lua"));
static CORRECT: LazyLock<Script> = script!(include_str!("correct.lua"));
static SET_HOURS: LazyLock<Script> = script!(include_str!("set_hours.lua"));
static FORGET: LazyLock<Script> = script!(include_str!("forget.lua"));
static IS_SEPARATE: LazyLock<Script> = script!("return is_separate and 1 or 0");

/// A cache that many nodes share. Cheap to clone.
#[derive(Clone)]
pub struct RedisCache(Arc<Inner>);

struct Inner {
    connection: Connection,
    batches: Batches,
    shop: OnceLock<ShopId>,
    warned_of_other_shop: Once,
}

impl RedisCache {
    /// Connects. If the server is unreachable, a later request connects instead.
    ///
    /// # Errors
    /// If the URL is invalid, or the server rejects the login.
    pub async fn connect(url: &str) -> Result<RedisCache, CacheError> {
        Ok(RedisCache(Arc::new(Inner {
            connection: Connection::open(url).await?,
            batches: Batches::default(),
            shop: OnceLock::new(),
            warned_of_other_shop: Once::new(),
        })))
    }

    /// Returns a script that reserves units for one request, and its keys. Benchmarks use it as their baseline.
    #[must_use]
    pub fn script(sale: &Name) -> (&'static str, [String; 3]) {
        let keys = SaleKeys::shared(sale);
        (include_str!("take_one.lua"), [keys.counts, keys.buyers, keys.reservations])
    }

    /// Returns the driver's client for a URL, with the cache's TLS settings. Benchmarks use it for their baseline.
    ///
    /// # Errors
    /// If the URL is invalid.
    pub fn client(url: &str) -> Result<redis::Client, CacheError> {
        Ok(redis::Client::clone(&connection::clients_of(url)?.last()))
    }

    fn shop(&self) -> &str {
        self.0.shop.get().and_then(ShopId::get).unwrap_or_default()
    }

    /// Prepares a script with the keys and the argument that its prelude needs.
    fn call(&self, script: &'static Script, sale: &Name) -> ScriptInvocation<'static> {
        let shop = self.shop();
        let mut call = script.key(SaleKeys::for_scripts(sale, shop));
        call.arg(shop);
        call
    }

    /// Runs a script that returns 1 or 0.
    async fn run(&self, call: &ScriptInvocation<'_>) -> Result<bool, CacheError> {
        Ok(self.0.connection.invoke::<i64>(call).await? == 1)
    }

    /// Returns the keys that this shop uses for a sale. Large reads use them directly, because a script would be
    /// slower. The script's prelude also discards a sale that has lost a key.
    async fn keys(&self, sale: &Name) -> Result<SaleKeys, CacheError> {
        if !self.run(&self.call(&IS_SEPARATE, sale)).await? {
            return Ok(SaleKeys::shared(sale));
        }
        self.0.warned_of_other_shop.call_once(|| {
            tracing::warn!(
                %sale,
                shop = self.shop(),
                "a shop with another database has a sale of this name in the same cache, so this shop uses separate \
                 keys"
            );
        });
        Ok(SaleKeys::separate(sale, self.shop()))
    }

    async fn change_counts(
        &self,
        sale: &Name,
        deltas: impl Iterator<Item = (&Name, i64)>,
        buyer: Option<&Name>,
        revived_request: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError> {
        let mut call = self.call(&ADD, sale);
        call.arg(filled).arg(buyer.map_or("", Name::as_str)).arg(revived_request.map_or("", Name::as_str));
        for (item, delta) in deltas {
            call.arg(item.as_str()).arg(delta);
        }
        self.0.connection.invoke_at_most_once(&call).await
    }
}

/// Returns the TTL of a sale's keys in milliseconds.
fn retention(sale: &Sale) -> i64 {
    (sale.closes_at - now_ms()).max(0) + RETENTION_MS
}

fn number_or_nothing(number: Option<i64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

/// Converts the hash of counts. Returns `None` if the sale is not loaded.
fn parse_stock(mut counts: BTreeMap<String, i64>, buyers: usize) -> Option<Stock> {
    let changes = *counts.get("#changes")?;
    let generation = counts.get("#filled").unwrap_or(&0) + counts.get("#returns").unwrap_or(&0);
    let epoch = counts.get("#epoch").copied().or(Some(0));
    counts.retain(|field, _| !field.starts_with('#'));
    Some(Stock { available: counts, buyers, changes, generation, epoch })
}

/// Returns the field of a reservation. Two buyers may use the same key. A colon in the buyer becomes a blank, which no
/// name contains.
fn reservation_field(open: &Open) -> String {
    format!("{}:{}", open.buyer.as_str().replace(':', " "), open.request)
}

fn parse_reservation(field: &str, value: &str, now: i64) -> Option<Reservation> {
    let (buyer, request) = field.split_once(':')?;
    let words: Vec<&str> = value.split(' ').collect();
    let open = Open {
        buyer: buyer.replace(' ', ":").parse().ok()?,
        request: request.parse().ok()?,
        age_ms: now - words.first()?.parse().unwrap_or(now),
    };
    let pairs = words.get(2..)?.as_chunks().0.iter().filter(|[name, _]| !name.starts_with('#'));
    let lines = pairs.filter_map(|[item, quantity]| {
        Some(Line { item: item.parse().ok()?, quantity: quantity.parse().ok()? })
    });
    Some(Reservation { open, lines: lines.collect() })
}

#[async_trait]
impl Cache for RedisCache {
    fn belongs_to(&self, shop: &ShopId) {
        self.0.shop.get_or_init(|| shop.clone());
    }

    async fn reserve(&self, purchase: &Purchase) -> Result<Decision, CacheError> {
        self.take_in_batch(purchase, KeyCheck::Done).await
    }

    async fn reserve_unless_former(&self, purchase: &Purchase) -> Result<Decision, CacheError> {
        self.take_in_batch(purchase, KeyCheck::Required).await
    }

    async fn lease(
        &self,
        sale: &Name,
        request: &LeaseRequest<'_>,
    ) -> Result<Option<RejectionLease>, CacheError> {
        type Reply = (u64, i64, i64, i64, i64, String, String);
        let mut call = self.call(&LEASE, sale);
        call.arg(request.item.map_or("", Name::as_str)).arg(millis(request.duration)).arg(request.position);
        let reply: Option<Reply> = self.0.connection.invoke(&call).await?;
        Ok(reply.map(|(duration_ms, epoch, ceiling, opens_at, closes_at, position, names)| RejectionLease {
            duration: Duration::from_millis(duration_ms),
            epoch: Some(epoch),
            ceiling,
            hours: (opens_at, closes_at),
            position,
            new_customers: names.split_ascii_whitespace().map(str::to_owned).collect(),
        }))
    }

    fn has_epochs(&self) -> bool {
        true
    }

    async fn lock_load(
        &self,
        sale: &Name,
        outdated: i64,
        load: u64,
        ttl: Duration,
    ) -> Result<LoadLock, CacheError> {
        let mut call = self.call(&LOCK_LOAD, sale);
        call.key(SaleKeys::load_lock(sale, self.shop())).arg(outdated).arg(load).arg(millis(ttl).max(1));
        Ok(match self.0.connection.invoke::<String>(&call).await?.as_str() {
            "needless" => LoadLock::Needless,
            "busy" => LoadLock::Busy,
            _ => LoadLock::Acquired,
        })
    }

    async fn unlock_load(&self, sale: &Name, load: u64) -> Result<(), CacheError> {
        self.run(UNLOCK_LOAD.key(SaleKeys::load_lock(sale, self.shop())).arg(load)).await.map(drop)
    }

    async fn reservation_epoch(&self, purchase: &Purchase, admitted: i64) -> Result<Option<i64>, CacheError> {
        let mut call = self.call(&RESERVATION_EPOCH, &purchase.sale);
        call.arg(reservation_field(&Open::by(purchase))).arg(admitted);
        Ok(self.0.connection.invoke(&call).await?)
    }

    fn has_lost_a_reply(&self) -> bool {
        self.0.batches.has_lost_a_reply.load(Ordering::Relaxed)
    }

    async fn settle(&self, sale: &Name, open: &Open) -> Result<(), CacheError> {
        self.finish_in_batch(sale, open, Action::Settle).await.map(drop)
    }

    async fn undo(&self, sale: &Name, open: &Open) -> Result<bool, CacheError> {
        self.finish_in_batch(sale, open, Action::Release { min_age_ms: open.age_ms }).await
    }

    async fn renew(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError> {
        self.finish_in_batch(sale, open, Action::Renew { shift_ms }).await.map(drop)
    }

    async fn park(&self, sale: &Name, open: &Open, shift_ms: i64) -> Result<(), CacheError> {
        self.finish_in_batch(sale, open, Action::Park { shift_ms }).await.map(drop)
    }

    async fn filled(&self, sale: &Name) -> Result<Option<i64>, CacheError> {
        let keys = self.keys(sale).await?;
        self.0.connection.query(redis::cmd("HGET").arg(keys.counts).arg("#filled")).await
    }

    async fn add(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: i64,
    ) -> Result<(), CacheError> {
        let deltas = lines.iter().map(|line| (&line.item, i64::from(line.quantity)));
        self.change_counts(sale, deltas, buyer, None, filled).await
    }

    async fn withdraw(&self, sale: &Name, lines: &[Line], filled: i64) -> Result<(), CacheError> {
        let deltas = lines.iter().map(|line| (&line.item, -i64::from(line.quantity)));
        self.change_counts(sale, deltas, None, None, filled).await
    }

    async fn revive(&self, order: &Order, request: &Name, filled: i64) -> Result<(), CacheError> {
        let deltas = order.lines.iter().map(|line| (&line.item, -i64::from(line.quantity)));
        self.change_counts(&order.sale, deltas, Some(&order.buyer), Some(request), filled).await
    }

    async fn stock(&self, sale: &Name) -> Result<Option<Stock>, CacheError> {
        let connection = &self.0.connection;
        connection.check_writable().await?;
        let keys = self.keys(sale).await?;
        let mut pipeline = redis::pipe();
        let pipeline = &*pipeline.hgetall(keys.counts).hlen(keys.buyers);
        let (counts, buyers) =
            connection.send(|mut manager| async move { pipeline.query_async(&mut manager).await }).await?;
        Ok(parse_stock(counts, buyers))
    }

    async fn snapshot(&self, sale: &Name) -> Result<Option<Snapshot>, CacheError> {
        type Reply = (BTreeMap<String, i64>, usize, Vec<(String, String)>, (i64, i64));
        let keys = self.keys(sale).await?;
        let mut pipeline = redis::pipe();
        let pipeline =
            &*pipeline.atomic().hgetall(keys.counts).hlen(keys.buyers).hgetall(keys.reservations).cmd("TIME");
        let (counts, buyers, reservations, (seconds, microseconds)): Reply = self
            .0
            .connection
            .send(|mut manager| async move { pipeline.query_async(&mut manager).await })
            .await?;
        let now = seconds * 1000 + microseconds / 1000;
        let reservations =
            reservations.iter().filter_map(|(field, value)| parse_reservation(field, value, now));
        Ok(parse_stock(counts, buyers).map(|stock| Snapshot { stock, reservations: reservations.collect() }))
    }

    async fn buyers(&self, sale: &Name) -> Result<BTreeMap<String, String>, CacheError> {
        let keys = self.keys(sale).await?;
        self.0.connection.query(redis::cmd("HGETALL").arg(keys.buyers)).await
    }

    async fn customers(&self, sale: &Name) -> Result<HashSet<String>, CacheError> {
        let keys = self.keys(sale).await?;
        // A buyer moves from the first key to the second, so this order misses nobody.
        let mut buyers: HashSet<String> =
            self.0.connection.query(redis::cmd("HKEYS").arg(keys.buyers)).await?;
        let former: Vec<String> =
            self.0.connection.query(redis::cmd("SMEMBERS").arg(keys.former_buyers)).await?;
        buyers.extend(former);
        Ok(buyers)
    }

    async fn add_former_buyers(&self, sale: &Name, buyers: &[String]) -> Result<(), CacheError> {
        self.run(self.call(&ADD_FORMER, sale).arg(buyers)).await.map(drop)
    }

    async fn install(&self, contents: &Contents, changes: Option<i64>) -> Result<bool, CacheError> {
        let Contents { sale, inventory, customers, epoch, hold } = contents;
        let mut call = self.call(&LOAD, &sale.id);
        call.arg(number_or_nothing(changes))
            .arg(retention(sale))
            .arg(number_or_nothing(epoch.map(|epoch| epoch.number)))
            .arg(millis(*hold))
            .arg(number_or_nothing(epoch.and_then(|epoch| epoch.previous)));
        call.arg((inventory.available.len() + 2) * 2);
        call.arg("#opens").arg(sale.opens_at).arg("#closes").arg(sale.closes_at);
        for (item, available) in &inventory.available {
            call.arg(item).arg(*available);
        }
        call.arg(inventory.buyers.len() * 2);
        for (buyer, request) in &inventory.buyers {
            call.arg(buyer).arg(request);
        }
        call.arg(customers.len()).arg(customers);
        self.run(&call).await
    }

    async fn correct(
        &self,
        sale: &Name,
        generation: i64,
        corrections: &[Correction],
    ) -> Result<bool, CacheError> {
        let mut call = self.call(&CORRECT, sale);
        call.arg(generation);
        for correction in corrections {
            call.arg(&correction.item).arg(correction.seen).arg(correction.correct);
        }
        self.run(&call).await
    }

    async fn hours(&self, sale: &Name) -> Result<Option<(i64, i64)>, CacheError> {
        let keys = self.keys(sale).await?;
        let (opens, closes): (Option<i64>, Option<i64>) = self
            .0
            .connection
            .query(redis::cmd("HMGET").arg(keys.counts).arg("#opens").arg("#closes"))
            .await?;
        Ok(opens.zip(closes))
    }

    async fn replace_hours(&self, sale: &Sale, generation: i64) -> Result<bool, CacheError> {
        let mut call = self.call(&SET_HOURS, &sale.id);
        call.arg(sale.opens_at).arg(sale.closes_at).arg(retention(sale)).arg(generation);
        self.run(&call).await
    }

    async fn forget(&self, sale: &Name) -> Result<(), CacheError> {
        self.run(&self.call(&FORGET, sale)).await.map(drop)
    }

    async fn ping(&self) -> Result<(), CacheError> {
        self.0.connection.check_writable().await
    }
}
