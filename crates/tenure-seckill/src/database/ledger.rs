//! The ledger, which is the audit record of every change to the stock.

use sqlx::AnyConnection;

use super::{Database, DatabaseError, keys};
use crate::sale::{Line, Name, Order};

/// The item of an entry that concerns no particular item.
pub(super) const NO_ITEM: &str = "-";

/// An entry of the ledger. The sale, item, request and kind are its key, so a request makes each change only once.
pub(super) struct Entry<'a> {
    pub(super) sale: &'a str,
    pub(super) item: &'a str,
    pub(super) request: &'a str,
    pub(super) kind: &'a str,
    pub(super) delta: i64,
    /// The number of the order that the entry concerns.
    pub(super) order: Option<&'a str>,
    pub(super) actor: &'a str,
    pub(super) reason: &'a str,
}

impl<'a> Entry<'a> {
    /// Returns one entry for each line of an order. `sign` is -1 if the order takes its units, and 1 if it returns
    /// them.
    pub(super) fn for_order(order: &'a Order, kind: &'a str, sign: i64, reason: &'a str) -> Vec<Entry<'a>> {
        let entry = |line: &'a Line| Entry {
            sale: order.sale.as_str(),
            item: line.item.as_str(),
            request: &order.number,
            kind,
            delta: sign * i64::from(line.quantity),
            order: Some(&order.number),
            actor: order.buyer.as_str(),
            reason,
        };
        order.lines.iter().map(entry).collect()
    }
}

impl Database {
    /// Records a repair that was made outside the database. `run` must be unique.
    pub async fn repaired(
        &self,
        sale: &Name,
        run: &str,
        kind: &str,
        reason: &str,
    ) -> Result<(), DatabaseError> {
        let entry = Entry {
            sale: sale.as_str(),
            item: NO_ITEM,
            request: run,
            kind,
            delta: 0,
            order: None,
            actor: "reconciler",
            reason,
        };
        self.with_timeout(async {
            let mut tx = self.begin().await?;
            self.record(&mut tx, &[entry]).await?;
            Ok(tx.commit().await?)
        })
        .await
    }

    /// Appends entries, and fails if the ledger lacks the key that would have rejected a repeated one.
    pub(super) async fn record(
        &self,
        connection: &mut AnyConnection,
        entries: &[Entry<'_>],
    ) -> Result<(), sqlx::Error> {
        self.record_unique(connection, entries).await?;
        self.require_keys(connection, &[keys::LEDGER]).await
    }

    /// Appends entries that cannot exist yet, such as those of a new order, with one statement.
    pub(super) async fn record_unique(
        &self,
        connection: &mut AnyConnection,
        entries: &[Entry<'_>],
    ) -> Result<(), sqlx::Error> {
        let rows = vec!["(?, ?, ?, ?, ?, ?, ?, ?, {now})"; entries.len()].join(", ");
        let text = format!(
            "insert into seckill_ledger (sale, item, request, kind, delta, number, actor, reason, at) values {rows}"
        );
        let mut query = self.query_for_rows(&text, entries.len());
        for entry in entries {
            query = query.bind(entry.sale).bind(entry.item).bind(entry.request).bind(entry.kind);
            query = query.bind(entry.delta).bind(entry.order).bind(entry.actor).bind(entry.reason);
        }
        query.execute(connection).await?;
        Ok(())
    }
}
