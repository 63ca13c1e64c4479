//! The fence for any driver. It proves that a transaction is open, writes the mark, and decides from the locked row.
//!
//! Only the row can admit a holder, because drivers disagree about the row count of an upsert. The text of a driver's
//! error only selects the message, except that on SQLite a specific error is the proof of a transaction.
//!
//! The caller drives the steps. A function that took an async closure would not compile in a spawned task, because the
//! compiler cannot prove that its future is `Send`.

mod statements;

use std::error::Error as StdError;
use std::iter::successors;

use self::statements::{PROBE, parse_row, raise_mark, read_mark};
use super::Dialect;
use super::text::table;
use super::verdict::{ENTER, admit, missing_key, no_transaction, unconfirmed};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::fence::mark::check_fenceable;
use crate::fence::{FenceError, Stamp};

/// One check of a fencing token, in a transaction of any SQL driver, whether it is async or blocking.
///
/// Run each statement in your transaction, and record its result, until there is no further statement. The holder is
/// then admitted, and the resource's high-water mark is raised. The check shares its marks and its
/// [rules](crate::fence::sql) with the fence for sqlx, and with that for Python.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(mut client: tokio_postgres::Client, lease: tenure::Lease)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// use tenure::fence::sql::{Check, Dialect};
///
/// let tx = client.transaction().await?;
/// let mut check = Check::new(Dialect::Postgres, None, "orders/42", &lease)?;
/// while let Some(sql) = check.next_statement()? {
///     check.record(tx.query_typed(&sql, &[]).await.map(|rows| rows.first().map(|row| row.get(0))))?;
/// }
/// tx.execute("update orders set state = 'paid' where id = 42", &[]).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
///
/// | Driver | The argument of `record` |
/// | --- | --- |
/// | mysql_async | `tx.query_first(sql).await` |
/// | rusqlite | `tx.query_row(&sql, [], \|row\| row.get(0)).optional()` |
/// | Diesel on PostgreSQL, with its prelude | `diesel::dsl::sql::<diesel::sql_types::Text>(&sql).get_result(connection).optional()` |
/// | sqlx 0.8 on PostgreSQL | `sqlx::query_scalar(&sql).persistent(false).fetch_optional(&mut *tx).await` |
#[doc(alias("tokio_postgres", "diesel", "mysql_async", "rusqlite"))]
#[derive(Debug)]
#[must_use = "nothing is checked until all statements have run"]
pub struct Check {
    dialect: Dialect,
    table: String,
    name: String,
    stamp: Stamp,
    state: Result<State, FenceError>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Before(Step),
    /// The caller has the statement, and has not recorded its result.
    During(Step),
    Admitted,
    /// The caller has been told of its admission, which holds for no other transaction.
    Ended,
}

/// No step before `Write` changes data, or starts the transaction's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// On MySQL, sets a savepoint, which outlasts its statement only in a transaction.
    Savepoint,
    ProveTransaction,
    Write,
    /// SQLite reports a missing key from its cached schema, which only a statement that runs refreshes.
    RefreshSchema,
    WriteAgain,
    Read,
}

impl Check {
    /// Prepares to check `stamp`, which is usually `&lease`, against the resource `name`.
    ///
    /// `schema` is as for [`script`](super::script), which creates the table. To name a realm, use [`Stamp::in_realm`].
    ///
    /// # Errors
    /// [`Unsupported`](FenceError::Unsupported) for semaphore permits, and [`Degraded`](FenceError::Degraded) for token
    /// 0. [`Store`](FenceError::Store) of the kind `Invalid` if `name` is not a valid [`Key`], or `schema` is invalid.
    pub fn new(
        dialect: Dialect,
        schema: Option<&str>,
        name: &str,
        stamp: impl Into<Stamp>,
    ) -> Result<Check, FenceError> {
        let stamp: Stamp = stamp.into();
        check_fenceable(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        Key::new(name).map_err(|error| error.operation(ENTER))?;
        let table = table(dialect, schema).map_err(|error| error.operation(ENTER))?;
        let first = if dialect == Dialect::MySql { Step::Savepoint } else { Step::ProveTransaction };
        Ok(Check { dialect, table, name: name.to_owned(), stamp, state: Ok(State::Before(first)) })
    }

    /// Returns the next statement to run, or `None` if the holder is admitted.
    ///
    /// A statement contains its values, so do not cache it. Only one that begins with `select` has a row. On MySQL,
    /// send the others as text, because a savepoint cannot be prepared.
    ///
    /// # Errors
    /// The error of an earlier [`record`](Check::record). [`Store`](FenceError::Store) of the kind `Invalid` if the
    /// last result was not recorded, or if the check has already ended.
    pub fn next_statement(&mut self) -> Result<Option<String>, FenceError> {
        match self.state.clone()? {
            State::Before(step) => {
                self.state = Ok(State::During(step));
                Ok(Some(self.statement(step)))
            }
            State::Admitted => {
                self.state = Ok(State::Ended);
                Ok(None)
            }
            State::During(_) | State::Ended => Err(out_of_order()),
        }
    }

    /// Records the result of the last statement: the text of its row if it has one, or the driver's error. Pass every
    /// error on, because on SQLite one of them is expected.
    ///
    /// # Errors
    /// Roll back after any error, because the rest of the transaction would not be fenced.
    ///
    /// - [`Stale`](FenceError::Stale) or [`Mismatch`](FenceError::Mismatch) if the stamp is rejected. A SQLite database
    ///   that is not in UTF-8 gives `Mismatch` for every stamp.
    /// - [`Store`](FenceError::Store) of the kind `Invalid` if no transaction is open, or if the table lacks its unique
    ///   key.
    /// - `Store` of the kind `Unavailable` if the statement has failed in any other way. Its
    ///   [`source`](StdError::source) is the driver's error. Downcast that to recognize a deadlock or a serialization
    ///   failure.
    pub fn record(
        &mut self,
        result: Result<Option<String>, impl Into<Box<dyn StdError + Send + Sync>>>,
    ) -> Result<(), FenceError> {
        self.state = self.state.clone().and_then(|state| match state {
            State::During(step) => {
                self.state_after(step, result.map_err(|error| driver_failure(error.into())))
            }
            _ => Err(out_of_order()),
        });
        self.state.clone().map(drop)
    }

    fn statement(&self, step: Step) -> String {
        let Check { dialect, table, name, stamp, .. } = self;
        match (step, dialect) {
            (Step::Savepoint, _) => "savepoint tenure_fence".to_owned(),
            (Step::ProveTransaction, Dialect::MySql) => "release savepoint tenure_fence".to_owned(),
            // The upsert takes the same lock.
            (Step::ProveTransaction, Dialect::Postgres) => {
                format!("lock table {table} in row exclusive mode")
            }
            // No statement of SQLite needs a transaction. This one has no effect outside one, and fails inside.
            (Step::ProveTransaction, Dialect::Sqlite) => "pragma temp.synchronous = off".to_owned(),
            (Step::Write | Step::WriteAgain, _) => raise_mark(*dialect, table, name, stamp),
            (Step::RefreshSchema | Step::Read, _) => read_mark(*dialect, table, name),
        }
    }

    fn state_after(&self, step: Step, result: Result<Option<String>>) -> Result<State, FenceError> {
        let is_key_missing = result.as_ref().is_err_and(|error| error.what().contains("ON CONFLICT"));
        let next = match step {
            Step::Savepoint => result.map(|_| Step::ProveTransaction),
            Step::ProveTransaction => self.require_transaction(result).map(|()| Step::Write),
            Step::Write if is_key_missing && self.dialect == Dialect::Sqlite => Ok(Step::RefreshSchema),
            Step::Write | Step::WriteAgain if is_key_missing => Err(missing_key(&self.table)),
            Step::Write | Step::WriteAgain => result.map(|_| Step::Read),
            Step::RefreshSchema => result.map(|_| Step::WriteAgain),
            Step::Read => return self.judge(result?.as_deref()).map(|()| State::Admitted),
        };
        Ok(State::Before(next?))
    }

    fn require_transaction(&self, proof: Result<Option<String>>) -> Result<()> {
        let mentions = |text: &str| proof.as_ref().is_err_and(|error| error.what().contains(text));
        // The servers leave these words untranslated.
        let is_outside = match self.dialect {
            Dialect::Postgres => mentions("LOCK TABLE"),
            Dialect::MySql => mentions("SAVEPOINT tenure_fence"),
            Dialect::Sqlite if mentions("may not be changed inside a transaction") => return Ok(()),
            Dialect::Sqlite => proof.is_ok(),
        };
        if is_outside {
            return Err(no_transaction().advice("start a transaction, and run the check and the write in it"));
        }
        proof.map(drop)
    }

    fn judge(&self, row: Option<&str>) -> Result<(), FenceError> {
        let ([engine, realm, key], mark) = row.and_then(parse_row).ok_or_else(|| {
            unconfirmed().advice("roll back, and check that the row of each query is recorded")
        })?;
        if engine == PROBE {
            return Err(missing_key(&self.table).into());
        }
        let raised =
            admit([&engine, &realm, &key], mark, &self.stamp).map_err(|error| error.at(&self.name))?;
        if raised == mark { Ok(()) } else { Err(unconfirmed().into()) }
    }
}

fn out_of_order() -> FenceError {
    Error::new(ErrorKind::Invalid, "the steps of the check are out of order")
        .operation(ENTER)
        .advice(
            "roll back; record one result for each statement, and create a new check for each transaction",
        )
        .into()
}

fn driver_failure(error: Box<dyn StdError + Send + Sync>) -> Error {
    // Some drivers have the server's message only in the source of their error, and others repeat it there.
    let mut what = "a statement failed".to_owned();
    for cause in successors(Some(&*error as &dyn StdError), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !what.contains(&cause) {
            what = format!("{what}: {cause}");
        }
    }
    let advice = "roll back; if the table of marks is missing, create it with fence::sql::script";
    Error::new(ErrorKind::Unavailable, what).operation(ENTER).advice(advice).boxed_source(error)
}
