//! The token in a column of the caller's own row.

use crate::engine::Mode;
use crate::error::Result;
use crate::fence::mark::admissible;
use crate::fence::sql::Dialect;
use crate::fence::stamp::check_name;
use crate::fence::{FenceError, Stamp};

/// Columns of a row that keep the mark of that very row, as an alternative to a second table.
///
/// The columns are `bigint not null default 0`. One is enough where all holders are exclusive.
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
/// // bind state, id, and fenced.value(); execute; and then:
/// let rows_affected = 1;
/// fenced.check(rows_affected)?;
/// # Ok(()) }
/// ```
///
/// Such a row does not know which lock it belongs to: that all writers take the same one is up to you.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenColumn {
    dialect: Dialect,
    writers: String,
    readers: Option<String>,
}

impl TokenColumn {
    /// The column that keeps the largest token of a writer.
    ///
    /// # Errors
    /// `Invalid` for a name that is empty, longer than 128 bytes, or holds a control character.
    pub fn new(dialect: Dialect, column: &str) -> Result<TokenColumn> {
        check_name("a column", column)?;
        Ok(TokenColumn { dialect, writers: dialect.quoted(column), readers: None })
    }

    /// Another column, for the largest token of a shared holder.
    ///
    /// # Errors
    /// As [`new`](TokenColumn::new).
    pub fn with_readers(mut self, column: &str) -> Result<TokenColumn> {
        check_name("a column", column)?;
        self.readers = Some(self.dialect.quoted(column));
        Ok(self)
    }

    /// The parts of an `update` that let this holder in and no stale one.
    ///
    /// `placeholder` is the number of the parameter that will be bound to [`Fragment::value`], from 1. MySQL
    /// has no numbers: there the value is bound twice, once where each part stands.
    ///
    /// # Errors
    /// `Unsupported` for permits, and for a shared lease where there is no column for readers; `Degraded`
    /// for the token 0.
    pub fn fragment(&self, stamp: impl Into<Stamp>, placeholder: usize) -> Result<Fragment, FenceError> {
        let stamp: Stamp = stamp.into();
        admissible(stamp.mode(), stamp.token())?;
        let value = match self.dialect {
            Dialect::Postgres => format!("${placeholder}"),
            Dialect::MySql => "?".to_owned(),
            Dialect::Sqlite => format!("?{placeholder}"),
        };
        let larger = self.dialect.larger();
        let writers = &self.writers;
        let (set, guard) = match (stamp.mode(), &self.readers) {
            (Mode::Exclusive, None) => (format!("{writers} = {value}"), format!("{writers} <= {value}")),
            (Mode::Exclusive, Some(readers)) => {
                (format!("{writers} = {value}"), format!("{larger}({writers}, {readers} + 1) <= {value}"))
            }
            (Mode::Shared, Some(readers)) => {
                (format!("{readers} = {larger}({readers}, {value})"), format!("{writers} <= {value}"))
            }
            (Mode::Shared | Mode::Permits { .. }, _) => return Err(FenceError::unsupported()),
        };
        Ok(Fragment { set, guard, token: stamp.token().get() })
    }
}

/// The parts of one fenced `update`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Fragment {
    set: String,
    guard: String,
    token: u64,
}

impl Fragment {
    /// What goes after `set`.
    #[must_use]
    pub fn set(&self) -> &str {
        &self.set
    }

    /// What goes after `where … and`.
    #[must_use]
    pub fn guard(&self) -> &str {
        &self.guard
    }

    /// What is bound to the placeholder.
    #[must_use]
    pub fn value(&self) -> i64 {
        // A token is below 2^63.
        i64::try_from(self.token).unwrap_or(i64::MAX)
    }

    /// Judges by the rows that the database says it matched. MySQL's drivers count matched rows only if
    /// they ask for it, as sqlx does; others count rows that changed, and must change something each time.
    ///
    /// # Errors
    /// [`NotWritten`](FenceError::NotWritten) if there were none: a later holder was here, or there is no
    /// such row.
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
    use crate::key::Key;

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
    fn what_cannot_be_fenced_is_refused() {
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
