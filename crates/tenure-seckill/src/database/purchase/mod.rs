//! Group commit: creates the orders of many buyers with one commit.
//!
//! A batch is decided in rounds. Each round writes a *group* of requests, which has one request per buyer.
//!
//! - A round assumes that the stock is as the [`SaleWriter`] remembers it, and that it suffices, because the cache has
//!   already counted it.
//! - Otherwise nothing is written. The next round reads the stock, rejects the requests that cannot fit, and writes the
//!   longest prefix of the others that fits. The earliest requests therefore win.
//! - A request that creates no order does not affect its group. Its buyer's existing orders explain why.
//! - If the row of an item stays locked, the requests for that item fail, and the others continue.
//! - If the database rejects a group because of one row, or another row stays locked, the group is split in half until
//!   the request that causes it is alone.
//! - Any other error ends the whole batch. Every request that was in flight then has an unknown outcome.
//!
//! A caller learns of its order only after the commit. Repeating a request is always safe, because the unique keys of
//! `seckill_orders` allow one order per idempotency key and one live order per buyer. No order is written
//! while one of them is missing.
//!
//! # Late writes
//!
//! A write can reach the database long after its node has given up on it. It must not create an order for a buyer who
//! has since been told that the item is sold out. So it checks three things while it holds its stock rows:
//!
//! | check | rejects a write after |
//! | --- | --- |
//! | its deadline, by the database's clock | the reconciler has released its reservation |
//! | the rows' `epoch` | the cache has lost its reservation |
//! | the rows' `barrier` | the database may have rejected a repeat of its request: units have come back, or the sale was found closed |
//!
//! A batch does not retry a request for an item whose barrier has changed since the batch first read it. A request
//! without a reservation is therefore never written before a read. Nor is the repeat of a fenced write, which compares
//! the barriers that its first write has read.

mod statement;
mod transaction;
mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

pub(crate) use self::writer::SaleWriter;
use self::writer::{ClockReading, StockRows};
use super::error::{is_conflict, is_conflict_target_missing, is_lock_timeout, may_concern_one_row};
use super::pool::{MAX_ATTEMPTS, back_off};
use super::schema::Dialect;
use super::{BuyerOrders, Database, DatabaseError, Guard, Items};
use crate::batcher::Job;
use crate::sale::{Name, Order, Purchase, Shortage, State};

/// How often a group is attempted while other writers change the versions of its stock.
const MAX_VERSION_ATTEMPTS: u32 = 20;
/// The most order lines in one group. It keeps a statement below every database's limit on parameters.
const MAX_GROUP_LINES: usize = 2000;
/// How long a part of a group waits for a row lock, after the whole group has already waited in vain.
const ISOLATION_LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// The outcome of a successful purchase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bought {
    /// A new order.
    New(Order),
    /// The order that an earlier request with the same idempotency key created.
    Before(Order),
}

/// A purchase, with the conditions under which it may be written.
pub(crate) struct OrderRequest {
    pub(crate) purchase: Arc<Purchase>,
    /// The fencing token of the buyer's lock, if there is one.
    pub(crate) token: Option<i64>,
    /// The epoch in which the request was admitted, if the sale's cache has epochs.
    pub(crate) epoch: Option<i64>,
    /// Whether the cache has reserved the request's units.
    pub(crate) is_reserved: bool,
    /// For the repeat of a fenced write, the barriers that the first write has read.
    pub(crate) barriers: Option<Barriers>,
    /// When the request's reservation stops protecting it.
    pub(crate) deadline: Option<Instant>,
}

/// The sum of the barriers of a request's items. Barriers only grow, so it changes if any of them does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Barriers(i64);

/// Why a request got no order.
#[derive(Debug)]
pub(crate) enum OrderFailure {
    Shortage(Shortage),
    /// The request's epoch has ended.
    Fenced(Barriers),
    /// Another transaction has kept it from locking its rows.
    Locked,
    Database(DatabaseError),
}

impl From<OrderFailure> for DatabaseError {
    fn from(failure: OrderFailure) -> DatabaseError {
        match failure {
            OrderFailure::Shortage(shortage) => DatabaseError::SoldOut(shortage.item),
            OrderFailure::Fenced(_) => DatabaseError::Stale,
            OrderFailure::Locked => DatabaseError::Contended,
            OrderFailure::Database(error) => error,
        }
    }
}

pub(crate) type OrderOutcome = Result<Bought, OrderFailure>;
type OrderJob = Job<OrderRequest, OrderOutcome>;

/// An order that is about to be written.
struct Draft<'a> {
    number: String,
    purchase: &'a Purchase,
    token: Option<i64>,
}

impl Draft<'_> {
    fn to_order(&self, pay_until: i64) -> Order {
        Order {
            number: self.number.clone(),
            sale: self.purchase.sale.clone(),
            buyer: self.purchase.buyer.clone(),
            lines: self.purchase.basket.lines().to_vec(),
            state: State::Reserved,
            pay_until,
        }
    }
}

/// The orders of one commit.
struct Group<'a> {
    sale: &'a Name,
    /// Sorted by buyer, so that concurrent groups lock their rows in the same order.
    drafts: Vec<Draft<'a>>,
    /// The stock rows as they were last seen.
    expected: &'a StockRows,
    guard: Guard,
    /// The oldest epoch of the requests.
    epoch: i64,
    /// In milliseconds since 1970, by the database's clock.
    deadline: i64,
    /// How long to wait for a row lock. It is shorter than the operation timeout, so that a stall has a known outcome.
    lock_timeout: Duration,
}

/// The result of writing a group.
enum Written {
    Committed(Receipt),
    /// Nothing was written, because the stock rows were not as expected, or the deadline had passed.
    StockChanged,
}

/// What a committed group did.
#[derive(Default)]
struct Receipt {
    /// The database's clock, shortly before the commit.
    clock: Option<ClockReading>,
    /// The payment deadline of the new orders. It is `None` if the sale was not open.
    pay_until: Option<i64>,
    /// The number of each new order, by buyer.
    created: HashMap<String, String>,
    /// The buyers whose fencing token was stale.
    stale: HashSet<String>,
}

impl Database {
    /// Creates an order and deducts its stock. `token` is the fencing token of the buyer's lock, if there is one.
    ///
    /// # Errors
    /// `SoldOut`, `AlreadyBought`, `Reused`, `Closed`, `Stale` or `Contended`. After `Failed`, repeat the request to
    /// learn its outcome.
    pub async fn buy(&self, purchase: &Purchase, token: Option<i64>) -> Result<Bought, DatabaseError> {
        let mut outcomes = self.buy_batch(&[(purchase.clone(), token)]).await;
        outcomes.pop().unwrap_or(Err(DatabaseError::Contended))
    }

    /// Like [`buy`](Database::buy) for many requests, which share their commits. Earlier requests get the stock first.
    /// Returns the outcomes in the order of the requests.
    pub async fn buy_batch(
        &self,
        requests: &[(Purchase, Option<i64>)],
    ) -> Vec<Result<Bought, DatabaseError>> {
        let mut jobs_by_sale: BTreeMap<&Name, Vec<OrderJob>> = BTreeMap::new();
        let mut replies = Vec::new();
        for (purchase, token) in requests {
            let (job, reply) = Job::new(OrderRequest {
                purchase: Arc::new(purchase.clone()),
                token: *token,
                epoch: None,
                is_reserved: false,
                barriers: None,
                deadline: None,
            });
            jobs_by_sale.entry(&purchase.sale).or_default().push(job);
            replies.push(reply);
        }
        for (sale, jobs) in jobs_by_sale {
            self.write_batch(sale, jobs, &mut SaleWriter::default()).await;
        }
        let mut outcomes = Vec::new();
        for reply in replies {
            let outcome = reply.await.unwrap_or(Err(OrderFailure::Database(DatabaseError::Contended)));
            outcomes.push(outcome.map_err(DatabaseError::from));
        }
        outcomes
    }

    /// Decides all jobs, and answers each as soon as its outcome is known. Returns how long the slowest round took.
    pub(crate) async fn write_batch(
        &self,
        sale: &Name,
        jobs: Vec<OrderJob>,
        writer: &mut SaleWriter,
    ) -> Duration {
        let mut batch = Batch {
            database: self,
            sale,
            writer,
            undecided: jobs,
            group_limit: usize::MAX,
            must_read_stock: false,
            barriers: HashMap::new(),
            lock_timeout: self.operation_timeout() / 4,
            conflicts: 0,
        };
        let mut slowest_round = Duration::ZERO;
        while !batch.undecided.is_empty() {
            let start = Instant::now();
            if let Err(error) = batch.run_round().await {
                tracing::warn!(%error, orders = batch.undecided.len(), "a batch of orders has an unknown outcome");
                for job in batch.undecided.drain(..) {
                    job.finish(Err(OrderFailure::Database(error.duplicate())));
                }
            }
            slowest_round = slowest_round.max(start.elapsed());
            batch.undecided.retain(Job::is_awaited);
        }
        slowest_round
    }
}

/// A batch that is being decided.
struct Batch<'a> {
    database: &'a Database,
    sale: &'a Name,
    writer: &'a mut SaleWriter,
    /// In order of arrival.
    undecided: Vec<OrderJob>,
    /// The most requests in the next group. It shrinks while a bad request is being isolated.
    group_limit: usize,
    must_read_stock: bool,
    /// The barrier of each item when this batch first read it.
    barriers: HashMap<String, i64>,
    lock_timeout: Duration,
    /// The number of consecutive rounds that lost against another transaction.
    conflicts: u32,
}

impl Batch<'_> {
    async fn run_round(&mut self) -> Result<(), DatabaseError> {
        self.reject_stuck_items().await?;
        let is_read = self.must_read_stock || !self.writer.can_predict(&self.undecided, self.database.guard);
        if is_read {
            self.read_stock_and_reject().await?;
        }
        let now = Instant::now();
        self.answer(|request| request.deadline.is_some_and(|deadline| deadline <= now).then(contended));
        let members = self.choose_group();
        if members.is_empty() {
            return Ok(());
        }
        match self.write_group(&members).await {
            Ok(Written::Committed(receipt)) => {
                self.conflicts = 0;
                self.group_limit = self.group_limit.saturating_mul(2);
                self.answer_group(&members, &receipt).await?;
            }
            Ok(Written::StockChanged) => {
                self.must_read_stock = true;
                if is_read {
                    self.retry_later(&members, MAX_VERSION_ATTEMPTS, || {
                        OrderFailure::Database(DatabaseError::Contended)
                    })
                    .await;
                }
            }
            Err(DatabaseError::Failed(error)) if is_lock_timeout(&error) => {
                self.find_locked_row(&members).await?
            }
            Err(DatabaseError::Failed(error)) if is_conflict(&error) => {
                self.retry_later(&members, MAX_ATTEMPTS, || OrderFailure::Locked).await
            }
            Err(DatabaseError::Failed(error)) if is_conflict_target_missing(&error) => {
                return Err(self.database.name_missing_key(error).await);
            }
            Err(DatabaseError::Failed(error)) if may_concern_one_row(&error) => {
                self.isolate(&members, OrderFailure::Database(DatabaseError::Failed(error)));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Finds out why a group has waited for a lock in vain.
    async fn find_locked_row(&mut self, members: &[usize]) -> Result<(), DatabaseError> {
        let items = items_of(members.iter().map(|position| &self.undecided[*position]));
        self.writer.release_connection();
        let stuck = self.database.stuck_items(self.sale, &items).await?;
        if stuck.is_empty() {
            self.lock_timeout = self.lock_timeout.min(ISOLATION_LOCK_TIMEOUT);
            self.isolate(members, OrderFailure::Locked);
        } else {
            tracing::warn!(sale = %self.sale, items = ?stuck, "another transaction keeps the stock rows locked");
            self.writer.stuck.extend(stuck);
        }
        Ok(())
    }

    /// Rejects the requests for items that are still stuck, so that the other requests need not wait for them again.
    async fn reject_stuck_items(&mut self) -> Result<(), DatabaseError> {
        if self.writer.stuck.is_empty() || self.writer.stuck.is_disjoint(&items_of(&self.undecided)) {
            return Ok(());
        }
        self.writer.release_connection();
        let stuck = self.database.locked_items(self.sale, &self.writer.stuck).await?;
        let is_stuck = |purchase: &Purchase| {
            purchase.basket.lines().iter().any(|line| stuck.contains(line.item.as_str()))
        };
        self.answer(|request| is_stuck(&request.purchase).then_some(Err(OrderFailure::Locked)));
        self.writer.stuck = stuck;
        Ok(())
    }

    /// Reads the stock, and rejects the requests that it rules out.
    async fn read_stock_and_reject(&mut self) -> Result<(), DatabaseError> {
        let stock = self.writer.read_stock(self.database, self.sale, &items_of(&self.undecided)).await?;
        let mut raised = Items::new();
        for (item, row) in &stock {
            if *self.barriers.entry(item.clone()).or_insert(row.barrier) != row.barrier {
                raised.insert(item.clone());
            }
        }
        let failure = |request: &OrderRequest| {
            let lines = request.purchase.basket.lines();
            let rows = || lines.iter().filter_map(|line| stock.get(line.item.as_str()));
            let barriers = Barriers(rows().map(|row| row.barrier).sum());
            if lines.iter().any(|line| raised.contains(line.item.as_str()))
                || request.barriers.is_some_and(|earlier| earlier != barriers)
            {
                return Some(OrderFailure::Database(DatabaseError::Contended));
            }
            let is_fenced = rows().any(|row| request.epoch.is_some_and(|epoch| epoch < row.epoch));
            let shortage = request.purchase.basket.shortage(|item| available(&stock, item));
            // A shortage is true in every epoch. It would end a reservation, though, which may be a later request's.
            if is_fenced && (shortage.is_none() || request.is_reserved) {
                return Some(OrderFailure::Fenced(barriers));
            }
            shortage.map(OrderFailure::Shortage)
        };
        if self.undecided.iter().any(|job| failure(&job.request).is_some()) {
            // A repeated request must get its order even though its units are no longer available.
            let orders = self.existing_orders(&[]).await?;
            self.answer_from(&orders);
            self.answer(|request| failure(request).map(Err));
        }
        Ok(())
    }

    /// Returns the positions in `undecided` of the next group. A buyer's second request waits for a later round.
    fn choose_group(&self) -> Vec<usize> {
        let mut members = Vec::new();
        let mut buyers = HashSet::new();
        let mut claimed: HashMap<&Name, i64> = HashMap::new();
        let mut lines = 0;
        for (position, job) in self.undecided.iter().enumerate() {
            let purchase = &job.request.purchase;
            if !buyers.insert(&purchase.buyer) {
                continue;
            }
            lines += purchase.basket.lines().len();
            if members.len() == self.group_limit || lines > MAX_GROUP_LINES {
                break;
            }
            let unclaimed =
                |item: &Name| available(&self.writer.stock, item) - claimed.get(item).unwrap_or(&0);
            if purchase.basket.shortage(unclaimed).is_some() {
                break;
            }
            for line in purchase.basket.lines() {
                *claimed.entry(&line.item).or_default() += i64::from(line.quantity);
            }
            members.push(position);
        }
        members
    }

    async fn write_group(&mut self, members: &[usize]) -> Result<Written, DatabaseError> {
        let database = self.database;
        let requests = || members.iter().map(|position| &self.undecided[*position].request);
        // UUIDv7 values are time-ordered and unique across nodes.
        let mut drafts: Vec<Draft<'_>> = requests()
            .map(|request| Draft {
                number: Uuid::now_v7().to_string(),
                purchase: &request.purchase,
                token: request.token,
            })
            .collect();
        drafts.sort_by_key(|draft| &draft.purchase.buyer);
        let timeout = Instant::now() + database.operation_timeout();
        let deadline = requests().filter_map(|request| request.deadline).fold(timeout, Instant::min);
        let group = Group {
            sale: self.sale,
            drafts,
            expected: &self.writer.stock,
            guard: database.guard,
            epoch: requests().filter_map(|request| request.epoch).min().unwrap_or(i64::MAX),
            deadline: self.writer.database_time(deadline),
            lock_timeout: self.lock_timeout,
        };
        let written = match database.endpoints.dialect {
            Dialect::Postgres => {
                database.with_timeout(statement::write(database, &group, &mut self.writer.connection)).await
            }
            Dialect::Mysql | Dialect::Sqlite => {
                database.with_timeout(transaction::write(database, &group)).await
            }
        }?;
        if let Written::Committed(receipt) = &written {
            let purchases = requests().map(|request| &*request.purchase);
            let created: Vec<&Purchase> =
                purchases.filter(|purchase| receipt.created.contains_key(purchase.buyer.as_str())).collect();
            self.writer.remember_commit(&created, receipt.clock);
        }
        Ok(written)
    }

    async fn answer_group(&mut self, members: &[usize], receipt: &Receipt) -> Result<(), DatabaseError> {
        if receipt.pay_until.is_none() {
            // An earlier request with the same key may have found the sale open, and still be in flight.
            let items = items_of(members.iter().map(|position| &self.undecided[*position]));
            self.writer.release_connection();
            self.database.raise_barrier(self.sale, Some(&items)).await?;
            self.barriers.retain(|item, _| !items.contains(item));
        }
        let mut without_order = Vec::new();
        for job in self.take(members) {
            let purchase = &job.request.purchase;
            match receipt.created.get(purchase.buyer.as_str()).zip(receipt.pay_until) {
                Some((number, pay_until)) => {
                    let order = Draft { number: number.clone(), purchase, token: None }.to_order(pay_until);
                    job.finish(Ok(Bought::New(order)));
                }
                None => without_order.push(job),
            }
        }
        if without_order.is_empty() && self.undecided.is_empty() {
            return Ok(());
        }
        // The commit has stored these requests' fencing tokens, so they must not be written again. One lookup explains
        // them, and also answers the second requests of the group's buyers.
        let orders = match self.existing_orders(&without_order).await {
            Ok(orders) => orders,
            Err(error) => {
                self.undecided.append(&mut without_order);
                return Err(error);
            }
        };
        for job in without_order {
            let purchase = &job.request.purchase;
            let outcome = orders.decide(purchase).unwrap_or_else(|| Err(receipt.reason(&purchase.buyer)));
            job.finish(outcome.map_err(OrderFailure::Database));
        }
        self.answer_from(&orders);
        Ok(())
    }

    /// Reads the orders of the buyers of all undecided jobs and of `other_jobs`.
    async fn existing_orders(&mut self, other_jobs: &[OrderJob]) -> Result<BuyerOrders, DatabaseError> {
        self.writer.release_connection();
        let jobs = self.undecided.iter().chain(other_jobs);
        let buyers: BTreeSet<&Name> = jobs.map(|job| &job.request.purchase.buyer).collect();
        self.database.orders_of_buyers(self.sale, &Vec::from_iter(buyers)).await
    }

    fn answer_from(&mut self, orders: &BuyerOrders) {
        self.answer(|request| Some(orders.decide(&request.purchase)?.map_err(OrderFailure::Database)));
    }

    /// Answers each undecided request for which `decide` returns an outcome.
    fn answer(&mut self, decide: impl Fn(&OrderRequest) -> Option<OrderOutcome>) {
        for job in std::mem::take(&mut self.undecided) {
            match decide(&job.request) {
                Some(outcome) => job.finish(outcome),
                None => self.undecided.push(job),
            }
        }
    }

    /// Removes the jobs at the given ascending positions.
    fn take(&mut self, members: &[usize]) -> Vec<OrderJob> {
        let mut taken = Vec::new();
        for (position, job) in std::mem::take(&mut self.undecided).into_iter().enumerate() {
            if members.binary_search(&position).is_ok() {
                taken.push(job);
            } else {
                self.undecided.push(job);
            }
        }
        taken
    }

    async fn retry_later(&mut self, members: &[usize], max_attempts: u32, failure: fn() -> OrderFailure) {
        self.conflicts += 1;
        if self.conflicts < max_attempts {
            return back_off(self.conflicts).await;
        }
        self.conflicts = 0;
        for job in self.take(members) {
            job.finish(Err(failure()));
        }
    }

    /// Halves the group, or fails its request if it has only one.
    fn isolate(&mut self, members: &[usize], failure: OrderFailure) {
        if members.len() > 1 {
            self.group_limit = members.len() / 2;
            return;
        }
        let cause = match &failure {
            OrderFailure::Database(error) => error.to_string(),
            _ => "another transaction keeps one of its rows locked".to_owned(),
        };
        tracing::warn!(error = %cause, sale = %self.sale, "the database did not accept an order");
        self.undecided.remove(members[0]).finish(Err(failure));
        self.group_limit = usize::MAX;
    }
}

impl Receipt {
    /// Explains why a buyer who has no order got none from this group.
    fn reason(&self, buyer: &Name) -> DatabaseError {
        if self.stale.contains(buyer.as_str()) {
            DatabaseError::Stale
        } else if self.pay_until.is_none() {
            DatabaseError::Closed
        } else {
            // The order that conflicted with this one has ended since.
            DatabaseError::Contended
        }
    }
}

/// The outcome of a request that certainly created no order, and may succeed later.
fn contended() -> OrderOutcome {
    Err(OrderFailure::Database(DatabaseError::Contended))
}

fn items_of<'a>(jobs: impl IntoIterator<Item = &'a OrderJob>) -> Items {
    jobs.into_iter()
        .flat_map(|job| job.request.purchase.basket.lines())
        .map(|line| line.item.to_string())
        .collect()
}

fn available(stock: &StockRows, item: &Name) -> i64 {
    stock.get(item.as_str()).map_or(0, |row| row.available)
}
