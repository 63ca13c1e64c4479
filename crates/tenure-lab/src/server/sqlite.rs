//! Another program that uses the SQLite file of the locks.

use std::io;
use std::path::Path;

use rusqlite::Connection;

use crate::patience::HANG;

/// An open write transaction, which keeps all other connections from writing. It is rolled back when it is dropped.
#[derive(Debug)]
pub struct ForeignWrite {
    _connection: Connection,
}

impl ForeignWrite {
    /// Waits for the write lock of the database at `path`, and takes it.
    ///
    /// # Errors
    /// If the file cannot be opened, or the lock is not free in time.
    pub fn begin(path: &Path) -> io::Result<ForeignWrite> {
        let begin = || -> rusqlite::Result<Connection> {
            let connection = Connection::open(path)?;
            connection.busy_timeout(HANG)?;
            connection.execute_batch("BEGIN IMMEDIATE")?;
            Ok(connection)
        };
        Ok(ForeignWrite { _connection: begin().map_err(io::Error::other)? })
    }
}
