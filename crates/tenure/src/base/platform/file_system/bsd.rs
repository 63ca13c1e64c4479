//! Recognizes the file systems that several machines may share, by their mount flags.

use std::io;
use std::path::Path;

use nix::mount::MntFlags;

/// Returns the name of a directory's file system, if other machines may share it.
pub(crate) fn shared_file_system(directory: &Path) -> io::Result<Option<String>> {
    let found = nix::sys::statfs::statfs(directory)?;
    let name = found.filesystem_type_name();
    // Whoever mounts a FUSE file system may declare it local, whatever its backing store is.
    let is_local = found.flags().contains(MntFlags::MNT_LOCAL) && !name.contains("fuse");
    Ok((!is_local).then(|| name.to_owned()))
}
