//! Checks that the database is on a local file system and that this user may write all of its files.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use super::clients::beside;
use super::failure::explain_io;
use crate::base::error::{Error, ErrorKind, Result};

/// The file systems that several machines may share, by their `statfs` type. On them, `flock` and the shared memory of
/// SQLite's write-ahead log work within one machine at best. FUSE is included because its backing store is unknown.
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

pub(super) fn reject_network_file_system(folder: &Path) -> Result<()> {
    let found = rustix::fs::statfs(folder)
        .map_err(|error| explain_io(io::Error::from(error), "cannot access the directory", folder))?;
    // File system types have 32 bits, although the field's width and sign depend on the platform.
    reject_file_system_type(u32::try_from(i128::from(found.f_type) & 0xffff_ffff).unwrap_or(0), folder)
}

fn reject_file_system_type(kind: u32, folder: &Path) -> Result<()> {
    let Some((_, name)) = SHARED_FILE_SYSTEMS.iter().find(|(number, _)| *number == kind) else {
        return Ok(());
    };
    let folder = folder.display();
    let what =
        format!("{folder} is on {name}, which other machines may share, so locks there are not exclusive");
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("put the file on a local disk; to lock across machines, use an engine with a server"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_file_systems_are_refused_by_name_and_local_ones_are_not() {
        for (kind, name) in
            [(0x6969, "NFS"), (0xff53_4d42, "CIFS"), (0x0102_1997, "9P"), (0x6573_5546, "FUSE")]
        {
            let error = reject_file_system_type(kind, Path::new("/mnt/shared")).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains(name) && error.to_string().contains("/mnt/shared"), "{error}");
        }
        // These are ext, tmpfs, btrfs, xfs, overlayfs and zfs.
        for kind in [0xef53, 0x0102_1994, 0x9123_683e, 0x5846_5342, 0x794c_7630, 0x2fc1_2fc1] {
            reject_file_system_type(kind, Path::new("/x")).unwrap();
        }
    }
}
