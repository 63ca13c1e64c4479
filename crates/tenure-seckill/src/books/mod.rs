//! The database, which alone decides which buyer gets a unit. The layers before it only reduce its load.
//!
//! Each step of an order is one transaction, in which stock, order and ledger change together or not at all.

/// A statement in the database's dialect, with its parameters.
macro_rules! query {
    ($books:expr, $text:expr $(, $value:expr)*) => {
        sqlx::query(sqlx::AssertSqlSafe($books.endpoints.dialect.sql($text)))
            .persistent(!$books.is_pooled())
            $(.bind($value))*
    };
}

mod audit;
mod endpoints;
mod figures;
mod list;
mod sales;
mod schema;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::Rng;
use sqlx::any::{AnyArguments, AnyConnectOptions, AnyPoolOptions, AnyRow};
use sqlx::{Any, AnyConnection, AnyPool, AssertSqlSafe, Connection, Decode, Row, Type};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

pub use self::audit::{Finding, Totals};
use self::endpoints::Endpoints;
pub use self::figures::{Figures, Item};
use self::schema::Dialect;
use crate::points::reached;
use crate::sale::{Basket, Line, Name, Order, State, Wish};

type Query<'q> = sqlx::query::Query<'q, Any, AnyArguments>;

/// How long a connection may be waited for, unless the URL says.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time limit of an operation, unless the URL sets one. After a timeout its outcome is unknown.
const ANSWER: Duration = Duration::from_secs(3);
/// How often a node tries to create tables that others create, too.
const STARTS: u32 = 10;
/// A connection that was idle for so long is pinged before it is used.
const IDLE: Duration = Duration::from_secs(1);
/// How often a step is tried after conflicts with other transactions.
const TRIES: u32 = 6;
/// How often a version is read again.
const VERSIONS: u32 = 20;
/// Time limit of one query of an audit, which reads all rows of a sale.
const LONG: Duration = Duration::from_secs(60);

/// Why a database operation failed.
#[derive(Debug, thiserror::Error)]
pub enum BooksError {
    /// Too little is left of an item. Nothing was changed.
    #[error("{0} is sold out")]
    SoldOut(Name),
    /// The buyer has a live order in this sale.
    #[error("there is an order already: {0}")]
    AlreadyBought(String),
    /// A request with a later turn has acted for this buyer.
    #[error("the turn was lost to a later one")]
    Stale,
    /// There is no such sale, item or order.
    #[error("there is none")]
    Unknown,
    /// The request id was used for something else before. Nothing was changed.
    #[error("the request has asked for something else before")]
    Reused,
    /// The sale has orders that are paid or may be. Nothing was changed.
    #[error("the sale has orders that are paid, or may be")]
    InUse,
    /// The sale has not begun, or is over, by the database's clock.
    #[error("the sale has not begun, or is over")]
    Closed,
    /// Other transactions changed the same rows too often.
    #[error("too many want the same at the same time")]
    Contended,
    /// The database cannot be reached, or refuses the login.
    #[error("the database at {place} cannot be opened: {error}")]
    Unopened {
        /// Host and port, or a file.
        place: String,
        /// The cause.
        error: sqlx::Error,
    },
    /// The database timed out or returned an error. Whether the operation took effect is unknown.
    #[error("the database failed: {0}")]
    Failed(#[from] sqlx::Error),
}

impl BooksError {
    /// Whether the error is transient: the database is unreachable, starting, stopping or out of connections.
    #[must_use]
    pub fn is_away(&self) -> bool {
        let (BooksError::Unopened { error, .. } | BooksError::Failed(error)) = self else { return false };
        let code = error.as_database_error().and_then(|error| error.code());
        matches!(error, sqlx::Error::Io(_) | sqlx::Error::PoolTimedOut)
            // The server is starting or stopping, or has no connection left.
            || matches!(code.as_deref(), Some("57P01" | "57P03" | "53300" | "08004"))
    }
}

/// How stock is taken. Both are exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Guard {
    /// In one step, if enough is left.
    #[default]
    Decrement,
    /// If its version is the one that was read, and else again, a few times.
    Version,
}

/// What the database says of a sale, for the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Truth {
    /// What is left of each item.
    pub available: BTreeMap<String, i64>,
    /// The buyers with a live order, each with its request id.
    pub buyers: BTreeMap<String, String>,
}

impl Truth {
    /// Reduces the buyers to their number.
    #[must_use]
    pub fn tally(&self) -> Tally {
        Tally { available: self.available.clone(), buyers: self.buyers.len() }
    }
}

/// A [`Truth`] as counts, which cost little however many have bought.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// What is left of each item.
    pub available: BTreeMap<String, i64>,
    /// How many have a live order.
    pub buyers: usize,
}

/// The outcome of a purchase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bought {
    /// A new order.
    New(Order),
    /// The order that the same request got before.
    Before(Order),
}

/// A database with the tables of the service.
///
/// Every method that queries may return `Failed`. Other errors are listed with the method.
#[derive(Clone, Debug)]
pub struct Books {
    pool: AnyPool,
    endpoints: Arc<Endpoints>,
    guard: Guard,
    is_prepared: Arc<AtomicBool>,
}

impl Books {
    /// Connects, and creates the tables if they are not there. `url`: `postgres://`, `mysql://` or `sqlite:`.
    ///
    /// # Errors
    /// If the URL has another scheme, or the database does not reply.
    pub async fn open(url: &str, guard: Guard, connections: u32) -> Result<Books, BooksError> {
        let books = Books::later(url, guard, connections)?;
        books.prepare().await?;
        Ok(books)
    }

    /// As [`open`](Books::open), but without connecting: call [`prepare`](Books::prepare) before use.
    ///
    /// # Errors
    /// If the URL cannot be read.
    pub fn later(url: &str, guard: Guard, connections: u32) -> Result<Books, BooksError> {
        sqlx::any::install_default_drivers();
        let endpoints = Endpoints::of(url)?;
        let pool = pool(connections, endpoints.dialect)
            .acquire_timeout(endpoints.limit.unwrap_or(PATIENCE))
            .connect_lazy_with(endpoints.servers[0].clone());
        Ok(Books { pool, endpoints: Arc::new(endpoints), guard, is_prepared: Arc::default() })
    }

    /// Connects, and creates the tables if they are not there.
    ///
    /// # Errors
    /// `Unopened` or `Failed`.
    pub async fn prepare(&self) -> Result<(), BooksError> {
        self.find().await?;
        // Each connection has its own time limit: a busy server would not open all of them within one.
        let (mut opened, wanted) = (Vec::new(), self.pool.options().get_max_connections());
        for got in 0..wanted {
            let Ok(connection) = self.pool.acquire().await else {
                tracing::warn!(
                    "the database gave {got} of {wanted} connections: lower --writers, or raise its max_connections"
                );
                break;
            };
            opened.push(connection);
        }
        drop(opened);
        // If two nodes create the same table at once PostgreSQL fails one of them, in spite of `if not exists`.
        let mut starts = 0;
        while let Err(error) = self.create_tables().await {
            starts += 1;
            if starts > STARTS {
                return Err(error.into());
            }
            sleep(IDLE / 10).await;
        }
        self.is_prepared.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Whether the database has its tables, and replies.
    pub async fn is_ready(&self) -> bool {
        self.is_prepared.load(Ordering::SeqCst) && self.ping().await.is_ok()
    }

    /// Chooses the server that takes writes for all connections from now on. It creates nothing.
    ///
    /// # Errors
    /// `Unopened`.
    pub async fn find(&self) -> Result<(), BooksError> {
        let (endpoints, mut error) = (&self.endpoints, silent());
        for server in &endpoints.servers {
            match within(endpoints.limit.unwrap_or(PATIENCE), reach(server, endpoints.dialect)).await {
                Ok(is_elsewhere) => {
                    endpoints.is_pooled.store(endpoints.pooler.unwrap_or(is_elsewhere), Ordering::SeqCst);
                    self.pool.set_connect_options(server.clone());
                    return Ok(());
                }
                Err(failed) => error = with_advice(failed),
            }
        }
        Err(BooksError::Unopened { place: endpoints.name(), error })
    }

    /// Switches to another server when that becomes the primary. Never returns if the URL names several servers.
    pub async fn follow(&self) {
        while self.endpoints.servers.len() > 1 {
            sleep(IDLE).await;
            let query = sqlx::raw_sql("select pg_is_in_recovery()").fetch_one(&self.pool);
            let is_replica = self.in_time(async { Ok(query.await?.try_get::<bool, _>(0)?) }).await;
            if !matches!(is_replica, Ok(false))
                && let Err(error) = self.find().await
            {
                tracing::debug!(%error, "no server takes writes");
            }
        }
    }

    async fn create_tables(&self) -> Result<(), sqlx::Error> {
        let dialect = self.endpoints.dialect;
        let run = async |sql: String| sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await.map(drop);
        if dialect == Dialect::Sqlite {
            run("pragma journal_mode = wal".to_owned()).await?;
        }
        for table in dialect.tables() {
            run(table).await?;
        }
        match run(dialect.index()).await {
            // The index exists already: MySQL has no `if not exists` for it.
            Err(_) if dialect == Dialect::Mysql => Ok(()),
            indexed => indexed,
        }
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T, BooksError>>) -> Result<T, BooksError> {
        within(self.endpoints.limit.unwrap_or(ANSWER), work).await
    }

    /// A pooler gives each transaction to another session, and a statement with values takes two steps in one session. So behind
    /// a pooler a statement that stands alone gets a transaction.
    fn is_pooled(&self) -> bool {
        self.endpoints.is_pooled.load(Ordering::SeqCst)
    }

    /// Runs a query that stands alone, and reads each of its rows.
    async fn fetch<T>(
        &self,
        query: Query<'_>,
        read: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, BooksError> {
        let rows = if self.is_pooled() {
            let mut tx = self.pool.begin().await?;
            let rows = query.fetch_all(&mut *tx).await?;
            tx.commit().await.map(|()| rows)?
        } else {
            query.fetch_all(&self.pool).await?
        };
        Ok(rows.iter().map(read).collect::<Result<_, _>>()?)
    }

    /// Runs a statement that stands alone. Returns how many rows it changed.
    async fn execute(&self, query: Query<'_>) -> Result<u64, BooksError> {
        if !self.is_pooled() {
            return Ok(query.execute(&self.pool).await?.rows_affected());
        }
        let mut tx = self.pool.begin().await?;
        let changed = query.execute(&mut *tx).await?;
        Ok(tx.commit().await.map(|()| changed.rows_affected())?)
    }

    /// Retries `work` a few times after conflicts, with exponential backoff and jitter.
    async fn insist<T, F>(&self, tries: u32, work: impl Fn() -> F) -> Result<T, BooksError>
    where
        F: Future<Output = Result<T, BooksError>>,
    {
        for attempt in 1..=tries {
            match self.in_time(work()).await {
                Err(BooksError::Failed(error)) if is_passing(&error) => {}
                Err(BooksError::Contended) => {}
                done => return done,
            }
            let most = 5u64 << attempt.min(5);
            let millis = rand::rng().random_range(1..=most);
            sleep(Duration::from_millis(millis)).await;
        }
        Err(BooksError::Contended)
    }

    /// Whether the database is a local file, which one connection writes at a time.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.endpoints.dialect == Dialect::Sqlite
    }

    /// Checks that the database replies.
    ///
    /// # Errors
    /// If it does not.
    pub async fn ping(&self) -> Result<(), BooksError> {
        self.in_time(async { Ok(sqlx::raw_sql("select 1").fetch_one(&self.pool).await.map(drop)?) }).await
    }

    /// Writes down what was repaired outside of the database.
    pub async fn repaired(&self, sale: &Name, run: &str, kind: &str, reason: &str) -> Result<(), BooksError> {
        self.in_time(async {
            let mut tx = self.pool.begin().await?;
            let what = Change { sale: sale.as_str(), item: "-", delta: 0, kind, number: None };
            self.note(&mut tx, &what, run, "reconciler", reason).await?;
            Ok(tx.commit().await?)
        })
        .await
    }

    /// Returns the remaining stock and the buyers.
    pub async fn truth(&self, sale: &Name) -> Result<Truth, BooksError> {
        // Buyers first: a purchase in between is missing from the buyers, but counted in the stock.
        let text = "select live, request from seckill_orders where sale = ? and live is not null";
        let buyers = self.pairs(text, sale).await?;
        Ok(Truth { buyers, available: self.available(sale).await? })
    }

    /// What is left, and how many have bought.
    pub async fn tally(&self, sale: &Name) -> Result<Tally, BooksError> {
        let text =
            "select 'all', cast(count(*) as {int}) from seckill_orders where sale = ? and live is not null";
        let buyers = self.pairs(text, sale).await?.into_values().next().unwrap_or(0);
        Ok(Tally { buyers: usize::try_from(buyers).unwrap_or(0), available: self.available(sale).await? })
    }

    /// What is left of each item.
    pub async fn available(&self, sale: &Name) -> Result<BTreeMap<String, i64>, BooksError> {
        self.pairs("select item, available from seckill_stock where sale = ?", sale).await
    }

    async fn pairs<T>(&self, text: &str, sale: &Name) -> Result<BTreeMap<String, T>, BooksError>
    where
        T: for<'r> Decode<'r, Any> + Type<Any>,
    {
        let pairs = self.fetch(query!(self, text, sale.as_str()), pair);
        Ok(self.in_time(pairs).await?.into_iter().collect())
    }

    /// Adds `quantity`, which may be negative, to the stock. Returns false if the item is unknown or too little is left.
    async fn add(
        &self,
        connection: &mut AnyConnection,
        sale: &str,
        item: &str,
        quantity: i64,
    ) -> Result<bool, sqlx::Error> {
        let text = "update seckill_stock set available = available + ?, version = version + 1
                    where sale = ? and item = ? and available + ? >= 0";
        let changed = query!(self, text, quantity, sale, item, quantity).execute(connection).await?;
        Ok(changed.rows_affected() == 1)
    }

    /// Writes a change into the ledger. A `request` can make the same change only once.
    async fn note(
        &self,
        connection: &mut AnyConnection,
        Change { sale, item, delta, kind, number }: &Change<'_>,
        request: &str,
        actor: &str,
        reason: &str,
    ) -> Result<(), sqlx::Error> {
        let text = "insert into seckill_ledger (sale, item, request, kind, delta, number, actor, reason, at)
                    values (?, ?, ?, ?, ?, ?, ?, ?, {now})";
        let entry = query!(self, text, *sale, *item, request, *kind, *delta, *number, actor, reason);
        entry.execute(connection).await.map(drop)
    }

    /// Takes the stock and makes the order. `token`: that of the buyer's turn, if turns are taken.
    ///
    /// # Errors
    /// `SoldOut`, `AlreadyBought`, `Reused`, `Closed`, `Stale`, `Contended`, or `Failed`; a retry then learns the outcome.
    pub async fn buy(&self, wish: &Wish, token: Option<i64>) -> Result<Bought, BooksError> {
        let tries = if self.guard == Guard::Version { VERSIONS } else { TRIES };
        let buying = self.insist(tries, || async {
            // They sort by time, and have enough chance in them to be unique.
            let number = Uuid::now_v7().to_string();
            self.try_to_buy(wish, token, &number).await.map(|()| number)
        });
        match buying.await {
            Ok(number) => self.order(&number).await.map(Bought::New),
            Err(BooksError::Failed(error)) if is_twice(&error) => self.before(wish).await,
            // These are found before the order that this very request may have.
            Err(error)
                if matches!(error, BooksError::Closed)
                    || (self.guard == Guard::Version && matches!(error, BooksError::SoldOut(_))) =>
            {
                let order = self.order_of(&wish.sale, &wish.buyer, &wish.request).await?;
                if order.is_some() { self.before(wish).await } else { Err(error) }
            }
            Err(other) => Err(other),
        }
    }

    async fn try_to_buy(&self, wish: &Wish, token: Option<i64>, number: &str) -> Result<(), BooksError> {
        let (id, buyer, request) = (wish.sale.as_str(), wish.buyer.as_str(), wish.request.as_str());
        let seen = self.seen(id, wish.basket.lines()).await?;
        let mut tx = self.pool.begin().await?;
        if let Some(token) = token {
            self.enter(&mut tx, id, buyer, token).await?;
        }
        // The same clock says whether the sale is open and until when the order can be paid.
        let text = "insert into seckill_orders (number, sale, buyer, request, live, state, pay_until)
                    select ?, id, ?, ?, ?, 'reserved', {now} + pay_within from seckill_sales
                    where id = ? and opens_at <= {now} and closes_at > {now}";
        let order = query!(self, text, number, buyer, request, buyer, id).execute(&mut *tx).await?;
        if order.rows_affected() == 0 {
            return Err(BooksError::Closed);
        }
        for Line { item, quantity } in wish.basket.lines() {
            let text = "insert into seckill_lines (number, item, quantity) values (?, ?, ?)";
            query!(self, text, number, item.as_str(), i64::from(*quantity)).execute(&mut *tx).await?;
        }
        // The contended rows come last, so that they are locked for the shortest time.
        self.take(&mut tx, (id, number, buyer), wish.basket.lines(), &seen, "DEDUCT").await?;
        reached("before-commit");
        tx.commit().await?;
        reached("after-commit");
        Ok(())
    }

    /// Fences off requests of this buyer that have an older turn.
    async fn enter(
        &self,
        connection: &mut AnyConnection,
        sale: &str,
        buyer: &str,
        token: i64,
    ) -> Result<(), BooksError> {
        let text = "insert {ignore} into seckill_turns (sale, buyer, token) values (?, ?, 0) {nothing}";
        query!(self, text, sale, buyer).execute(&mut *connection).await?;
        let text = "update seckill_turns set token = ? where sale = ? and buyer = ? and token < ?";
        // Each turn comes here once.
        match query!(self, text, token, sale, buyer, token).execute(connection).await?.rows_affected() {
            0 => Err(BooksError::Stale),
            _ => Ok(()),
        }
    }

    /// What is left and in which version, read before the transaction begins: within it some databases show old rows. Nothing
    /// where versions are not looked at.
    async fn seen(&self, sale: &str, lines: &[Line]) -> Result<Vec<Seen>, BooksError> {
        let mut all = Vec::new();
        for Line { item, quantity } in lines.iter().filter(|_| self.guard == Guard::Version) {
            let text = "select available, version from seckill_stock where sale = ? and item = ?";
            let read = |row: &AnyRow| Ok(Seen { available: row.try_get(0)?, version: row.try_get(1)? });
            let seen =
                self.fetch(query!(self, text, sale, item.as_str()), read).await?.pop().unwrap_or_default();
            if seen.available < i64::from(*quantity) {
                return Err(BooksError::SoldOut(item.clone()));
            }
            all.push(seen);
        }
        Ok(all)
    }

    /// Takes units, and says so in the ledger. `Contended` if a version is not the one that was seen.
    async fn take(
        &self,
        connection: &mut AnyConnection,
        (sale, number, buyer): (&str, &str, &str),
        lines: &[Line],
        seen: &[Seen],
        kind: &str,
    ) -> Result<(), BooksError> {
        for Line { item, quantity } in lines {
            let (item, delta) = (item.as_str(), -i64::from(*quantity));
            let what = Change { sale, item, delta, kind, number: Some(number) };
            self.note(connection, &what, number, buyer, "bought").await?;
        }
        for (index, Line { item, quantity }) in lines.iter().enumerate() {
            let (name, quantity) = (item.as_str(), i64::from(*quantity));
            let (taking, otherwise) = match seen.get(index) {
                None => {
                    let text = "update seckill_stock set available = available - ?, version = version + 1
                                where sale = ? and item = ? and available >= ?";
                    (query!(self, text, quantity, sale, name, quantity), BooksError::SoldOut(item.clone()))
                }
                Some(Seen { available, version }) => {
                    // Both: a sale that was removed and opened again begins with version 0 again.
                    let text = "update seckill_stock set available = ?, version = ?
                                where sale = ? and item = ? and version = ? and available = ?";
                    let (left, next) = (available - quantity, version + 1);
                    (query!(self, text, left, next, sale, name, *version, *available), BooksError::Contended)
                }
            };
            if taking.execute(&mut *connection).await?.rows_affected() == 0 {
                return Err(otherwise);
            }
        }
        Ok(())
    }

    /// Explains a unique violation: the request has an order already, or the buyer has another one.
    async fn before(&self, wish: &Wish) -> Result<Bought, BooksError> {
        if let Some(order) = self.order_of(&wish.sale, &wish.buyer, &wish.request).await? {
            // Sorted as baskets are, whatever the database's collation.
            let is_same = Basket::try_from(order.lines.clone()).is_ok_and(|before| before == wish.basket);
            return if is_same { Ok(Bought::Before(order)) } else { Err(BooksError::Reused) };
        }
        let text = "select number from seckill_orders where sale = ? and live = ?";
        let other = query!(self, text, wish.sale.as_str(), wish.buyer.as_str());
        match self.fetch(other, text_of).await?.pop() {
            Some(number) => Err(BooksError::AlreadyBought(number)),
            // The other order was cancelled a moment ago.
            None => Err(BooksError::Contended),
        }
    }

    /// The order that a request got, if it got one.
    pub async fn order_of(
        &self,
        sale: &Name,
        buyer: &Name,
        request: &Name,
    ) -> Result<Option<Order>, BooksError> {
        self.in_time(async {
            let text = "select number from seckill_orders where sale = ? and buyer = ? and request = ?";
            let query = query!(self, text, sale.as_str(), buyer.as_str(), request.as_str());
            match self.fetch(query, text_of).await?.pop() {
                Some(number) => self.order(&number).await.map(Some),
                None => Ok(None),
            }
        })
        .await
    }

    /// Orders whose time to pay is over, the oldest first.
    pub async fn overdue(&self, most: i64) -> Result<Vec<String>, BooksError> {
        let text = "select number from seckill_orders where state = 'reserved' and pay_until <= {now}
                        order by pay_until limit ?";
        self.in_time(self.fetch(query!(self, text, most), text_of)).await
    }

    /// Ends an order and puts its units back: an unpaid one that was cancelled (`Cancelled`) or is overdue (`Expired`), or a paid
    /// one that the operator calls off (`RefundDue`). Returns whether this call ended it.
    ///
    /// # Errors
    /// `Contended` or `Failed`.
    pub async fn end(&self, order: &Order, state: State) -> Result<bool, BooksError> {
        self.insist(TRIES, || self.try_to_end(order, state)).await
    }

    async fn try_to_end(&self, order: &Order, state: State) -> Result<bool, BooksError> {
        let mut tx = self.pool.begin().await?;
        // What was given up and then paid late can be ended again: under another name in the ledger.
        let (ends, kind) = match state {
            // By the clock that wrote the deadline.
            State::Expired => ("state = 'reserved' and pay_until <= {now}", "RESTORE"),
            State::RefundDue => ("state = 'paid'", "RETURN"),
            _ => ("state = 'reserved'", "RESTORE"),
        };
        let text = &format!("update seckill_orders set state = ?, live = null where number = ? and {ends}");
        let (sale, number) = (order.sale.as_str(), order.number.as_str());
        if query!(self, text, state.name(), number).execute(&mut *tx).await?.rows_affected() == 0 {
            return Ok(false);
        }
        for Line { item, quantity } in &order.lines {
            let (item, delta) = (item.as_str(), i64::from(*quantity));
            let what = Change { sale, item, delta, kind, number: Some(number) };
            self.note(&mut tx, &what, number, order.buyer.as_str(), state.name()).await?;
            self.add(&mut tx, sale, item, delta).await?;
        }
        tx.commit().await?;
        Ok(true)
    }

    /// Records a payment and returns the order. An order that has ended gets its units again, if they are left and its buyer has
    /// no other order; otherwise a refund is due.
    ///
    /// # Errors
    /// `Unknown`, `Contended` or `Failed`.
    pub async fn pay(&self, number: &str) -> Result<Order, BooksError> {
        let text = "update seckill_orders set state = 'paid'
                    where number = ? and state = 'reserved' and pay_until > {now}";
        self.mark(text, number).await?;
        let mut order = self.order(number).await?;
        if order.state == State::Reserved {
            self.end(&order, State::Expired).await?;
            order = self.order(number).await?;
        }
        if matches!(order.state, State::Expired | State::Cancelled) && !self.take_again(&order).await? {
            let text = "update seckill_orders set state = 'refund-due'
                        where number = ? and state in ('expired', 'cancelled')";
            self.mark(text, number).await?;
        }
        self.order(number).await
    }

    /// Records that a paid order was sent (`Shipped`), or that a due refund was made (`Refunded`). Returns the order, which is
    /// unchanged if it was in any other state.
    ///
    /// # Errors
    /// `Unknown`, `Contended` or `Failed`.
    pub async fn settle(&self, number: &str, state: State) -> Result<Order, BooksError> {
        let text = match state {
            State::Shipped => {
                "update seckill_orders set state = 'shipped' where number = ? and state = 'paid'"
            }
            _ => "update seckill_orders set state = 'refunded' where number = ? and state = 'refund-due'",
        };
        self.mark(text, number).await?;
        self.order(number).await
    }

    /// Changes the state of an order alone.
    async fn mark(&self, text: &str, number: &str) -> Result<(), BooksError> {
        self.insist(TRIES, || self.execute(query!(self, text, number))).await.map(drop)
    }

    /// Whether there were units left, and the buyer has no other order by now.
    async fn take_again(&self, order: &Order) -> Result<bool, BooksError> {
        match self.insist(TRIES, || self.try_to_take_again(order)).await {
            Err(BooksError::SoldOut(_)) => Ok(false),
            Err(BooksError::Failed(error)) if is_twice(&error) => Ok(false),
            taken => taken,
        }
    }

    async fn try_to_take_again(&self, order: &Order) -> Result<bool, BooksError> {
        let seen = self.seen(order.sale.as_str(), &order.lines).await?;
        let mut tx = self.pool.begin().await?;
        let text = "update seckill_orders set state = 'paid', live = buyer
             where number = ? and state in ('expired', 'cancelled')";
        if query!(self, text, order.number.as_str()).execute(&mut *tx).await?.rows_affected() == 0 {
            return Ok(false);
        }
        let whose = (order.sale.as_str(), order.number.as_str(), order.buyer.as_str());
        self.take(&mut tx, whose, &order.lines, &seen, "DEDUCT-LATE").await?;
        tx.commit().await?;
        Ok(true)
    }
}

/// A pool that checks connections between users, and opens them before the first buyer: a sale begins all at once.
fn pool(connections: u32, dialect: Dialect) -> AnyPoolOptions {
    AnyPoolOptions::new()
        .max_connections(connections)
        .min_connections(connections)
        .test_before_acquire(false)
        .before_acquire(|connection, about| {
            Box::pin(async move {
                if about.idle_for > IDLE {
                    within(PATIENCE, connection.ping()).await?;
                }
                Ok(true)
            })
        })
        .after_release(move |connection, _| Box::pin(within(PATIENCE, is_clean(connection, dialect))))
}

/// Reaches a server that is no replica. Whether PostgreSQL itself listens on another port than the one that was dialled, as
/// behind a pooler.
async fn reach(server: &AnyConnectOptions, dialect: Dialect) -> Result<bool, sqlx::Error> {
    let (mut connection, mut is_elsewhere) = (AnyConnection::connect_with(server).await?, false);
    if dialect == Dialect::Postgres {
        let query = sqlx::raw_sql("select pg_is_in_recovery(), current_setting('port')::int");
        let row = query.fetch_one(&mut connection).await?;
        if row.try_get(0)? {
            return Err(io::Error::other("the server accepts no writes").into());
        }
        is_elsewhere = row.try_get::<i32, _>(1)? != i32::from(server.database_url.port().unwrap_or(5432));
    }
    connection.close().await.map(|()| is_elsewhere)
}

/// Whether a connection has no state left from its last user, which may have been cancelled. The number is echoed only after all
/// earlier replies. And sqlx 0.9 forgets a transaction that was cancelled while it began (its issues 4385 and 4393): the next
/// user would read a stale snapshot, or keep locks for ever. PostgreSQL is asked for the transaction's age instead, since it
/// warns of a rollback outside of one.
async fn is_clean(connection: &mut AnyConnection, dialect: Dialect) -> Result<bool, sqlx::Error> {
    let number = i64::from(rand::random::<u32>());
    let echo = match dialect {
        Dialect::Sqlite => return connection.ping().await.map(|()| true),
        Dialect::Mysql => format!("rollback; select cast({number} as signed)"),
        // Nor is a server of use that has become a replica.
        Dialect::Postgres => format!(
            "select case when now() = statement_timestamp() and not pg_is_in_recovery()
                 then {number}::bigint else -1 end"
        ),
    };
    let row = sqlx::raw_sql(AssertSqlSafe(echo)).fetch_one(connection).await?;
    Ok(row.try_get::<i64, _>(0)? == number)
}

/// Names the usual cause of a failure to connect.
fn with_advice(error: sqlx::Error) -> sqlx::Error {
    let advice = match error {
        _ if error.to_string().contains("extra_float_digits") => {
            "its pooler refuses the driver; set ignore_startup_parameters = extra_float_digits in pgbouncer.ini"
        }
        sqlx::Error::Protocol(_) => "another kind of server answers there; check host and port",
        _ => return error,
    };
    sqlx::Error::InvalidArgument(advice.to_owned())
}

/// Gives `work` up after `limit`. Its outcome is then unknown.
async fn within<T, E: From<sqlx::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(limit, work).await.map_err(|_| silent())?
}

fn silent() -> sqlx::Error {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "no answer in time"))
}

/// A row of stock as it was read.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    available: i64,
    version: i64,
}

/// What the ledger knows of a change.
struct Change<'a> {
    sale: &'a str,
    item: &'a str,
    delta: i64,
    kind: &'a str,
    /// Of the order that it is about.
    number: Option<&'a str>,
}

/// A row of a text and a value.
fn pair<T: for<'r> Decode<'r, Any> + Type<Any>>(row: &AnyRow) -> Result<(String, T), sqlx::Error> {
    Ok((row.try_get(0)?, row.try_get(1)?))
}

fn text_of(row: &AnyRow) -> Result<String, sqlx::Error> {
    row.try_get(0)
}

fn name(row: &AnyRow, column: usize) -> Result<Name, sqlx::Error> {
    Name::try_from(row.try_get::<String, _>(column)?).map_err(|error| sqlx::Error::Decode(error.into()))
}

/// Whether a row was there already.
fn is_twice(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(|error| error.is_unique_violation())
}

/// Whether the database aborted a transaction because of a conflict: SQLSTATE 40001 and 40P01, MySQL 1205 and 1213, SQLite's
/// busy.
fn is_passing(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else { return false };
    let message = error.message();
    matches!(error.code().as_deref(), Some("40001" | "40P01" | "5" | "517"))
        || ["Lock wait timeout", "Deadlock found", "Record has changed", "database is locked"]
            .iter()
            .any(|text| message.contains(text))
}
