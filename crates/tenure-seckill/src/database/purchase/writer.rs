//! What the writer of a sale remembers from one batch to the next, so that most batches need no read.
//!
//! The memory is only a prediction. The database checks it with every write, and no request is rejected because of it.

use std::collections::BTreeMap;
use std::time::Instant;

use sqlx::Row;
use sqlx::any::AnyRow;

use super::statement::{self, KeptConnection};
use super::{OrderJob, available};
use crate::database::schema::placeholders;
use crate::database::{Database, DatabaseError, Guard, Items, read_text};
use crate::millis;
use crate::sale::{Name, Purchase};

/// The stock of an item as it was last seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StockRow {
    pub(super) available: i64,
    pub(super) version: i64,
    pub(super) epoch: i64,
    pub(super) barrier: i64,
}

/// The stock rows of several items, by item.
pub(super) type StockRows = BTreeMap<String, StockRow>;

/// A time of the database's clock, and when it arrived here.
#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    database_ms: i64,
    received: Instant,
}

impl ClockReading {
    pub(super) fn received(database_ms: i64) -> ClockReading {
        ClockReading { database_ms, received: Instant::now() }
    }
}

#[derive(Default)]
pub(crate) struct SaleWriter {
    pub(super) connection: KeptConnection,
    pub(super) stock: StockRows,
    /// The items whose rows another transaction has kept locked.
    pub(super) stuck: Items,
    clock: Option<ClockReading>,
    /// Whether the last read found changes of other writers.
    is_stock_shared: bool,
}

impl SaleWriter {
    /// Must precede any other use of the pool, so that a batch never needs two connections.
    pub(crate) fn release_connection(&mut self) {
        self.connection = KeptConnection::default();
    }

    /// Reads the stock, and makes the database plan the write. `rehearsal` must be for a sale that cannot exist.
    pub(crate) async fn prepare(
        &mut self,
        database: &Database,
        sale: &Name,
        items: &Items,
        rehearsal: &Purchase,
    ) -> Result<(), DatabaseError> {
        self.read_stock(database, sale, items).await?;
        database.with_timeout(statement::rehearse(database, rehearsal, &mut self.connection)).await
    }

    /// Whether a write of these jobs would probably succeed without a read.
    pub(super) fn can_predict(&self, jobs: &[OrderJob], guard: Guard) -> bool {
        let fits = |job: &OrderJob| {
            job.request.purchase.basket.shortage(|item| available(&self.stock, item)).is_none()
        };
        jobs.iter().all(|job| job.request.is_reserved && job.request.barriers.is_none() && fits(job))
            && !(guard == Guard::Version && self.is_stock_shared)
    }

    /// Reads stock rows outside a transaction, because within one MySQL would return those of its snapshot.
    pub(super) async fn read_stock(
        &mut self,
        database: &Database,
        sale: &Name,
        items: &Items,
    ) -> Result<StockRows, DatabaseError> {
        if items.is_empty() {
            return Ok(StockRows::new());
        }
        let text = format!(
            "select item, available, version, epoch, barrier, {{now}} from seckill_stock
             where sale = ? and item in ({})",
            placeholders(items.len())
        );
        let mut query = database.query_for_rows(&text, items.len()).bind(sale.as_str());
        for item in items {
            query = query.bind(item.as_str());
        }
        let mut stock = StockRows::new();
        for (item, row, now) in
            database.with_timeout(self.connection.fetch(database, query, read_stock_row)).await?
        {
            self.clock = Some(ClockReading::received(now));
            stock.insert(item, row);
        }
        self.is_stock_shared =
            stock.iter().any(|(item, row)| self.stock.get(item).is_some_and(|seen| seen != row));
        self.stock.retain(|item, _| !items.contains(item));
        self.stock.extend(stock.clone());
        Ok(stock)
    }

    pub(super) fn remember_commit(&mut self, created: &[&Purchase], clock: Option<ClockReading>) {
        self.clock = clock.or(self.clock);
        let mut units = BTreeMap::<&str, i64>::new();
        for line in created.iter().flat_map(|purchase| purchase.basket.lines()) {
            *units.entry(line.item.as_str()).or_default() += i64::from(line.quantity);
        }
        for (item, units) in units {
            if let Some(row) = self.stock.get_mut(item) {
                row.available -= units;
                row.version += 1;
            }
        }
    }

    /// Returns a time that the database's clock will have reached at `instant`. The clock was read before the reading
    /// arrived, so a slow reply only makes the result earlier.
    pub(super) fn database_time(&self, instant: Instant) -> i64 {
        self.clock
            .map_or(0, |clock| clock.database_ms + millis(instant.saturating_duration_since(clock.received)))
    }
}

fn read_stock_row(row: &AnyRow) -> Result<(String, StockRow, i64), sqlx::Error> {
    let stock = StockRow {
        available: row.try_get(1)?,
        version: row.try_get(2)?,
        epoch: row.try_get(3)?,
        barrier: row.try_get(4)?,
    };
    Ok((read_text(row)?, stock, row.try_get(5)?))
}
