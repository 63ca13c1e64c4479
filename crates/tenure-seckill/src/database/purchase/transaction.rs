//! Writes a group of orders on MySQL or SQLite, with one statement for each step and one commit.

use std::collections::{BTreeMap, HashMap, HashSet};

use sqlx::{AnyConnection, AssertSqlSafe, Row};

use super::writer::ClockReading;
use super::{Draft, Group, Receipt, Written};
use crate::crash_points::reached;
use crate::database::error::is_conflict_target_missing;
use crate::database::keys::{self, UniqueIndexes};
use crate::database::ledger::Entry;
use crate::database::schema::placeholders;
use crate::database::{Database, DatabaseError, Guard, read_pair};
use crate::sale::{Order, State};

pub(super) async fn write(database: &Database, group: &Group<'_>) -> Result<Written, DatabaseError> {
    let mut tx = database.begin_with_lock_timeout(group.lock_timeout).await?;
    let mut writer = Writer { database, connection: &mut tx, group };
    let mut receipt = Receipt { stale: writer.fence().await?, ..Receipt::default() };
    receipt.pay_until = writer.payment_deadline().await?;
    let is_current = |draft: &&Draft<'_>| !receipt.stale.contains(draft.purchase.buyer.as_str());
    let drafts: Vec<&Draft<'_>> = group.drafts.iter().filter(is_current).collect();
    if let Some(pay_until) = receipt.pay_until
        && !drafts.is_empty()
    {
        receipt.created = writer.insert_orders(&drafts, pay_until).await?;
        let created =
            drafts.iter().filter(|draft| receipt.created.contains_key(draft.purchase.buyer.as_str()));
        let orders: Vec<Order> = created.map(|draft| draft.to_order(pay_until)).collect();
        if !orders.is_empty() && !writer.deduct(&orders).await? {
            return Ok(Written::StockChanged);
        }
    }
    // The transaction holds all of its locks now.
    let now = database.clock(&mut tx).await?;
    if now > group.deadline {
        return Ok(Written::StockChanged);
    }
    receipt.clock = Some(ClockReading::received(now));
    reached("before-commit");
    tx.commit().await?;
    reached("after-commit");
    Ok(Written::Committed(receipt))
}

struct Writer<'a> {
    database: &'a Database,
    connection: &'a mut AnyConnection,
    group: &'a Group<'a>,
}

impl Writer<'_> {
    /// Stores each fencing token that is higher than its buyer's last one. Returns the other buyers.
    async fn fence(&mut self) -> Result<HashSet<String>, sqlx::Error> {
        let drafts = self.group.drafts.iter();
        let tokens: Vec<(&str, i64)> =
            drafts.filter_map(|draft| Some((draft.purchase.buyer.as_str(), draft.token?))).collect();
        if tokens.is_empty() {
            return Ok(HashSet::new());
        }
        // This creates and locks every row, so that the tokens cannot change between the read and the write.
        let zeros: Vec<(&str, i64)> = tokens.iter().map(|(buyer, _)| (*buyer, 0)).collect();
        match self.raise_tokens(&zeros).await {
            // SQLite reports this from its cached schema, which only a statement that runs refreshes.
            Err(error) if is_conflict_target_missing(&error) => {
                self.database.require_keys(self.connection, &[keys::TOKENS]).await?;
                self.raise_tokens(&zeros).await?
            }
            result => result?,
        };
        // This is the transaction's first read, so its snapshot is newer than the locks.
        let text = format!(
            "select buyer, token from seckill_turns where sale = ? and buyer in ({})",
            placeholders(tokens.len())
        );
        let mut query = self.database.query_for_rows(&text, tokens.len()).bind(self.group.sale.as_str());
        for (buyer, _) in &tokens {
            query = query.bind(*buyer);
        }
        let rows = query.fetch_all(&mut *self.connection).await?;
        let stored: HashMap<String, i64> = rows.iter().map(read_pair).collect::<Result<_, _>>()?;
        // MySQL counts an updated row twice and an inserted one once, so a single raised token proves the key.
        let affected = self.raise_tokens(&tokens).await?;
        if !self.database.is_file() && affected <= tokens.len() as u64 {
            self.database.require_keys(self.connection, &[keys::TOKENS]).await?;
        }
        let stale =
            tokens.iter().filter(|(buyer, token)| stored.get(*buyer).is_none_or(|stored| stored >= token));
        Ok(stale.map(|(buyer, _)| (*buyer).to_owned()).collect())
    }

    /// Returns the number of affected rows.
    async fn raise_tokens(&mut self, tokens: &[(&str, i64)]) -> Result<u64, sqlx::Error> {
        let on_conflict = if self.database.is_file() {
            "on conflict (sale, buyer) do update set token = max(token, excluded.token)"
        } else {
            "on duplicate key update token = greatest(token, values(token))"
        };
        let rows = vec!["(?, ?, ?)"; tokens.len()].join(", ");
        let text = format!("insert into seckill_turns (sale, buyer, token) values {rows} {on_conflict}");
        let mut query = self.database.query_for_rows(&text, tokens.len());
        for (buyer, token) in tokens {
            query = query.bind(self.group.sale.as_str()).bind(*buyer).bind(*token);
        }
        Ok(query.execute(&mut *self.connection).await?.rows_affected())
    }

    /// Returns until when an order that is created now can be paid, or `None` if the sale is not open.
    async fn payment_deadline(&mut self) -> Result<Option<i64>, sqlx::Error> {
        let text = "select {now} + pay_within from seckill_sales
                    where id = ? and opens_at <= {now} and closes_at > {now}";
        let row = query!(self.database, text, self.group.sale.as_str())
            .fetch_optional(&mut *self.connection)
            .await?;
        row.map(|row| row.try_get(0)).transpose()
    }

    /// Inserts each order that conflicts with no existing one. Returns their numbers by buyer.
    async fn insert_orders(
        &mut self,
        drafts: &[&Draft<'_>],
        pay_until: i64,
    ) -> Result<HashMap<String, String>, sqlx::Error> {
        // MySQL's `insert ignore` would also hide errors other than a duplicate key.
        let on_conflict = if self.database.is_file() {
            "on conflict (sale, live) do nothing on conflict (sale, buyer, request) do nothing on conflict do nothing"
        } else {
            "on duplicate key update state = state"
        };
        let rows = vec!["(?, ?, ?, ?, ?, 'reserved', ?)"; drafts.len()].join(", ");
        let text = format!(
            "insert into seckill_orders (number, sale, buyer, request, live, state, pay_until)
             values {rows} {on_conflict}"
        );
        let mut insert = self.database.query_for_rows(&text, drafts.len());
        for draft in drafts {
            let buyer = draft.purchase.buyer.as_str();
            insert = insert.bind(draft.number.as_str()).bind(self.group.sale.as_str()).bind(buyer);
            insert = insert.bind(draft.purchase.request.as_str()).bind(buyer).bind(pay_until);
        }
        insert.execute(&mut *self.connection).await?;
        self.inserted_orders(drafts).await
    }

    /// Returns the numbers of the drafts that were inserted, by buyer. Fails if no key could have rejected them.
    async fn inserted_orders(
        &mut self,
        drafts: &[&Draft<'_>],
    ) -> Result<HashMap<String, String>, sqlx::Error> {
        let select = "select buyer, number from seckill_orders where number in";
        if self.database.is_file() {
            let text = format!("{select} ({})", placeholders(drafts.len()));
            let query = self.database.query_for_rows(&text, drafts.len());
            let query = drafts.iter().fold(query, |query, draft| query.bind(draft.number.as_str()));
            return query.fetch_all(&mut *self.connection).await?.iter().map(read_pair).collect();
        }
        // MySQL's insert cannot name its keys. Their check shares this round trip, which rules out parameters. The
        // numbers are UUIDs that this node has generated.
        let numbers: Vec<&str> = drafts.iter().map(|draft| draft.number.as_str()).collect();
        let text = format!("show create table seckill_orders; {select} ('{}')", numbers.join("', '"));
        let rows = sqlx::raw_sql(AssertSqlSafe(text)).fetch_all(&mut *self.connection).await?;
        let (definition, orders) = rows.split_at_checked(1).ok_or(sqlx::Error::RowNotFound)?;
        UniqueIndexes::of_definitions(definition)?.require(&[keys::LIVE_ORDER, keys::ORDER_REQUEST])?;
        orders.iter().map(read_pair).collect()
    }

    /// Writes the lines, ledger entries and events of new orders, and deducts their units. Returns false if the stock
    /// has changed.
    async fn deduct(&mut self, orders: &[Order]) -> Result<bool, sqlx::Error> {
        let entries: Vec<Entry<'_>> =
            orders.iter().flat_map(|order| Entry::for_order(order, "DEDUCT", -1, "bought")).collect();
        let rows = vec!["(?, ?, ?)"; entries.len()].join(", ");
        let text = format!("insert into seckill_lines (number, item, quantity) values {rows}");
        let mut insert = self.database.query_for_rows(&text, entries.len());
        let mut deltas: BTreeMap<&str, i64> = BTreeMap::new();
        for entry in &entries {
            insert = insert.bind(entry.order).bind(entry.item).bind(-entry.delta);
            *deltas.entry(entry.item).or_default() += entry.delta;
        }
        insert.execute(&mut *self.connection).await?;
        self.database.record_unique(self.connection, &entries).await?;
        self.database.record_events(self.connection, orders, State::Reserved).await?;
        // The contended stock rows come last, so that they are locked for the shortest time.
        for (item, delta) in deltas {
            if !self.update_stock(item, delta).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn update_stock(&mut self, item: &str, delta: i64) -> Result<bool, sqlx::Error> {
        let Some(expected) = self.group.expected.get(item) else { return Ok(false) };
        let guard = match self.group.guard {
            Guard::Decrement => "available >= ?",
            // The units are compared too, because a sale that is removed and created again restarts at version 0.
            Guard::Version => "available >= ? and version = ? and available = ?",
        };
        let text = format!(
            "update seckill_stock set available = available + ?, version = version + 1
             where sale = ? and item = ? and epoch <= ? and barrier = ? and {guard}"
        );
        let sale = self.group.sale.as_str();
        let mut update =
            query!(self.database, &text, delta, sale, item, self.group.epoch, expected.barrier, -delta);
        if self.group.guard == Guard::Version {
            update = update.bind(expected.version).bind(expected.available);
        }
        Ok(update.execute(&mut *self.connection).await?.rows_affected() == 1)
    }
}
