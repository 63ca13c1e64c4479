//! The unique keys of the schema, and the catalog queries that find those that are missing.

use super::literal;
use crate::engine_common::sql::unique_keys::{KeyScope, UniqueKey};

const LOCK_KEYS: [UniqueKey; 12] = [
    UniqueKey::primary("meta", &["one"], "floor"),
    UniqueKey::primary("keys", &["key"], "raw"),
    UniqueKey::primary("holds", &["key", "owner"], "raw"),
    UniqueKey::primary("places", &["key", "seq"], "deadline"),
    UniqueKey::secondary("places", &["key", "owner"], "deadline"),
    UniqueKey::primary("notes", &["key"], "stored"),
    UniqueKey::primary("tenure_rates", &["name"], "empty_us"),
    UniqueKey::primary("session_server", &["only_one"], "server"),
    UniqueKey::primary("session_holds", &["lock"], "raw"),
    UniqueKey::primary("session_places", &["lock", "seq"], "deadline"),
    UniqueKey::secondary("session_places", &["lock", "owner"], "deadline"),
    UniqueKey::primary("session_notes", &["key"], "stored"),
];
const MARKS_KEY: UniqueKey = UniqueKey::of_marks("marks");

/// Returns what follows `from` in a query for the valid and complete unique indexes that have exactly these key
/// columns, in any order. Both arguments are SQL expressions.
pub(super) fn matching_indexes(table: &str, columns: &str) -> String {
    format!(
        "pg_index candidate where candidate.indrelid = {table} and candidate.indisunique
        and candidate.indisvalid and candidate.indpred is null and candidate.indnkeyatts = cardinality({columns})
        and candidate.indnkeyatts = (select count(*) from pg_attribute
            where attrelid = {table} and attname = any({columns})
                and attnum = any((candidate.indkey::int2[])[0:candidate.indnkeyatts - 1]))"
    )
}

/// Returns the statements with which the script checks every key.
pub(super) fn require_all_keys() -> String {
    let require = |key: &UniqueKey| {
        format!("perform @SCHEMA@.tenure_require_key('@SCHEMA@.{}', '{{{}}}');", key.table, key.column_list())
    };
    LOCK_KEYS.iter().map(require).collect::<Vec<_>>().join("\n    ")
}

/// Returns a query for the name and the repair of each missing key. It reads only the catalogs, so it needs no
/// grants. The tables of another application are ignored, because the repair would delete their rows.
pub(in crate::engine::postgres) fn missing_keys_query(schema: &str, scope: KeyScope) -> String {
    let lock_keys: &[UniqueKey] = if scope == KeyScope::All { &LOCK_KEYS } else { &[] };
    let row = |key: &UniqueKey| {
        let UniqueKey { table, is_primary, .. } = key;
        let repair = literal(&repair_template(key));
        format!("('{table}', '{{{}}}'::name[], '{}', {is_primary}, {repair})", key.column_list(), key.name())
    };
    let rows = lock_keys.iter().chain([&MARKS_KEY]).map(row).collect::<Vec<_>>().join(", ");
    let matching = matching_indexes("relation.oid", "wanted.columns");
    let schema = literal(schema);
    // `on conflict` fails while a deferrable constraint has the same columns, so the repair drops it.
    format!(
        "select wanted.name, format(wanted.repair, relation.relnamespace::regnamespace || '.' || wanted.table_name,
            (select string_agg(format('drop constraint %I, ', conname), '') from pg_constraint
                where conrelid = relation.oid and contype in ('p', 'u')
                    and conindid in (select candidate.indexrelid from {matching})),
            case when wanted.is_primary and not exists (select from pg_index
                where indrelid = relation.oid and indisprimary
                    and indexrelid not in (select candidate.indexrelid from {matching}))
                then 'primary key' else 'unique' end,
            case relation.relreplident when 'd' then 'default' else 'full' end)
        from (values {rows}) wanted(table_name, columns, name, is_primary, repair)
        join pg_class relation on relation.relname = wanted.table_name
            and relation.relnamespace = (select oid from pg_namespace where nspname = {schema})
        where not exists (select from {matching} and candidate.indimmediate)
            and 3 = (select count(*) from pg_attribute join pg_class known on known.oid = attrelid
                where known.relnamespace = relation.relnamespace and case wanted.table_name
                    when 'marks' then known.relname = 'marks' and attname in ('lock_key', 'writers', 'readers')
                    else known.relname = 'meta' and attname in ('one', 'version', 'floor') end)
        order by wanted.table_name, not wanted.is_primary"
    )
}

/// Returns the repair as a template for the server's `format`. Its arguments are the table, the actions that drop
/// constraints, the kind of the new one, and the table's final replica identity.
///
/// A published table rejects every update and delete while it has neither a primary key nor another replica identity.
fn repair_template(key: &UniqueKey) -> String {
    let UniqueKey { rank, merged, .. } = key;
    let same_key = key.columns.iter().map(|column| format!("a.{column} = b.{column}"));
    let same_key = same_key.collect::<Vec<_>>().join(" and ");
    let columns = key.column_list();
    let merge = merged.map_or_else(String::new, |merged| {
        format!(
            "update %1$s a set {merged} = b.{merged}\n  \
               from (select {columns}, max({merged}) as {merged} from %1$s group by {columns}) b\n  \
               where {same_key} and a.{merged} < b.{merged};\n"
        )
    });
    format!(
        "begin;\n\
         alter table %1$s replica identity full;\n\
         {merge}\
         delete from %1$s a using %1$s b\n  \
           where {same_key} and (a.{rank}, a.tableoid, a.ctid) < (b.{rank}, b.tableoid, b.ctid);\n\
         alter table %1$s %2$sadd %3$s ({columns});\n\
         alter table %1$s replica identity %4$s;\n\
         commit;"
    )
}

/// Returns the key that an `insert … on conflict` names. `context` is the part of an error that quotes the statement.
pub(in crate::engine::postgres) fn key_of_upsert(context: &str) -> Option<&'static UniqueKey> {
    LOCK_KEYS.iter().find(|key| {
        context.contains(&format!(".{} ", key.table))
            && context.contains(&format!("on conflict ({})", key.column_list()))
    })
}
