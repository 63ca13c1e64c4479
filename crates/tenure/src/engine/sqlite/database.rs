//! The file: how it is opened, what it must be, and how it is known to be still there; by which clocks its times count;
//! and what SQLite's errors mean to a user.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};
use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, accessat, mknodat};
use rustix::io::Errno;

use super::clients::{ClientId, Me, beside};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::time::{Moment, since_1970};

/// The version of the tables below. A file of a newer one is refused.
const VERSION: i64 = 1;
/// Says in the file's head that it is one of Tenure's: "TENU".
const APPLICATION: i64 = 0x5445_4e55;
/// How long SQLite waits for its lock in one go. Each caller has a time limit of its own.
const BUSY: Duration = Duration::from_millis(250);
/// How long opening may wait for others.
const OPENING: Duration = Duration::from_secs(2);
/// Statements kept ready.
const STATEMENTS: usize = 48;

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

/// File systems that several machines may share. There `flock` and the shared memory of SQLite's log
/// hold for one machine only, if at all. With FUSE it cannot be told what is behind it.
const SHARED_FILE_SYSTEMS: [(u32, &str); 17] = [
    (0x6969, "NFS"),
    (0x517b, "SMB"),
    (0xff53_4d42, "CIFS"),
    (0xfe53_4d42, "SMB2"),
    (0x564c, "NCP"),
    (0x7375_7245, "Coda"),
    (0x5346_414f, "AFS"),
    (0x6b41_4653, "AFS"),
    (0x0102_1997, "9P"),
    (0x00c3_6400, "Ceph"),
    (0x6573_5546, "FUSE or virtiofs"),
    (0x0116_1970, "GFS2"),
    (0x7461_636f, "OCFS2"),
    (0x0bd0_0bd0, "Lustre"),
    (0x4750_4653, "GPFS"),
    (0x1983_0326, "BeeGFS"),
    (0x786f_4256, "a VirtualBox shared folder"),
];

/// An open database.
pub(super) struct Database {
    pub(super) connection: Connection,
    /// The canonical path, the same for all clients whatever name they use.
    pub(super) path: PathBuf,
    identity: (u64, u64),
    /// The boot of the machine to which the file's times belong, by the boot id of the first client.
    pub(super) boot: Boot,
}

impl Database {
    /// Opens the file, or makes it; [`begin`](Database::begin) comes next.
    pub(super) fn open(path: &Path, boot: &Boot) -> Result<Database> {
        let given = std::path::absolute(path).map_err(|error| explain_io(error, "there is no", path))?;
        let folder = given.parent().unwrap_or(Path::new("/"));
        let folder =
            std::fs::canonicalize(folder).map_err(|error| explain_io(error, "there is no folder", folder))?;
        if given.is_dir() {
            let what = format!("{} is a folder", given.display());
            return Err(Error::new(ErrorKind::Invalid, what).advice("name a file in it"));
        }
        refuse_shared(&folder)?;
        refuse_without_rights(&given)?;
        // A file that SQLite creates is writable by its owner only, whatever the umask. `mknodat` opens nothing: closing a
        // descriptor would release every lock that this process has on the file.
        let _ = mknodat(CWD, &given, FileType::RegularFile, Mode::from_raw_mode(0o666), 0);
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection =
            Connection::open_with_flags(&given, flags).map_err(|error| explain(error, &given))?;
        let path = std::fs::canonicalize(&given).map_err(|error| explain_io(error, "there is no", &given))?;
        if let Some(folder) = path.parent() {
            // Elsewhere, if the name was a symbolic link.
            refuse_shared(folder)?;
        }
        let metadata = std::fs::metadata(&path).map_err(|error| explain_io(error, "there is no", &path))?;
        if metadata.nlink() > 1 {
            let what = format!("{} has several names (hard links)", path.display());
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("remove all but one: SQLite's log beside each would be another one"));
        }
        let identity = (metadata.dev(), metadata.ino());
        let database = Database { connection, path, identity, boot: boot.clone() };
        database.prepare().map_err(|trouble| trouble.explain(&database.path))?;
        Ok(database)
    }

    /// Creates the tables, and removes the holds of an earlier boot of the machine. Called once other clients can see that `me`
    /// is alive.
    pub(super) fn begin(&mut self, me: &Me) -> Result<()> {
        let begun = self.make_tables().and_then(|()| self.forget_other_boots(me));
        begun.and_then(|()| self.connection.busy_timeout(BUSY)).map_err(|error| explain(error, &self.path))
    }

    fn prepare(&self) -> Step<()> {
        let path = self.path.display();
        self.connection.busy_timeout(OPENING)?;
        self.connection.set_prepared_statement_cache_capacity(STATEMENTS);
        // Otherwise SQLite plans by the values that are bound, and so compiles a cached statement again at each use.
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        if self.connection.is_readonly("main")? {
            let error = Error::new(ErrorKind::Denied, format!("{path} cannot be written"));
            return Err(error.advice("give the user write access, or name another file").into());
        }
        self.check_origin()?;
        let mode = self.write_ahead()?;
        if mode != "wal" {
            let what = format!("{path} cannot have a write-ahead log here (SQLite says {mode})");
            return Err(Error::new(ErrorKind::Unsupported, what).advice("put it on a local disk").into());
        }
        Ok(self.connection.pragma_update(None, "synchronous", "NORMAL")?)
    }

    /// Switches to a write-ahead log. Where two processes open a new file at once, SQLite refuses one of them
    /// without asking its busy handler, since both read and want to write.
    fn write_ahead(&self) -> rusqlite::Result<String> {
        let until = Moment::now() + OPENING;
        loop {
            match self.connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)) {
                Err(error) if is_busy(&error) && Moment::now() < until => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                answer => return answer,
            }
        }
    }

    /// Refuses a database of another version of Tenure, and one of another program unless it is empty.
    fn check_origin(&self) -> Step<()> {
        let path = self.path.display();
        if is_ours(&self.connection)? {
            let version: i64 = self.connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
            if version == VERSION {
                return Ok(());
            }
            let what = format!("{path} is of version {version}, and this Tenure knows {VERSION}");
            let advice = "use one version of Tenure for it, the newer one";
            return Err(Error::new(ErrorKind::Unsupported, what).advice(advice).into());
        }
        let tables =
            "SELECT count(*) FROM sqlite_master WHERE name NOT IN ('state', 'holds', 'places', 'notes')
                      AND name NOT LIKE 'places_by_owner' AND name NOT LIKE 'sqlite_%'";
        let foreign: i64 = self.connection.query_row(tables, [], |row| row.get(0))?;
        // Another client may have created the tables between the two queries.
        if foreign == 0 || is_ours(&self.connection)? {
            return Ok(());
        }
        let what = format!("{path} is a database of another program, and was left alone");
        Err(Error::new(ErrorKind::Invalid, what).advice("name another file").into())
    }

    fn make_tables(&mut self) -> rusqlite::Result<()> {
        if is_ours(&self.connection)? {
            return Ok(());
        }
        let making = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if !is_ours(&making)? {
            making.execute_batch(TABLES)?;
            let now = i64::try_from(wall_micros()).unwrap_or(0);
            making.execute("INSERT INTO state VALUES (1, ?1, ?2)", (now, &*self.boot.0))?;
            making.pragma_update(None, "user_version", VERSION)?;
            making.pragma_update(None, "application_id", APPLICATION)?;
        }
        making.commit()
    }

    /// Nothing that was held before the machine started can be held now, and its times are of another clock.
    ///
    /// Containers on one kernel may have a boot id each. A live client proves that the boot is the same: then the id stays.
    fn forget_other_boots(&mut self, me: &Me) -> rusqlite::Result<()> {
        let stored = |connection: &Connection| {
            connection.query_row("SELECT boot FROM state", [], |row| row.get::<_, String>(0))
        };
        if stored(&self.connection)? == *self.boot.0 {
            return Ok(());
        }
        let forgetting = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let before = stored(&forgetting)?;
        if before != *self.boot.0 && me.folder.has_others(me.id) {
            self.boot = Boot(before.into());
        } else if before != *self.boot.0 {
            forgetting.execute_batch("DELETE FROM holds; DELETE FROM places;")?;
            forgetting.execute("UPDATE state SET boot = ?1", [&*self.boot.0])?;
        }
        forgetting.commit()
    }

    /// Whether the path still leads to the open file. SQLite would continue with a deleted file, and no other client would see
    /// its writes.
    pub(super) fn is_in_place(&self) -> bool {
        rustix::fs::stat(&self.path).is_ok_and(|there| (there.st_dev, there.st_ino) == self.identity)
    }

    pub(super) fn may_have_rows_of(&self, client: ClientId) -> bool {
        let sql = "SELECT EXISTS (SELECT 1 FROM holds WHERE client = ?1) OR EXISTS (SELECT 1 FROM places WHERE client = ?1)";
        self.connection.query_row(sql, [client.0.to_be_bytes()], |row| row.get(0)).unwrap_or(true)
    }
}

fn is_ours(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(None, "application_id", |row| Ok(row.get::<_, i64>(0)? == APPLICATION))
}

/// Fails with one error that names all files that this user may not write, for example because another user made them.
fn refuse_without_rights(given: &Path) -> Result<()> {
    let file = std::fs::canonicalize(given).unwrap_or_else(|_| given.to_owned());
    let folder = file.parent().unwrap_or(Path::new("/"));
    let may = |name: &Path, access| accessat(CWD, name, access, AtFlags::EACCESS);
    let names = match may(folder, Access::EXEC_OK) {
        Err(Errno::ACCESS) => format!("{} and what is in it", folder.display()),
        _ => {
            let all = ["", "-wal", "-shm", ".clients"].map(|end| beside(&file, end));
            let answers = all.each_ref().map(|name| may(name, Access::WRITE_OK));
            let has_to_make = answers.contains(&Err(Errno::NOENT));
            let of_folder = if has_to_make { may(folder, Access::WRITE_OK) } else { Ok(()) };
            let asked =
                all.iter().map(PathBuf::as_path).chain([folder]).zip(answers.into_iter().chain([of_folder]));
            let refused = asked.filter(|(_, answer)| *answer == Err(Errno::ACCESS));
            refused.map(|(name, _)| name.display().to_string()).collect::<Vec<_>>().join(", ")
        }
    };
    if names.is_empty() {
        return Ok(());
    }
    let advice =
        "give write access to all of them to a group that has all users of the locks, or name another file";
    Err(Error::new(ErrorKind::Denied, format!("this user may not write {names}")).advice(advice))
}

fn refuse_shared(folder: &Path) -> Result<()> {
    let found = rustix::fs::statfs(folder)
        .map_err(|error| explain_io(io::Error::from(error), "there is no folder", folder))?;
    // The kernel's numbers have 32 bits, whatever the type they come in.
    refuse_type(u32::try_from(i128::from(found.f_type) & 0xffff_ffff).unwrap_or(0), folder)
}

fn refuse_type(kind: u32, folder: &Path) -> Result<()> {
    let Some((_, name)) = SHARED_FILE_SYSTEMS.iter().find(|(number, _)| *number == kind) else {
        return Ok(());
    };
    let folder = folder.display();
    let what = format!("{folder} is on {name}, which other machines may share: locks there do not exclude");
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("put the file on a local disk; for several machines take an engine with a server"))
}

/// Which boot of the machine this is: what was written in another one is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Boot(pub(super) Arc<str>);

impl Boot {
    /// The running one.
    pub(super) fn current() -> Result<Boot> {
        match std::fs::read_to_string("/proc/sys/kernel/random/boot_id") {
            Ok(id) => Ok(Boot(id.trim().into())),
            Err(error) => {
                Err(Error::new(ErrorKind::Unsupported, "which boot of the machine this is cannot be read")
                    .advice("mount /proc: without it a hold could not be told from one of an earlier boot")
                    .source_error(error))
            }
        }
    }
}

/// `CLOCK_BOOTTIME` of the machine, which runs on during suspend, in nanoseconds. In a time namespace the
/// clock is set off against the others', so that is taken back.
#[derive(Clone, Debug)]
pub(super) struct StoreClock {
    background: Background,
    offset: i64,
}

impl StoreClock {
    pub(super) fn new(background: &Background) -> StoreClock {
        let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
        StoreClock { background: background.clone(), offset: boottime_offset(&offsets) }
    }

    pub(super) fn now(&self) -> i64 {
        let now = i64::try_from(self.background.now().as_nanos()).unwrap_or(i64::MAX);
        now.saturating_sub(self.offset)
    }
}

fn boottime_offset(offsets: &str) -> i64 {
    let line = offsets.lines().find_map(|line| line.strip_prefix("boottime"));
    let mut numbers =
        line.unwrap_or_default().split_whitespace().map(|word| word.parse::<i64>().unwrap_or(0));
    let (seconds, nanos) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// Microseconds since 1970 by the wall clock: below it no number is given, so that numbers grow also where
/// the file was deleted. It decides nothing else.
pub(super) fn wall_micros() -> u64 {
    u64::try_from(since_1970().as_micros()).unwrap_or(0)
}

/// Why a step at the database did not do what was asked.
#[derive(Debug)]
pub(super) enum Trouble {
    /// The database failed. Nothing of the transaction may stay.
    Database(rusqlite::Error),
    /// The request is refused. What was written before stays, and is right.
    Refused(Error),
}

impl Trouble {
    pub(super) fn explain(self, path: &Path) -> Error {
        match self {
            Trouble::Database(error) => explain(error, path),
            Trouble::Refused(error) => error,
        }
    }
}

impl From<rusqlite::Error> for Trouble {
    fn from(error: rusqlite::Error) -> Trouble {
        Trouble::Database(error)
    }
}

impl From<Error> for Trouble {
    fn from(error: Error) -> Trouble {
        Trouble::Refused(error)
    }
}

/// The result of a step.
pub(super) type Step<T> = Result<T, Trouble>;

/// Whether another process has the lock of the database.
pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// Says what happened at the file `path`, and what to do. Nothing has taken effect: a transaction that
/// fails is rolled back as a whole.
fn explain(error: rusqlite::Error, path: &Path) -> Error {
    let file = path.display();
    let (kind, what, advice) = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => (
            ErrorKind::Unavailable,
            format!("the disk is full, and {file} could not be written"),
            "free space there",
        ),
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => (
            ErrorKind::Unavailable,
            format!("another process keeps {file} locked"),
            "look for one that is stopped in the middle of a write",
        ),
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => (
            ErrorKind::Denied,
            format!("{file}, or its folder, cannot be written"),
            "give the user write access to both, or name another file",
        ),
        Some(ErrorCode::CannotOpen) => (
            ErrorKind::Denied,
            format!("{file}, or a file beside it, cannot be opened"),
            "give the user write access to the folder, or name another file",
        ),
        Some(ErrorCode::NotADatabase) => (
            ErrorKind::Invalid,
            format!("{file} is no SQLite database, and was left alone"),
            "name another file",
        ),
        Some(ErrorCode::DatabaseCorrupt) => (
            ErrorKind::Internal,
            format!("{file} is damaged"),
            "stop all its clients and delete it with its -wal and -shm; tokens grow on",
        ),
        Some(ErrorCode::SystemIoFailure) => (
            ErrorKind::Unavailable,
            format!("{file} could not be read or written ({})", extended(&error)),
            "check the disk and whether it is full; if the file was deleted or replaced, stop all its clients, \
             and delete it with its -wal and -shm",
        ),
        _ => (ErrorKind::Internal, format!("SQLite answered \"{error}\" for {file}"), "please report this"),
    };
    Error::new(kind, what).advice(advice).source_error(error)
}

/// SQLite's number for what went wrong, which its text leaves out.
fn extended(error: &rusqlite::Error) -> String {
    error
        .sqlite_error()
        .map_or_else(|| error.to_string(), |inner| format!("SQLite's code {}: {inner}", inner.extended_code))
}

/// Says what happened to a file that is not the database itself.
pub(super) fn explain_io(error: io::Error, what: &str, path: &Path) -> Error {
    let (kind, advice) = match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            (ErrorKind::Denied, "give the user write access to the folder, or name another file")
        }
        io::ErrorKind::NotFound => (ErrorKind::Invalid, "make the folder first, or name another file"),
        io::ErrorKind::StorageFull => (ErrorKind::Unavailable, "free space there"),
        _ => (ErrorKind::Unavailable, "check the folder and its disk"),
    };
    Error::new(kind, format!("{what} {}: {error}", path.display())).advice(advice).source_error(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_file_systems_are_refused_by_name_and_local_ones_are_not() {
        for (kind, name) in
            [(0x6969, "NFS"), (0xff53_4d42, "CIFS"), (0x0102_1997, "9P"), (0x6573_5546, "FUSE")]
        {
            let error = refuse_type(kind, Path::new("/mnt/shared")).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains(name) && error.to_string().contains("/mnt/shared"), "{error}");
        }
        // ext, tmpfs, btrfs, xfs, overlayfs, zfs
        for kind in [0xef53, 0x0102_1994, 0x9123_683e, 0x5846_5342, 0x794c_7630, 0x2fc1_2fc1] {
            refuse_type(kind, Path::new("/x")).unwrap();
        }
    }

    #[test]
    fn the_offset_of_a_time_namespace_is_read() {
        assert_eq!(boottime_offset("monotonic           0         0\nboottime            0         0\n"), 0);
        assert_eq!(boottime_offset("monotonic  1 2\nboottime  -5  7\n"), -5_000_000_000 + 7);
        assert_eq!(boottime_offset(""), 0);
    }
}
