//! Checks the invariants of a sale's stock, orders and ledger.

use serde::Serialize;
use serde_json::{Value, json};
use sqlx::Row;
use sqlx::any::AnyRow;

use super::pool::{SCAN_TIMEOUT, within};
use super::{Database, DatabaseError, Query};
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
        "item, available units and the sum of the ledger",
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
        "order, its state and its live buyer",
        "select number, state, coalesce(live, 'nobody') from seckill_orders
         where sale = ? and ((state in ('reserved', 'paid', 'shipped')) <> (live is not null))",
    ),
    (
        "pairing",
        "order, item and the difference from the ledger in units",
        // A join of orders and ledger entries would take quadratic time on a database that has no statistics yet.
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
        "request, item and kind of a ledger entry without an order",
        "select l.request, l.item, l.kind from seckill_ledger l
         left join seckill_orders o on o.number = l.number
         where l.sale = ? and l.number is not null and o.number is null",
    ),
];

/// The units of a sale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// The initial stock plus all restocks.
    pub given: i64,
    /// The units that are available.
    pub left: i64,
    /// The units that are reserved, paid or shipped.
    pub sold: i64,
    /// The number of orders that hold those units.
    pub orders: i64,
}

impl Totals {
    /// Returns the JSON report that the audit route and `seckill audit` share.
    #[must_use]
    pub fn report(&self, findings: &[Finding], cache_agrees: Option<bool>) -> Value {
        json!({
            "v": 1, "sound": findings.is_empty(), "findings": findings, "cache_agrees": cache_agrees,
            "units_given": self.given, "units_left": self.left, "units_sold": self.sold, "orders": self.orders,
        })
    }
}

impl Database {
    /// Returns all violations in a sale, while it runs or after it.
    pub async fn audit(&self, sale: &Name) -> Result<Vec<Finding>, DatabaseError> {
        let repairs = self.key_repairs().await?;
        let mut findings: Vec<Finding> =
            repairs.into_iter().map(|what| Finding { invariant: "keys", what }).collect();
        let repairs = self.engine_repairs().await?;
        findings.extend(repairs.into_iter().map(|what| Finding { invariant: "engine", what }));
        for (invariant, meaning, sql) in QUERIES {
            let finding = |row: &AnyRow| {
                let text = |index: usize| row.try_get::<String, _>(index).unwrap_or_default();
                let what = format!("{meaning}: {}, {}, {}", text(0), text(1).trim(), text(2).trim());
                Ok(Finding { invariant, what })
            };
            // One statement each, so that it reads one snapshot.
            findings.extend(within(SCAN_TIMEOUT, self.fetch(self.query_for_sale(sale, sql), finding)).await?);
        }
        let Totals { given, left, sold, .. } = self.totals(sale).await?;
        if given != left + sold {
            let what = format!("{given} units were stocked, but {left} are available and {sold} are sold");
            findings.push(Finding { invariant: "stock", what });
        }
        Ok(findings)
    }

    /// Counts the units and orders of a sale.
    pub async fn totals(&self, sale: &Name) -> Result<Totals, DatabaseError> {
        // One statement, so that it reads one snapshot.
        let text = "select
            (select cast(coalesce(sum(delta), 0) as {int}) from seckill_ledger
             where sale = ? and kind in ('OPEN', 'RESTOCK')),
            (select cast(coalesce(sum(available), 0) as {int}) from seckill_stock where sale = ?),
            (select cast(coalesce(sum(n.quantity), 0) as {int}) from seckill_orders o
             join seckill_lines n on n.number = o.number where o.sale = ? and o.live is not null),
            (select cast(count(*) as {int}) from seckill_orders where sale = ? and live is not null)";
        let read = |row: &AnyRow| {
            let given = row.try_get(0)?;
            let left = row.try_get(1)?;
            Ok(Totals { given, left, sold: row.try_get(2)?, orders: row.try_get(3)? })
        };
        let mut totals = self.with_timeout(self.fetch(self.query_for_sale(sale, text), read)).await?;
        Ok(totals.pop().ok_or(sqlx::Error::RowNotFound)?)
    }

    /// A query whose every parameter is the sale.
    pub(super) fn query_for_sale(&self, sale: &Name, text: &str) -> Query<'static> {
        text.matches('?').fold(query!(self, text), |query, _| query.bind(sale.as_str()))
    }
}
