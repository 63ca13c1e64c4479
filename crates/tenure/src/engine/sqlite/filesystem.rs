//! Checks that the database is on a local file system and that this user may write all of its files.

use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use super::clients::beside;
use super::failure::explain_io;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::platform;

/// Fails with one error that lists all files that this user may not write, for example because another user created
/// them.
pub(super) fn check_write_access(given: &Path) -> Result<()> {
    let file = std::fs::canonicalize(given).unwrap_or_else(|_| given.to_owned());
    let folder = file.parent().unwrap_or(Path::new("/"));
    let check = |name: &Path, access| accessat(CWD, name, access, AtFlags::EACCESS);
    let names = match check(folder, Access::EXEC_OK) {
        Err(Errno::ACCESS) => format!("{} and its contents", folder.display()),
        _ => {
            let files = ["", "-wal", "-shm", ".clients"].map(|suffix| beside(&file, suffix));
            let results = files.each_ref().map(|name| check(name, Access::WRITE_OK));
            // The directory must be writable only if a file still has to be created.
            let must_create = results.contains(&Err(Errno::NOENT));
            let folder_result = if must_create { check(folder, Access::WRITE_OK) } else { Ok(()) };
            let paths = files.iter().map(PathBuf::as_path).chain([folder]);
            let checked = paths.zip(results.into_iter().chain([folder_result]));
            let denied = checked.filter(|(_, result)| *result == Err(Errno::ACCESS));
            denied.map(|(name, _)| name.display().to_string()).collect::<Vec<_>>().join(", ")
        }
    };
    if names.is_empty() {
        return Ok(());
    }
    let advice = "make them writable by a group that contains all users of the locks, or use another file";
    Err(Error::new(ErrorKind::Denied, format!("this user may not write {names}")).advice(advice))
}

/// On a file system that other machines share, `flock` and the shared memory of SQLite's write-ahead log work within
/// one machine at best.
pub(super) fn reject_network_file_system(folder: &Path) -> Result<()> {
    let shared = platform::shared_file_system(folder)
        .map_err(|error| explain_io(error, "cannot access the directory", folder))?;
    shared.map_or(Ok(()), |name| Err(not_exclusive(folder, &name)))
}

fn not_exclusive(folder: &Path, name: &str) -> Error {
    let folder = folder.display();
    let what =
        format!("{folder} is on {name}, which other machines may share, so locks there are not exclusive");
    Error::new(ErrorKind::Unsupported, what)
        .advice("put the file on a local disk; to lock across machines, use an engine with a server")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rejection_names_the_directory_and_its_file_system() {
        let error = not_exclusive(Path::new("/mnt/shared"), "NFS");
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().starts_with("/mnt/shared is on NFS"), "{error}");
    }
}
