//! Direct access to the database and the cache: for the baselines and the cleanup.

use sqlx::any::AnyPoolOptions;
use sqlx::{AnyPool, AssertSqlSafe};
use tenure::internals::unpoisoned::Mutex;
use tenure_seckill::cache::{Cache, RedisCache};
use tenure_seckill::database::{Database, Guard};
use tenure_seckill::now_ms;
use uuid::Uuid;

use super::node::ITEM;
use crate::Result;
use crate::command::shop::HOUR_MS;

/// The connections of the baselines, which is also the service's default number of writers.
pub(super) const CONNECTIONS: u32 = 16;

pub(super) struct Stores {
    pub(super) db: String,
    pub(super) cache_url: String,
    pub(super) cache: RedisCache,
    pub(super) database: DirectDatabase,
    /// The sales that have not been removed yet.
    sales: Mutex<Vec<String>>,
}

/// A plain connection pool. Cheap to clone.
#[derive(Clone)]
pub(super) struct DirectDatabase {
    pool: AnyPool,
    is_postgres: bool,
}

impl Stores {
    pub(super) async fn connect(db: &str, cache_url: &str) -> Result<Stores> {
        let cache = RedisCache::connect(cache_url).await?;
        cache.ping().await?;
        let database = Database::open(db, Guard::Decrement, 1).await?;
        cache.belongs_to(database.shop());
        let options = AnyPoolOptions::new().max_connections(CONNECTIONS).min_connections(CONNECTIONS);
        let pool = options.test_before_acquire(false).connect_with(database.connect_options()).await?;
        let direct = DirectDatabase { pool, is_postgres: db.starts_with("postgres") };
        Ok(Stores {
            db: db.to_owned(),
            cache_url: cache_url.to_owned(),
            cache,
            database: direct,
            sales: Mutex::default(),
        })
    }

    pub(super) fn new_sale_id(&self) -> String {
        let id = format!("bench-{:x}", rand::random::<u64>());
        self.sales.lock().push(id.clone());
        id
    }

    /// Deletes the benchmark's sales with their orders. Cancelling the orders one by one would take minutes.
    pub(super) async fn remove_sales(&self) -> Result<()> {
        let sales = self.sales.lock().clone();
        for sale in &sales {
            for statement in [
                "delete from seckill_sales where id = ?",
                "delete from seckill_stock where sale = ?",
                "delete from seckill_lines where number in (select number from seckill_orders where sale = ?)",
                "delete from seckill_orders where sale = ?",
                "delete from seckill_ledger where sale = ?",
                "delete from seckill_turns where sale = ?",
            ] {
                sqlx::query(self.database.sql(statement)).bind(sale).execute(&self.database.pool).await?;
            }
            self.cache.forget(&sale.parse()?).await?;
        }
        self.sales.lock().retain(|sale| !sales.contains(sale));
        Ok(())
    }
}

impl DirectDatabase {
    fn sql(&self, text: &str) -> AssertSqlSafe<String> {
        let mut sql = text.to_owned();
        if self.is_postgres {
            for number in 1..=text.matches('?').count() {
                sql = sql.replacen('?', &format!("${number}"), 1);
            }
        }
        AssertSqlSafe(sql)
    }

    /// Commits one row, which is the least that a durable order can cost.
    pub(super) async fn commit_one_row(self, sale: String) -> bool {
        let insert = self.sql("insert into seckill_turns (sale, buyer, token) values (?, ?, 1)");
        sqlx::query(insert).bind(sale).bind(Uuid::now_v7().to_string()).execute(&self.pool).await.is_ok()
    }

    /// Writes the rows of one order in a transaction of its own, as a shop without group commit would.
    pub(super) async fn order_by_hand(self, sale: String) -> Result<bool> {
        let number = Uuid::now_v7().to_string();
        let mut tx = self.pool.begin().await?;
        let order = self.sql(
            "insert into seckill_orders (number, sale, buyer, request, live, state, pay_until)
             values (?, ?, ?, 'first', ?, 'reserved', ?)",
        );
        let order = sqlx::query(order).bind(&number).bind(&sale).bind(&number).bind(&number);
        order.bind(now_ms() + HOUR_MS).execute(&mut *tx).await?;
        let line = self.sql("insert into seckill_lines (number, item, quantity) values (?, ?, 1)");
        sqlx::query(line).bind(&number).bind(ITEM).execute(&mut *tx).await?;
        let entry = self.sql(
            "insert into seckill_ledger (sale, item, request, kind, delta, number, actor, reason, at)
             values (?, ?, ?, 'DEDUCT', -1, ?, 'bench', 'bought', ?)",
        );
        let entry = sqlx::query(entry).bind(&sale).bind(ITEM).bind(&number).bind(&number);
        entry.bind(now_ms()).execute(&mut *tx).await?;
        let stock = self.sql(
            "update seckill_stock set available = available - 1, version = version + 1
             where sale = ? and item = ? and available >= 1",
        );
        let updated = sqlx::query(stock).bind(&sale).bind(ITEM).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(updated.rows_affected() == 1)
    }

    pub(super) async fn make_orders_overdue(&self, sale: &str) -> Result<()> {
        let update = self.sql("update seckill_orders set pay_until = pay_until - ? where sale = ?");
        sqlx::query(update).bind(HOUR_MS).bind(sale).execute(&self.pool).await?;
        Ok(())
    }

    pub(super) async fn available_units(&self, sale: &str) -> Result<i64> {
        let select = self.sql("select available from seckill_stock where sale = ? and item = ?");
        Ok(sqlx::query_scalar(select).bind(sale).bind(ITEM).fetch_one(&self.pool).await?)
    }

    /// Makes PostgreSQL sleep for a millisecond on each order of the benchmark, so that the database is the limit and
    /// the CPU is not. Returns false on other databases.
    pub(super) async fn slow_down_orders(&self) -> Result<bool> {
        if self.is_postgres {
            let script = "create function seckill_bench_delay() returns trigger language plpgsql
                          as 'begin perform pg_sleep(0.001); return new; end';
                          create trigger seckill_bench_delay before insert on seckill_orders
                          for each row when (new.sale like 'bench-%') execute function seckill_bench_delay()";
            sqlx::raw_sql(script).execute(&self.pool).await?;
        }
        Ok(self.is_postgres)
    }

    pub(super) async fn restore_speed(&self) -> Result<()> {
        if self.is_postgres {
            sqlx::raw_sql("drop function if exists seckill_bench_delay() cascade")
                .execute(&self.pool)
                .await?;
        }
        Ok(())
    }
}
