//! Stores each sale's epoch, the fencing token of its shared cache. `service/epoch.rs` describes the protocol.

use std::time::Duration;

use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Database, DatabaseError, keys};
use crate::millis;
use crate::sale::Name;

/// The current epoch of a sale.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Epoch {
    pub(crate) number: i64,
    pub(crate) age: Duration,
    /// For how much longer a node wants to write orders without the cache. It is `None` if no node has asked for that
    /// in this epoch.
    pub(crate) bypass: Option<Duration>,
}

/// The result of [`Database::open_epoch`].
#[derive(Clone, Copy)]
pub(crate) struct NewEpoch {
    pub(crate) number: i64,
    /// The epoch that this one has ended, if the sale had one.
    pub(crate) previous: Option<i64>,
}

impl Database {
    /// Returns the epoch of a sale, or `None` if no shared cache has loaded it.
    pub(crate) async fn epoch(&self, sale: &Name) -> Result<Option<Epoch>, DatabaseError> {
        let text = "select epoch, opened_at, bypass_until, {now} from seckill_epochs where sale = ?";
        let read = |row: &AnyRow| {
            let now: i64 = row.try_get(3)?;
            let duration = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
            Ok(Epoch {
                number: row.try_get(0)?,
                age: duration(now - row.try_get::<i64, _>(1)?),
                bypass: row.try_get::<Option<i64>, _>(2)?.map(|until| duration(until - now)),
            })
        };
        Ok(self.with_timeout(self.fetch(query!(self, text, sale.as_str()), read)).await?.pop())
    }

    /// Records that orders bypass the cache in the current epoch, and will probably do so for `duration`.
    pub(crate) async fn announce_bypass(&self, sale: &Name, duration: Duration) -> Result<(), DatabaseError> {
        let text = "update seckill_epochs set bypass_until = {now} + ? where sale = ?";
        self.retry_conflicts(|| self.execute(query!(self, text, millis(duration), sale.as_str()))).await?;
        Ok(())
    }

    /// Starts a new epoch. When this method returns, each write of an earlier epoch has committed or never will.
    pub(crate) async fn open_epoch(&self, sale: &Name) -> Result<NewEpoch, DatabaseError> {
        let id = sale.as_str();
        self.with_timeout(async {
            // Orders for other items queue behind this transaction while it waits for a stuck one.
            let mut tx = self.begin_with_lock_timeout(self.operation_timeout() / 4).await?;
            self.lock_sale(&mut tx, sale).await?;
            if query!(self, "select id from seckill_sales where id = ?", id)
                .fetch_optional(&mut *tx)
                .await?
                .is_none()
            {
                return Err(DatabaseError::Unknown);
            }
            let text = "select epoch from seckill_epochs where sale = ?";
            let previous = query!(self, text, id).fetch_optional(&mut *tx).await?;
            let previous: Option<i64> = previous.map(|row| row.try_get(0)).transpose()?;
            self.lock_stock(&mut tx, sale, None).await?;
            // The clock keeps the numbers growing if a sale is created again, or the database is restored.
            let now = self.clock(&mut tx).await?;
            let number = now.max(previous.unwrap_or(0) + 1);
            let text = match previous {
                Some(_) => {
                    "update seckill_epochs set epoch = ?, opened_at = ?, bypass_until = null where sale = ?"
                }
                None => "insert into seckill_epochs (epoch, opened_at, sale) values (?, ?, ?)",
            };
            query!(self, text, number, now, id).execute(&mut *tx).await?;
            if previous.is_none() {
                self.require_keys(&mut tx, &[keys::EPOCHS]).await?;
            }
            query!(self, "update seckill_stock set epoch = ? where sale = ?", number, id)
                .execute(&mut *tx)
                .await?;
            tx.commit().await?;
            Ok(NewEpoch { number, previous })
        })
        .await
    }
}
