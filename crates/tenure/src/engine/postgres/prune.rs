//! Deletes the rows of unused keys, idle rate limits and expired run records, for row-based and session locks.

use std::time::Duration;

use tokio_postgres::{Client, SimpleQueryMessage};

use super::connection::{dial, drive_while};
use super::failure::failure;
use super::options::Options;
use crate::base::error::Result;
use crate::contract::PrunePage;
use crate::engine_common::batch::optional;
use crate::engine_common::sql::errors::bad_reply;
use crate::engine_common::sql::prune::{BATCH_ROWS, idle_micros, page};

/// Each table of run records, with the condition under which the key of its row `n` is held.
const RECORD_TABLES: [(&str, &str); 2] = [
    (
        "notes",
        "exists (select from @.keys k where k.key = n.key and k.owner is not null and k.until > (select @.clock()))
            or exists (select from @.holds h where h.key = n.key and h.until > (select @.clock()))",
    ),
    (
        "session_notes",
        "n.key in (select * from @.session_list('', '', null))",
    ),
];

/// Extracts the expiry of the record in row `n`, in milliseconds. It is null if the record has none.
const KEEP_MILLIS: &str = "substring(encode(n.record, 'escape') from '^run1 [a-z]+ [0-9]+ [^ ]*;keep=([0-9]{1,13})(?: |$)')::bigint";

/// Deletes one batch on a dedicated connection.
pub(super) async fn prune(options: Options, idle: Duration) -> Result<PrunePage> {
    let mut connection = dial(&options).await?;
    drive_while(&mut connection.messages, delete_batch(&connection.client, &options, idle)).await
}

async fn delete_batch(client: &Client, options: &Options, idle: Duration) -> Result<PrunePage> {
    let arguments = format!("{}::bigint * interval '1 microsecond', {BATCH_ROWS}", idle_micros(idle));
    let mut keys = 0;
    // Each function has its own transaction, so that the locks of one are not kept during the search of the other.
    for function in ["prune", "session_prune"] {
        keys += count(client, &options.sql(&format!("select @.{function}({arguments})"))).await?;
    }
    // A role whose grants are older than rate limits must still be able to prune the rest.
    keys += optional(count(client, &options.sql(&delete_idle_rates())).await)?.unwrap_or(0);
    let mut records = 0;
    for (table, is_held) in RECORD_TABLES {
        // A job waits for its record's row, so the aggregates end the search before any row is locked. A record that
        // was replaced since then has another time.
        let sql = format!(
            "with expired as materialized (
                select array_agg(key) as keys, array_agg(stored) as times from (
                    select n.key, n.stored from @.{table} n
                    where n.stored + 1000 * {KEEP_MILLIS} <= (select @.clock()) and not ({is_held})
                    limit {BATCH_ROWS}) found
            ), deleted as (
                delete from @.{table} where key = any(array(
                    select unchanged.key from expired, unnest(keys, times) e(key, stored), lateral (
                        select n.key from @.{table} n where n.key = e.key and n.stored = e.stored
                        for update skip locked) unchanged))
                returning 1)
            select count(*) from deleted"
        );
        records += count(client, &options.sql(&sql)).await?;
    }
    Ok(page(keys, records))
}

/// The lock checks each row again, so a name that has just been used stays.
fn delete_idle_rates() -> String {
    format!(
        "with deleted as (
            delete from @.tenure_rates where name = any(array(
                select name from @.tenure_rates where empty_us <= (select @.clock())
                limit {BATCH_ROWS} for update skip locked))
            returning 1)
        select count(*) from deleted"
    )
}

/// Runs a query that returns one number, in its own transaction. One message carries all of it, so it also works
/// through a pooler. Compiling a query would take longer than running it, partly while rows are locked.
async fn count(client: &Client, query: &str) -> Result<i64> {
    let sql = format!("set transaction isolation level read committed; set local jit = off; {query}");
    let messages = client.simple_query(&sql).await.map_err(failure)?;
    let number = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()??.parse().ok(),
        _ => None,
    });
    number.ok_or_else(|| bad_reply("a reply without the expected number"))
}
