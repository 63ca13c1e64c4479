//! The SQL that creates the tables and the procedures that execute batches.

use super::unique_keys::{has_key, missing_keys_expression};
use crate::engine_common::sql::constants::expand_constants;

/// The version of the tables. Released clients reject any other.
pub(super) const VERSION: i64 = 1;

/// The revision of the procedures. Raise it when the behavior of one of them changes. Clients then acquire no lock
/// until `init` has run.
///
/// Each procedure stores the revision in its comment. An older `tenure init` replaces the comment together with the
/// procedure, whereas it would keep a table row. Procedures of revision 1 have no comment.
pub(super) const REVISION: u32 = 13;
pub(super) const REVISION_PREFIX: &str = "tenure revision ";

/// The names of the tables and views. Released clients compare their number, so `tenure_rates` is reported apart.
pub(super) const RELATIONS: [&str; 6] =
    ["tenure_meta", "tenure_keys", "tenure_holds", "tenure_places", "tenure_notes", "tenure_held"];

/// The parts of the script, in order. A line that contains only `//` ends each statement. Every procedure comes after
/// those that it calls, so that clients can keep working with a mix of old and new procedures during an upgrade.
const PARTS: [&str; 13] = [
    include_str!("schema/tables.sql"),
    include_str!("schema/unique_keys.sql"),
    include_str!("schema/queue.sql"),
    include_str!("schema/uncontended.sql"),
    include_str!("schema/batch.sql"),
    include_str!("schema/renew.sql"),
    include_str!("schema/run_record.sql"),
    include_str!("schema/inspect.sql"),
    include_str!("schema/transactions.sql"),
    include_str!("schema/poll.sql"),
    include_str!("schema/prune.sql"),
    include_str!("schema/rate.sql"),
    include_str!("schema/status.sql"),
];

/// The offsets of the fields in a request of a batch, which `schema/batch.sql` describes.
const OFFSETS: &[(&str, i64)] = &[
    ("MODE_AT", 1),
    ("JOINS_AT", 2),
    ("TAKE_AT", 3),
    ("TOTAL_AT", 13),
    ("TTL_AT", 23),
    ("OWNER_AT", 42),
    ("KEY_LENGTH_AT", 58),
    ("VALUE_LENGTH_AT", 62),
    ("KEY_AT", 70),
];

const CREATE_PROCEDURE: &str = "create procedure ";
/// The procedure that checks the version of the tables. The script drops it afterwards.
const TEMPORARY_PROCEDURE: &str = "tenure_begin_init";

/// The session settings for an installation.
///
/// Procedures keep the SQL mode in which they were created, so they do not depend on their callers' mode. On a
/// read-only server the expression yields an invalid mode, which stops the script before a privileged user writes
/// anything. Without `NO_ENGINE_SUBSTITUTION`, a server could create the tables in an engine that has no row locks.
pub(super) const SETTINGS: [&str; 2] = [
    "set session sql_mode = if(cast(@@global.read_only as char) in ('0', 'OFF'),
    'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', 'the server is read-only: run this script on the primary')",
    "set names utf8mb4",
];

/// The name of the user-level lock that serializes concurrent installations. The lock ends with its connection.
pub(super) const INIT_LOCK: &str = "concat('tenure-', left(sha2(database(), 256), 40))";

/// How an existing procedure is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replacement {
    /// One statement replaces the procedure. Only MariaDB supports this.
    Atomic,
    /// The procedure is dropped and recreated, so it is briefly missing.
    DropAndCreate,
}

fn templates() -> impl Iterator<Item = &'static str> {
    PARTS.into_iter().flat_map(|part| part.split("\n//\n")).map(str::trim).filter(|text| !text.is_empty())
}

/// Returns the name of the procedure that a statement creates, if any.
fn created_procedure(statement: &str) -> Option<&str> {
    let (_, definition) = statement.split_once(CREATE_PROCEDURE)?;
    definition.split('(').next()
}

/// Returns the names of the procedures in a complete installation.
pub(super) fn procedures() -> impl Iterator<Item = &'static str> {
    templates().filter_map(created_procedure).filter(|name| *name != TEMPORARY_PROCEDURE)
}

fn literals(names: impl IntoIterator<Item = &'static str>) -> String {
    names.into_iter().map(|name| format!("'{name}'")).collect::<Vec<_>>().join(", ")
}

/// Returns a query that finds another application's object which the script would replace or mistake for Tenure's.
pub(super) fn foreign_object_query() -> String {
    let relations = literals(RELATIONS.into_iter().chain(["tenure_rates"]));
    let procedures = literals(templates().filter_map(created_procedure));
    format!(
        "select what from (
            select concat('table ', table_name) as what from information_schema.tables
                where table_schema = database() and table_name in ({relations})
            union all
            select 'table tenure_marks' from information_schema.columns
                where table_schema = database() and table_name = 'tenure_marks'
                having count(*) > 0 and sum(column_name in ('lock_key', 'writers', 'readers')) < 3
            union all
            select concat('procedure ', routine_name) from information_schema.routines
                where routine_schema = database() and routine_type = 'PROCEDURE' and routine_name in ({procedures})
        ) names where not exists (select 1 from information_schema.columns
            where table_schema = database() and table_name = 'tenure_meta' and column_name = 'floor_raw')
        limit 1"
    )
}

/// Returns the statements that create or update the schema, in order. The caller must first apply [`SETTINGS`] and take
/// [`INIT_LOCK`].
pub(super) fn statements(replacement: Replacement, kept_procedures: &[String]) -> Vec<String> {
    let fragments = [
        ("@RELATIONS@", literals(RELATIONS)),
        ("@HAS_NAME_KEY@", has_key("p_table", &["name"])),
        ("@HAS_META_KEY@", has_key("'tenure_meta'", &["one"])),
        ("@MISSING_KEYS@", missing_keys_expression()),
    ];
    let mut statements = Vec::new();
    for template in templates() {
        let statement = fragments
            .iter()
            .fold(expand_constants(template, OFFSETS), |text, (name, sql)| text.replace(name, sql));
        let Some(name) = created_procedure(template) else {
            statements.push(statement);
            continue;
        };
        if kept_procedures.iter().any(|kept| kept == name) {
            continue;
        }
        let statement = with_revision(&statement);
        match replacement {
            Replacement::Atomic => {
                statements.push(statement.replacen(CREATE_PROCEDURE, "create or replace procedure ", 1));
            }
            Replacement::DropAndCreate => {
                statements.push(format!("drop procedure if exists {name}"));
                statements.push(statement);
            }
        }
    }
    statements
}

/// Inserts the revision comment after the parameter list. That list ends at the first line of the definition that ends
/// with a parenthesis.
fn with_revision(statement: &str) -> String {
    let (remarks, definition) = statement.split_at(statement.find(CREATE_PROCEDURE).unwrap_or_default());
    let commented = format!(")\ncomment '{REVISION_PREFIX}{REVISION}'\n");
    format!("{remarks}{}", definition.replacen(")\n", &commented, 1))
}

/// Returns a script for the `mysql` client, with a delimiter that tells it where each statement ends. The server is
/// unknown, so the script uses only syntax that both MySQL and MariaDB accept.
pub(super) fn script() -> String {
    let mut text = format!(
        "-- Tenure: lease rows, version {VERSION}, revision {REVISION}. Run this script in the database for the locks, as a user\n\
         -- who may create tables and routines. The procedures change rows with that user's privileges. Running the script\n\
         -- again keeps all rows, and recreates the procedures. To run it on MySQL with MariaDB's client, pass\n\
         -- --comments, which keeps the optimizer hints.\n\
         delimiter //\n",
    );
    let mut all: Vec<String> = SETTINGS.map(str::to_owned).into();
    all.push(format!("do get_lock({INIT_LOCK}, 30)"));
    all.extend(statements(Replacement::DropAndCreate, &[]));
    all.push(format!("do release_lock({INIT_LOCK})"));
    for statement in all {
        text.push_str(&statement);
        text.push_str("\n//\n");
    }
    text.push_str("delimiter ;\n");
    text
}
