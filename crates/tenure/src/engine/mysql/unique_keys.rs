//! The unique keys of the tables, and the queries that find missing keys and tables of other storage engines.

use sqlx::mysql::MySqlConnection;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use super::failure::failure;
use crate::base::error::Result;
use crate::engine_common::sql::unique_keys::{KeyScope, MissingKeys, UniqueKey};

const LOCK_KEYS: [UniqueKey; 7] = [
    UniqueKey::primary("tenure_meta", &["one"], "floor_raw"),
    UniqueKey::primary("tenure_keys", &["name"], "raw"),
    UniqueKey::primary("tenure_holds", &["name", "owner"], "raw"),
    UniqueKey::primary("tenure_places", &["name", "seq"], "deadline_us"),
    UniqueKey::secondary("tenure_places", &["name", "owner"], "deadline_us"),
    UniqueKey::primary("tenure_notes", &["name"], "stored_us"),
    UniqueKey::primary("tenure_rates", &["name"], "empty_us"),
];
const MARKS_KEY: UniqueKey = UniqueKey::of_marks("tenure_marks");

/// A key on a whole name is too long for other engines and row formats.
const TABLE_OPTIONS: &str = "engine = innodb row_format = dynamic";
const REPAIR_GRANTS: &str =
    "-- In addition to the permissions of tenure init, this needs CREATE TEMPORARY TABLES and ALTER.";

/// Follows the name of a missing key in [`missing_keys_expression`] if its table has no primary key.
const NO_PRIMARY_KEY: &str = " without primary key";

/// Follows the name of a table in [`missing_keys_expression`] if it has another storage engine.
const NO_INNODB: &str = " without InnoDB";

/// Returns a query of `what` in a view of the catalog, for one table. `table` is an SQL expression.
///
/// Without the hint, a MySQL server with `derived_merge=off` would first build the view for all of its tables.
fn catalog_query(what: &str, view: &str, table: &str) -> String {
    format!(
        "select /*+ merge({view}) */ {what} from information_schema.{view}
        where table_schema = database() and table_name = {table}"
    )
}

/// Returns a condition that is true if a unique index has exactly these columns, each in full length. `table` is an SQL
/// expression. MariaDB checks a unique `HASH` index outside InnoDB, where concurrent inserts can miss each other.
pub(super) fn has_key(table: &str, columns: &[&str]) -> String {
    format!(
        "exists ({} and non_unique = 0 and index_type <> 'HASH'
        group by index_name having count(*) = {count} and sum(sub_part is null and column_name in ('{}')) = {count})",
        catalog_query("1", "statistics", table),
        columns.join("', '"),
        count = columns.len(),
    )
}

/// Returns an expression that lists the missing keys and the wrong engines of the visible tables, separated by
/// semicolons. The tables of another application are ignored, because the repair would delete their rows.
pub(super) fn missing_keys_expression() -> String {
    let select = |what: &str, view: &str, table: &str| catalog_query(what, view, &format!("'{table}'"));
    let owns_locks =
        format!("exists ({} and column_name = 'floor_raw')", select("1", "columns", "tenure_meta"));
    let owns_marks = format!(
        "3 = ({} and column_name in ('lock_key', 'writers', 'readers'))",
        select("count(*)", "columns", MARKS_KEY.table)
    );
    let entry = |key: &UniqueKey, is_owned: &str| {
        format!(
            "if({is_owned}\n        and exists ({})\n        and not {},
        concat('{}', if(exists ({} and index_name = 'PRIMARY'), space(0), '{NO_PRIMARY_KEY}')), null)",
            select("1", "tables", key.table),
            has_key(&format!("'{}'", key.table), key.columns),
            key.name(),
            select("1", "statistics", key.table),
        )
    };
    let engine_entry = |table: &str, is_owned: &str| {
        let found = select("1", "tables", table);
        format!(
            "if({is_owned}\n        and exists ({found} and engine <> 'InnoDB'), '{table}{NO_INNODB}', null)"
        )
    };
    let mut entries = Vec::new();
    for (key, is_owned) in LOCK_KEYS.iter().map(|key| (key, &owns_locks)).chain([(&MARKS_KEY, &owns_marks)]) {
        entries.push(entry(key, is_owned));
        entries.extend(key.is_primary.then(|| engine_entry(key.table, is_owned)));
    }
    format!("concat_ws(';',\n    {})", entries.join(",\n    "))
}

/// Finds the unique keys that the tables of the connection's database lack, and the tables that do not use InnoDB.
///
/// # Errors
/// `Unavailable` if the server does not reply.
pub async fn missing_keys(connection: &mut MySqlConnection, scope: KeyScope) -> Result<MissingKeys> {
    let listed = list(connection, scope).await.map_err(|error| failure(&error).surely())?;
    let lock_keys: &[UniqueKey] = if scope == KeyScope::All { &LOCK_KEYS } else { &[] };
    let mut missing = MissingKeys::with_remark(REPAIR_GRANTS);
    for key in lock_keys.iter().chain([&MARKS_KEY]) {
        let table = key.table;
        if key.is_primary && listed.contains(&format!("{table}{NO_INNODB}")) {
            missing.add_table_without_innodb(table, format!("alter table {table} {TABLE_OPTIONS};"));
        }
        let name = key.name();
        if let Some(rest) = listed.split(';').find_map(|entry| entry.strip_prefix(name.as_str())) {
            let kind = if key.is_primary && rest == NO_PRIMARY_KEY { "primary key" } else { "unique" };
            missing.add(name, repair(key, kind));
        }
    }
    Ok(missing)
}

/// Evaluates [`missing_keys_expression`] as this user, and as the definer, because `EXECUTE` makes no table visible.
async fn list(connection: &mut MySqlConnection, scope: KeyScope) -> sqlx::Result<String> {
    let query = sqlx::raw_sql(AssertSqlSafe(format!("select {}", missing_keys_expression())));
    let mut listed = vec![connection.fetch_one(query).await?.try_get_unchecked::<Option<String>, _>(0)?];
    if scope == KeyScope::All {
        match connection.fetch_all("call tenure_status()").await {
            // An outdated procedure lacks the column.
            Ok(rows) => listed.push(rows.first().and_then(|row| row.try_get_unchecked("missing_keys").ok())),
            // The procedure is missing or unusable, which the check of the revision reports.
            Err(sqlx::Error::Database(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(listed.into_iter().flatten().collect::<Vec<_>>().join(";"))
}

/// Returns the statements that remove the duplicates and add a constraint of this `kind`. No condition can tell equal
/// rows apart, so one transaction deletes all duplicates and inserts the one to keep. The temporary table has a primary
/// key, because a server may require one.
fn repair(key: &UniqueKey, kind: &str) -> String {
    let UniqueKey { table, rank, merged, .. } = key;
    let columns = key.column_list();
    let merge = merged.map_or_else(String::new, |merged| {
        format!(
            "update {table} a join (select {columns}, max({merged}) as {merged} from {table} group by {columns}) b\n  \
               using ({columns}) set a.{merged} = b.{merged};\n"
        )
    });
    format!(
        "{merge}\
         create temporary table tenure_kept (primary key ({columns})) {TABLE_OPTIONS} select * from (\n  \
           select {table}.*, count(*) over (partition by {columns}) as copies,\n    \
             row_number() over (partition by {columns} order by {rank} desc) as place from {table}\n  \
           ) ranked where copies > 1 and place = 1;\n\
         alter table tenure_kept drop copies, drop place;\n\
         start transaction;\n\
         delete {table} from {table} join tenure_kept using ({columns});\n\
         insert into {table} select * from tenure_kept;\n\
         commit;\n\
         drop temporary table tenure_kept;\n\
         alter table {table} add {kind} ({columns});"
    )
}
