//! Checks whether the installed functions are current, and updates them if they are not.

use std::time::Duration;

use tokio_postgres::Client;

use super::connection::{dial, drive_while};
use super::failure::{EMPTY_META_ADVICE, failure};
use super::options::Options;
use super::schema::{self, REVISION, VERSION};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine_common::batch::optional;
use crate::engine_common::sql::codec::{self, Columns};
use crate::engine_common::sql::errors::{request_timed_out, unavailable};
use crate::engine_common::sql::revision::{not_replaced, reject_outdated};
use crate::engine_common::sql::unique_keys::{KeyScope, MissingKeys};

/// The timeout of `init`. Creating tables takes longer than the request timeout allows.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates or updates the schema in one transaction on a dedicated connection. Sends no DDL if the schema is current.
pub(super) async fn init(options: Options) -> Result<()> {
    let mut connection = dial(&options).await?;
    let installing = drive_while(&mut connection.messages, install(&connection.client, &options));
    let timed_out = |_| unavailable(format!("the script did not finish within {INIT_TIMEOUT:?}")).maybe();
    tokio::time::timeout(INIT_TIMEOUT, installing).await.map_err(timed_out)?
}

async fn install(client: &Client, options: &Options) -> Result<()> {
    let query = async |text: String| client.query_typed(&text, &[]).await.map_err(failure);
    let mut missing = MissingKeys::default();
    // The user may not be allowed to read `pg_index`. Each request proves its keys anyway.
    let rows = optional(query(schema::missing_keys_query(&options.schema, KeyScope::All)).await)?;
    if rows.is_none() {
        tracing::warn!(
            "the unique keys were not checked, because this user may not read pg_index and pg_constraint"
        );
    }
    for row in rows.unwrap_or_default() {
        missing.add(row.text(0)?.unwrap_or_default(), row.text(1)?.unwrap_or_default());
    }
    missing.require_none()?;
    // The check runs under the lock, so that only the first of several concurrent runs sends the script.
    let begin = format!("begin isolation level read committed; {}", schema::LOCK);
    client.batch_execute(&begin).await.map_err(failure)?;
    let is_current = codec::single_number(&query(schema::is_current_query(&options.schema)).await?)? != 0
        && check_version(&query(options.sql("select version from @.meta")).await?).is_ok();
    // The script commits the transaction. It also rejects a different version, and restores a missing version row.
    let rest = if is_current { "commit".to_owned() } else { schema::script(&options.schema) };
    client.batch_execute(&rest).await.map_err(failure)
}

/// Fails if the catalog shows that the schema is not current, after `cause` has kept [`init`] from updating it.
pub(super) async fn require_current(options: Options, cause: Error) -> Result<()> {
    let mut connection = dial(&options).await?;
    let text = schema::is_current_query(&options.schema);
    let query = async { connection.client.query_typed(&text, &[]).await.map_err(failure) };
    let reply = tokio::time::timeout(options.timeout, drive_while(&mut connection.messages, query)).await;
    match optional(reply.map_err(|_| request_timed_out(options.timeout))?)? {
        Some(rows) if codec::single_number(&rows)? == 0 => Err(not_replaced(&cause)),
        _ => Ok(()),
    }
}

/// Rejects a schema whose table `meta` has a different version.
pub(super) fn check_version(rows: &[impl Columns]) -> Result<()> {
    let found = codec::version(rows)
        .map_err(|error| if rows.is_empty() { error.advice(EMPTY_META_ADVICE) } else { error })?;
    if found == VERSION {
        return Ok(());
    }
    let what =
        format!("the schema has version {found}, but this release of Tenure supports version {VERSION}");
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("use the release that created the schema, or a newer one"))
}

/// Fails if the reply to [`schema::outdated_revision_query`] has a revision.
pub(super) fn check_revision(reply: Result<Vec<impl Columns>>) -> Result<()> {
    reject_outdated(reply.and_then(|rows| rows.first().map_or(Ok(None), |row| row.number(0))), REVISION)
}
