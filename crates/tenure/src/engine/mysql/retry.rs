//! Retries a call during the gap in which `tenure init` has dropped its procedure and not yet recreated it.
//!
//! MySQL cannot replace a procedure atomically, and the printed script does not on MariaDB either. A call that finds a
//! procedure missing has changed nothing, because its transaction is rolled back.

#![allow(
    clippy::disallowed_methods,
    reason = "request timeouts use the clock of the runtime that sets their timers"
)]

use std::time::Duration;

use sqlx::mysql::MySqlConnection;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::Instant;

use super::failure::{NO_SUCH_ROUTINE, failure, number};
use super::schema::INIT_LOCK;
use crate::base::error::Error;
use crate::engine_common::sql::errors::unavailable;

const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How many times a call is retried although no `init` is running. One may have ended between the call and the check.
const RETRIES_WITHOUT_INIT: u8 = 2;

/// The retry state of one call.
pub(super) struct MissingProcedureRetry {
    deadline: Instant,
    retries_without_init: u8,
}

impl MissingProcedureRetry {
    /// Limits the retries to part of the request's `timeout`, so that nothing is sent after the caller has given up.
    pub(super) fn new(timeout: Duration) -> MissingProcedureRetry {
        MissingProcedureRetry { deadline: Instant::now() + timeout * 3 / 4, retries_without_init: 0 }
    }

    /// Waits until a call that failed with `error` can be retried, or returns the error to report.
    pub(super) async fn wait(
        &mut self,
        connection: &mut MySqlConnection,
        error: &sqlx::Error,
    ) -> Result<(), Error> {
        if number(error) != Some(NO_SUCH_ROUTINE) {
            return Err(failure(error));
        }
        if is_init_running(connection).await {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if self.retries_without_init < RETRIES_WITHOUT_INIT {
            self.retries_without_init += 1;
        } else {
            return Err(failure(error));
        }
        if Instant::now() >= self.deadline {
            return Err(unavailable("a procedure is missing while tenure init replaces it")
                .advice("try again shortly"));
        }
        Ok(())
    }
}

async fn is_init_running(connection: &mut MySqlConnection) -> bool {
    let query = sqlx::raw_sql(AssertSqlSafe(format!("select is_used_lock({INIT_LOCK}) is not null")));
    let is_used = connection.fetch_one(query).await.and_then(|row| row.try_get_unchecked::<i64, _>(0));
    matches!(is_used, Ok(1))
}
