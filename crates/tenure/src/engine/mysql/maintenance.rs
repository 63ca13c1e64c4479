//! Administrative operations: installing or updating the schema, and pruning unused keys and expired run records.

use std::time::Duration;

use sqlx::mysql::MySqlConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, Row as _};

use super::connection::{check_server, check_version, open_session};
use super::failure::{failure, is_conflict};
use super::options::{DEFAULT_REQUEST_LIMIT, Options};
use super::retry::MissingProcedureRetry;
use super::revision::{Installation, procedures_to_keep};
use super::schema::{self, INIT_LOCK, Replacement};
use super::unique_keys::missing_keys;
use super::writable::check_writable;
use crate::base::error::{Error, ErrorKind, Result};
use crate::contract::PrunePage;
use crate::engine_common::batch::optional;
use crate::engine_common::login::while_answered;
use crate::engine_common::sql::errors::{request_timed_out, unavailable};
use crate::engine_common::sql::prune::{BATCH_ROWS, idle_micros, page};
use crate::engine_common::sql::revision::not_replaced;
use crate::engine_common::sql::unique_keys::{KeyScope, MissingKeys};

/// The minimum timeout of each statement of `init`. Creating tables takes longer than the default timeout.
const MIN_INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a prune is repeated after a deadlock. A request can cause one by inserting a name that is being deleted.
const MAX_PRUNE_CONFLICTS: u8 = 3;

/// Creates or updates the schema on a dedicated connection. Sends no DDL if the schema is current, or if its tables
/// need a repair, which it returns.
pub(super) async fn init(options: Options) -> Result<MissingKeys> {
    let timeout = options.timeout.max(MIN_INIT_TIMEOUT);
    let installing = async {
        let mut connection = open_session(&options).await?;
        let missing = install(&mut connection, timeout).await.map_err(|error| options.add_address(error))?;
        // The server releases the user-level locks when the connection ends, even if the close fails.
        let _ = connection.close().await;
        Ok(missing)
    };
    while_answered(timeout, installing, || request_timed_out(timeout)).await
}

/// Fails if a procedure has an earlier revision, after `cause` has kept [`init`] from updating the schema. One that
/// seems to be missing may only be invisible to this user.
pub(super) async fn require_current(options: Options, cause: Error) -> Result<()> {
    let reading = async {
        let mut connection = open_session(&options).await?;
        let installation = optional(Installation::read(&mut connection).await);
        let _ = connection.close().await;
        installation
    };
    match while_answered(options.timeout, reading, || request_timed_out(options.timeout)).await? {
        Some(installation) if installation.has_earlier_revision => Err(not_replaced(&cause)),
        _ => Ok(()),
    }
}

async fn install(connection: &mut MySqlConnection, timeout: Duration) -> Result<MissingKeys> {
    let replacement = check_server(connection).await?.replacement;
    for setting in schema::SETTINGS {
        execute(connection, setting.to_owned()).await?;
    }
    lock(connection, INIT_LOCK, timeout).await?;
    let missing = missing_keys(connection, KeyScope::All).await?;
    if missing.is_empty() {
        update_schema(connection, replacement).await?;
    }
    Ok(missing)
}

async fn update_schema(connection: &mut MySqlConnection, replacement: Replacement) -> Result<()> {
    if Installation::read(connection).await?.is_current {
        match connection.fetch_all("call tenure_version()").await {
            Ok(rows) if !rows.is_empty() => return check_version(&rows),
            // The version row is missing, or the definer may not read it. Reinstalling fixes both.
            _ => {}
        }
    }
    reject_foreign_objects(connection).await?;
    replace_schema(connection, replacement).await
}

async fn replace_schema(connection: &mut MySqlConnection, replacement: Replacement) -> Result<()> {
    let kept = procedures_to_keep(connection).await.map_err(|error| failure(&error).surely())?;
    for statement in schema::statements(replacement, &kept) {
        check_writable(connection).await?;
        execute(connection, statement).await?;
    }
    if Installation::read(connection).await?.definer_ignores_read_only {
        tracing::warn!(
            "the definer of the procedures can write despite read_only; clients must log in as a user who cannot, \
             or a write during a switchover can stop replication"
        );
    }
    Ok(())
}

async fn execute(connection: &mut MySqlConnection, statement: String) -> Result<()> {
    connection
        .execute(sqlx::raw_sql(AssertSqlSafe(statement)))
        .await
        .map(drop)
        .map_err(|error| failure(&error))
}

/// Takes the user-level lock whose name is the value of the SQL expression `name`.
async fn lock(connection: &mut MySqlConnection, name: &str, timeout: Duration) -> Result<()> {
    let query = sqlx::raw_sql(AssertSqlSafe(format!("select get_lock({name}, {})", timeout.as_secs())));
    let taken = connection.fetch_one(query).await.and_then(|row| row.try_get_unchecked::<Option<i64>, _>(0));
    if taken.map_err(|error| failure(&error).surely())? == Some(1) {
        return Ok(());
    }
    Err(unavailable("another tenure init is still running").advice("try again when it has finished"))
}

/// Rejects a database in which the script would replace another application's object, or mistake it for Tenure's.
async fn reject_foreign_objects(connection: &mut MySqlConnection) -> Result<()> {
    let failed = |error: sqlx::Error| failure(&error).surely();
    let query = sqlx::raw_sql(AssertSqlSafe(schema::foreign_object_query()));
    let Some(found) = connection.fetch_optional(query).await.map_err(failed)? else { return Ok(()) };
    let found: String = found.try_get_unchecked(0).map_err(failed)?;
    let what = format!("the database has a {found} that does not belong to Tenure");
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("nothing was created; use a dedicated database for locks"))
}

/// Deletes one batch of unused keys, idle rate limits and expired run records on a dedicated connection.
pub(super) async fn prune_batch(options: Options, idle: Duration) -> Result<PrunePage> {
    let mut connection = open_session(&options).await?;
    let keys = prune(&mut connection, idle_micros(idle), BATCH_ROWS).await?;
    let records = sqlx::query_scalar("call tenure_prune_notes(?)").bind(BATCH_ROWS);
    let records = records.fetch_one(&mut connection).await.map_err(|error| failure(&error))?;
    // Without the procedure, or the permission for it, there are no rate limits to prune.
    let rates = sqlx::query_scalar::<_, i64>("call tenure_prune_rates(?)").bind(BATCH_ROWS);
    let rates = optional(rates.fetch_one(&mut connection).await.map_err(|error| failure(&error)))?;
    let _ = connection.close().await;
    Ok(page(keys + rates.unwrap_or(0), records))
}

/// Removes at most `max_keys` keys that have been unused for `idle_micros`, and returns how many it removed.
///
/// # Errors
/// `Unavailable` if the server is read-only or does not reply, and `Unsupported` if the schema is missing.
pub(super) async fn prune(connection: &mut MySqlConnection, idle_micros: i64, max_keys: i32) -> Result<i64> {
    let mut retry = MissingProcedureRetry::new(DEFAULT_REQUEST_LIMIT);
    let mut conflicts = 0;
    loop {
        check_writable(connection).await?;
        let call = sqlx::query_scalar("call tenure_prune(?, ?)").bind(idle_micros).bind(max_keys);
        match call.fetch_one(&mut *connection).await {
            Ok(removed) => return Ok(removed),
            Err(error) if is_conflict(&error) && conflicts < MAX_PRUNE_CONFLICTS => conflicts += 1,
            Err(error) => retry.wait(connection, &error).await?,
        }
    }
}
