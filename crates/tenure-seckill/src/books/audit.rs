//! Whether the books are right.

use serde::Serialize;
use serde_json::{Value, json};
use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Books, BooksError, LONG, Query, within};
use crate::sale::Name;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Which invariant does not hold.
    pub invariant: &'static str,
    /// What was found.
    pub what: String,
}

/// The invariant, what a row means, and the query. Each query returns a row of three texts for each violation.
const QUERIES: [(&str, &str, &str); 5] = [
    (
        "stock",
        "item, left, and what the ledger adds up to",
        "select s.item, cast(s.available as {string}), cast(coalesce(sum(l.delta), 0) as {string})
         from seckill_stock s left join seckill_ledger l on l.sale = s.sale and l.item = s.item
         where s.sale = ? group by s.item, s.available
         having s.available < 0 or s.available <> coalesce(sum(l.delta), 0)",
    ),
    (
        "orders",
        "buyer, live orders, and one of them",
        "select live, cast(count(*) as {string}), min(number) from seckill_orders
         where sale = ? and live is not null group by live having count(*) > 1",
    ),
    (
        "orders",
        "order, its state, and who counts as having it",
        "select number, state, coalesce(live, 'nobody') from seckill_orders
         where sale = ? and ((state in ('reserved', 'paid', 'shipped')) <> (live is not null))",
    ),
    (
        "pairing",
        "order, item, and by how many units the ledger is wrong",
        // No join of orders with their entries: without statistics some databases would look at all of both.
        "select number, item, cast(sum(units) as {string}) from (
             select o.number as number, n.item as item, n.quantity as units
             from seckill_orders o join seckill_lines n on n.number = o.number
             where o.sale = ? and o.live is not null
             union all
             select number, item, delta from seckill_ledger where sale = ? and number is not null
         ) as entries group by number, item having sum(units) <> 0",
    ),
    (
        "ledger",
        "entry without an order: its request, item and kind",
        "select l.request, l.item, l.kind from seckill_ledger l
         left join seckill_orders o on o.number = l.number
         where l.sale = ? and l.number is not null and o.number is null",
    ),
];

/// The units of a sale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// How many there ever were: the first stock, and what was added.
    pub given: i64,
    /// How many can be bought.
    pub left: i64,
    /// How many are sold or reserved.
    pub sold: i64,
    /// In how many orders those are.
    pub orders: i64,
}

impl Totals {
    /// The report of an audit, over HTTP and as a command.
    #[must_use]
    pub fn report(&self, findings: &[Finding], cache_agrees: Option<bool>) -> Value {
        json!({
            "v": 1, "sound": findings.is_empty(), "findings": findings, "cache_agrees": cache_agrees,
            "units_given": self.given, "units_left": self.left, "units_sold": self.sold, "orders": self.orders,
        })
    }
}

impl Books {
    /// Returns all violations in a sale, while it runs or after it.
    pub async fn audit(&self, sale: &Name) -> Result<Vec<Finding>, BooksError> {
        let mut findings = Vec::new();
        for (invariant, meaning, sql) in QUERIES {
            let finding = |row: &AnyRow| {
                let text = |index: usize| row.try_get::<String, _>(index).unwrap_or_default();
                let what = format!("{meaning}: {}, {}, {}", text(0), text(1).trim(), text(2).trim());
                Ok(Finding { invariant, what })
            };
            // One statement each, so that it reads one snapshot.
            findings.extend(within(LONG, self.fetch(self.about(sale, sql), finding)).await?);
        }
        let Totals { given, left, sold, .. } = self.totals(sale).await?;
        if given != left + sold {
            let what = format!("{given} units were given, {left} are left and {sold} are sold");
            findings.push(Finding { invariant: "stock", what });
        }
        Ok(findings)
    }

    /// How many units there are, and where.
    pub async fn totals(&self, sale: &Name) -> Result<Totals, BooksError> {
        // One statement, so that it reads one snapshot.
        let text = "select
            (select cast(coalesce(sum(delta), 0) as {int}) from seckill_ledger
             where sale = ? and kind in ('OPEN', 'RESTOCK')),
            (select cast(coalesce(sum(available), 0) as {int}) from seckill_stock where sale = ?),
            (select cast(coalesce(sum(n.quantity), 0) as {int}) from seckill_orders o
             join seckill_lines n on n.number = o.number where o.sale = ? and o.live is not null),
            (select cast(count(*) as {int}) from seckill_orders where sale = ? and live is not null)";
        let read = |row: &AnyRow| {
            let (given, left) = (row.try_get(0)?, row.try_get(1)?);
            Ok(Totals { given, left, sold: row.try_get(2)?, orders: row.try_get(3)? })
        };
        let mut totals = self.in_time(self.fetch(self.about(sale, text), read)).await?;
        Ok(totals.pop().ok_or(sqlx::Error::RowNotFound)?)
    }

    /// A query whose every parameter is the sale.
    fn about(&self, sale: &Name, text: &str) -> Query<'static> {
        text.matches('?').fold(query!(self, text), |query, _| query.bind(sale.as_str()))
    }
}
