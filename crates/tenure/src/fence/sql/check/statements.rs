//! The statements of the fence for any driver, and the row that the last of them returns.
//!
//! Drivers disagree about placeholders and types, so a statement has no parameters, and a row is one text.

use std::fmt::Write as _;

use crate::contract::Mode;
use crate::fence::sql::Dialect;
use crate::fence::sql::text::COLUMNS;
use crate::fence::sql::verdict::lock_of;
use crate::fence::{Mark, Stamp};

/// The engine, realm and key of the row with which MySQL's unique key is probed. It sorts before every real engine.
pub(super) const PROBE: &str = "\0";

/// Returns the statement that raises the mark if the holder is admitted, and locks its row in any case.
pub(super) fn raise_mark(dialect: Dialect, table: &str, name: &str, stamp: &Stamp) -> String {
    let name = literal(dialect, name);
    let [engine, realm, key] = lock_of(stamp).map(|text| literal(dialect, text));
    let token = stamp.token().get();
    let (column, writers, readers) =
        if stamp.mode() == Mode::Exclusive { ("writers", token, 0) } else { ("readers", 0, token) };
    let row = format!("({name}, {engine}, {realm}, {key}, {writers}, {readers})");
    let raises = |mark: &str| {
        format!(
            "{mark}engine = {engine} and {mark}realm = {realm} and {mark}lock_key = {key} \
             and {mark}writers <= {token} and {mark}readers < {token}"
        )
    };
    match dialect {
        // MySQL's upsert cannot name its key. With the key, the second row changes nothing. Without it, it is inserted.
        Dialect::MySql => {
            let probe = literal(dialect, PROBE);
            format!(
                "insert into {table} ({COLUMNS}) values {row}, ({name}, {probe}, {probe}, {probe}, -1, -1) \
                 on duplicate key update {column} = if({}, {token}, {column})",
                raises("")
            )
        }
        Dialect::Postgres | Dialect::Sqlite => format!(
            "insert into {table} as mark ({COLUMNS}) values {row} \
             on conflict (name) do update set {column} = {token} where {}",
            raises("mark.")
        ),
    }
}

/// Returns the query for the text that [`parse_row`] reads.
pub(super) fn read_mark(dialect: Dialect, table: &str, name: &str) -> String {
    let [engine, realm, key] = ["engine", "realm", "lock_key"].map(|column| match dialect {
        Dialect::Postgres => format!("encode(convert_to({column}, 'UTF8'), 'hex')"),
        Dialect::MySql | Dialect::Sqlite => format!("hex({column})"),
    });
    let fields = [&engine, &realm, &key, "writers", "readers"];
    let name = literal(dialect, name);
    match dialect {
        // A plain read would use the transaction's snapshot, which may be older than the row. A probe comes first.
        Dialect::MySql => format!(
            "select concat({}) from {table} where name = {name} order by engine limit 1 for update",
            fields.join(", '/', ")
        ),
        Dialect::Postgres | Dialect::Sqlite => {
            format!("select {} from {table} where name = {name}", fields.join(" || '/' || "))
        }
    }
}

/// Returns the engine, realm and key of a row's lock, and its mark.
pub(super) fn parse_row(row: &str) -> Option<([String; 3], Mark)> {
    let [engine, realm, key, writers, readers] = row.split('/').collect::<Vec<_>>().try_into().ok()?;
    // A negative mark rejects no holder, so it reads as 0.
    let number = |text: &str| Some(u64::try_from(text.parse::<i64>().ok()?).unwrap_or(0));
    let mark = Mark { writers: number(writers)?, readers: number(readers)? };
    Some(([from_hex(engine)?, from_hex(realm)?, from_hex(key)?], mark))
}

/// On a server, the meaning of quoted text depends on the session's settings and character set. That of hexadecimal
/// digits does not. SQLite has one rule for quotes, and names contain no NUL.
fn literal(dialect: Dialect, text: &str) -> String {
    match dialect {
        Dialect::Postgres => format!("convert_from(decode('{}', 'hex'), 'UTF8')", to_hex(text)),
        Dialect::MySql => format!("x'{}'", to_hex(text)),
        Dialect::Sqlite => format!("'{}'", text.replace('\'', "''")),
    }
}

fn to_hex(text: &str) -> String {
    let mut digits = String::new();
    for byte in text.bytes() {
        // Writing to a string cannot fail.
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}

fn from_hex(digits: &str) -> Option<String> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    Some(String::from_utf8_lossy(&bytes?).into_owned())
}
