//! The path of an order through the layers.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use metrics::{counter, histogram};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::admission::{Admission, Rejected};
use crate::books::{Books, BooksError, Bought, Finding, Totals};
use crate::cache::{self, Cache, CacheError, Open, Taken};
use crate::gate::{Gate, Shut};
use crate::points::reached;
use crate::sale::{Basket, Line, Name, Order, Sale, State, Terms, Wish};
use crate::sold_out::SoldOut;
use crate::turns::{NoTurn, Turns};

/// How long a request waits for its turn at the cache before it is refused as overloaded.
const QUICK: Duration = Duration::from_millis(500);
/// When to try again.
const LATER: Duration = Duration::from_secs(1);
/// How often terms are read again that others change at the same time.
const TRIES: u32 = 5;
/// How long a sale's own settings are believed.
const SALE_FOR: Duration = Duration::from_secs(5);

/// Why there is no order: the same words in answers, metrics and the command's output.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no such sale, item or order.
    #[error("there is no such sale, item or order")]
    Unknown,
    /// The sale has no such item.
    #[error("the sale has no item \"{0}\"")]
    NoItem(Name),
    /// A sale of this name exists with other terms or another first stock. Holds that sale.
    #[error("there is a sale of this name, with other terms or another first stock")]
    Exists(Sale),
    /// The terms make no sense.
    #[error("{0}")]
    Invalid(String),
    /// The `Idempotency-Key` was used for something else.
    #[error("this Idempotency-Key was used for something else: take a new one")]
    Reused,
    /// The order's state forbids the operation.
    #[error("the order is {}: {}", .0.name(), hint(.0))]
    Settled(State),
    /// A sale is removed only if none of its orders is paid, may be, or has to be paid back.
    #[error("the sale has orders that are paid, may still be, or have to be paid back")]
    InUse,
    /// The sale has not begun, or is over.
    #[error("the sale has not begun, or is over")]
    Closed,
    /// This buyer may not buy.
    #[error("this buyer may not buy")]
    Denied,
    /// A rate limit is exceeded: retry after this time.
    #[error("too many requests")]
    TooOften(Duration),
    /// More units than one order may have.
    #[error("an order has at most {0} units")]
    TooMany(u32),
    /// The buyer has bought already. Holds the order's number, if known.
    #[error("this buyer has an order in this sale")]
    AlreadyBought(Option<String>),
    /// Nothing is left, for now.
    #[error("nothing is left")]
    SoldOut,
    /// Too many buy at this moment. Nothing was begun: again after so long.
    #[error("too many buy at this moment: ask again. It is not sold out")]
    Overloaded(Duration),
    /// What is needed behind the service does not answer. Nothing was begun: again after so long.
    #[error("the sale pauses for a moment: ask again. It is not sold out")]
    Away(Duration),
    /// The service cannot tell whether there is an order: again after so long, with the same request.
    #[error("not decided yet: ask again with the same Idempotency-Key. It is not sold out")]
    Busy(Duration),
}

impl Refusal {
    /// What it is called in answers and metrics.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Refusal::Unknown | Refusal::NoItem(_) => "unknown",
            Refusal::Exists(_) => "exists",
            Refusal::Invalid(_) => "invalid",
            Refusal::Reused => "key-reused",
            Refusal::Settled(_) => "settled",
            Refusal::InUse => "in-use",
            Refusal::Closed => "closed",
            Refusal::Denied => "denied",
            Refusal::TooOften(_) => "too-often",
            Refusal::TooMany(_) => "too-many-units",
            Refusal::AlreadyBought(_) => "already-bought",
            Refusal::SoldOut => "sold-out",
            Refusal::Overloaded(_) => "overloaded",
            Refusal::Away(_) => "unavailable",
            Refusal::Busy(_) => "busy",
        }
    }
}

/// What can be done with an order instead.
fn hint(state: &State) -> &'static str {
    match state {
        State::Paid => "only the operator can cancel it",
        State::Shipped => "it is on its way",
        State::RefundDue => "its money has to go back first",
        _ => "it is not paid",
    }
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Refusal {
        match rejected {
            Rejected::Denied => Refusal::Denied,
            Rejected::TooOften(wait) => Refusal::TooOften(wait),
        }
    }
}

impl From<BooksError> for Refusal {
    fn from(error: BooksError) -> Refusal {
        match error {
            BooksError::SoldOut(_) => Refusal::SoldOut,
            BooksError::AlreadyBought(order) => Refusal::AlreadyBought(Some(order)),
            BooksError::Unknown => Refusal::Unknown,
            BooksError::Reused => Refusal::Reused,
            BooksError::InUse => Refusal::InUse,
            BooksError::Closed => Refusal::Closed,
            BooksError::Contended => Refusal::Overloaded(LATER),
            BooksError::Stale => Refusal::Busy(LATER),
            BooksError::Failed(_) | BooksError::Unopened { .. } => {
                tracing::warn!(%error, "the database failed");
                Refusal::Busy(LATER)
            }
        }
    }
}

/// How the layers are set up.
pub struct Layers {
    /// The deny list and rate limits.
    pub admission: Admission,
    /// The cache before the database, if wanted.
    pub cache: Option<Arc<dyn Cache>>,
    /// How long an item counts as sold out in this node after the cache has said so; zero: not at all.
    pub sold_out_for: Duration,
    /// Turns of buyers, if wanted.
    pub turns: Option<Turns>,
    /// The database, which decides.
    pub books: Books,
    /// How many orders may be written at a time, and how many more may wait for it.
    pub writers: (usize, usize),
    /// After how long a request is given up. The [reconciler](crate::reconcile) of any node puts back what it took from the cache, a
    /// little later: it must be the same on all nodes.
    pub patience: Duration,
}

/// The service. Cheap to clone.
///
/// Every method that queries may return `Busy`. Other errors are listed with the method.
#[derive(Clone)]
pub struct Service(Arc<Inner>);

struct Inner {
    layers: Layers,
    writers: Gate,
    /// Where the cache is away: few, so that the database lives.
    without_cache: Gate,
    to_cache: Gate,
    sold_out: SoldOut,
    offers: Mutex<HashMap<Name, (Instant, Arc<Offer>)>>,
    accepted: TaskTracker,
    /// Whether the lock's store was down at the last order, so that the outage is logged once.
    without_turns: AtomicBool,
}

/// What a node knows of a sale, for a moment.
struct Offer {
    sale: Sale,
    items: HashSet<String>,
}

impl Offer {
    /// The first thing in a basket that is not for sale.
    fn missing(&self, wish: &Wish) -> Option<Name> {
        let is_missing = |line: &&Line| !self.items.contains(line.item.as_str());
        wish.basket.lines().iter().find(is_missing).map(|line| line.item.clone())
    }
}

impl Service {
    /// A service of these layers.
    #[must_use]
    pub fn new(layers: Layers) -> Service {
        let (inside, waiting) = layers.writers;
        // Writers of one file sleep and try again, some for seconds: a queue is faster, and fair.
        let (inside, waiting) =
            if layers.books.is_file() { (1, waiting + inside.saturating_sub(1)) } else { (inside, waiting) };
        Service(Arc::new(Inner {
            writers: Gate::new(inside, waiting, layers.patience / 2),
            without_cache: Gate::new(2, 64, layers.patience / 2),
            to_cache: Gate::new(512, 4096, QUICK),
            sold_out: SoldOut::new(layers.sold_out_for),
            offers: Mutex::default(),
            accepted: TaskTracker::new(),
            without_turns: AtomicBool::new(false),
            layers,
        }))
    }

    /// The database.
    #[must_use]
    pub fn books(&self) -> &Books {
        &self.0.layers.books
    }

    /// The deny list and rate limits.
    #[must_use]
    pub fn admission(&self) -> &Admission {
        &self.0.layers.admission
    }

    /// After how long a request counts as abandoned: its node has given it up, or is dead.
    #[must_use]
    pub fn abandoned_after(&self) -> Duration {
        self.0.layers.patience + self.0.layers.patience / 4
    }

    /// The cache, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<&dyn Cache> {
        self.0.layers.cache.as_deref()
    }

    /// The cache may have more units than this node remembers.
    pub(crate) fn forget_sold_out(&self) {
        self.0.sold_out.forget();
    }

    /// Buys, or says why not. It goes on to its end if the caller goes away: the same request then gets the order.
    ///
    /// # Errors
    /// Why there is no order.
    pub async fn buy(&self, wish: Wish, address: IpAddr) -> Result<Order, Refusal> {
        let service = self.clone();
        let buying = self.0.accepted.spawn(async move {
            let bought = service.through_layers(&wish, address).await;
            let outcome = bought.as_ref().map_or_else(Refusal::code, |_| "accepted");
            counter!("seckill_orders_total", "outcome" => outcome).increment(1);
            bought
        });
        buying.await.unwrap_or(Err(Refusal::Busy(LATER)))
    }

    /// Cancels an unpaid order, for its buyer. Idempotent.
    ///
    /// # Errors
    /// `Unknown` if it is another buyer's, `Settled` if it is paid, or `Busy`.
    pub async fn cancel(&self, number: &str, buyer: &Name) -> Result<Order, Refusal> {
        self.end(&self.order(number, buyer).await?, State::Cancelled).await?;
        self.ended(number).await
    }

    /// Ends an order for the operator. If it is paid, its money is due back.
    ///
    /// # Errors
    /// `Unknown`, `Settled` if it is on its way, or `Busy`.
    pub async fn call_off(&self, number: &str) -> Result<Order, Refusal> {
        let order = self.books().order(number).await?;
        self.end(&order, State::Cancelled).await?;
        self.end(&order, State::RefundDue).await?;
        self.ended(number).await
    }

    /// An order that should have ended; `Settled` if it still has its units.
    async fn ended(&self, number: &str) -> Result<Order, Refusal> {
        let order = self.books().order(number).await?;
        if order.state.has_units() { Err(Refusal::Settled(order.state)) } else { Ok(order) }
    }

    /// Records that an order was sent (`Shipped`), or that its money is back (`Refunded`). Idempotent.
    ///
    /// # Errors
    /// `Unknown`, `Settled` if it was not paid, or was not due back, or `Busy`.
    pub async fn settle(&self, number: &str, state: State) -> Result<Order, Refusal> {
        let order = self.books().settle(number, state).await?;
        if order.state == state { Ok(order) } else { Err(Refusal::Settled(order.state)) }
    }

    /// Ends an order whose time to pay is over, if it is.
    pub async fn expire(&self, number: &str) -> Result<(), Refusal> {
        self.end(&self.books().order(number).await?, State::Expired).await
    }

    /// Records a payment. The caller must know of it from the bank, and not from the buyer.
    ///
    /// # Errors
    /// `Unknown` or `Busy`.
    pub async fn pay(&self, number: &str) -> Result<Order, Refusal> {
        Ok(self.books().pay(number).await?)
    }

    /// An order, for its buyer.
    ///
    /// # Errors
    /// `Unknown` or `Busy`.
    pub async fn order(&self, number: &str, buyer: &Name) -> Result<Order, Refusal> {
        let order = self.books().order(number).await?;
        if order.buyer == *buyer { Ok(order) } else { Err(Refusal::Unknown) }
    }

    /// Opens a sale. Repeating it changes nothing. Returns whether the sale is new.
    ///
    /// # Errors
    /// `Exists` if there is another one of that name, or `Busy`.
    pub async fn create(&self, sale: &Sale, stock: &Basket) -> Result<bool, Refusal> {
        if !self.books().create(sale, stock, "admin").await? {
            let there = self.books().sale(&sale.id).await?;
            let first = stock.lines().iter().map(|line| (line.item.to_string(), i64::from(line.quantity)));
            let first: BTreeMap<String, i64> = first.collect();
            let is_same = there == *sale && self.books().first_stock(&sale.id).await? == first;
            return if is_same { Ok(false) } else { Err(Refusal::Exists(there)) };
        }
        // What the cache may know is of another sale that was called so.
        if let Some(cache) = self.cache() {
            let _ = cache.forget(&sale.id).await;
            // A cache that cannot forget is overwritten, unless a purchase is in flight.
            let kept = cache.known(&sale.id).await.ok().flatten().filter(|known| known.open.is_empty());
            self.load(cache, sale, kept.map(|known| known.changes)).await;
        }
        Ok(true)
    }

    /// Changes the terms of a sale, and returns the sale.
    ///
    /// # Errors
    /// `Unknown`, `Invalid` if they make no sense, or `Busy`.
    pub async fn change(&self, id: &Name, terms: &Terms) -> Result<Sale, Refusal> {
        for _ in 0..TRIES {
            let seen = self.books().sale(id).await?;
            let new = terms.of(&seen);
            // What is not named may be older than these bounds.
            let opened = if seen.opens_at < 100_000_000_000 { 0 } else { seen.opens_at };
            let opens_at = terms.opens_at.unwrap_or(opened);
            let pay_within_ms = terms.pay_within_ms.unwrap_or(seen.pay_within_ms.max(1000));
            Sale { opens_at, pay_within_ms, ..new.clone() }.validate().map_err(Refusal::Invalid)?;
            if new == seen || self.books().change(&seen, &new).await? {
                self.keep(&new).await;
                return Ok(new);
            }
        }
        Err(Refusal::Overloaded(LATER))
    }

    /// Ends a sale now, and returns it. Existing orders can still be paid.
    ///
    /// # Errors
    /// `Unknown` or `Busy`.
    pub async fn close(&self, id: &Name) -> Result<Sale, Refusal> {
        self.books().close(id).await?;
        let sale = self.books().sale(id).await?;
        self.keep(&sale).await;
        Ok(sale)
    }

    /// Removes a sale with all that is known of it.
    ///
    /// # Errors
    /// `Unknown`, `InUse` if money has to do with it, or `Busy`.
    pub async fn remove(&self, id: &Name) -> Result<(), Refusal> {
        self.books().remove(id).await?;
        self.offers().remove(id);
        if let Some(cache) = self.cache()
            && let Err(error) = cache.forget(id).await
        {
            tracing::debug!(%error, "the cache will forget this sale by itself");
        }
        Ok(())
    }

    /// Lets a sale have one more item, of which there is nothing yet.
    pub async fn offer(&self, sale: &Name, item: &Name) -> Result<(), Refusal> {
        item.plain().map_err(Refusal::Invalid)?;
        self.books().offer(sale, item).await?;
        self.offers().remove(sale);
        Ok(())
    }

    /// As [`adjust`](Service::adjust), to add units.
    pub async fn restock(
        &self,
        sale: &Name,
        item: &Name,
        quantity: u32,
        request: &Name,
    ) -> Result<bool, Refusal> {
        self.adjust(sale, item, quantity.into(), request).await
    }

    /// Adds units or, with a negative `delta`, takes back unsold ones. Returns whether the request was new.
    ///
    /// # Errors
    /// `Unknown`, `Reused`, `SoldOut` if there is not so much to take back, or `Busy`.
    pub async fn adjust(
        &self,
        sale: &Name,
        item: &Name,
        delta: i64,
        request: &Name,
    ) -> Result<bool, Refusal> {
        let filled = self.filled(sale).await;
        let is_new = self.books().adjust(sale, item, delta, request, "admin").await?;
        // The reconciler counts what a line cannot hold.
        if is_new && let Ok(quantity) = u32::try_from(delta.unsigned_abs()) {
            let lines = [Line { item: item.clone(), quantity }];
            if delta >= 0 {
                self.add(sale, &lines, None, filled).await;
            } else if let (Some(cache), Some(filled)) = (self.cache(), filled)
                && let Err(error) = cache.withdraw(sale, &lines, filled).await
            {
                tracing::debug!(%error, "the reconciler will take these units back");
            }
        }
        Ok(is_new)
    }

    /// What is wrong with a sale's books; empty: nothing.
    ///
    /// # Errors
    /// `Unknown` or `Busy`.
    pub async fn audit(&self, sale: &Name) -> Result<Vec<Finding>, Refusal> {
        self.books().sale(sale).await?;
        Ok(self.books().audit(sale).await?)
    }

    /// How many units and orders a sale has.
    pub async fn totals(&self, sale: &Name) -> Result<Totals, Refusal> {
        Ok(self.books().totals(sale).await?)
    }

    /// Whether the cache agrees with the database, as it must once purchases have stopped. `None` if there is no cache, or it
    /// fails.
    pub async fn cache_agrees(&self, sale: &Name) -> Result<Option<bool>, Refusal> {
        match self.cache() {
            Some(cache) => Ok(cache::agrees(cache, self.books(), sale).await?),
            None => Ok(None),
        }
    }

    /// Waits for all that was accepted.
    pub async fn finish(&self) {
        self.0.accepted.close();
        self.0.accepted.wait().await;
    }

    async fn through_layers(&self, wish: &Wish, address: IpAddr) -> Result<Order, Refusal> {
        self.admission().check(&wish.buyer, address).map_err(|why| stopped("rules", why.into()))?;
        let mut offer = self.on_offer(&wish.sale, SALE_FOR).await?;
        if offer.missing(wish).is_some() {
            // Another node may have added it a moment ago.
            offer = self.on_offer(&wish.sale, LATER).await?;
        }
        if let Some(item) = offer.missing(wish) {
            return Err(stopped("rules", Refusal::NoItem(item)));
        }
        let sale = &offer.sale;
        if wish.basket.units() > u64::from(sale.most_per_order) {
            return Err(stopped("rules", Refusal::TooMany(sale.most_per_order)));
        }
        if self.0.sold_out.refuses(wish) {
            return Err(stopped("flag", Refusal::SoldOut));
        }
        let Some(cache) = self.cache() else { return self.order_in_time(wish).await };
        let taken = self.0.to_cache.pass(self.taken(cache, sale, wish), |_| true).await;
        let is_held = match taken {
            Ok(Ok(Taken::Held)) => {
                self.0.sold_out.found(wish);
                true
            }
            // Its order may be made already, or was given up half way.
            Ok(Ok(Taken::Again)) => false,
            Ok(Ok(Taken::Already)) => return Err(stopped("cache", Refusal::AlreadyBought(None))),
            Ok(Ok(Taken::Closed)) => return Err(stopped("cache", Refusal::Closed)),
            Ok(Ok(Taken::SoldOut)) => {
                self.0.sold_out.learn(wish, cache).await;
                return Err(stopped("cache", Refusal::SoldOut));
            }
            Ok(Ok(Taken::Unknown)) => return Err(stopped("cache", Refusal::Away(LATER))),
            Err(Shut::Full) => return Err(stopped("cache", Refusal::Overloaded(LATER))),
            Ok(Err(_)) | Err(Shut::Away) => return self.without_cache(wish).await,
        };
        // The cache has counted the order, and the database knows nothing of it.
        reached("after-cache");
        let bought = self.order_in_time(wish).await;
        if (is_held || bought.is_ok()) && end_in_cache(cache, wish, &bought).await {
            self.0.sold_out.forget();
        }
        bought
    }

    /// Takes from the cache, which is filled from the database first if it knows nothing.
    async fn taken(&self, cache: &dyn Cache, sale: &Sale, wish: &Wish) -> Result<Taken, CacheError> {
        match cache.take(wish).await? {
            Taken::Unknown => {
                self.load(cache, sale, None).await;
                cache.take(wish).await
            }
            known => Ok(known),
        }
    }

    /// The database decides alone, for few at a time.
    async fn without_cache(&self, wish: &Wish) -> Result<Order, Refusal> {
        counter!("seckill_degraded_total", "without" => "cache").increment(1);
        let bought = self.0.without_cache.pass(self.order_in_time(wish), |_| false).await;
        bought.unwrap_or_else(|_| Err(stopped("queue", Refusal::Overloaded(LATER))))
    }

    /// Makes the order, or gives up. Nothing goes on after that, so that its units can be put back.
    async fn order_in_time(&self, wish: &Wish) -> Result<Order, Refusal> {
        let bought = timeout(self.0.layers.patience, self.in_turn(wish)).await;
        bought.unwrap_or_else(|_| Err(stopped("queue", Refusal::Busy(LATER))))
    }

    async fn in_turn(&self, wish: &Wish) -> Result<Order, Refusal> {
        let Some(turns) = &self.0.layers.turns else { return self.write(wish, None).await };
        let turn = match turns.take(wish).await {
            Ok(turn) => turn,
            Err(NoTurn::Busy) => return Err(stopped("turns", Refusal::Busy(LATER))),
            // The database knows each buyer's order: it needs no turns to be exact.
            Err(NoTurn::Away(why)) => {
                counter!("seckill_degraded_total", "without" => "lock").increment(1);
                if !self.0.without_turns.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%why, "orders are made without turns from now on");
                }
                return self.write(wish, None).await;
            }
        };
        if self.0.without_turns.swap(false, Ordering::Relaxed) {
            tracing::warn!("buyers take turns again");
        }
        let token = i64::try_from(turn.token().get()).ok();
        let bought = self.write(wish, token).await;
        // The drop releases the lease in the background, so the buyer does not wait for that.
        drop(turn);
        bought
    }

    async fn write(&self, wish: &Wish, token: Option<i64>) -> Result<Order, Refusal> {
        let begun = Instant::now();
        let writing = self.books().buy(wish, token);
        let is_away = |error: &BooksError| matches!(error, BooksError::Failed(_));
        match self.0.writers.pass(writing, is_away).await {
            Ok(Ok(Bought::New(order) | Bought::Before(order))) => {
                histogram!("seckill_order_seconds").record(begun.elapsed());
                Ok(order)
            }
            Ok(Err(error)) => Err(stopped("database", error.into())),
            Err(Shut::Full) => Err(stopped("queue", Refusal::Overloaded(LATER))),
            Err(Shut::Away) => Err(stopped("queue", Refusal::Away(LATER))),
        }
    }

    /// Ends an order, unless it has ended already, and puts its units up for sale.
    async fn end(&self, order: &Order, how: State) -> Result<(), Refusal> {
        let filled = self.filled(&order.sale).await;
        if self.books().end(order, how).await? {
            self.add(&order.sale, &order.lines, Some(&order.buyer), filled).await;
        }
        Ok(())
    }

    /// When the cache was filled, if it answers.
    async fn filled(&self, sale: &Name) -> Option<i64> {
        self.cache()?.filled(sale).await.ok()?
    }

    /// Lets the cache know of units that the database has put up for sale.
    async fn add(&self, sale: &Name, lines: &[Line], buyer: Option<&Name>, filled: Option<i64>) {
        if let (Some(cache), Some(filled)) = (self.cache(), filled)
            && let Err(error) = cache.add(sale, lines, buyer, filled).await
        {
            tracing::debug!(%error, "the reconciler will put these units up for sale");
        }
        self.0.sold_out.forget();
    }

    /// The sale has other terms.
    async fn keep(&self, sale: &Sale) {
        self.offers().remove(&sale.id);
        if let Some(cache) = self.cache()
            && let Err(error) = cache.keep(sale).await
        {
            tracing::debug!(%error, "the reconciler will tell the cache of these hours");
        }
    }

    fn offers(&self) -> MutexGuard<'_, HashMap<Name, (Instant, Arc<Offer>)>> {
        self.0.offers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fills the cache, as [`Cache::load`] does. If it still knows nothing, the next purchase tries again.
    async fn load(&self, cache: &dyn Cache, sale: &Sale, changes: Option<i64>) {
        // The conversion logs a failure. A sale without items was removed a moment ago.
        if let Ok(truth) = self.books().truth(&sale.id).await.map_err(Refusal::from)
            && !truth.available.is_empty()
        {
            let _ = cache.load(sale, &truth, changes).await;
        }
    }

    /// What is for sale, as it was so long ago at most.
    async fn on_offer(&self, id: &Name, at_most: Duration) -> Result<Arc<Offer>, Refusal> {
        let known = {
            let mut offers = self.offers();
            let known = offers.get_mut(id);
            if let Some((_, offer)) = known.as_ref().filter(|(since, _)| since.elapsed() < at_most) {
                return Ok(offer.clone());
            }
            // Only one request reloads. If all did at once, the database would have no connection left for orders.
            known.map(|(since, offer)| {
                *since = Instant::now();
                offer.clone()
            })
        };
        let books = self.books();
        match tokio::try_join!(books.sale(id), books.available(id)) {
            Ok((sale, available)) => {
                let offer = Arc::new(Offer { sale, items: available.into_keys().collect() });
                let entry = (Instant::now(), offer.clone());
                self.offers().insert(id.clone(), entry);
                Ok(offer)
            }
            Err(BooksError::Unknown) => {
                self.offers().remove(id);
                Err(Refusal::Unknown)
            }
            // What was true five seconds ago is better than nothing.
            Err(error) => known.ok_or_else(|| error.into()),
        }
    }
}

/// Ends what the request began in the cache. If nothing is known, the reconciler finds out. Returns whether units went back.
async fn end_in_cache(cache: &dyn Cache, wish: &Wish, bought: &Result<Order, Refusal>) -> bool {
    let open = Open::by(wish);
    let ended = match bought {
        Ok(order) if order.state.has_units() => cache.settle(&wish.sale, &open).await.map(|()| false),
        // The database may have done it nevertheless.
        Err(Refusal::Busy(_)) => return false,
        // Also where the same request had an order that has ended since.
        _ => cache.undo(&wish.sale, &open).await,
    };
    ended
        .inspect_err(|error| tracing::debug!(%error, "the reconciler will end this request"))
        .unwrap_or(false)
}

/// Counts what each layer spares those behind it.
fn stopped(layer: &'static str, refusal: Refusal) -> Refusal {
    counter!("seckill_stopped_total", "layer" => layer).increment(1);
    refusal
}
