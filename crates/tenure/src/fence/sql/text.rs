//! The statements of the guard, in each dialect.

use crate::error::Result;
use crate::fence::sql::Dialect;
use crate::fence::stamp::check_name;

/// The statements that create the table of marks, to be run once by a user with the right to do so. Idempotent.
///
/// `schema` is that of PostgreSQL (`tenure` if `None`, created too), a database of MySQL, or an attached
/// database of SQLite. `tenure init` runs the same for PostgreSQL and MySQL, `Fence::create` for all.
///
/// A guard needs `select`, `insert` and `update` on the table, and `usage` on the schema; to reset marks
/// `delete`, too.
///
/// # Errors
/// `Invalid` for a schema whose name is empty, longer than 128 bytes, or holds a control character.
pub fn script(dialect: Dialect, schema: Option<&str>) -> Result<String> {
    let table = table(dialect, schema)?;
    Ok(match dialect {
        Dialect::Postgres => {
            let schema = dialect.quoted(schema.unwrap_or(SCHEMA));
            format!(
                "create schema if not exists {schema};\n\
                 create table if not exists {table} (\n  \
                   name text collate \"C\" primary key,\n  \
                   engine text collate \"C\" not null,\n  \
                   realm text collate \"C\" not null,\n  \
                   lock_key text collate \"C\" not null,\n  \
                   writers bigint not null,\n  \
                   readers bigint not null\n\
                 ) with (fillfactor = 50);\n"
            )
        }
        Dialect::MySql => format!(
            "CREATE TABLE IF NOT EXISTS {table} (\n  \
               name VARBINARY(1024) NOT NULL PRIMARY KEY,\n  \
               engine VARBINARY(128) NOT NULL,\n  \
               realm VARBINARY(128) NOT NULL,\n  \
               lock_key VARBINARY(1024) NOT NULL,\n  \
               writers BIGINT NOT NULL,\n  \
               readers BIGINT NOT NULL\n\
             ) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;\n"
        ),
        Dialect::Sqlite => format!(
            "create table if not exists {table} (\n  \
               name text primary key not null,\n  \
               engine text not null,\n  \
               realm text not null,\n  \
               lock_key text not null,\n  \
               writers integer not null,\n  \
               readers integer not null\n\
             ) strict, without rowid;\n"
        ),
    })
}

const SCHEMA: &str = "tenure";

/// The quoted name of the table.
fn table(dialect: Dialect, schema: Option<&str>) -> Result<String> {
    if let Some(schema) = schema {
        check_name("a schema", schema)?;
    }
    let (schema, name) = match dialect {
        Dialect::Postgres => (schema.or(Some(SCHEMA)), "marks"),
        Dialect::MySql | Dialect::Sqlite => (schema, "tenure_marks"),
    };
    let name = dialect.quoted(name);
    Ok(schema.map_or(name.clone(), |schema| format!("{}.{name}", dialect.quoted(schema))))
}

/// The `LAST_INSERT_ID` that means "admitted" on MySQL, whose row counts cannot tell.
#[cfg(feature = "sqlx-mysql")]
pub(super) const PASSED: u64 = 1;

/// The statements of one guard.
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
#[derive(Debug)]
pub(super) struct Texts {
    pub(super) table: String,
    pub(super) create: std::sync::Arc<str>,
    pub(super) write: std::sync::Arc<str>,
    pub(super) read: std::sync::Arc<str>,
    pub(super) explain: std::sync::Arc<str>,
    pub(super) show: std::sync::Arc<str>,
    pub(super) list: std::sync::Arc<str>,
    pub(super) reset: std::sync::Arc<str>,
}

#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
impl Texts {
    pub(super) fn new(dialect: Dialect, schema: Option<&str>) -> Result<Texts> {
        let table = table(dialect, schema)?;
        let (one, two, three) = match dialect {
            Dialect::MySql => ("?", "?", "?"),
            Dialect::Postgres | Dialect::Sqlite => ("$1", "$2", "$3"),
        };
        let columns = "name, engine, realm, lock_key, writers, readers";
        let show = format!("select {columns} from {table} where name = {one}");
        // MySQL's plain reads may be older than the row that the same transaction has just been refused by.
        let explain = if dialect == Dialect::MySql { format!("{show} for update") } else { show.clone() };
        let create = script(dialect, schema)?;
        let create = match dialect {
            // Concurrent creators must be serialised: `if not exists` does not do that.
            Dialect::Postgres => {
                format!("select pg_advisory_xact_lock(hashtextextended('{}', 0));\n{create}", "tenure.marks")
            }
            Dialect::MySql | Dialect::Sqlite => create,
        };
        Ok(Texts {
            create: create.into(),
            write: enter(dialect, &table, Enters::Writer).into(),
            read: enter(dialect, &table, Enters::Reader).into(),
            explain: explain.into(),
            list: format!(
                "select {columns} from {table} where name >= {one} and name > {two} order by name limit {three}"
            )
            .into(),
            reset: format!("delete from {table} where name = {one}").into(),
            show: show.into(),
            table,
        })
    }
}

#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
#[derive(Clone, Copy)]
enum Enters {
    Writer,
    Reader,
}

/// The one statement that enters: R17, on the row's latest version, under its lock.
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
fn enter(dialect: Dialect, table: &str, who: Enters) -> String {
    let columns = "name, engine, realm, lock_key, writers, readers";
    if dialect == Dialect::MySql {
        // Neither RETURNING nor WHERE here, and counts of rows do not tell an insert from a refusal. So the
        // answer goes through LAST_INSERT_ID, whose argument the server sends back: 1 if it passed, 2 if not.
        // On a duplicate the update is evaluated after the values, so its answer is the one that counts.
        return match who {
            Enters::Writer => format!(
                "INSERT INTO {table} ({columns}) VALUES (?, ?, ?, ?, ?, LAST_INSERT_ID(1) - 1) \
                 ON DUPLICATE KEY UPDATE writers = IF(LAST_INSERT_ID(IF(engine = ? AND realm = ? \
                 AND lock_key = ? AND GREATEST(writers, readers + 1) <= ?, 1, 2)) = 1, ?, writers)"
            ),
            Enters::Reader => format!(
                "INSERT INTO {table} ({columns}) VALUES (?, ?, ?, ?, LAST_INSERT_ID(1) - 1, ?) \
                 ON DUPLICATE KEY UPDATE readers = IF(LAST_INSERT_ID(IF(engine = ? AND realm = ? \
                 AND lock_key = ? AND writers <= ?, 1, 2)) = 1, GREATEST(readers, ?), readers)"
            ),
        };
    }
    let same_lock = "mark.engine = excluded.engine and mark.realm = excluded.realm \
                     and mark.lock_key = excluded.lock_key";
    match who {
        Enters::Writer => format!(
            "insert into {table} as mark ({columns}) values ($1, $2, $3, $4, $5, 0) \
             on conflict (name) do update set writers = excluded.writers \
             where {same_lock} and mark.writers <= excluded.writers and mark.readers < excluded.writers"
        ),
        Enters::Reader => {
            let larger = if dialect == Dialect::Sqlite { "max" } else { "greatest" };
            format!(
                "insert into {table} as mark ({columns}) values ($1, $2, $3, $4, 0, $5) \
                 on conflict (name) do update set readers = {larger}(mark.readers, excluded.readers) \
                 where {same_lock} and mark.writers <= excluded.readers"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted() {
        let named = |dialect, schema| table(dialect, schema).unwrap();
        assert_eq!(named(Dialect::Postgres, None), r#""tenure"."marks""#);
        assert_eq!(named(Dialect::Postgres, Some(r#"a"b"#)), r#""a""b"."marks""#);
        assert_eq!(named(Dialect::MySql, None), "`tenure_marks`");
        assert_eq!(named(Dialect::MySql, Some("a`b")), "`a``b`.`tenure_marks`");
        assert_eq!(named(Dialect::Sqlite, Some("aux")), r#""aux"."tenure_marks""#);
        assert!(script(Dialect::Sqlite, Some("")).is_err());
        assert!(script(Dialect::Postgres, Some("a\0b")).is_err());
    }
}
