//! Unix sockets.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;
pub(crate) use tokio::net::UnixStream;

pub(crate) async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

pub(crate) fn is_socket(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Returns the name or the socket directory of a PostgreSQL host, whose variants depend on the system.
#[cfg(feature = "postgres")]
pub(crate) fn postgres_host(host: &tokio_postgres::config::Host) -> super::Host {
    match host {
        tokio_postgres::config::Host::Tcp(name) => super::Host::Tcp(name.clone()),
        tokio_postgres::config::Host::Unix(directory) => super::Host::Unix(directory.clone()),
    }
}

/// A socket that accepts connections only from this process.
pub(crate) struct PrivateListener {
    listener: UnixListener,
    pub(crate) path: PathBuf,
}

impl PrivateListener {
    pub(crate) fn bind() -> io::Result<PrivateListener> {
        let name = format!("tenure-{:x}", RandomState::new().build_hasher().finish());
        let path = super::temporary_socket(&name);
        Ok(PrivateListener { listener: UnixListener::bind(&path)?, path })
    }

    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            if stream.peer_cred().is_ok_and(|peer| peer.pid() == i32::try_from(std::process::id()).ok()) {
                return Ok(stream);
            }
        }
    }
}

impl Drop for PrivateListener {
    fn drop(&mut self) {
        // This fails for an abstract socket, which has no file.
        let _ = std::fs::remove_file(&self.path);
    }
}
