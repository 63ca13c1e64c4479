//! The servers of a URL, and blocking connections to them.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fmt;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;

use tenure::internals::unpoisoned::Mutex;
use tenure::internals::{Url, tls_settings};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use super::{REQUEST_TIMEOUT, Result};

/// The scheme whose path is a Unix socket.
pub(super) const UNIX_SCHEME: &str = "redis+unix";

/// A blocking connection, with or without TLS.
pub(super) trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

#[derive(Clone)]
pub(super) struct Server<'a> {
    /// The host name, or the path of a Unix socket.
    pub(super) host: String,
    pub(super) port: u16,
    /// Determines whether and how TLS is used. Discovered servers use the same settings as those in the URL.
    pub(super) url: &'a Url,
}

impl<'a> Server<'a> {
    pub(super) fn all_of(url: &'a Url, default_port: u16) -> Result<Vec<Server<'a>>> {
        Ok(url.servers(default_port)?.into_iter().map(|(host, port)| Server { host, port, url }).collect())
    }

    pub(super) fn connect(&self) -> Result<Box<dyn Stream>> {
        if self.url.scheme == UNIX_SCHEME {
            let stream = UnixStream::connect(&self.host)?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            return Ok(Box::new(stream));
        }
        let stream = dial(&self.host, self.port)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let Some(settings) = tls_settings(self.url)? else { return Ok(Box::new(stream)) };
        let session = ClientConnection::new(settings, ServerName::try_from(self.host.clone())?)?;
        Ok(Box::new(StreamOwned::new(session, stream)))
    }
}

impl fmt::Display for Server<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Server { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Looks up each name once, because the checks open many connections, and a name server may be slow.
fn addresses_of(host: &str) -> Result<Vec<SocketAddr>> {
    static KNOWN: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());
    Ok(match KNOWN.lock().entry(host.to_owned()) {
        Entry::Occupied(known) => known.get().clone(),
        Entry::Vacant(unknown) => unknown.insert((host, 0).to_socket_addrs()?.collect()).clone(),
    })
}

/// Connects to the first address of a host that responds.
fn dial(host: &str, port: u16) -> Result<TcpStream> {
    let addresses = addresses_of(host)?;
    let timeout_per_address = REQUEST_TIMEOUT / u32::try_from(addresses.len().max(1))?;
    let mut failure = "the host name resolves to no address".into();
    for mut address in addresses {
        address.set_port(port);
        match TcpStream::connect_timeout(&address, timeout_per_address) {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
