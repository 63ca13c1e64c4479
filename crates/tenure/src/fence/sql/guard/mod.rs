//! The guard.

mod database;
mod failure;
mod gate;
mod statements;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

pub use self::database::Database;
use self::database::Value;
use self::failure::failure;
pub(crate) use self::failure::is_contention;
pub use self::gate::Gate;
use self::statements::Statements;
use crate::engine::Mode;
use crate::error::{Error, ErrorKind, Result};
use crate::fence::mark::admissible;
use crate::fence::sql::Dialect;
use crate::fence::stamp::check_name;
use crate::fence::{FenceError, Mark, Stamp};
use crate::key::Key;

/// The most marks of one listing.
pub const MAX_LISTED: u16 = 1000;

/// A guard whose marks are in the database of the rows it protects.
///
/// Cheap to clone; make it once. See [the module](crate::fence::sql) for how to use it.
pub struct Fence<DB> {
    statements: Arc<Statements>,
    realm: Option<Arc<str>>,
    database: PhantomData<fn() -> DB>,
}

/// A mark, and the lock that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shown {
    /// What the mark protects.
    pub name: String,
    /// The engine of the lock.
    pub engine: String,
    /// The deployment of the engine; empty if it was not named.
    pub realm: String,
    /// The key of the lock.
    pub key: String,
    /// The numbers.
    pub mark: Mark,
}

#[cfg(feature = "sqlx-postgres")]
impl Fence<sqlx::Postgres> {
    /// A guard on PostgreSQL, in the table `tenure.marks`.
    #[must_use]
    pub fn postgres() -> Self {
        Fence::new()
    }
}

#[cfg(feature = "sqlx-mysql")]
impl Fence<sqlx::MySql> {
    /// A guard on MySQL or MariaDB, in the table `tenure_marks` of the connection's database.
    #[must_use]
    pub fn mysql() -> Self {
        Fence::new()
    }
}

#[cfg(feature = "sqlx-sqlite")]
impl Fence<sqlx::Sqlite> {
    /// A guard on SQLite, in the table `tenure_marks`.
    #[must_use]
    pub fn sqlite() -> Self {
        Fence::new()
    }
}

impl<DB: Database> Fence<DB> {
    /// As the constructor of the database, for what is generic over it.
    #[must_use]
    pub fn new() -> Self {
        let statements = Statements::new(DB::DIALECT, None);
        let statements = statements.unwrap_or_else(|error| unreachable!("our own names are good: {error}"));
        Fence { statements: Arc::new(statements), realm: None, database: PhantomData }
    }

    /// Marks in another schema of PostgreSQL, another database of MySQL, an attached one of SQLite.
    ///
    /// # Errors
    /// `Invalid` for a name that is empty, longer than 128 bytes, or holds a control character.
    pub fn in_schema(mut self, schema: &str) -> Result<Self> {
        self.statements = Arc::new(Statements::new(DB::DIALECT, Some(schema))?);
        Ok(self)
    }

    /// Names the deployment that the locks live in, for stamps that name none; see
    /// [one mark, one lock](crate::fence#one-mark-one-lock).
    ///
    /// # Errors
    /// As [`in_schema`](Fence::in_schema).
    pub fn in_realm(mut self, realm: &str) -> Result<Self> {
        check_name("a realm", realm)?;
        self.realm = Some(realm.into());
        Ok(self)
    }

    /// Lets a holder into what `name` stands for, and raises its mark with the transaction; or refuses it.
    ///
    /// `&lease` is a stamp; so is a [`Stamp`] that came in a header. One statement, plus one that finds out
    /// why if it refuses. It waits while another transaction that has entered the same name is open, as
    /// long as the database's own lock timeout lets it. Enter before you read what the write relies on.
    ///
    /// # Errors
    /// [`Stale`](FenceError::Stale), [`Mismatch`](FenceError::Mismatch),
    /// [`Unsupported`](FenceError::Unsupported), [`Degraded`](FenceError::Degraded);
    /// [`Contended`](FenceError::Contended) after a deadlock, a serialisation failure or a lock timeout;
    /// [`Store`](FenceError::Store) of kind `Invalid` for a name that is no [`Key`], outside a transaction
    /// that sqlx has begun, in one that an earlier error has aborted, and without the table. After any of
    /// them, roll back: what goes on is not fenced.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been raised in this transaction. Roll back.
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
        admissible(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        Key::new(name).map_err(|error| error.operation(ENTER))?;
        if !DB::is_in_transaction(transaction) {
            return Err(outside().into());
        }
        let token = Value::Number(i64::try_from(stamp.token().get()).unwrap_or(i64::MAX));
        let realm = stamp.realm().unwrap_or_default();
        let lock = [Value::Text(stamp.engine()), Value::Text(realm), Value::Text(stamp.key().as_str())];
        let mut values = vec![Value::Text(name)];
        values.extend(lock);
        values.push(token);
        if DB::DIALECT == Dialect::MySql {
            // It has no numbered placeholders.
            values.extend(lock);
            values.extend([token, token]);
        }
        let text =
            if stamp.mode() == Mode::Exclusive { &self.statements.write } else { &self.statements.read };
        let passed = DB::pass(transaction, text, &values).await;
        match passed.map_err(|error| failure(ENTER, &self.statements.table, error))? {
            true => Ok(()),
            false => Err(self.reason(transaction, name, &stamp).await.at(name)),
        }
    }

    /// Finds out why the stamp was refused. The refusing statement has locked the row, so the row is unchanged.
    async fn reason(&self, transaction: &mut DB::Connection, name: &str, stamp: &Stamp) -> FenceError {
        let found = DB::marks(transaction, &self.statements.explain, &[Value::Text(name)]).await;
        let shown = match found {
            Ok(found) => found.into_iter().next(),
            Err(error) => return failure(ENTER, &self.statements.table, error),
        };
        let Some(shown) = shown else { return unclear().into() };
        let lock = (stamp.engine(), stamp.realm().unwrap_or_default(), stamp.key().as_str());
        if lock != (&*shown.engine, &*shown.realm, &*shown.key) {
            return FenceError::mismatch(&shown.engine, Some(&shown.realm), &shown.key, stamp);
        }
        match shown.mark.enter(stamp.mode(), stamp.token()) {
            Err(error) => error,
            Ok(_) => unclear().into(),
        }
    }

    /// Creates the table of marks, if it is not there: what [`script`](crate::fence::sql::script) says.
    ///
    /// # Errors
    /// `Store`: `Denied` if a right is missing; `Invalid` in a transaction of MySQL, which it would commit.
    ///
    /// # Cancel safety
    /// The table is there or not. Call it again.
    pub async fn create(&self, connection: &mut DB::Connection) -> Result<(), FenceError> {
        if DB::DIALECT == Dialect::MySql && DB::is_in_transaction(connection) {
            return Err(Error::new(ErrorKind::Invalid, "creating a table would commit the open transaction")
                .operation(CREATE)
                .advice("create it before")
                .into());
        }
        // If the table exists, no right to create anything is needed. Not in a transaction, which a failing query would abort.
        if !DB::is_in_transaction(connection) && self.list(connection, "", None, 0).await.is_ok() {
            return Ok(());
        }
        let created = DB::script(connection, &self.statements.create).await;
        created.map_err(|error| failure(CREATE, &self.statements.table, error))
    }

    /// The mark of a name, if a holder has entered it.
    ///
    /// # Errors
    /// `Store`.
    ///
    /// # Cancel safety
    /// It only reads.
    pub async fn show(
        &self,
        connection: &mut DB::Connection,
        name: &str,
    ) -> Result<Option<Shown>, FenceError> {
        let found = DB::marks(connection, &self.statements.show, &[Value::Text(name)]).await;
        let found = found.map_err(|error| failure("fence show", &self.statements.table, error))?;
        Ok(found.into_iter().next())
    }

    /// Marks whose names start with a text, in the order of their bytes, after a name; at most `most`, and
    /// at most 1,000. The next page starts after the last of this one.
    ///
    /// # Errors
    /// `Store`.
    ///
    /// # Cancel safety
    /// It only reads.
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
        let mut found = found.map_err(|error| failure("fence show", &self.statements.table, error))?;
        // Names with the prefix are adjacent in this order.
        let end = found.iter().position(|shown| !shown.name.starts_with(starts_with));
        found.truncate(end.unwrap_or(found.len()));
        Ok(found)
    }

    /// Removes the mark of a name and returns it: the next holder sets a new one, whatever its token, engine and key.
    ///
    /// For after the lock's store was restored from a backup, so that its tokens begin before the mark, and
    /// for a lock that has moved to another engine or key. **Until the next holder enters, a stale one is
    /// not refused.** So stop the writers before, and wait for the longest term.
    ///
    /// # Errors
    /// `Store`.
    ///
    /// # Cancel safety
    /// The mark is forgotten or not. Call it again.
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

const ENTER: &str = "fence enter";
const CREATE: &str = "fence create";
const RESET: &str = "fence reset";

fn outside() -> Error {
    Error::new(
        ErrorKind::Invalid,
        "there is no open transaction: the mark would be committed before the write",
    )
    .operation(ENTER)
    .advice("begin one with sqlx's begin or begin_with, and write in the same")
}

fn unclear() -> Error {
    Error::new(ErrorKind::Internal, "the database did not say that the mark was raised")
        .operation(ENTER)
        .advice("roll back; is there a proxy that changes statements or answers?")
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
