//! The files through which the clients of a database detect each other's death and send notifications.
//!
//! Each client has two files in the directory `PATH.clients`:
//!
//! - The *liveness file* is named after the client's ID. The client holds `flock(2)` on it from before any row refers
//!   to that ID. The kernel releases this lock when the last descriptor is closed, however the process ends. A process
//!   ID could not replace it, because process IDs are reused and mean nothing in another namespace.
//! - The *pipe* carries notifications of handoffs to the client.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::io::{Errno, retry_on_intr};

use crate::base::background::Background;

/// The maximum number of directory entries that one sweep for dead clients inspects.
const MAX_SWEEP_ENTRIES: usize = 4096;
/// How many IDs a new client tries. An attempt fails if a sweep inspects the file before the client has locked it.
const MAX_REGISTER_TRIES: usize = 64;

/// The random ID of a client. An ID is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct ClientId(pub(super) u128);

impl ClientId {
    pub(super) fn name(self) -> String {
        format!("{:032x}", self.0)
    }
}

/// The identity of this client.
pub(super) struct LocalClient {
    pub(super) id: ClientId,
    pub(super) folder: ClientDirectory,
    pub(super) host: String,
}

/// The directory `PATH.clients`, which contains the files of all clients.
///
/// These files get the database's permissions, as SQLite's own files do. Otherwise a user could neither notify another
/// user's client nor detect its death.
#[derive(Clone, Debug)]
pub(super) struct ClientDirectory {
    path: PathBuf,
    /// The permission bits of the database file.
    mode: u32,
    group: u32,
}

/// Returns the database's path with a suffix appended.
pub(super) fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

impl ClientDirectory {
    /// Creates the directory if it is missing. Also returns it as an open file, which writers lock to take their
    /// [`WriteTurn`].
    pub(super) fn open(database: &Path) -> io::Result<(ClientDirectory, File)> {
        let metadata = std::fs::metadata(database)?;
        let path = beside(database, ".clients");
        let mode = metadata.mode() & 0o666;
        let folder = ClientDirectory { path: path.clone(), mode, group: metadata.gid() };
        match std::fs::create_dir(&path) {
            // Add search permission wherever there is read permission.
            Ok(()) => folder.share(&path, mode | (mode & 0o444) >> 2),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            Err(error) => return Err(error),
        }
        Ok((folder, File::open(path)?))
    }

    /// Gives a new file the database's group and the given mode. Failures are ignored, which leaves the file with the
    /// user's defaults.
    fn share(&self, path: &Path, mode: u32) {
        let _ = std::os::unix::fs::chown(path, None, Some(self.group));
        let _ = std::fs::set_permissions(path, Permissions::from_mode(mode));
    }

    fn file(&self, id: ClientId) -> PathBuf {
        self.path.join(id.name())
    }

    fn pipe(&self, id: ClientId) -> PathBuf {
        self.path.join(format!("{}.wake", id.name()))
    }

    /// Registers a new client. Returns its ID, and the file whose lock shows that it is alive.
    pub(super) fn register(&self, background: &Background) -> io::Result<(ClientId, OwnedFd)> {
        for _ in 0..MAX_REGISTER_TRIES {
            let id = ClientId(background.owner().id());
            let path = self.file(id);
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
            let file = open(&path, flags, Mode::from_raw_mode(0o666))?;
            // Until the file is locked, a sweep can mistake it for a dead client's and remove it.
            let is_locked = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
            let is_in_place = rustix::fs::stat(&path).is_ok_and(|at_path| {
                rustix::fs::fstat(&file)
                    .is_ok_and(|opened| (opened.st_dev, opened.st_ino) == (at_path.st_dev, at_path.st_ino))
            });
            if is_locked && is_in_place {
                self.share(&path, self.mode);
                return Ok((id, file));
            }
            let _ = std::fs::remove_file(&path);
        }
        Err(io::Error::other("the client's liveness file was repeatedly removed before it could be locked"))
    }

    /// Returns whether a client is certainly dead, which means that no process has locked its file. If the file cannot
    /// be opened, the client counts as alive and its locks last until they expire.
    pub(super) fn is_dead(&self, id: ClientId) -> bool {
        lock_if_dead(&self.file(id)).is_ok()
    }

    /// Returns whether another client may be alive. A client whose file cannot be opened counts as alive.
    pub(super) fn has_others(&self, me: ClientId) -> bool {
        let Ok(entries) = std::fs::read_dir(&self.path) else { return true };
        let is_client = |name: &str| name.len() == 32 && name != me.name();
        let mut others = entries.flatten().filter(|entry| entry.file_name().to_str().is_some_and(is_client));
        others.any(|entry| lock_if_dead(&entry.path()).is_err_and(|error| error != Errno::NOENT))
    }

    /// Creates a client's notification pipe. It is opened for reading and writing, so that it never reports end of
    /// file.
    pub(super) fn create_pipe(&self, id: ClientId) -> io::Result<OwnedFd> {
        let path = self.pipe(id);
        match nix::unistd::mkfifo(&path, nix::sys::stat::Mode::from_bits_truncate(0o666)) {
            Ok(()) => self.share(&path, self.mode),
            // No other client has this ID, so the pipe is left over from an earlier call that failed at a later step.
            Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(open(&path, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Opens another client's pipe for writing.
    pub(super) fn open_pipe(&self, id: ClientId) -> Result<OwnedFd, Errno> {
        open(self.pipe(id), OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
    }

    /// Removes the files of a dead client that no longer has rows in the database.
    pub(super) fn remove(&self, id: ClientId) {
        // Hold the lock during the removal. A client that is still registering looks dead, and must not lose its file
        // after it has locked it.
        if let Ok(_locked) = lock_if_dead(&self.file(id)) {
            self.forget(id);
        }
    }

    /// Removes the files of a client that has no rows and will create none, even if a duplicate of its liveness
    /// descriptor is still open.
    pub(super) fn forget(&self, id: ClientId) {
        // Remove the liveness file last. As long as it exists, other clients can detect that this one is dead.
        let _ = std::fs::remove_file(self.pipe(id));
        let _ = std::fs::remove_file(self.file(id));
    }

    /// Returns the dead clients whose files remain. Also removes pipes that have no liveness file.
    pub(super) fn dead(&self) -> Vec<ClientId> {
        let Ok(entries) = std::fs::read_dir(&self.path) else { return Vec::new() };
        let mut dead = Vec::new();
        for entry in entries.take(MAX_SWEEP_ENTRIES).flatten() {
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            let id = |text: &str| (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok()).flatten();
            if let Some(owner) = name.strip_suffix(".wake").and_then(id) {
                // A client locks its liveness file before it creates its pipe, and IDs are never reused, so this pipe
                // is orphaned.
                if matches!(self.file(ClientId(owner)).try_exists(), Ok(false)) {
                    let _ = std::fs::remove_file(entry.path());
                }
            } else if let Some(id) = id(name).map(ClientId)
                && self.is_dead(id)
            {
                dead.push(id);
            }
        }
        dead
    }
}

/// Opens and locks a client's liveness file, which succeeds only if that client is dead.
fn lock_if_dead(path: &Path) -> Result<OwnedFd, Errno> {
    let file = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file)
}

/// A client's turn to write, which is granted across all processes in order of arrival.
///
/// SQLite's own write lock is not fair. The turn only adds fairness, so if taking it fails, SQLite's lock still
/// provides exclusion.
pub(super) struct WriteTurn(Arc<File>);

impl WriteTurn {
    pub(super) fn wait(turnstile: &Arc<File>) -> WriteTurn {
        let _ = retry_on_intr(|| flock(turnstile, FlockOperation::LockExclusive));
        WriteTurn(turnstile.clone())
    }
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}
