//! Adjustable wall clocks for child processes. libfaketime reads each clock's offset from a file.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The path of libfaketime, if it is installed.
#[must_use]
pub fn clock_library() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib").ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1")).find(|library| library.exists())
}

/// Makes a program use the clock in a folder, if libfaketime is installed. The monotonic clock is not affected.
pub fn use_clock(command: &mut Command, folder: &Path) {
    if let Some(library) = clock_library() {
        // The C library's allocator must override the server's, which would read the time
        // before libfaketime is initialised.
        command.env("LD_PRELOAD", format!("{}:libc.so.6", library.display()));
        command.env("FAKETIME_TIMESTAMP_FILE", folder.join("clock"));
        command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
}

/// Sets the clock in a folder `seconds` ahead of the machine's.
///
/// # Errors
/// If the folder cannot be written.
pub fn set_clock(folder: &Path, seconds: i64) -> io::Result<()> {
    // Replaced atomically: the server reads the file whenever it reads the time.
    let next = folder.join("clock.next");
    std::fs::write(&next, format!("{seconds:+}"))?;
    std::fs::rename(next, folder.join("clock"))
}
