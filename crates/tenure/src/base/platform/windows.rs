//! Windows, where the library has neither Unix sockets nor the SQLite engine.

use std::fs::Metadata;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[cfg(feature = "_servers")]
#[allow(unused_imports, reason = "not every engine has Unix sockets")]
pub(crate) use self::sockets::*;

pub(crate) const LIBPQ_PASSWORDS: &str = "pgpass.conf";
pub(crate) const LIBPQ_AUTHORITY: &str = "root.crt";
pub(crate) const LIBPQ_AUTHORITY_LABEL: &str = r"%APPDATA%\postgresql\root.crt";

/// The clock's first reading. It is far from zero, because callers subtract from it.
const FIRST_READING: Duration = Duration::from_secs(365 * 24 * 3600);

/// `Instant` is the performance counter, which keeps running during sleep. Its origin cannot be read, so each process
/// has its own.
pub(crate) fn suspend_aware_clock() -> Duration {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST_READING + ORIGIN.elapsed()
}

pub(crate) fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

/// Access control lists are not inspected, as in libpq.
pub(crate) fn permissions_of_others(_: &Metadata) -> u32 {
    0
}

pub(crate) fn libpq_directory() -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os("APPDATA")?).join("postgresql"))
}

#[cfg(feature = "_servers")]
mod sockets {
    use std::io;
    use std::path::{Path, PathBuf};
    use std::time::Duration;

    use tokio::net::TcpStream;

    use crate::base::error::{Error, ErrorKind};

    /// No function returns such a stream.
    pub(crate) type UnixStream = TcpStream;

    fn unsupported(what: &str, advice: &'static str) -> io::Error {
        io::Error::other(Error::new(ErrorKind::Unsupported, what.to_owned()).advice(advice))
    }

    pub(crate) async fn connect_unix(_: &Path) -> io::Result<UnixStream> {
        Err(unsupported("Unix sockets are not supported on Windows", "connect to a host and port"))
    }

    pub(crate) fn is_socket(_: &Path) -> bool {
        false
    }

    pub(crate) fn limit_retransmission(_: &TcpStream, _: Duration) -> io::Result<()> {
        Ok(())
    }

    /// The driver takes a socket directory for a host name here.
    #[cfg(feature = "postgres")]
    pub(crate) fn postgres_host(
        tokio_postgres::config::Host::Tcp(name): &tokio_postgres::config::Host,
    ) -> super::super::Host {
        use super::super::Host;
        if name.starts_with('/') { Host::Unix(name.into()) } else { Host::Tcp(name.clone()) }
    }

    /// A TCP listener cannot tell which process has connected, so it would lend a login to every local process.
    pub(crate) struct PrivateListener {
        pub(crate) path: PathBuf,
    }

    impl PrivateListener {
        pub(crate) fn bind() -> io::Result<PrivateListener> {
            Err(unsupported(
                "a certificate authority in the URL and a rustls configuration are not supported for MySQL on Windows",
                "add the authority to the system's certificate store, and use only sslmode=verify-full",
            ))
        }

        pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
            connect_unix(&self.path).await
        }
    }
}
