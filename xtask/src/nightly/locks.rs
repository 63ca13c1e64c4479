//! File locks between the processes that run parts in one checkout. The kernel releases them when a process dies.
//!
//! A process takes the lock of its part, then the gate, and then the locks of the builds. While it runs, it holds the
//! lock of its build in shared mode, or else the gate. Only the holder of the gate waits for the lock of a build, and
//! the holders of that lock wait for nothing, so there is no deadlock. Later parts queue at the gate, so they cannot
//! starve its holder.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

const GATE: &str = "gate";
const DEFAULT_BUILD: &str = "default-build";
const CLOUD_BUILD: &str = "cloud-build";

/// Which other parts may run concurrently with a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Others of this kind.
    Default,
    /// Others that include the cloud engines. Their build replaces `target/debug/tenure`, which other tests are
    /// running.
    Cloud,
    /// None, because the part depends on timing, uses all cores, or installs what other parts need.
    Alone,
}

/// The exclusive right to run one part.
pub(super) struct PartLock {
    _file: File,
}

/// Keeps out the parts that must not run concurrently with this one.
pub(super) struct MachineLock {
    _file: File,
}

pub(super) struct Locks {
    folder: PathBuf,
}

impl Locks {
    pub(super) fn new(folder: &Path) -> Locks {
        Locks { folder: folder.join("locks") }
    }

    /// Returns `None` if another process is running the part.
    pub(super) fn try_lock_part(&self, part: &str) -> Result<Option<PartLock>, String> {
        Ok(self.try_lock(&format!("part-{part}"))?.map(|file| PartLock { _file: file }))
    }

    pub(super) fn lock_part(&self, part: &str) -> Result<PartLock, String> {
        Ok(PartLock { _file: self.lock(&format!("part-{part}"))? })
    }

    /// Waits until only compatible parts are running.
    pub(super) fn enter(&self, sharing: Sharing) -> Result<MachineLock, String> {
        let gate = self.lock(GATE)?;
        let own = match sharing {
            Sharing::Default => Some(DEFAULT_BUILD),
            Sharing::Cloud => Some(CLOUD_BUILD),
            Sharing::Alone => None,
        };
        for other in [DEFAULT_BUILD, CLOUD_BUILD].into_iter().filter(|build| Some(*build) != own) {
            drop(self.lock(other)?);
        }
        let Some(own) = own else { return Ok(MachineLock { _file: gate }) };
        let file = self.open(own)?;
        file.lock_shared().map_err(|error| self.describe(own, &error))?;
        Ok(MachineLock { _file: file })
    }

    fn try_lock(&self, name: &str) -> Result<Option<File>, String> {
        let file = self.open(name)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(self.describe(name, &error)),
        }
    }

    fn lock(&self, name: &str) -> Result<File, String> {
        if let Some(file) = self.try_lock(name)? {
            return Ok(file);
        }
        eprintln!("nightly: waiting for a part that another process is running");
        let file = self.open(name)?;
        file.lock().map_err(|error| self.describe(name, &error))?;
        Ok(file)
    }

    fn open(&self, name: &str) -> Result<File, String> {
        let file = std::fs::create_dir_all(&self.folder).and_then(|()| File::create(self.folder.join(name)));
        file.map_err(|error| self.describe(name, &error))
    }

    fn describe(&self, name: &str, error: &std::io::Error) -> String {
        format!("{}: {error}", self.folder.join(name).display())
    }
}
