//! What the operator's page shows of sales.

use std::collections::HashMap;
use std::time::Duration;

use serde::Serialize;
use sqlx::Row;
use sqlx::any::AnyRow;
use uuid::Builder;

use super::{Books, BooksError, name, pair, within};
use crate::now_ms;
use crate::sale::{Name, Sale};

/// Time limit for the figures: they read the ledger of each sale, and buyers come first.
const LOOK: Duration = Duration::from_secs(10);
/// Over how many seconds orders are counted.
const LATELY: i64 = 10;

/// A sale with its figures.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// The sale.
    pub sale: Sale,
    /// How many orders it got in each of the last ten seconds, on average.
    pub orders_per_second: f64,
    /// Its items.
    pub items: Vec<Item>,
}

/// Units of an item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Item {
    /// The item's name.
    pub item: Name,
    /// How many can be bought.
    pub left: i64,
    /// How many are sold or reserved.
    pub sold: i64,
}

impl Books {
    /// The figures of all sales that are not over for longer than a day.
    pub async fn figures(&self) -> Result<Vec<Figures>, BooksError> {
        within(LOOK, async {
            let lately = self.orders_lately().await?;
            let mut figures = Vec::new();
            for sale in self.sales().await? {
                let orders = lately.get(sale.id.as_str()).copied().unwrap_or(0);
                let items = self.items(&sale.id).await?;
                figures.push(Figures { sale, orders_per_second: orders as f64 / LATELY as f64, items });
            }
            Ok(figures)
        })
        .await
    }

    async fn items(&self, sale: &Name) -> Result<Vec<Item>, BooksError> {
        // Entries with a number are those of orders: what is sold was taken, and has not come back.
        let text = "select s.item, s.available, cast(coalesce(-sum(l.delta), 0) as {int})
                    from seckill_stock s left join seckill_ledger l
                    on l.sale = s.sale and l.item = s.item and l.number is not null
                    where s.sale = ? group by s.item, s.available order by s.item";
        let item =
            |row: &AnyRow| Ok(Item { item: name(row, 0)?, left: row.try_get(1)?, sold: row.try_get(2)? });
        self.fetch(query!(self, text, sale.as_str()), item).await
    }

    /// How many orders were made lately, by sale. Their numbers begin with the time: no index but theirs is needed.
    async fn orders_lately(&self) -> Result<HashMap<String, i64>, BooksError> {
        let since = u64::try_from(now_ms() - LATELY * 1000).unwrap_or(0);
        let first = Builder::from_unix_timestamp_millis(since, &[0; 10]).into_uuid().to_string();
        let text = "select sale, cast(count(*) as {int}) from seckill_orders where number >= ? group by sale";
        Ok(self.fetch(query!(self, text, first), pair).await?.into_iter().collect())
    }
}
