//! The event feed: every change of an order's state, in an order that skips none.
//!
//! The transaction that changes an order stores its event in `seckill_new_events`, and shares no lock for that. The
//! ids of that table are drawn before the commit, so a reader could pass an id whose event is not visible yet.
//!
//! A reader therefore first *publishes* the visible events: it moves them to `seckill_events`, and gives them
//! consecutive positions. Publishers take turns at the row of `seckill_feed`, so positions become visible in order.
//! The events of one order keep their order, because each id is drawn while the order's row is locked.

use std::time::Duration;

use serde::Serialize;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row};

use super::error::{is_conflict_target_missing, is_index_missing};
use super::schema::{self, placeholders};
use super::{Database, DatabaseError, keys, read_name};
use crate::millis;
use crate::sale::{Line, Name, Order, State};

/// How long an event stays in the feed.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
/// The most events that one transaction publishes or deletes. It is above the largest page.
const EVENTS_PER_STEP: i64 = 2000;

/// A change of an order's state.
#[derive(Debug, Serialize)]
pub(crate) struct Event {
    pub(crate) position: i64,
    /// In milliseconds since 1970, by the database's clock.
    pub(crate) at: i64,
    order: String,
    sale: Name,
    buyer: Name,
    /// The state that the order has entered.
    state: State,
    /// Empty if the sale has been removed.
    lines: Vec<Line>,
}

/// The positions that the feed has given out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedBounds {
    /// The events up to this position have been deleted.
    pub(crate) deleted: i64,
    pub(crate) last: i64,
}

impl Database {
    /// Stores the events for orders that enter `state`. The transaction must have locked their rows.
    pub(super) async fn record_events(
        &self,
        connection: &mut AnyConnection,
        orders: &[Order],
        state: State,
    ) -> Result<(), sqlx::Error> {
        let rows = vec!["(?, ?, ?, ?, {now})"; orders.len()].join(", ");
        // During a restore, PostgreSQL's sequence repeats ids. The other databases derive them from the rows.
        let guard = match self.endpoints.dialect {
            schema::Dialect::Postgres => {
                "with id_key as (insert into seckill_new_events (at) select 0 where false on conflict (id) do nothing) "
            }
            schema::Dialect::Mysql | schema::Dialect::Sqlite => "",
        };
        let text =
            format!("{guard}insert into seckill_new_events (number, sale, buyer, state, at) values {rows}");
        let mut query = self.query_for_rows(&text, orders.len());
        for order in orders {
            query = query.bind(order.number.as_str()).bind(order.sale.as_str());
            query = query.bind(order.buyer.as_str()).bind(state.name());
        }
        match query.execute(connection).await {
            Err(error) if is_conflict_target_missing(&error) => Err(keys::NEW_EVENTS.missing()),
            result => result.map(drop),
        }
    }

    /// Returns up to `limit` events after a position, and the bounds of the feed as they were after that read.
    pub(crate) async fn events(
        &self,
        after: i64,
        limit: i64,
    ) -> Result<(Vec<Event>, FeedBounds), DatabaseError> {
        if self.oldest_new_event_age().await?.is_some() {
            self.retry_conflicts(|| self.publish_events()).await?;
        }
        let text = "select e.place, e.at, e.number, e.sale, e.buyer, e.state, n.item, n.quantity
                    from (select * from seckill_events where place > ? order by place limit ?) e
                    left join seckill_lines n on n.number = e.number order by e.place";
        let query = query!(self, text, after, limit).persistent(false);
        let mut events: Vec<Event> = Vec::new();
        for row in self.with_timeout(self.fetch(query, read_event_with_one_line)).await? {
            match events.last_mut() {
                Some(last) if last.position == row.position => last.lines.extend(row.lines),
                _ => events.push(row),
            }
        }
        for event in &mut events {
            event.lines.sort_by(|left, right| left.item.cmp(&right.item));
        }
        Ok((events, self.feed_bounds().await?))
    }

    /// Deletes some of the events that are past their retention. Returns whether more may be.
    pub(crate) async fn prune_events(&self) -> Result<bool, DatabaseError> {
        // Events that nobody has read get their positions first, so that a late reader notices the gap.
        if self.oldest_new_event_age().await?.is_some_and(|age_ms| age_ms > millis(RETENTION)) {
            self.retry_conflicts(|| self.publish_events()).await?;
        }
        let text = "select place, {now} - at from seckill_events order by place limit ?";
        let read = |row: &AnyRow| Ok((row.try_get::<i64, _>(0)?, row.try_get::<i64, _>(1)?));
        let is_old = |(_, age_ms): &&(i64, i64)| *age_ms > millis(RETENTION);
        let first = self.with_timeout(self.fetch(query!(self, text, 1_i64), read)).await?;
        if !first.iter().any(|event| is_old(&event)) {
            return Ok(false);
        }
        let oldest = self.with_timeout(self.fetch(query!(self, text, EVENTS_PER_STEP), read)).await?;
        let Some(&(last, _)) = oldest.iter().take_while(is_old).last() else { return Ok(false) };
        self.retry_conflicts(|| {
            self.execute(query!(self, "delete from seckill_events where place <= ?", last))
        })
        .await?;
        Ok(true)
    }

    async fn oldest_new_event_age(&self) -> Result<Option<i64>, DatabaseError> {
        let query =
            query!(self, "select {now} - at from seckill_new_events order by id limit 1").persistent(false);
        Ok(self.with_timeout(self.fetch(query, |row| row.try_get(0))).await?.pop())
    }

    async fn feed_bounds(&self) -> Result<FeedBounds, DatabaseError> {
        let text = "select coalesce((select min(place) - 1 from seckill_events), last_place), last_place
                    from seckill_feed";
        let read = |row: &AnyRow| Ok(FeedBounds { deleted: row.try_get(0)?, last: row.try_get(1)? });
        let mut bounds = self.with_timeout(self.fetch(query!(self, text), read)).await?;
        Ok(bounds.pop().ok_or(sqlx::Error::RowNotFound)?)
    }

    async fn publish_events(&self) -> Result<(), DatabaseError> {
        let mut tx = self.begin().await?;
        // The reads follow this lock, so on MySQL too their snapshot includes the work of the previous publisher.
        let locked =
            query!(self, "update seckill_feed set last_place = last_place").execute(&mut *tx).await?;
        // A login need not be allowed to insert this row, so no probe can prove its key.
        if locked.rows_affected() > 1 {
            return Err(keys::FEED.missing().into());
        }
        let last = query!(self, "select last_place from seckill_feed").fetch_one(&mut *tx).await?;
        let mut position: i64 = last.try_get(0)?;
        let text = "select id, number, sale, buyer, state, at from seckill_new_events order by id limit ?";
        let new = query!(self, text, EVENTS_PER_STEP).persistent(false).fetch_all(&mut *tx).await?;
        if new.is_empty() {
            return Ok(());
        }
        let rows = vec!["(?, ?, ?, ?, ?, ?)"; new.len()].join(", ");
        let text =
            format!("insert into seckill_events (place, number, sale, buyer, state, at) values {rows}");
        let mut insert = self.query_for_rows(&text, new.len());
        let mut ids = Vec::with_capacity(new.len());
        for event in &new {
            position += 1;
            insert = insert.bind(position);
            for column in 1..=4 {
                insert = insert.bind(event.try_get::<String, _>(column)?);
            }
            insert = insert.bind(event.try_get::<i64, _>(5)?);
            ids.push(event.try_get::<i64, _>(0)?);
        }
        insert.execute(&mut *tx).await?;
        self.require_keys(&mut tx, &[keys::NEW_EVENTS, keys::EVENTS]).await?;
        self.delete_new_events(&mut tx, &ids).await?;
        query!(self, "update seckill_feed set last_place = ?", position).execute(&mut *tx).await?;
        Ok(tx.commit().await?)
    }

    async fn delete_new_events(
        &self,
        connection: &mut AnyConnection,
        ids: &[i64],
    ) -> Result<(), sqlx::Error> {
        let delete = |target: &str| {
            let text = format!("delete {target} where id in ({})", placeholders(ids.len()));
            ids.iter().fold(self.query_for_rows(&text, ids.len()), |query, id| query.bind(*id))
        };
        // MySQL would scan the small table instead, and lock it against the events of new orders.
        if self.endpoints.dialect == schema::Dialect::Mysql {
            match delete("e from seckill_new_events e force index (primary)").execute(&mut *connection).await
            {
                // The key may be a unique index with another name.
                Err(error) if is_index_missing(&error) => {}
                result => return result.map(drop),
            }
        }
        delete("from seckill_new_events").execute(connection).await.map(drop)
    }
}

fn read_event_with_one_line(row: &AnyRow) -> Result<Event, sqlx::Error> {
    let lines = match row.try_get::<Option<i64>, _>(7)? {
        Some(quantity) => {
            vec![Line { item: read_name(row, 6)?, quantity: u32::try_from(quantity).unwrap_or(0) }]
        }
        None => Vec::new(),
    };
    Ok(Event {
        position: row.try_get(0)?,
        at: row.try_get(1)?,
        order: row.try_get(2)?,
        sale: read_name(row, 3)?,
        buyer: read_name(row, 4)?,
        state: schema::state(row.try_get(5)?),
        lines,
    })
}
