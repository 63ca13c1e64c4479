//! The unique keys of the SQL tables, and the report of those that are missing.
//!
//! A restore can create a table long before its keys, or fail to create them. Tenure never adds one to an existing
//! table, because that restore may still be running, and each duplicate row may have a live holder.

use crate::base::error::{Error, ErrorKind, Result};

/// A unique key that a table must have.
pub(crate) struct UniqueKey {
    pub(crate) table: &'static str,
    pub(crate) columns: &'static [&'static str],
    /// Whether the schema creates it as the primary key.
    pub(crate) is_primary: bool,
    /// The repair keeps the duplicate that has the greatest value in this column.
    pub(crate) rank: &'static str,
    /// A further column whose greatest value the repair keeps.
    pub(crate) merged: Option<&'static str>,
}

impl UniqueKey {
    pub(crate) const fn primary(
        table: &'static str,
        columns: &'static [&'static str],
        rank: &'static str,
    ) -> UniqueKey {
        UniqueKey { table, columns, is_primary: true, rank, merged: None }
    }

    pub(crate) const fn secondary(
        table: &'static str,
        columns: &'static [&'static str],
        rank: &'static str,
    ) -> UniqueKey {
        UniqueKey { is_primary: false, ..UniqueKey::primary(table, columns, rank) }
    }

    /// Returns the key of a table of high-water marks.
    pub(crate) const fn of_marks(table: &'static str) -> UniqueKey {
        UniqueKey { merged: Some("readers"), ..UniqueKey::primary(table, &["name"], "writers") }
    }

    pub(crate) fn column_list(&self) -> String {
        self.columns.join(", ")
    }

    /// Returns the name of the key in messages, such as `holds (key, owner)`.
    pub(crate) fn name(&self) -> String {
        format!("{} ({})", self.table, self.column_list())
    }
}

/// The tables whose unique keys are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyScope {
    /// The tables of locks, and the table of high-water marks.
    All,
    /// Only the table of high-water marks.
    Fence,
}

/// The unique keys that existing tables lack, the MySQL tables that do not use InnoDB, and the SQL that repairs both.
#[derive(Clone, Debug, Default)]
pub struct MissingKeys {
    names: Vec<String>,
    tables_without_innodb: Vec<&'static str>,
    repairs: Vec<String>,
}

impl MissingKeys {
    /// Returns an empty report whose repair will begin with an SQL comment.
    #[cfg(feature = "mysql")]
    pub(crate) fn with_remark(comment: &str) -> MissingKeys {
        MissingKeys { repairs: vec![comment.to_owned()], ..MissingKeys::default() }
    }

    /// Adds a key, with the statements that remove its duplicates and create it.
    pub fn add(&mut self, name: String, repair: String) {
        self.names.push(name);
        self.repairs.push(repair);
    }

    /// Adds a table of another storage engine, with the statement that converts it.
    #[cfg(feature = "mysql")]
    pub(crate) fn add_table_without_innodb(&mut self, table: &'static str, repair: String) {
        self.tables_without_innodb.push(table);
        self.repairs.push(repair);
    }

    /// Returns whether nothing needs a repair.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.tables_without_innodb.is_empty()
    }

    /// Returns a sentence that names the tables and the keys.
    #[must_use]
    pub fn describe(&self) -> String {
        let engines = match &self.tables_without_innodb[..] {
            [] => None,
            [table] => Some(format!("the table {table} does not use InnoDB")),
            tables => Some(format!("the tables {} do not use InnoDB", tables.join(", "))),
        };
        let keys = match &self.names[..] {
            [] => None,
            [name] => Some(format!("the unique key of {name} is missing")),
            names => Some(format!("the unique keys of {} are missing", names.join(", "))),
        };
        engines.into_iter().chain(keys).collect::<Vec<_>>().join(", and ")
    }

    /// Returns the SQL that converts the tables, removes the duplicates and creates the keys.
    #[must_use]
    pub fn repair(&self) -> String {
        self.repairs.join("\n")
    }

    /// Fails if anything needs a repair.
    ///
    /// # Errors
    /// The error for missing tables. Its advice ends with the repair, which starts on a new line.
    pub fn require_none(&self) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unsupported, self.describe()).schema_missing().advice(format!(
            "nothing was changed; if a restore is running, try again when it has ended; otherwise stop all clients, \
             wait for the longest TTL, run this SQL as the owner of the tables, and then run tenure init again:\n{}",
            self.repair()
        )))
    }
}
