//! Checks the location and the permissions of an SQLite file.

use std::os::unix::fs::PermissionsExt;

use super::Result;
use super::check::Check;
use super::finding::{Finding, Level};
use crate::args::engine_url::sqlite_path;

/// The `statfs` magic numbers of network file systems: NFS, three variants of SMB, AFS, Ceph and 9P.
const NETWORK_FILE_SYSTEMS: [u64; 7] =
    [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x5346_414f, 0x00c3_6400, 0x0102_1997];

pub(super) fn examine(url: &str) -> Result<Vec<Finding>> {
    let path = &sqlite_path(url);
    // The type of `f_type` differs between architectures.
    let kind = u64::try_from(rustix::fs::statfs(path)?.f_type)? & 0xffff_ffff;
    let place = if NETWORK_FILE_SYSTEMS.contains(&kind) {
        Level::Error.finding(
            Check::FileSystem,
            format!("{} is on a network file system", path.display()),
            "Network file systems do not reliably provide the file locks that SQLite needs, so the file \
             may be corrupted.",
            "Move the file to a local disk, or use a server.",
        )
    } else {
        Finding::ok(Check::FileSystem, "on a local file system; locks cover only this machine's processes")
    };
    let mode = std::fs::metadata(path)?.permissions().mode();
    let access = match mode & 0o002 {
        0 => Finding::ok(Check::FileAccess, format!("mode {:o}", mode & 0o777)),
        _ => Level::Warning.finding(
            Check::FileAccess,
            "the file is world-writable",
            "Any user of this machine can release locks.",
            "Remove that permission (chmod o-w), and share the file through a group.",
        ),
    };
    Ok(vec![place, access])
}
