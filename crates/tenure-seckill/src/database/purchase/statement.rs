//! Writes a group of orders on PostgreSQL, with one statement that commits itself.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};

use sqlx::any::AnyRow;
use sqlx::pool::PoolConnection;
use sqlx::{Any, Row, query};
use uuid::Uuid;

use super::writer::{ClockReading, StockRows};
use super::{Draft, Group, Receipt, Written};
use crate::crash_points::reached;
use crate::database::error::has_code;
use crate::database::schema::Dialect;
use crate::database::{Database, DatabaseError, Guard, Query};
use crate::sale::Purchase;

const STATEMENT: &str = include_str!("statement.sql");
/// PostgreSQL plans this many executions of a prepared statement, before it keeps the last plan.
const PLANNED_EXECUTIONS: u32 = 6;
/// It keeps that plan only if the earlier ones were not much cheaper, so a rehearsal has the size of a real group.
const REHEARSED_ORDERS: u32 = 8;
/// The SQLSTATE of the invalid cast with which the statement aborts itself.
const STOCK_CHANGED: &str = "22P02";

/// The connection of a sale's last batch. Returning it to the pool would cost a round trip to check it, and the next
/// batch would get another server process, whose caches are cold.
///
/// It is kept only after a statement that ended normally, so a connection that failed or was cancelled is checked.
#[derive(Default)]
pub(super) struct KeptConnection(Option<PoolConnection<Any>>);

impl KeptConnection {
    /// Like [`Database::fetch`]. Only PostgreSQL writes with single statements, so no other connection is kept.
    pub(super) async fn fetch<T>(
        &mut self,
        database: &Database,
        query: Query<'_>,
        read: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, DatabaseError> {
        if database.is_pooled() || database.endpoints.dialect != Dialect::Postgres {
            return database.fetch(query, read).await;
        }
        let mut connection = match self.0.take() {
            Some(connection) => connection,
            None => database.pool.acquire().await?,
        };
        let rows = query.fetch_all(&mut *connection).await?;
        self.0 = Some(connection);
        Ok(rows.iter().map(read).collect::<Result<_, sqlx::Error>>()?)
    }
}

/// The kind of a row, its buyer and its value.
type ResultRow = (String, String, String);

pub(super) async fn write(
    database: &Database,
    group: &Group<'_>,
    connection: &mut KeptConnection,
) -> Result<Written, DatabaseError> {
    let query = bind(query(STATEMENT).persistent(!database.is_pooled()), group);
    reached("before-commit");
    let read = |row: &AnyRow| Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?));
    let rows: Vec<ResultRow> = match connection.fetch(database, query, read).await {
        Err(DatabaseError::Failed(error)) if has_code(&error, &[STOCK_CHANGED]) => {
            return Ok(Written::StockChanged);
        }
        result => result?,
    };
    reached("after-commit");
    let mut receipt = Receipt::default();
    for (kind, buyer, value) in rows {
        match kind.as_str() {
            "created" => drop(receipt.created.insert(buyer, value)),
            "stale" => drop(receipt.stale.insert(buyer)),
            "clock" => receipt.clock = value.parse().ok().map(ClockReading::received),
            _ => receipt.pay_until = value.parse().ok(),
        }
    }
    Ok(Written::Committed(receipt))
}

/// Runs the statement until the kept connection has a plan for it. Writes nothing, because the sale does not exist.
pub(super) async fn rehearse(
    database: &Database,
    purchase: &Purchase,
    connection: &mut KeptConnection,
) -> Result<(), DatabaseError> {
    if connection.0.is_none() {
        return Ok(());
    }
    let draft = |_| Draft { number: Uuid::now_v7().to_string(), purchase, token: None };
    let group = Group {
        sale: &purchase.sale,
        drafts: (0..REHEARSED_ORDERS).map(draft).collect(),
        expected: &StockRows::new(),
        guard: database.guard,
        epoch: 0,
        deadline: i64::MAX,
        lock_timeout: database.operation_timeout() / 4,
    };
    for _ in 0..PLANNED_EXECUTIONS {
        connection.fetch(database, bind(query(STATEMENT), &group), |_| Ok(())).await?;
    }
    Ok(())
}

fn bind<'q>(query: Query<'q>, group: &Group<'_>) -> Query<'q> {
    let drafts = || group.drafts.iter();
    let lines =
        || drafts().flat_map(|draft| draft.purchase.basket.lines().iter().map(move |line| (draft, line)));
    let items: BTreeSet<&str> = lines().map(|(_, line)| line.item.as_str()).collect();
    let expected = || items.iter().filter_map(|item| group.expected.get_key_value(*item));
    query
        .bind(group.sale.as_str())
        .bind(group.lock_timeout.as_millis().max(1).to_string())
        .bind(list(drafts().map(|draft| &draft.number)))
        .bind(list(drafts().map(|draft| &draft.purchase.buyer)))
        .bind(list(drafts().map(|draft| &draft.purchase.request)))
        .bind(list(drafts().map(|draft| draft.token.map(|token| token.to_string()).unwrap_or_default())))
        .bind(list(lines().map(|(draft, _)| &draft.number)))
        .bind(list(lines().map(|(draft, _)| &draft.purchase.buyer)))
        .bind(list(lines().map(|(_, line)| &line.item)))
        .bind(list(lines().map(|(_, line)| line.quantity)))
        .bind(list(expected().map(|(item, _)| item)))
        .bind(list(expected().map(|(_, row)| row.available)))
        .bind(list(expected().map(|(_, row)| row.version)))
        .bind(list(expected().map(|(_, row)| row.barrier)))
        .bind(group.guard == Guard::Version)
        .bind(group.epoch)
        .bind(group.deadline)
}

/// Joins values with commas, because the driver for several databases cannot bind arrays.
fn list(values: impl Iterator<Item = impl Display>) -> String {
    let mut text = String::new();
    for value in values {
        // Writing to a string cannot fail.
        let _ = write!(text, "{value},");
    }
    text.pop();
    text
}
