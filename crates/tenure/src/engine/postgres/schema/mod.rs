//! The SQL that creates the tables and the functions that execute batches.

mod unique_keys;

use std::collections::BTreeSet;

pub(super) use self::unique_keys::{key_of_upsert, missing_keys_query};
use crate::engine_common::sql::constants::expand_constants;

/// The version of the tables. Released clients reject any other.
pub(super) const VERSION: i64 = 1;

/// The revision of the functions. Raise it when the behavior of one of them changes. Clients then acquire no lock until
/// `init` has run.
///
/// Each function stores the revision in its body. An older `tenure init` replaces the bodies, so it erases the revision
/// too, whereas it would keep a `COMMENT` or a table row. Functions of revision 1 have no such marker.
pub(super) const REVISION: u32 = 14;
const REVISION_PREFIX: &str = "tenure revision ";

/// Takes the advisory lock that serializes concurrent runs of the script.
pub(super) const LOCK: &str = "select pg_advisory_xact_lock(7310586371929040741)";

const CREATE_FUNCTION: &str = "create or replace function ";

/// The parts of the script, in order. They run as one transaction.
const PARTS: [&str; 16] = [
    include_str!("tables.sql"),
    include_str!("queue.sql"),
    include_str!("batch.sql"),
    include_str!("update_lock.sql"),
    include_str!("renew.sql"),
    include_str!("session/tables.sql"),
    include_str!("session/tokens.sql"),
    include_str!("session/locks.sql"),
    include_str!("session/operations.sql"),
    include_str!("run_record.sql"),
    include_str!("inspect.sql"),
    include_str!("prune.sql"),
    include_str!("rate.sql"),
    include_str!("unique_keys.sql"),
    include_str!("grants.sql"),
    "commit;\n",
];

/// The named numbers that only these functions use.
const CONSTANTS: &[(&str, i64)] = &[
    // The advisory lock that keeps new keys from being inserted while a prune raises the token floor.
    ("NEW_KEYS_LOCK", 7_310_586_371_929_040_742),
    // Marks an acquire request whose key has no row. It differs from every verdict.
    ("NEW_KEY", 0),
    // How many session tokens are skipped after a crash. Each unfinished transaction can hide 33.
    ("TOKENS_SKIPPED_AFTER_CRASH", 100_000),
    // The lock ID of the row in `session_places` whose absence reveals a crash.
    ("CRASH_MARKER", 0),
    // The kinds of request for `session_claim`, and its replies.
    ("TRY_ONCE", 0),
    ("JOIN_QUEUE", 1),
    ("RETRY_FROM_QUEUE", 2),
    ("SESSION_GRANTED", 1),
    ("SESSION_BUSY", 2),
    ("SESSION_QUEUE_FULL", 3),
    ("SESSION_ENTRY_GONE", 4),
    ("SESSION_TOKEN_TOO_SMALL", 5),
    // The replies of `session_revoke`.
    ("OWNER_UNKNOWN", 0),
    ("ENTRY_REMOVED", 1),
    ("OWNER_HOLDS", 2),
];

/// Returns the script that creates or updates the schema `name`. Running it again keeps all rows.
pub(super) fn script(name: &str) -> String {
    let script = with_revisions(&expand_constants(&PARTS.join("\n"), CONSTANTS));
    let script = script.replace("@FUNCTIONS@", &literals(&functions()));
    let script = script.replace("@RELATIONS@", &literals(&relations()));
    let script = script.replace("@MATCHING_INDEXES@", &unique_keys::matching_indexes("p_table", "p_columns"));
    let script = script.replace("@REQUIRE_ALL_KEYS@", &unique_keys::require_all_keys());
    script.replace("@NAME@", &literal(name)).replace("@SCHEMA@", &quoted(name))
}

/// Inserts the revision at the start of each function's body.
fn with_revisions(script: &str) -> String {
    let start = format!("$$ /* {REVISION_PREFIX}{REVISION} */");
    let mut parts: Vec<String> = script.split(CREATE_FUNCTION).map(str::to_owned).collect();
    for definition in parts.iter_mut().skip(1) {
        *definition = definition.replacen("$$", &start, 1);
    }
    parts.join(CREATE_FUNCTION)
}

/// Returns a query that tells whether the schema `name` has all of its relations, and all of its functions in this
/// revision or a later one. The query reads only the catalogs, so it needs no privileges.
pub(super) fn is_current_query(name: &str) -> String {
    let functions = functions();
    let relations = relations();
    let schema = oid_of(name);
    format!(
        "select (select count(distinct proname) from pg_proc where pronamespace = {schema} and proname in ({})
                and substring(prosrc from '{REVISION_PREFIX}([0-9]+)')::numeric >= {REVISION}) = {}
            and (select count(*) from pg_class where relnamespace = {schema} and relname in ({})) = {}",
        literals(&functions),
        functions.len(),
        literals(&relations),
        relations.len(),
    )
}

/// Returns a query for the lowest revision of an outdated function in the schema `name`, or null. A function that is
/// missing has no revision, and another application's overload of a name does not count.
pub(super) fn outdated_revision_query(name: &str) -> String {
    format!(
        "select min(revision)::int8 from (
            select coalesce(max(substring(prosrc from '{REVISION_PREFIX}([0-9]+)')::numeric), 1) as revision
            from pg_proc where pronamespace = {} and proname in ({}) group by proname
        ) installed where revision < {REVISION}",
        oid_of(name),
        literals(&functions()),
    )
}

fn oid_of(schema: &str) -> String {
    format!("(select oid from pg_namespace where nspname = {})", literal(schema))
}

fn functions() -> BTreeSet<&'static str> {
    created_names(|line| line.starts_with(CREATE_FUNCTION))
}

/// Returns the names of the tables and sequences.
fn relations() -> BTreeSet<&'static str> {
    created_names(|line| line.starts_with("create ") && !line.starts_with(CREATE_FUNCTION))
}

/// Returns the first schema-qualified name on each selected line of the script.
fn created_names(is_selected: fn(&str) -> bool) -> BTreeSet<&'static str> {
    let lines = PARTS.into_iter().flat_map(str::lines).filter(|line| is_selected(line));
    let names = lines.filter_map(|line| {
        let name = line.split("@SCHEMA@.").nth(1)?;
        name.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
    });
    names.collect()
}

fn literals(names: &BTreeSet<&str>) -> String {
    names.iter().map(|name| literal(name)).collect::<Vec<_>>().join(", ")
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Quotes any name as an SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    match name {
        // The default name needs no quotes, and the printed script is easier to read without them.
        "tenure" => name.to_owned(),
        _ => format!("\"{}\"", name.replace('"', "\"\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_can_be_that_of_the_schema() {
        for (name, wanted) in [("tenure", "tenure"), ("Locks", "\"Locks\""), ("a\"b", "\"a\"\"b\"")] {
            assert_eq!(quoted(name), wanted);
            let script = script(name);
            assert!(script.contains("'fly'") && script.contains("'session_tokens'"), "{script}");
            assert!(
                script.contains(LOCK)
                    && script.contains(&format!("create schema if not exists {wanted};"))
                    && !script.contains('@')
            );
        }
    }
}
