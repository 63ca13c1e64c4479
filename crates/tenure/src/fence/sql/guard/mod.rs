//! The fence that runs inside an sqlx transaction.

mod database;
mod failure;
mod gate;
#[cfg(all(feature = "postgres", feature = "sqlx-postgres"))]
mod postgres_marks;
mod statements;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

pub use self::database::Database;
use self::database::{Outcome, Value};
pub(crate) use self::failure::is_contention;
use self::failure::{failure, is_key_missing};
pub use self::gate::Gate;
#[cfg(all(feature = "postgres", feature = "sqlx-postgres"))]
pub use self::postgres_marks::PostgresMarks;
use self::statements::Statements;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::Mode;
use crate::fence::mark::check_fenceable;
use crate::fence::sql::Dialect;
use crate::fence::sql::verdict::{ENTER, admit, lock_of, missing_key, no_transaction, unconfirmed};
use crate::fence::stamp::check_name;
use crate::fence::{FenceError, Mark, Stamp};

/// The maximum number of marks that one call of [`Fence::list`] returns.
pub const MAX_LISTED: u16 = 1000;

/// A fence that stores its high-water marks in the same database as the rows that it protects.
///
/// Create it once and clone it, which is cheap. The [module documentation](crate::fence::sql) has an example and the
/// rules for using it. This type needs one of the features `sqlx-postgres`, `sqlx-mysql` and `sqlx-sqlite`.
pub struct Fence<DB> {
    statements: Arc<Statements>,
    realm: Option<Arc<str>>,
    database: PhantomData<fn() -> DB>,
}

/// A stored high-water mark and the lock that it belongs to.
#[doc(alias = "MarkInfo")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shown {
    /// The name of the protected resource.
    pub name: String,
    /// The engine of the lock.
    pub engine: String,
    /// The realm (deployment) of the engine, or an empty string if none was named.
    pub realm: String,
    /// The key of the lock.
    pub key: String,
    /// The highest fencing tokens seen so far.
    pub mark: Mark,
}

#[cfg(feature = "sqlx-postgres")]
impl Fence<sqlx::Postgres> {
    /// Creates a fence for PostgreSQL that uses the table `tenure.marks`.
    #[must_use]
    pub fn postgres() -> Self {
        Fence::new()
    }
}

#[cfg(feature = "sqlx-mysql")]
impl Fence<sqlx::MySql> {
    /// Creates a fence for MySQL or MariaDB that uses the table `tenure_marks` in the connection's database.
    #[must_use]
    pub fn mysql() -> Self {
        Fence::new()
    }
}

#[cfg(feature = "sqlx-sqlite")]
impl Fence<sqlx::Sqlite> {
    /// Creates a fence for SQLite that uses the table `tenure_marks`.
    #[must_use]
    pub fn sqlite() -> Self {
        Fence::new()
    }
}

impl<DB: Database> Fence<DB> {
    /// Creates a fence that uses the default table. This constructor suits code that is generic over the database.
    #[must_use]
    pub fn new() -> Self {
        let statements = Statements::new(DB::DIALECT, None);
        let statements =
            statements.unwrap_or_else(|error| unreachable!("the default table name is valid: {error}"));
        Fence { statements: Arc::new(statements), realm: None, database: PhantomData }
    }

    /// Stores the marks in another PostgreSQL schema, MySQL database or attached SQLite database.
    ///
    /// # Errors
    /// `Invalid` if the name is empty, is longer than 128 bytes or contains a control character.
    pub fn in_schema(mut self, schema: &str) -> Result<Self> {
        self.statements = Arc::new(Statements::new(DB::DIALECT, Some(schema))?);
        Ok(self)
    }

    /// Sets the realm (deployment) for stamps that do not name one. See [one mark, one
    /// lock](crate::fence#one-mark-one-lock).
    ///
    /// # Errors
    /// The same as for [`in_schema`](Fence::in_schema).
    pub fn in_realm(mut self, realm: &str) -> Result<Self> {
        check_name("the realm name", realm)?;
        self.realm = Some(realm.into());
        Ok(self)
    }

    /// Checks a fencing token against the resource `name`, and raises its high-water mark within the transaction.
    ///
    /// `stamp` is either `&lease` or a [`Stamp`], for example from an HTTP header. Call this method before you read
    /// anything that the write depends on.
    ///
    /// The check takes one statement. If the token is rejected, a second statement finds the reason. On MySQL, the
    /// first entry of a name takes a second statement too, which checks the table's key. While another open transaction
    /// has entered the same name, the call waits for up to the database's own lock timeout.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[cfg(feature = "sqlx-postgres")]
    /// # async fn example(pool: sqlx::PgPool, lease: tenure::Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// let fence = tenure::fence::sql::Fence::postgres();
    /// let mut tx = pool.begin().await?;
    /// // On an error, `?` drops the transaction, which rolls it back.
    /// fence.enter(&mut tx, "orders/42", &lease).await?;
    /// sqlx::query("update orders set state = 'paid' where id = 42").execute(&mut *tx).await?;
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Roll back after any error, because the rest of the transaction would not be fenced.
    ///
    /// - [`Stale`](FenceError::Stale), [`Mismatch`](FenceError::Mismatch), [`Unsupported`](FenceError::Unsupported) or
    ///   [`Degraded`](FenceError::Degraded) if the stamp is rejected.
    /// - [`Contended`](FenceError::Contended) after a deadlock, a serialization failure or a lock timeout.
    /// - [`Store`](FenceError::Store) for other failures. Its kind is `Invalid` if `name` is not a valid [`Key`], if
    ///   sqlx has not started a transaction, if an earlier error aborted the transaction, or if the table or its unique
    ///   key is missing.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been raised in this transaction. Roll back.
    #[doc(alias = "check", alias = "validate", alias = "check_token")]
    pub async fn enter(
        &self,
        transaction: &mut DB::Connection,
        name: &str,
        stamp: impl Into<Stamp>,
    ) -> Result<(), FenceError> {
        let mut stamp: Stamp = stamp.into();
        if let (Some(realm), None) = (&self.realm, stamp.realm()) {
            stamp = stamp.in_realm(&**realm).map_err(|error| error.operation(ENTER))?;
        }
        check_fenceable(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        Key::new(name).map_err(|error| error.operation(ENTER))?;
        if !DB::is_in_transaction(transaction) {
            let advice = "start a transaction with sqlx's begin or begin_with, and write in that transaction";
            return Err(no_transaction().advice(advice).into());
        }
        let token = Value::Number(i64::try_from(stamp.token().get()).unwrap_or(i64::MAX));
        let lock = lock_of(&stamp).map(Value::Text);
        let mut values = vec![Value::Text(name)];
        values.extend(lock);
        values.push(token);
        if DB::DIALECT == Dialect::MySql {
            // MySQL's placeholders are not numbered, so repeated values must be bound again.
            values.extend(lock);
            values.extend([token, token]);
        }
        let text =
            if stamp.mode() == Mode::Exclusive { &self.statements.write } else { &self.statements.read };
        let failed = |error| failure(ENTER, &self.statements.table, error);
        let mut result = DB::pass(transaction, text, &values).await;
        if DB::DIALECT == Dialect::Sqlite && result.as_ref().is_err_and(is_key_missing) {
            // SQLite reports this from its cached schema, which only a statement that runs refreshes.
            DB::marks(transaction, &self.statements.show, &[Value::Text(name)]).await.map_err(failed)?;
            result = DB::pass(transaction, text, &values).await;
        }
        match result.map_err(failed)? {
            Outcome::Passed => Ok(()),
            Outcome::Rejected => Err(self.explain_rejection(transaction, name, &stamp).await.at(name)),
            Outcome::Inserted => self.require_key(transaction, name).await,
        }
    }

    /// Fails unless the mark that MySQL has just inserted is the only one that its name can have.
    async fn require_key(&self, transaction: &mut DB::Connection, name: &str) -> Result<(), FenceError> {
        let probed = DB::pass(transaction, &self.statements.probe_key, &[Value::Text(name)]).await;
        match probed.map_err(|error| failure(ENTER, &self.statements.table, error))? {
            Outcome::Passed => Ok(()),
            Outcome::Inserted => Err(missing_key(&self.statements.table).into()),
            Outcome::Rejected => Err(unconfirmed().into()),
        }
    }

    /// Finds out why a stamp was rejected. The rejecting statement locked the row, so the row cannot have changed
    /// since.
    async fn explain_rejection(
        &self,
        transaction: &mut DB::Connection,
        name: &str,
        stamp: &Stamp,
    ) -> FenceError {
        let found = DB::marks(transaction, &self.statements.explain, &[Value::Text(name)]).await;
        let shown = match found {
            Ok(found) => found.into_iter().next(),
            Err(error) => return failure(ENTER, &self.statements.table, error),
        };
        let Some(shown) = shown else { return unconfirmed().into() };
        match admit([&shown.engine, &shown.realm, &shown.key], shown.mark, stamp) {
            Err(error) => error,
            Ok(_) => unconfirmed().into(),
        }
    }

    /// Creates the table of marks if it does not exist, by running [`script`](crate::fence::sql::script).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[cfg(feature = "sqlx-postgres")]
    /// # async fn example(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut connection = pool.acquire().await?;
    /// tenure::fence::sql::Fence::postgres().create(&mut connection).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the database fails. Its kind is `Denied` if a permission is missing. On MySQL,
    /// its kind is `Invalid` inside a transaction, because creating a table would commit that transaction.
    ///
    /// # Cancel safety
    /// If the future is dropped, the table may or may not have been created. Calling the method again is safe.
    #[doc(alias = "init", alias = "migrate")]
    pub async fn create(&self, connection: &mut DB::Connection) -> Result<(), FenceError> {
        if DB::DIALECT == Dialect::MySql && DB::is_in_transaction(connection) {
            return Err(Error::new(ErrorKind::Invalid, "creating a table would commit the open transaction")
                .operation(CREATE)
                .advice("create the table before you start the transaction")
                .into());
        }
        // Probe for the table first, so that a user without permission to create it succeeds if it exists. Skip the
        // probe inside a transaction, which a failed query would abort.
        if !DB::is_in_transaction(connection) {
            match self.list(connection, "", None, 0).await {
                Ok(_) => return Ok(()),
                // The script would skip another application's table, and so seem to succeed.
                Err(FenceError::Store(error)) if error.kind() == ErrorKind::Unsupported => {
                    return Err(FenceError::Store(error.called(CREATE)));
                }
                Err(_) => {}
            }
        }
        let created = DB::script(connection, &self.statements.create).await;
        created.map_err(|error| failure(CREATE, &self.statements.table, error))
    }

    /// Returns the high-water mark of the resource `name`, or `None` if it has no mark.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[cfg(feature = "sqlx-postgres")]
    /// # async fn example(connection: &mut sqlx::PgConnection) -> Result<(), tenure::fence::FenceError> {
    /// let fence = tenure::fence::sql::Fence::postgres();
    /// if let Some(shown) = fence.show(connection, "orders/42").await? {
    ///     println!("lock {}, highest token {}", shown.key, shown.mark.seen());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the database fails.
    ///
    /// # Cancel safety
    /// This method only reads, so it is safe to cancel.
    #[doc(alias = "get", alias = "inspect")]
    pub async fn show(
        &self,
        connection: &mut DB::Connection,
        name: &str,
    ) -> Result<Option<Shown>, FenceError> {
        let found = DB::marks(connection, &self.statements.show, &[Value::Text(name)]).await;
        let found = found.map_err(|error| failure(SHOW, &self.statements.table, error))?;
        Ok(found.into_iter().next())
    }

    /// Returns one page of the marks whose names start with `starts_with`, sorted by the bytes of their names.
    ///
    /// A page has at most `most` marks, and never more than [`MAX_LISTED`]. To get the next page, pass the last name of
    /// this page as `after`.
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the database fails.
    ///
    /// # Cancel safety
    /// This method only reads, so it is safe to cancel.
    pub async fn list(
        &self,
        connection: &mut DB::Connection,
        starts_with: &str,
        after: Option<&str>,
        most: u16,
    ) -> Result<Vec<Shown>, FenceError> {
        let most = most.min(MAX_LISTED);
        let values =
            [Value::Text(starts_with), Value::Text(after.unwrap_or_default()), Value::Number(most.into())];
        let found = DB::marks(connection, &self.statements.list, &values).await;
        let found = found.map_err(|error| failure(SHOW, &self.statements.table, error))?;
        Ok(with_prefix(found, starts_with))
    }

    /// Deletes the high-water mark of the resource `name` and returns it.
    ///
    /// The next holder sets a new mark, whatever its token, engine and key. Reset a mark after the lock has moved to
    /// another engine or key, or after its store was restored from a backup and issues tokens below the mark.
    ///
    /// **Stale holders are not rejected until the next holder enters.** Stop all writers first, and wait for the
    /// longest TTL in use.
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the database fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been deleted. Calling the method again is safe.
    #[doc(alias = "delete", alias = "clear")]
    pub async fn reset(
        &self,
        connection: &mut DB::Connection,
        name: &str,
    ) -> Result<Option<Shown>, FenceError> {
        let shown = self.show(connection, name).await?;
        let reset = DB::pass(connection, &self.statements.reset, &[Value::Text(name)]).await;
        reset.map_err(|error| failure(RESET, &self.statements.table, error))?;
        Ok(shown)
    }
}

const CREATE: &str = "fence create";
const SHOW: &str = "fence show";
const RESET: &str = "fence reset";

/// Cuts a sorted page at the first name that lacks the prefix. The names that have it are adjacent in byte order.
fn with_prefix(page: Vec<Shown>, prefix: &str) -> Vec<Shown> {
    page.into_iter().take_while(|shown| shown.name.starts_with(prefix)).collect()
}

/// Tenure never writes a negative mark. Such a value rejects no holder, so it reads as 0.
fn stored_token(column: i64) -> u64 {
    u64::try_from(column).unwrap_or(0)
}

impl<DB: Database> Default for Fence<DB> {
    fn default() -> Self {
        Fence::new()
    }
}

impl<DB> Clone for Fence<DB> {
    fn clone(&self) -> Self {
        Fence { statements: self.statements.clone(), realm: self.realm.clone(), database: PhantomData }
    }
}

impl<DB> fmt::Debug for Fence<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence").field("table", &self.statements.table).field("realm", &self.realm).finish()
    }
}
