//! The SQL statements of the fence in each dialect.

use std::sync::Arc;

use crate::base::error::Result;
use crate::fence::sql::Dialect;
use crate::fence::sql::text::{COLUMNS, script, table};

/// The placeholder for text that may be empty. With `sql_mode = EMPTY_STRING_IS_NULL`, MariaDB reads empty text as
/// null.
const MYSQL_TEXT: &str = "COALESCE(?, x'')";

/// The value of `LAST_INSERT_ID` with which MySQL reports that a holder was admitted.
#[cfg(feature = "sqlx-mysql")]
pub(super) const ADMITTED: u64 = 1;
/// The value of `LAST_INSERT_ID` with which MySQL reports that it found no duplicate, and inserted the row.
#[cfg(feature = "sqlx-mysql")]
pub(super) const INSERTED: u64 = 3;

/// The statements of one fence, prepared for its table.
#[derive(Debug)]
pub(super) struct Statements {
    pub(super) table: String,
    pub(super) create: Arc<str>,
    /// Checks the token of an exclusive holder and raises the mark.
    pub(super) write: Arc<str>,
    /// Checks the token of a shared holder and raises the mark.
    pub(super) read: Arc<str>,
    /// On MySQL, inserts the name of a new mark again. That changes nothing if the name is a unique key.
    pub(super) probe_key: Arc<str>,
    /// Reads the mark that has just rejected a holder.
    pub(super) explain: Arc<str>,
    pub(super) show: Arc<str>,
    pub(super) list: Arc<str>,
    pub(super) reset: Arc<str>,
}

impl Statements {
    pub(super) fn new(dialect: Dialect, schema: Option<&str>) -> Result<Statements> {
        let table = table(dialect, schema)?;
        let (one, two, three) = match dialect {
            Dialect::MySql => (MYSQL_TEXT, MYSQL_TEXT, "?"),
            Dialect::Postgres | Dialect::Sqlite => ("$1", "$2", "$3"),
        };
        let show = format!("select {COLUMNS} from {table} where name = {one}");
        // On MySQL a plain read uses the transaction's snapshot, which may be older than the row that rejected the
        // token.
        let explain = if dialect == Dialect::MySql { format!("{show} for update") } else { show.clone() };
        let mut create = script(dialect, schema)?;
        if dialect == Dialect::Postgres {
            // `if not exists` does not serialize concurrent creators, so an advisory lock does.
            create.insert_str(0, "select pg_advisory_xact_lock(hashtextextended('tenure.marks', 0));\n");
        }
        let EnterStatements { write, read } = EnterStatements::new(dialect, &table);
        Ok(Statements {
            create: create.into(),
            write: write.into(),
            read: read.into(),
            // All other columns differ from the mark's, so that no wider key passes. `information_schema` is several
            // times slower, and reading it would start the transaction's snapshot before its other fences are entered.
            probe_key: format!(
                "INSERT INTO {table} ({COLUMNS}) VALUES (?, x'00', x'00', x'00', -1, -LAST_INSERT_ID(3)) \
                 ON DUPLICATE KEY UPDATE writers = IF(LAST_INSERT_ID(1) = 1, writers, 0)"
            )
            .into(),
            explain: explain.into(),
            list: format!(
                "select {COLUMNS} from {table} where name >= {one} and name > {two} order by name limit {three}"
            )
            .into(),
            reset: format!("delete from {table} where name = {one}").into(),
            show: show.into(),
            table,
        })
    }
}

/// The statements that check a token and raise the high-water mark.
///
/// Each applies the rule of [`Mark::enter`](crate::fence::Mark::enter) to the latest version of the row while it holds
/// the row's lock.
struct EnterStatements {
    write: String,
    read: String,
}

impl EnterStatements {
    fn new(dialect: Dialect, table: &str) -> EnterStatements {
        if dialect == Dialect::MySql {
            // MySQL's upsert has neither RETURNING nor WHERE, and its row count cannot distinguish an insert from a
            // rejection. The result is therefore passed through LAST_INSERT_ID, whose argument the server sends back: 1
            // means admitted, 2 means rejected and 3 means inserted. For a duplicate key, the update is evaluated after
            // the values, so its result takes precedence.
            return EnterStatements {
                write: format!(
                    "INSERT INTO {table} ({COLUMNS}) VALUES (?, ?, {MYSQL_TEXT}, ?, ?, LAST_INSERT_ID(3) - 3) \
                     ON DUPLICATE KEY UPDATE writers = IF(LAST_INSERT_ID(IF(engine = ? AND realm = {MYSQL_TEXT} \
                     AND lock_key = ? AND GREATEST(writers, readers + 1) <= ?, 1, 2)) = 1, ?, writers)"
                ),
                read: format!(
                    "INSERT INTO {table} ({COLUMNS}) VALUES (?, ?, {MYSQL_TEXT}, ?, LAST_INSERT_ID(3) - 3, ?) \
                     ON DUPLICATE KEY UPDATE readers = IF(LAST_INSERT_ID(IF(engine = ? AND realm = {MYSQL_TEXT} \
                     AND lock_key = ? AND writers <= ?, 1, 2)) = 1, GREATEST(readers, ?), readers)"
                ),
            };
        }
        let same_lock = "mark.engine = excluded.engine and mark.realm = excluded.realm \
                         and mark.lock_key = excluded.lock_key";
        let max_function = dialect.max_function();
        EnterStatements {
            write: format!(
                "insert into {table} as mark ({COLUMNS}) values ($1, $2, $3, $4, $5, 0) \
                 on conflict (name) do update set writers = excluded.writers \
                 where {same_lock} and mark.writers <= excluded.writers and mark.readers < excluded.writers"
            ),
            read: format!(
                "insert into {table} as mark ({COLUMNS}) values ($1, $2, $3, $4, 0, $5) \
                 on conflict (name) do update set readers = {max_function}(mark.readers, excluded.readers) \
                 where {same_lock} and mark.writers <= excluded.readers"
            ),
        }
    }
}
