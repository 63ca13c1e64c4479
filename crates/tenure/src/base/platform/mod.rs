//! Everything that the library does differently on each operating system.
//!
//! [`unix`] and `windows` have the same items. So have `linux` and `posix`, the two backends below [`unix`].
//! `--cfg tenure_posix` selects `posix` on Linux too, so that it can be tested there.

#[cfg(all(unix, feature = "sqlite"))]
#[cfg_attr(target_os = "linux", path = "file_system/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "file_system/bsd.rs")]
mod file_system;
#[cfg(all(target_os = "linux", not(tenure_posix)))]
mod linux;
#[cfg(all(unix, any(not(target_os = "linux"), tenure_posix)))]
mod posix;
#[cfg(all(unix, feature = "_servers"))]
mod sockets;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(all(unix, feature = "sqlite"))]
pub(crate) use self::file_system::shared_file_system;
#[cfg(all(target_os = "linux", not(tenure_posix)))]
#[allow(unused_imports, reason = "each engine uses only a part of the backend")]
pub(crate) use self::linux::*;
#[cfg(all(unix, any(not(target_os = "linux"), tenure_posix)))]
#[allow(unused_imports, reason = "each engine uses only a part of the backend")]
pub(crate) use self::posix::*;
#[cfg(all(unix, feature = "_servers"))]
#[allow(unused_imports, reason = "not every engine has Unix sockets")]
pub(crate) use self::sockets::*;
#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;

/// Whether the system has Unix sockets, a POSIX shell, and what the SQLite engine needs.
pub(crate) const IS_UNIX: bool = cfg!(unix);

/// Where a PostgreSQL server listens. The driver's own type lacks the second variant on Windows.
#[cfg(feature = "postgres")]
pub(crate) enum Host {
    Tcp(String),
    Unix(std::path::PathBuf),
}
