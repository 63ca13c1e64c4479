//! The unique keys on which the guarantees rest, and the guard that fails a write while one of them is missing.
//!
//! A restore loads the rows before it creates the keys. A duplicate that is written meanwhile keeps its key from ever
//! being created. So a transaction checks the key *after* its insert, when its lock keeps the table from being
//! replaced, and rolls back without it. An `on conflict` that names its columns makes the server do that check.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;

use futures_util::TryStreamExt as _;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, AssertSqlSafe, Row};

use super::error::{has_code, is_conflict_target_missing};
use super::schema::Dialect;
use super::{Database, DatabaseError, read_pair, read_text};

/// PostgreSQL's error codes.
const INSUFFICIENT_PRIVILEGE: &str = "42501";
const READ_ONLY: &str = "25006";

/// A key that `schema.rs` declares. Any valid, complete and immediate unique index on its columns provides it.
#[derive(Clone, Copy, Debug)]
pub(super) struct UniqueKey {
    table: &'static str,
    columns: &'static [&'static str],
    is_primary: bool,
    /// What an operator must do with rows that have the same key. It never deletes an order.
    duplicates: &'static str,
}

const fn primary(
    table: &'static str,
    columns: &'static [&'static str],
    duplicates: &'static str,
) -> UniqueKey {
    UniqueKey { table, columns, is_primary: true, duplicates }
}

const RESTORED_TWICE: &str = "a dump was loaded twice, so restore it into an empty database";

pub(super) const SALES: UniqueKey = primary("seckill_sales", &["id"], "keep the one with the right terms");
pub(super) const STOCK: UniqueKey =
    primary("seckill_stock", &["sale", "item"], "keep one, and set `available` to the sum of its ledger");
pub(super) const LIVE_ORDER: UniqueKey = UniqueKey {
    table: "seckill_orders",
    columns: &["sale", "live"],
    is_primary: false,
    duplicates: "cancel all but one of the buyer's orders as the operator, and delete none",
};
pub(super) const ORDER_REQUEST: UniqueKey = UniqueKey {
    table: "seckill_orders",
    columns: &["sale", "buyer", "request"],
    is_primary: false,
    duplicates: "set `request = number` in all but one, and delete none",
};
pub(super) const LEDGER: UniqueKey = primary(
    "seckill_ledger",
    &["sale", "item", "request", "kind"],
    "give all but one another `request`, and delete none",
);
pub(super) const TOKENS: UniqueKey =
    primary("seckill_turns", &["sale", "buyer"], "keep the one with the greatest `token`");
pub(super) const EPOCHS: UniqueKey =
    primary("seckill_epochs", &["sale"], "keep the one with the greatest `epoch`");
pub(super) const NEW_EVENTS: UniqueKey =
    primary("seckill_new_events", &["id"], "give all but one a new `id`");
pub(super) const EVENTS: UniqueKey = primary(
    "seckill_events",
    &["place"],
    "move all but one behind the last `place`, and raise `seckill_feed.last_place` to match",
);
pub(super) const FEED: UniqueKey =
    primary("seckill_feed", &["slot"], "keep the one with the greatest `last_place`");
pub(super) const IDENTITY: UniqueKey =
    primary("seckill_identity", &["slot"], "keep the one with the least `id`");

const ALL: [UniqueKey; 13] = [
    SALES,
    STOCK,
    // Order numbers are random, so no write needs a guard for these two.
    primary("seckill_orders", &["number"], RESTORED_TWICE),
    primary("seckill_lines", &["number", "item"], RESTORED_TWICE),
    LIVE_ORDER,
    ORDER_REQUEST,
    LEDGER,
    TOKENS,
    EPOCHS,
    NEW_EVENTS,
    EVENTS,
    FEED,
    IDENTITY,
];

/// The keys that a new order needs.
pub(super) const PURCHASE: [UniqueKey; 4] = [LIVE_ORDER, ORDER_REQUEST, TOKENS, NEW_EVENTS];

impl UniqueKey {
    /// Returns the error of a write that needs this key. Like a missing table, it concerns no particular row.
    pub(super) fn missing(self) -> sqlx::Error {
        sqlx::Error::InvalidArgument(format!(
            "{self}; wait until a running restore has ended, or run `seckill audit` for the repair"
        ))
    }

    /// Returns a statement that writes nothing, and that PostgreSQL can plan only with this key. Unlike a query of the
    /// catalogs, it needs no privilege beyond those of a write.
    fn probe(&self) -> String {
        format!(
            "insert into {} select where false on conflict ({}) do nothing",
            self.table,
            self.columns.join(", ")
        )
    }

    fn repair(self, dialect: Dialect) -> String {
        let UniqueKey { table, duplicates, .. } = self;
        let columns = self.columns.join(", ");
        let create = match dialect {
            Dialect::Sqlite => {
                format!("create unique index {table}_{} on {table} ({columns})", self.columns.join("_"))
            }
            _ if self.is_primary => format!("alter table {table} add primary key ({columns})"),
            _ => format!("alter table {table} add unique ({columns})"),
        };
        // The count skips nulls, as a unique key does.
        let counted = self.columns.last().unwrap_or(&"*");
        format!(
            "{self}; unless a restore is still running, drop any deferrable or incomplete key on these columns, \
             and run `{create}`; if that fails, list the duplicates with \
             `select {columns} from {table} group by {columns} having count({counted}) > 1`; for each of them, \
             {duplicates}"
        )
    }
}

impl fmt::Display for UniqueKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the table {} lacks its unique key on ({})", self.table, self.columns.join(", "))
    }
}

/// The unique indexes of some tables. Each is the name of its table, and its columns separated by commas.
pub(super) struct UniqueIndexes(Vec<(String, String)>);

impl UniqueIndexes {
    /// Reads rows of MySQL's `show create table`.
    pub(super) fn of_definitions(rows: &[AnyRow]) -> Result<UniqueIndexes, sqlx::Error> {
        let mut indexes = Vec::new();
        for row in rows {
            let table = read_text(row)?;
            // A long definition arrives as bytes.
            let definition = row.try_get::<String, _>(1).or_else(|_| {
                row.try_get::<Vec<u8>, _>(1).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            })?;
            indexes.extend(definition.lines().filter_map(unique_columns).map(|found| (table.clone(), found)));
        }
        Ok(UniqueIndexes(indexes))
    }

    pub(super) fn require(&self, keys: &[UniqueKey]) -> Result<(), sqlx::Error> {
        keys.iter().find(|key| !self.provides(key)).map_or(Ok(()), |key| Err(key.missing()))
    }

    fn provides(&self, key: &UniqueKey) -> bool {
        let wanted: BTreeSet<&str> = key.columns.iter().copied().collect();
        self.0.iter().any(|(table, columns)| {
            table == key.table && columns.split(',').collect::<BTreeSet<_>>() == wanted
        })
    }
}

/// Returns the columns of a line of `show create table`, if it declares a unique key. A prefix of a column or an
/// expression keeps its opening parenthesis, so it equals no column.
fn unique_columns(line: &str) -> Option<String> {
    let line = line.trim_start();
    let key = line.strip_prefix("PRIMARY KEY ").or_else(|| line.strip_prefix("UNIQUE KEY "))?;
    // The session's settings decide which quotes are used, if any. The name of the index may contain parentheses.
    let quote = if key.starts_with('"') { '"' } else { '`' };
    let mut is_quoted = false;
    let (_, list) = key.split_once(|character| {
        is_quoted ^= character == quote;
        character == '(' && !is_quoted
    })?;
    let (columns, options) = list.split_once(')')?;
    // MariaDB checks such a key with a separate search, so concurrent inserts can miss each other.
    if options.starts_with(" USING HASH") {
        return None;
    }
    Some(columns.replace(" DESC", "").replace(['`', '"'], "").to_lowercase())
}

/// Returns the missing keys, for a login that may not read PostgreSQL's catalogs.
async fn probe_each(
    connection: &mut AnyConnection,
    keys: Vec<UniqueKey>,
) -> Result<Vec<UniqueKey>, sqlx::Error> {
    let mut missing = Vec::new();
    for key in keys {
        match sqlx::raw_sql(AssertSqlSafe(key.probe())).execute(&mut *connection).await {
            Ok(_) => {}
            Err(error) if is_conflict_target_missing(&error) => missing.push(key),
            Err(error) if has_code(&error, &[INSUFFICIENT_PRIVILEGE, READ_ONLY]) => tracing::warn!(
                "a unique key of {} was not checked, because this login may neither read pg_index nor insert rows",
                key.table
            ),
            Err(error) => return Err(error),
        }
    }
    Ok(missing)
}

impl Database {
    /// Fails unless all `keys` exist. Call it after the insert that needs them, in the same transaction.
    pub(super) async fn require_keys(
        &self,
        connection: &mut AnyConnection,
        keys: &[UniqueKey],
    ) -> Result<(), sqlx::Error> {
        // A probe is the second choice, because it fires statement triggers and fails on a table with a rule.
        if !self.is_catalog_denied.load(Ordering::Relaxed) {
            return self.unique_indexes(connection, keys).await?.require(keys);
        }
        let probes: Vec<String> = keys.iter().map(UniqueKey::probe).collect();
        let mut results = sqlx::raw_sql(AssertSqlSafe(probes.join("; "))).execute_many(connection);
        for key in keys {
            let name_the_key = |error| if is_conflict_target_missing(&error) { key.missing() } else { error };
            results.try_next().await.map_err(name_the_key)?;
        }
        results.try_next().await.map(drop)
    }

    /// Returns the keys that existing tables lack.
    pub(super) async fn missing_keys(&self) -> Result<Vec<UniqueKey>, DatabaseError> {
        self.with_timeout(async {
            let existing = self.catalog().await?;
            let mut keys = ALL.to_vec();
            keys.retain(|key| existing.iter().any(|name| name == key.table));
            if keys.is_empty() {
                return Ok(keys);
            }
            // The catalogs also serve a login that may only read, and show that a key is deferrable.
            let mut connection = self.pool.acquire().await?;
            let indexes = match self.unique_indexes(&mut connection, &keys).await {
                Err(error) if has_code(&error, &[INSUFFICIENT_PRIVILEGE]) => {
                    return Ok(probe_each(&mut connection, keys).await?);
                }
                indexes => indexes?,
            };
            keys.retain(|key| !indexes.provides(key));
            Ok(keys)
        })
        .await
    }

    /// Describes each missing key with its repair.
    pub(super) async fn key_repairs(&self) -> Result<Vec<String>, DatabaseError> {
        Ok(self.missing_keys().await?.iter().map(|key| key.repair(self.endpoints.dialect)).collect())
    }

    /// Describes each MySQL table that does not use InnoDB, with its repair.
    pub(super) async fn engine_repairs(&self) -> Result<Vec<String>, DatabaseError> {
        if self.endpoints.dialect != Dialect::Mysql {
            return Ok(Vec::new());
        }
        // Without the hint, a server with `derived_merge=off` would build the view for all of its tables.
        let text = "select /*+ merge(tables) */ cast(table_name as char) from information_schema.tables
                    where table_schema = database() and engine <> 'InnoDB' and table_name like 'seckill%' order by 1";
        let mut tables =
            self.with_timeout(self.fetch(query!(self, text).persistent(false), read_text)).await?;
        tables.retain(|table| ALL.iter().any(|key| key.table == table));
        let repair = |table| {
            format!(
                "the table {table} does not use InnoDB, so its writes are not atomic; stop the nodes, and run \
                 `alter table {table} engine = InnoDB`"
            )
        };
        Ok(tables.iter().map(repair).collect())
    }

    /// Replaces the server's error for an `on conflict` of a purchase, which does not name the key.
    pub(super) async fn name_missing_key(&self, error: sqlx::Error) -> DatabaseError {
        let missing = self.missing_keys().await.unwrap_or_default();
        let is_needed = |key: &UniqueKey| {
            PURCHASE.iter().any(|needed| (needed.table, needed.columns) == (key.table, key.columns))
        };
        missing.into_iter().find(is_needed).map_or(error, UniqueKey::missing).into()
    }

    async fn unique_indexes(
        &self,
        connection: &mut AnyConnection,
        keys: &[UniqueKey],
    ) -> Result<UniqueIndexes, sqlx::Error> {
        let tables: BTreeSet<&str> = keys.iter().map(|key| key.table).collect();
        let for_each_table = |text: &str, separator: &str| {
            Vec::from_iter(tables.iter().map(|table| text.replace("{table}", table))).join(separator)
        };
        let text = match self.endpoints.dialect {
            // `information_schema` takes several times as long. MySQL also reads it from the transaction's snapshot,
            // which still has a key that was dropped since.
            Dialect::Mysql => {
                let text = for_each_table("show create table {table}", "; ");
                let rows = sqlx::raw_sql(AssertSqlSafe(text)).fetch_all(connection).await?;
                return UniqueIndexes::of_definitions(&rows);
            }
            Dialect::Postgres => for_each_table(
                "select '{table}'::text, (
                     select string_agg(attname::text, ',') from pg_attribute
                     where attrelid = indrelid and attnum = any ((indkey::int2[])[0:indnkeyatts - 1]))
                 from pg_index where indrelid = to_regclass('{table}')
                     and indisunique and indisvalid and indimmediate and indpred is null and indexprs is null",
                " union all ",
            ),
            // An `integer primary key` has no index, and an expression has no name.
            Dialect::Sqlite => for_each_table(
                "select '{table}', (select group_concat(coalesce(c.name, '')) from pragma_index_info(i.name) c)
                 from pragma_index_list('{table}') i where i.\"unique\" and not i.partial
                 union all
                 select '{table}', coalesce(group_concat(name), '') from pragma_table_info('{table}') where pk > 0",
                " union all ",
            ),
        };
        // A pooler may give each message of a prepared statement to another server, unless a transaction is open.
        let rows = if self.is_pooled() {
            sqlx::raw_sql(AssertSqlSafe(text)).fetch_all(connection).await
        } else {
            query!(self, &text).fetch_all(connection).await
        };
        match &rows {
            Ok(_) => self.is_catalog_denied.store(false, Ordering::Relaxed),
            Err(error) if has_code(error, &[INSUFFICIENT_PRIVILEGE]) => {
                self.is_catalog_denied.store(true, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        rows?.iter().map(read_pair).collect::<Result<_, _>>().map(UniqueIndexes)
    }
}
