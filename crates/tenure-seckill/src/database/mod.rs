//! The database, which alone decides which buyer gets a unit. The layers in front of it only reduce its load.
//!
//! Stock, orders, ledger and events change together in one transaction, or not at all. A transaction locks the
//! fencing tokens first, then the orders, and last the stock rows in the byte order of their items.

/// Builds a statement in the database's dialect, with its parameters.
macro_rules! query {
    ($database:expr, $text:expr $(, $value:expr)*) => {
        sqlx::query(sqlx::AssertSqlSafe($database.endpoints.dialect.sql($text)))
            .persistent(!$database.is_pooled())
            $(.bind($value))*
    };
}

mod audit;
mod endpoints;
mod epochs;
mod error;
mod events;
mod figures;
mod identity;
mod keys;
mod ledger;
mod list;
mod orders;
mod overdue;
mod pool;
mod purchase;
mod row_locks;
mod sales;
mod schema;
mod session;
mod startup;
mod stock;
mod tls;
mod witness;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use sqlx::any::{AnyArguments, AnyRow};
use sqlx::{Any, AnyPool, Decode, Row, Type};

pub use self::audit::{Finding, Totals};
use self::endpoints::Endpoints;
pub(crate) use self::epochs::{Epoch, NewEpoch};
pub use self::error::DatabaseError;
pub(crate) use self::events::Event;
pub use self::figures::{Figures, Item};

pub(crate) use self::figures::SaleStatus;
pub use self::identity::ShopId;
pub(crate) use self::list::{BuyerOrders, OrderFilter};
pub(crate) use self::orders::Payment;
pub use self::purchase::Bought;
pub(crate) use self::purchase::{Barriers, OrderFailure, OrderOutcome, OrderRequest, SaleWriter};
pub(crate) use self::row_locks::Items;
pub use self::stock::{Inventory, Tally};
pub(crate) use self::stock::{Restock, RestockError};
use crate::sale::Name;

type Query<'q> = sqlx::query::Query<'q, Any, AnyArguments>;

/// How a batch of orders deducts its stock. Neither method can oversell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Guard {
    /// Subtract the units if enough are left.
    #[default]
    Decrement,
    /// Read the stock, and write it only if its version is unchanged. Retry after a conflict.
    Version,
}

/// A connection pool for the database that holds the sales, orders and ledger. Cheap to clone.
///
/// Every method that queries the database can return [`DatabaseError::Failed`]. Each method lists its other errors.
#[derive(Clone, Debug)]
pub struct Database {
    pool: AnyPool,
    endpoints: Arc<Endpoints>,
    guard: Guard,
    is_prepared: Arc<AtomicBool>,
    /// Whether a unique key was missing at the start, so that the preparation is incomplete.
    lacks_keys: Arc<AtomicBool>,
    /// Whether PostgreSQL has denied the last read of its catalog of indexes.
    is_catalog_denied: Arc<AtomicBool>,
    shop: ShopId,
    /// Orders this node's writers on SQLite, whose own lock makes writers sleep and retry in no particular order.
    file_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Reads a row that consists of a text and a value.
fn read_pair<T: for<'r> Decode<'r, Any> + Type<Any>>(row: &AnyRow) -> Result<(String, T), sqlx::Error> {
    Ok((row.try_get(0)?, row.try_get(1)?))
}

fn read_text(row: &AnyRow) -> Result<String, sqlx::Error> {
    row.try_get(0)
}

fn read_name(row: &AnyRow, column: usize) -> Result<Name, sqlx::Error> {
    Name::try_from(row.try_get::<String, _>(column)?).map_err(|error| sqlx::Error::Decode(error.into()))
}
