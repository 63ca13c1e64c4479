//! The definition of the table of high-water marks in each SQL dialect.

use crate::base::error::Result;
use crate::fence::sql::Dialect;
use crate::fence::stamp::check_name;

/// Returns the idempotent SQL script that creates the table of high-water marks.
///
/// Run the script once, as a user who may create tables. `tenure init` runs it on PostgreSQL and MySQL, and
/// `Fence::create` runs it on any supported database.
///
/// `schema` names a PostgreSQL schema, a MySQL database or an attached SQLite database. On PostgreSQL it defaults to
/// `tenure`, and the script creates the schema too.
///
/// A fence needs `usage` on the schema, and `select`, `insert` and `update` on the table. Resetting a mark also needs
/// `delete`.
///
/// # Examples
///
/// ```
/// use tenure::fence::sql::{Dialect, script};
///
/// let migration = script(Dialect::Postgres, Some("billing"))?;
/// assert!(migration.contains(r#"create table if not exists "billing"."marks""#));
/// # Ok::<(), tenure::Error>(())
/// ```
///
/// # Errors
/// `Invalid` if the schema name is empty, is longer than 128 bytes or contains a control character.
#[doc(alias = "ddl", alias = "migration")]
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
        // MariaDB could otherwise substitute an enforced engine that has no transactions. MySQL skips the comment.
        Dialect::MySql => format!(
            "/*M! SET STATEMENT sql_mode = 'NO_ENGINE_SUBSTITUTION' FOR */\n\
             CREATE TABLE IF NOT EXISTS {table} (\n  \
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
pub(super) const COLUMNS: &str = "name, engine, realm, lock_key, writers, readers";

/// Returns the quoted and qualified name of the table.
pub(super) fn table(dialect: Dialect, schema: Option<&str>) -> Result<String> {
    if let Some(schema) = schema {
        check_name("the schema name", schema)?;
    }
    let (schema, name) = match dialect {
        Dialect::Postgres => (schema.or(Some(SCHEMA)), "marks"),
        Dialect::MySql | Dialect::Sqlite => (schema, "tenure_marks"),
    };
    let name = dialect.quoted(name);
    Ok(schema.map_or(name.clone(), |schema| format!("{}.{name}", dialect.quoted(schema))))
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
