//! Fencing with a token column in the protected row itself.

use crate::base::error::Result;
use crate::contract::Mode;
use crate::fence::mark::check_fenceable;
use crate::fence::sql::Dialect;
use crate::fence::stamp::check_name;
use crate::fence::{FenceError, Stamp};

/// Stores a row's high-water mark in columns of that row, as an alternative to a separate table of marks.
///
/// Declare each column as `bigint not null default 0`. One column is enough if all holders are exclusive. This type
/// only builds SQL text, so it works with any database driver and needs no feature.
///
/// # Examples
///
///
/// ```
/// use tenure::fence::sql::{Dialect, TokenColumn};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let column = TokenColumn::new(Dialect::Postgres, "token")?;
/// # let tenure = tenure::connect("memory:").await?;
/// # let lease = tenure.mutex("orders/42").acquire().await?;
/// let fenced = column.fragment(&lease, 3)?; // the third placeholder
/// let statement = format!(
///     "update orders set state = $1, {} where id = $2 and {}",
///     fenced.set(),
///     fenced.guard()
/// );
/// assert_eq!(statement, r#"update orders set state = $1, "token" = $3 where id = $2 and "token" <= $3"#);
/// // Bind the state, the ID and `fenced.value()`, and execute the statement. Then check the row count.
/// let rows_affected = 1;
/// fenced.check(rows_affected)?;
/// # Ok(()) }
/// ```
///
/// The row does not record which lock protects it. You must make sure that all writers use the same lock.
#[doc(alias = "fencing column")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenColumn {
    dialect: Dialect,
    writers: String,
    readers: Option<String>,
}

impl TokenColumn {
    /// Uses `column` to store the highest fencing token of an exclusive holder.
    ///
    /// # Errors
    /// `Invalid` if the name is empty, is longer than 128 bytes or contains a control character.
    pub fn new(dialect: Dialect, column: &str) -> Result<TokenColumn> {
        check_name("the column name", column)?;
        Ok(TokenColumn { dialect, writers: dialect.quoted(column), readers: None })
    }

    /// Adds a second column, which stores the highest fencing token of a shared holder.
    ///
    /// # Errors
    /// The same as for [`new`](TokenColumn::new).
    pub fn with_readers(mut self, column: &str) -> Result<TokenColumn> {
        check_name("the column name", column)?;
        self.readers = Some(self.dialect.quoted(column));
        Ok(self)
    }

    /// Builds the parts of an `update` statement that admit this holder and reject stale ones.
    ///
    /// `placeholder` is the number of the parameter that you will bind to [`Fragment::value`], starting at 1. MySQL's
    /// placeholders are not numbered, so on MySQL you must bind the value twice, once for each part.
    ///
    /// # Errors
    /// `Unsupported` for semaphore permits, and for a shared lease if there is no column for readers. `Degraded` if the
    /// token is 0.
    pub fn fragment(&self, stamp: impl Into<Stamp>, placeholder: usize) -> Result<Fragment, FenceError> {
        let stamp: Stamp = stamp.into();
        check_fenceable(stamp.mode(), stamp.token())?;
        let value = match self.dialect {
            Dialect::Postgres => format!("${placeholder}"),
            Dialect::MySql => "?".to_owned(),
            Dialect::Sqlite => format!("?{placeholder}"),
        };
        let max_function = self.dialect.max_function();
        let writers = &self.writers;
        let (set, guard) = match (stamp.mode(), &self.readers) {
            (Mode::Exclusive, None) => (format!("{writers} = {value}"), format!("{writers} <= {value}")),
            (Mode::Exclusive, Some(readers)) => (
                format!("{writers} = {value}"),
                format!("{max_function}({writers}, {readers} + 1) <= {value}"),
            ),
            (Mode::Shared, Some(readers)) => {
                (format!("{readers} = {max_function}({readers}, {value})"), format!("{writers} <= {value}"))
            }
            (Mode::Shared | Mode::Permits { .. }, _) => return Err(FenceError::unsupported()),
        };
        Ok(Fragment { set, guard, token: stamp.token().get() })
    }
}

/// The SQL fragments of one fenced `update` statement, created by [`TokenColumn::fragment`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Fragment {
    set: String,
    guard: String,
    token: u64,
}

impl Fragment {
    /// Returns the assignment for the `set` clause, which raises the high-water mark.
    #[must_use]
    pub fn set(&self) -> &str {
        &self.set
    }

    /// Returns the condition for the `where` clause, which rejects a stale token. Join it to yours with `and`.
    #[doc(alias = "condition", alias = "predicate")]
    #[must_use]
    pub fn guard(&self) -> &str {
        &self.guard
    }

    /// Returns the fencing token to bind to the placeholder.
    #[must_use]
    pub fn value(&self) -> i64 {
        // Tokens are below 2^63, so the conversion cannot fail.
        i64::try_from(self.token).unwrap_or(i64::MAX)
    }

    /// Checks the number of rows that the statement matched.
    ///
    /// A MySQL driver reports matched rows only if it asks the server to, as sqlx does. Other drivers report changed
    /// rows. With those, every statement must change at least one value.
    ///
    /// # Errors
    /// [`NotWritten`](FenceError::NotWritten) if no row matched. Either a newer holder has written the row, or the row
    /// does not exist.
    pub fn check(&self, rows_affected: u64) -> Result<(), FenceError> {
        match rows_affected {
            0 => Err(FenceError::NotWritten { given: self.token }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Key;

    fn stamp(mode: Mode, token: &str) -> Stamp {
        Stamp::new("memory", Key::new("k").unwrap(), mode, token.parse().unwrap()).unwrap()
    }

    #[test]
    fn golden_fragments() {
        let both = |dialect| TokenColumn::new(dialect, "w").unwrap().with_readers("r\"`").unwrap();
        let parts = |column: &TokenColumn, mode| {
            let fragment = column.fragment(stamp(mode, "7"), 2).unwrap();
            (fragment.set().to_owned(), fragment.guard().to_owned())
        };
        let of = |set: &str, guard: &str| (set.to_owned(), guard.to_owned());
        assert_eq!(
            parts(&both(Dialect::Postgres), Mode::Exclusive),
            of(r#""w" = $2"#, r#"greatest("w", "r""`" + 1) <= $2"#)
        );
        assert_eq!(
            parts(&both(Dialect::MySql), Mode::Shared),
            of(r#"`r"``` = greatest(`r"```, ?)"#, "`w` <= ?")
        );
        assert_eq!(
            parts(&both(Dialect::Sqlite), Mode::Shared),
            of(r#""r""`" = max("r""`", ?2)"#, r#""w" <= ?2"#)
        );
    }

    #[test]
    fn leases_that_cannot_be_fenced_are_rejected() {
        let column = TokenColumn::new(Dialect::Sqlite, "token").unwrap();
        let refused = |stamp| column.fragment(stamp, 1).unwrap_err();
        assert!(matches!(refused(stamp(Mode::Shared, "7")), FenceError::Unsupported { .. }));
        let permits = Mode::Permits { take: 1, of: 2 };
        assert!(matches!(refused(stamp(permits, "7")), FenceError::Unsupported { .. }));
        assert!(matches!(refused(stamp(Mode::Exclusive, "0")), FenceError::Degraded { .. }));
        let fragment = column.fragment(stamp(Mode::Exclusive, "7"), 1).unwrap();
        assert_eq!(fragment.value(), 7);
        assert!(fragment.check(1).is_ok());
        assert!(fragment.check(0).unwrap_err().is_stale());
        assert!(TokenColumn::new(Dialect::Sqlite, "").is_err());
    }
}
