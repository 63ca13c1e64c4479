//! Checks the location and the permissions of an SQLite file.

use std::os::unix::fs::PermissionsExt;

use super::Result;
use super::check::Check;
use super::finding::{Finding, Level};
use crate::args::engine_url::sqlite_path;

pub(super) fn examine(url: &str) -> Result<Vec<Finding>> {
    let path = &sqlite_path(url);
    // The engine has connected, and it rejects network file systems.
    let place =
        Finding::ok(Check::FileSystem, "on a local file system; locks cover only this machine's processes");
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
