//! Lets a node that cannot reach the cache ask whether another node can. `service/cache_health.rs` describes why.
//!
//! The nodes talk through one row of `seckill_epochs`, under a name that no sale can have. Its `opened_at` is the time
//! of the last question, and its `epoch` that of the last answer. The row may be deleted at any time.

use std::time::Duration;

use sqlx::Row;

use super::{Database, DatabaseError, keys};

const ROW: &str = "#cache";
/// For how long a question is answered. A node whose probes time out repeats it only once for each timeout.
const QUESTION_MS: i64 = 120_000;

impl Database {
    /// Asks the other nodes, and returns how long ago one of them last answered that it reaches the cache.
    pub(crate) async fn ask_who_reaches_the_cache(&self) -> Result<Duration, DatabaseError> {
        self.retry_conflicts(|| async {
            let ask = query!(self, "update seckill_epochs set opened_at = {now} where sale = ?", ROW);
            if self.execute(ask).await? == 0 {
                let text = "insert {ignore} into seckill_epochs (sale, epoch, opened_at) \
                            values (?, 0, {now}) {nothing}";
                self.insert_if_absent(query!(self, text, ROW), keys::EPOCHS).await?;
            }
            let age = query!(self, "select {now} - epoch from seckill_epochs where sale = ?", ROW);
            let age_ms: Option<i64> = self.fetch(age, |row| row.try_get(0)).await?.pop();
            // An answer from the future is as old as the step by which the clock has gone back.
            Ok(age_ms.map_or(Duration::MAX, |age_ms| Duration::from_millis(age_ms.unsigned_abs())))
        })
        .await
    }

    /// Answers that this node reaches the cache. Writes nothing unless a node has asked.
    pub(crate) async fn attest_the_cache(&self) -> Result<(), DatabaseError> {
        self.retry_conflicts(|| async {
            let text = "select sale from seckill_epochs where sale = ? and opened_at + ? > {now}";
            if !self.fetch(query!(self, text, ROW, QUESTION_MS), |_| Ok(())).await?.is_empty() {
                self.execute(query!(self, "update seckill_epochs set epoch = {now} where sale = ?", ROW))
                    .await?;
            }
            Ok(())
        })
        .await
    }
}
