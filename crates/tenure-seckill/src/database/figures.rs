//! The figures of each sale that the dashboard shows.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use serde::Serialize;
use sqlx::Row;
use sqlx::any::AnyRow;
use uuid::Builder;

use super::pool::within;
use super::{Database, DatabaseError, read_name, read_pair};
use crate::now_ms;
use crate::sale::{Name, Sale};

/// The figures read all orders of each sale, so they need longer than other operations.
const FIGURES_TIMEOUT: Duration = Duration::from_secs(10);
/// The period over which the order rate is averaged.
const RATE_SECONDS: i64 = 10;

/// A sale with its figures.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// The sale.
    pub sale: Sale,
    /// The average order rate of the last ten seconds.
    pub orders_per_second: f64,
    /// The units of each item.
    pub items: Vec<Item>,
}

/// The units of an item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Item {
    /// The item's name.
    pub item: Name,
    /// The units that are available.
    pub left: i64,
    /// The units that are reserved, paid or shipped.
    pub sold: i64,
}

/// [`Figures`], with the sold units split by payment.
#[derive(Debug, Serialize)]
pub(crate) struct SaleStatus {
    pub(crate) sale: Sale,
    orders_per_second: f64,
    /// The number of orders whose payment must be refunded.
    refunds_due: i64,
    /// For how long the oldest order that should have expired has been overdue.
    overdue_ms: Option<i64>,
    /// Whether any node sells without the cache.
    bypasses_cache: bool,
    items: Vec<ItemStatus>,
}

#[derive(Debug, Serialize)]
struct ItemStatus {
    #[serde(flatten)]
    totals: Item,
    reserved: i64,
    /// The units that are paid or shipped.
    paid: i64,
}

impl Database {
    /// Returns the figures of all sales, except those that closed more than a day ago.
    pub async fn figures(&self) -> Result<Vec<Figures>, DatabaseError> {
        let figures = |status: SaleStatus| Figures {
            sale: status.sale,
            orders_per_second: status.orders_per_second,
            items: status.items.into_iter().map(|item| item.totals).collect(),
        };
        Ok(self.sale_statuses().await?.into_iter().map(figures).collect())
    }

    pub(crate) async fn sale_statuses(&self) -> Result<Vec<SaleStatus>, DatabaseError> {
        within(FIGURES_TIMEOUT, async {
            let recent_orders = self.recent_orders().await?;
            let text = "select sale, cast(count(*) as {int}) from seckill_orders
                        where state = 'refund-due' group by sale";
            let refunds: HashMap<_, i64> =
                self.fetch(query!(self, text), read_pair).await?.into_iter().collect();
            let overdue_ages = self.overdue_ages().await?;
            let mut statuses = Vec::new();
            for sale in self.sales().await? {
                let orders = recent_orders.get(sale.id.as_str()).copied().unwrap_or(0);
                statuses.push(SaleStatus {
                    orders_per_second: orders as f64 / RATE_SECONDS as f64,
                    refunds_due: refunds.get(sale.id.as_str()).copied().unwrap_or(0),
                    overdue_ms: overdue_ages.get(sale.id.as_str()).copied(),
                    bypasses_cache: self.epoch(&sale.id).await?.is_some_and(|epoch| epoch.bypass.is_some()),
                    items: self.item_statuses(&sale.id).await?,
                    sale,
                });
            }
            Ok(statuses)
        })
        .await
    }

    async fn item_statuses(&self, sale: &Name) -> Result<Vec<ItemStatus>, DatabaseError> {
        // One statement reads one snapshot, so the counts add up to the stock. The unpaid units are the remainder,
        // because joining their orders every second would take the database's time during the rush.
        let text = "select item, 'available', available from seckill_stock where sale = ?
                    union all
                    select item, 'stocked', cast(sum(delta) as {int}) from seckill_ledger
                    where sale = ? and kind in ('OPEN', 'RESTOCK') group by item
                    union all
                    select n.item, 'paid', cast(sum(n.quantity) as {int})
                    from seckill_orders o join seckill_lines n on n.number = o.number
                    where o.sale = ? and o.state in ('paid', 'shipped') group by n.item";
        let read =
            |row: &AnyRow| Ok((read_name(row, 0)?, row.try_get::<String, _>(1)?, row.try_get::<i64, _>(2)?));
        let mut items = BTreeMap::new();
        for (item, kind, units) in self.fetch(self.query_for_sale(sale, text), read).await? {
            let totals = Item { item: item.clone(), left: 0, sold: 0 };
            let status = items.entry(item).or_insert(ItemStatus { totals, reserved: 0, paid: 0 });
            match kind.as_str() {
                "available" => {
                    status.totals.left = units;
                    status.totals.sold -= units;
                }
                "stocked" => status.totals.sold += units,
                _ => status.paid = units,
            }
            status.reserved = status.totals.sold - status.paid;
        }
        Ok(items.into_values().collect())
    }

    /// Counts the recent orders of each sale. Order numbers start with the time, so the primary key finds them.
    async fn recent_orders(&self) -> Result<HashMap<String, i64>, DatabaseError> {
        let since = u64::try_from(now_ms() - RATE_SECONDS * 1000).unwrap_or(0);
        let first = Builder::from_unix_timestamp_millis(since, &[0; 10]).into_uuid().to_string();
        let text = "select sale, cast(count(*) as {int}) from seckill_orders where number >= ? group by sale";
        Ok(self.fetch(query!(self, text, first), read_pair).await?.into_iter().collect())
    }
}
