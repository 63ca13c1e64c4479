//! The servers of a URL, and blocking connections to them.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use tenure::engine::Url;
use tenure::engine::tls_settings;
use tenure_testkit::raw::tls::secure_with;

use super::{PATIENCE, Result};

/// Plain, or over TLS.
pub(super) trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

pub(super) enum Server {
    Tcp {
        host: String,
        port: u16,
        /// Determines whether and how TLS is used.
        url: Box<Url>,
    },
    Socket(PathBuf),
}

impl Server {
    pub(super) fn all_of(url: &Url, usual_port: u16) -> Result<Vec<Server>> {
        Ok(url.servers(usual_port)?.iter().map(|(host, port)| Server::at(host, *port, url)).collect())
    }

    /// A server that the URL does not name, reached as those that it names.
    pub(super) fn at(host: &str, port: u16, url: &Url) -> Server {
        Server::Tcp { host: host.to_owned(), port, url: Box::new(url.clone()) }
    }

    /// `host:port`, or the path of a socket.
    pub(super) fn address(&self) -> String {
        match self {
            Server::Tcp { host, port, .. } if host.contains(':') => format!("[{host}]:{port}"),
            Server::Tcp { host, port, .. } => format!("{host}:{port}"),
            Server::Socket(path) => path.display().to_string(),
        }
    }

    pub(super) fn connect(&self) -> Result<Box<dyn Stream>> {
        let (host, port, url) = match self {
            Server::Tcp { host, port, url } => (host, *port, url),
            Server::Socket(path) => {
                let stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(PATIENCE))?;
                return Ok(Box::new(stream));
            }
        };
        let stream = dial(host, port)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        match tls_settings(url)? {
            Some(settings) => Ok(Box::new(secure_with(stream, host, settings)?)),
            None => Ok(Box::new(stream)),
        }
    }
}

/// Connects to the first address of a name that answers.
fn dial(host: &str, port: u16) -> Result<TcpStream> {
    let addresses: Vec<_> = (host, port).to_socket_addrs()?.collect();
    let each = PATIENCE / u32::try_from(addresses.len().max(1))?;
    let mut failure = "the name has no address".into();
    for address in addresses {
        match TcpStream::connect_timeout(&address, each) {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
