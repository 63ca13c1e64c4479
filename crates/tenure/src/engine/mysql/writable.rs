//! Keeps requests away from a primary that was demoted while connections to it stayed open.
//!
//! `read_only` stops neither a privileged user nor a procedure that such a user has defined. A write on a demoted
//! primary is missing on the new primary, and it breaks replication when the old primary becomes a replica. Current
//! procedures check the setting themselves. The check before a call also covers older procedures, which an older
//! `tenure init` can reinstall while a client holds locks.

use sqlx::mysql::{MySqlConnection, MySqlRow};
use sqlx::{Executor as _, Row as _};

use super::failure::failure;
use crate::base::error::{Error, Result};
use crate::engine_common::sql::errors::unavailable;

/// The error number ("value is out of range") with which a [`guarded_call`] fails on a read-only server.
pub(super) const GUARD_FAILED: u16 = 1690;

/// Builds the text of a call that fails on a read-only server before the procedure starts, without an extra round trip.
///
/// An SQL expression cannot raise a custom error, so the first argument overflows instead. `$rest` contains the other
/// arguments.
macro_rules! guarded_call {
    ($procedure:literal, $rest:literal) => {
        concat!(
            "call ",
            $procedure,
            "(if(exp(1000 * (cast(@@global.read_only as char) not in ('0', 'OFF'))), ?, null)",
            $rest,
            ")"
        )
    };
}
pub(super) use guarded_call;

/// Fails if the server is read-only, even if the user could write to it.
///
/// # Errors
/// `Unavailable` if the server is read-only or does not reply.
pub async fn check_writable(connection: &mut MySqlConnection) -> Result<()> {
    if is_read_only(connection).await.map_err(|error| failure(&error).surely())? {
        return Err(read_only());
    }
    Ok(())
}

/// Returns whether a reply says that the server was read-only after the commit. If so, another server is the primary
/// and may lack the write.
pub(super) fn was_demoted(rows: &[MySqlRow]) -> bool {
    let setting = rows.first().and_then(|row| row.try_get_unchecked::<String, _>("read_only").ok());
    setting.is_some_and(|setting| !is_off(&setting))
}

async fn is_read_only(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    let row = connection.fetch_one("select cast(@@global.read_only as char)").await?;
    Ok(!is_off(&row.try_get_unchecked::<String, _>(0)?))
}

pub(super) fn is_off(setting: &str) -> bool {
    ["0", "OFF"].contains(&setting)
}

pub(super) fn read_only() -> Error {
    unavailable("the server is read-only, so it is probably a replica").advice("connect to the primary")
}
