//! The table of marks, in each dialect.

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
pub(super) fn table(dialect: Dialect, schema: Option<&str>) -> Result<String> {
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
