//! Opens and validates the database file, and creates its tables.

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, TransactionBehavior};

use super::clients::{ClientId, LocalClient};
use super::clock::{Boot, wall_micros};
use super::failure::{Step, explain, explain_io, is_busy};
use super::filesystem::{check_write_access, reject_network_file_system};
use super::options::IfMissing;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::platform;
use crate::base::time::Moment;

/// The version of the tables. A file with any other version is rejected.
const VERSION: i64 = 1;
/// The value in the file's header that identifies it as Tenure's. It spells "TENU".
const APPLICATION_ID: i64 = 0x5445_4e55;
/// How long SQLite waits for its write lock in one attempt. Each caller applies its own overall timeout.
const BUSY_TIMEOUT: Duration = Duration::from_millis(250);
/// How long opening the file may wait for other processes.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of prepared statements that are cached.
const STATEMENT_CACHE_SIZE: usize = 64;

const TABLES: &str = "
CREATE TABLE state (one INTEGER PRIMARY KEY CHECK (one = 1), raw INTEGER NOT NULL, boot TEXT NOT NULL) STRICT;
CREATE TABLE holds (
    key TEXT NOT NULL, owner BLOB NOT NULL, mode INTEGER NOT NULL, take INTEGER NOT NULL, total INTEGER NOT NULL,
    client BLOB NOT NULL, until INTEGER NOT NULL, raw INTEGER NOT NULL, host TEXT NOT NULL, since INTEGER NOT NULL,
    value BLOB NOT NULL, PRIMARY KEY (key, owner)) STRICT, WITHOUT ROWID;
CREATE TABLE places (
    key TEXT NOT NULL, seq INTEGER NOT NULL, owner BLOB NOT NULL, mode INTEGER NOT NULL, take INTEGER NOT NULL,
    total INTEGER NOT NULL, client BLOB NOT NULL, term INTEGER NOT NULL, deadline INTEGER NOT NULL,
    host TEXT NOT NULL, value BLOB NOT NULL, PRIMARY KEY (key, seq)) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX places_by_owner ON places (owner, key);
CREATE TABLE notes (
    key TEXT PRIMARY KEY, record BLOB NOT NULL, stored INTEGER NOT NULL) STRICT, WITHOUT ROWID;
";

/// What keeps requests from reading all holders of a key. Earlier versions do not create it, but
/// can use a file that has it.
///
/// A row of `permit_sums` is either missing or equal to the sum of `take` over the key's holders. This version updates
/// it, and disables the triggers on its connection because they would slow down exclusive locks. Every other writer
/// runs them, and so deletes the sums that it makes wrong.
const HOLDER_INDEXES: &str = "
CREATE INDEX IF NOT EXISTS shared_by_expiry ON holds (key, until) WHERE mode <> 0;
CREATE INDEX IF NOT EXISTS shared_by_client ON holds (key, client) WHERE mode <> 0;
CREATE TABLE IF NOT EXISTS permit_sums (key TEXT PRIMARY KEY, taken INTEGER NOT NULL) STRICT, WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS permits_inserted AFTER INSERT ON holds WHEN new.take <> 0
    BEGIN DELETE FROM permit_sums WHERE key = new.key; END;
CREATE TRIGGER IF NOT EXISTS permits_deleted AFTER DELETE ON holds WHEN old.take <> 0
    BEGIN DELETE FROM permit_sums WHERE key = old.key; END;
CREATE TRIGGER IF NOT EXISTS permits_updated AFTER UPDATE OF key, take ON holds
    BEGIN DELETE FROM permit_sums WHERE key = old.key OR key = new.key; END;
";

/// The rate limits. Earlier versions neither create nor read this table.
const RATES: &str = "
CREATE TABLE IF NOT EXISTS rates (
    name TEXT PRIMARY KEY, at INTEGER NOT NULL, used INTEGER NOT NULL, carry INTEGER NOT NULL,
    empty INTEGER NOT NULL) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS rates_by_expiry ON rates (empty);
";

/// An open database.
pub(super) struct Database {
    pub(super) connection: Connection,
    /// The canonical path, which is the same for all clients whatever name they use.
    pub(super) path: PathBuf,
    pub(super) if_missing: IfMissing,
    /// The device and inode of the open file.
    identity: (u64, u64),
    /// The boot to which the times in the file belong, identified by the boot ID of its first client.
    pub(super) boot: Boot,
    /// Whether the file is known to have the [`HOLDER_INDEXES`] and the [`RATES`].
    is_complete: Cell<bool>,
}

impl Database {
    /// Opens or creates the file. Call [`initialize`](Database::initialize) next.
    pub(super) fn open(path: &Path, if_missing: IfMissing, boot: &Boot) -> Result<Database> {
        let given = std::path::absolute(path).map_err(|error| explain_io(error, "cannot access", path))?;
        let folder = given.parent().unwrap_or(Path::new("/"));
        let folder = std::fs::canonicalize(folder)
            .map_err(|error| explain_io(error, "cannot access the directory", folder))?;
        if given.is_dir() {
            let what = format!("{} is a directory", given.display());
            return Err(Error::new(ErrorKind::Invalid, what).advice("specify a file in it"));
        }
        reject_network_file_system(&folder)?;
        check_write_access(&given)?;
        let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        if if_missing == IfMissing::Create {
            // Create the file first, because SQLite would make it writable only by its owner, whatever the umask.
            // Closing a descriptor would release every POSIX lock that this process has on the file.
            platform::create_unopened(&given);
            flags |= OpenFlags::SQLITE_OPEN_CREATE;
        } else if !given.exists() {
            let what =
                format!("{} does not exist, and mode=rw in the URL forbids creating it", given.display());
            return Err(Error::new(ErrorKind::Invalid, what).advice("check the path, or remove mode=rw"));
        }
        let connection =
            Connection::open_with_flags(&given, flags).map_err(|error| explain(error, &given))?;
        let path =
            std::fs::canonicalize(&given).map_err(|error| explain_io(error, "cannot access", &given))?;
        if let Some(folder) = path.parent() {
            // If the name was a symbolic link, the file may be on another file system.
            reject_network_file_system(folder)?;
        }
        let metadata = std::fs::metadata(&path).map_err(|error| explain_io(error, "cannot access", &path))?;
        if metadata.nlink() > 1 {
            let what = format!("{} has several hard links", path.display());
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("remove all but one, because each name would get a separate write-ahead log"));
        }
        let identity = (metadata.dev(), metadata.ino());
        let database = Database {
            connection,
            path,
            if_missing,
            identity,
            boot: boot.clone(),
            is_complete: Cell::new(false),
        };
        database.prepare().map_err(|failure| failure.explain(&database.path))?;
        Ok(database)
    }

    /// Creates the tables, and removes the locks from an earlier boot of the machine. Call this only after other
    /// clients can see that `me` is alive.
    pub(super) fn initialize(&mut self, me: &LocalClient) -> Result<()> {
        let prepared = self.create_tables().and_then(|()| self.forget_other_boots(me));
        prepared
            // Until here, the triggers have deleted the sums of an earlier boot.
            .and_then(|()| self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false))
            .and_then(|_| self.connection.busy_timeout(BUSY_TIMEOUT))
            .map_err(|error| explain(error, &self.path))
    }

    /// Begins a write transaction. The first one completes a file of an earlier version, so that opening such a file
    /// need not wait for other writers.
    pub(super) fn begin(&self) -> Step<()> {
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        if !self.is_complete.get() {
            self.connection.execute_batch(HOLDER_INDEXES)?;
            self.connection.execute_batch(RATES)?;
        }
        Ok(())
    }

    pub(super) fn commit(&self) -> Step<()> {
        self.connection.execute_batch("COMMIT")?;
        self.is_complete.set(true);
        Ok(())
    }

    fn prepare(&self) -> Step<()> {
        let path = self.path.display();
        self.connection.busy_timeout(OPEN_TIMEOUT)?;
        self.connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_SIZE);
        // Without this setting, SQLite plans for the bound values and recompiles a cached statement on every use.
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        if self.connection.is_readonly("main")? {
            let error = Error::new(ErrorKind::Denied, format!("{path} cannot be written"));
            return Err(error.advice("give the user write access, or use another file").into());
        }
        self.check_origin()?;
        let mode = self.enable_wal()?;
        if mode != "wal" {
            let what =
                format!("{path} cannot use a write-ahead log (SQLite reports the journal mode {mode})");
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("put the file on a local disk")
                .into());
        }
        // On macOS, a plain `fsync` leaves the data in the drive's cache. Other systems ignore this setting.
        self.connection.pragma_update(None, "checkpoint_fullfsync", true)?;
        Ok(self.connection.pragma_update(None, "synchronous", "NORMAL")?)
    }

    /// Switches to write-ahead logging, and returns the resulting journal mode.
    ///
    /// If two processes open a new file concurrently, both try to upgrade a read lock. SQLite then fails one of them
    /// without calling its busy handler, so this function retries.
    fn enable_wal(&self) -> rusqlite::Result<String> {
        let until = Moment::now() + OPEN_TIMEOUT;
        loop {
            match self.connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)) {
                Err(error) if is_busy(&error) && Moment::now() < until => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                answer => return answer,
            }
        }
    }

    /// Rejects a database that has another format version, and a non-empty database of another program.
    fn check_origin(&self) -> Step<()> {
        let path = self.path.display();
        if is_ours(&self.connection)? {
            let version: i64 = self.connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
            if version == VERSION {
                return Ok(());
            }
            let what = format!(
                "{path} has format version {version}, but this release of Tenure supports version {VERSION}"
            );
            let advice = "use the newer release of Tenure for all clients of this file";
            return Err(Error::new(ErrorKind::Unsupported, what).advice(advice).into());
        }
        // Tenure creates its tables and its application ID in one transaction, so anything else is another program's,
        // whatever its name.
        let traces = "SELECT (SELECT count(*) FROM sqlite_master) + (SELECT application_id <> 0 FROM pragma_application_id)";
        let foreign: i64 = self.connection.query_row(traces, [], |row| row.get(0))?;
        // Another client may have created the tables between the two queries.
        if foreign == 0 || is_ours(&self.connection)? {
            return Ok(());
        }
        let what = format!("{path} belongs to another program and was not modified");
        Err(Error::new(ErrorKind::Invalid, what).advice("use another file").into())
    }

    fn create_tables(&mut self) -> rusqlite::Result<()> {
        if is_ours(&self.connection)? {
            return Ok(());
        }
        let transaction = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if !is_ours(&transaction)? {
            transaction.execute_batch(TABLES)?;
            transaction.execute_batch(HOLDER_INDEXES)?;
            transaction.execute_batch(RATES)?;
            let now = i64::try_from(wall_micros()).unwrap_or(0);
            transaction.execute("INSERT INTO state VALUES (1, ?1, ?2)", (now, &*self.boot.0))?;
            transaction.pragma_update(None, "user_version", VERSION)?;
            transaction.pragma_update(None, "application_id", APPLICATION_ID)?;
        }
        transaction.commit()
    }

    /// Removes the locks and queue entries of an earlier boot. Their holders are gone, and their times refer to another
    /// clock.
    ///
    /// Containers on one kernel may have different boot IDs. A live client proves that the machine has not rebooted,
    /// and this client then adopts the stored ID.
    fn forget_other_boots(&mut self, me: &LocalClient) -> rusqlite::Result<()> {
        let stored = |connection: &Connection| {
            connection.query_row("SELECT boot FROM state", [], |row| row.get::<_, String>(0))
        };
        if stored(&self.connection)? == *self.boot.0 {
            return Ok(());
        }
        let transaction = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let stored_boot = stored(&transaction)?;
        if stored_boot != *self.boot.0 && me.folder.has_others(me.id) {
            self.boot = Boot(stored_boot.into());
        } else if stored_boot != *self.boot.0 {
            transaction.execute_batch("DELETE FROM holds; DELETE FROM places;")?;
            transaction.execute("UPDATE state SET boot = ?1", [&*self.boot.0])?;
        }
        transaction.commit()
    }

    /// Returns whether the path still leads to the open file. SQLite would keep writing to a deleted file, which no new
    /// client can see.
    pub(super) fn is_in_place(&self) -> bool {
        std::fs::metadata(&self.path).is_ok_and(|at_path| (at_path.dev(), at_path.ino()) == self.identity)
    }

    pub(super) fn may_have_rows_of(&self, client: ClientId) -> bool {
        let sql = "SELECT EXISTS (SELECT 1 FROM holds WHERE client = ?1) OR EXISTS (SELECT 1 FROM places WHERE client = ?1)";
        self.connection.query_row(sql, [client.0.to_be_bytes()], |row| row.get(0)).unwrap_or(true)
    }
}

fn is_ours(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(None, "application_id", |row| Ok(row.get::<_, i64>(0)? == APPLICATION_ID))
}
