//! Recognizes the file systems that several machines may share, by their `statfs` type.

use std::io;
use std::path::Path;

/// FUSE is included because its backing store is unknown.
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

/// Returns the name of a directory's file system, if other machines may share it.
pub(crate) fn shared_file_system(directory: &Path) -> io::Result<Option<String>> {
    // File system types have 32 bits, although the field's width and sign depend on the platform.
    let kind = i128::from(rustix::fs::statfs(directory)?.f_type) & 0xffff_ffff;
    Ok(name_if_shared(u32::try_from(kind).unwrap_or(0)).map(str::to_owned))
}

fn name_if_shared(kind: u32) -> Option<&'static str> {
    SHARED_FILE_SYSTEMS.iter().find(|(number, _)| *number == kind).map(|(_, name)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_file_systems_are_named_and_local_ones_are_not() {
        for (kind, name) in
            [(0x6969, "NFS"), (0xff53_4d42, "CIFS"), (0x0102_1997, "9P"), (0x6573_5546, "FUSE or virtiofs")]
        {
            assert_eq!(name_if_shared(kind), Some(name));
        }
        // These are ext, tmpfs, btrfs, xfs, overlayfs and zfs.
        for kind in [0xef53, 0x0102_1994, 0x9123_683e, 0x5846_5342, 0x794c_7630, 0x2fc1_2fc1] {
            assert_eq!(name_if_shared(kind), None);
        }
    }
}
