//! Opens a TCP connection to a host name that may resolve to several addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rustix::net::sockopt;
use tokio::net::TcpStream;

use crate::base::lookup::resolve;

/// How long an attempt may be unanswered before the next address is tried concurrently (RFC 8305).
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// The idle time before the first keepalive probe. Some networks silently drop a connection after four idle minutes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Connects to whichever address of a host responds first.
///
/// # Errors
/// The error of the name lookup, or of an attempt.
pub async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    any_address(host, port, HEAD_START, |_| {}, dial_address).await
}

/// Connects to one address, with the usual keepalive times.
pub(crate) async fn dial_address(address: SocketAddr) -> io::Result<TcpStream> {
    connect(address, KEEPALIVE_IDLE, KEEPALIVE_IDLE / 4).await
}

/// Resolves a host name, and races attempts to connect to its addresses. `arrange` may reorder the addresses first.
pub(crate) async fn any_address<T, A: Future<Output = io::Result<T>>>(
    host: &str,
    port: u16,
    head_start: Duration,
    arrange: impl FnOnce(&mut [SocketAddr]),
    attempt: impl FnMut(SocketAddr) -> A,
) -> io::Result<T> {
    let mut addresses = resolve(host, port).await?;
    arrange(&mut addresses);
    race(addresses.into_iter().map(attempt).collect(), head_start).await.map_err(address_error)
}

/// Returns the error of the address that has failed last. A refused connection says more than the system's other
/// errors, because many machines have no route to one of a name's addresses.
pub(crate) fn address_error(mut errors: Vec<io::Error>) -> io::Error {
    let Some(last) = errors.pop() else { return io::Error::other("the host name resolves to no address") };
    let refusal = errors.into_iter().find(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    refusal.filter(|_| last.raw_os_error().is_some()).unwrap_or(last)
}

/// Connects to one address. Keepalive probes begin when the stream has been idle for `idle`.
pub(crate) async fn connect(
    address: SocketAddr,
    idle: Duration,
    interval: Duration,
) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Nagle's algorithm would delay a small request until the previous one is acknowledged.
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    // Older versions of Windows reject these times, and their defaults are no reason to fail.
    let _ = sockopt::set_tcp_keepidle(&stream, idle);
    let _ = sockopt::set_tcp_keepintvl(&stream, interval);
    Ok(stream)
}

/// Whether a server speaks TLS on a port, regardless of its certificate and of whether it accepts this client.
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub(crate) async fn speaks_tls(host: &str, port: u16) -> bool {
    use super::tls::{Certificates, rustls_cause};
    let trust_any = Certificates { unchecked: true, ..Certificates::default() };
    let name = rustls::pki_types::ServerName::try_from(host.to_owned());
    let (Ok(config), Ok(name), Ok(stream)) = (trust_any.config(), name, dial(host, port).await) else {
        return false;
    };
    let handshake = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await;
    match handshake {
        Ok(_) => true,
        Err(error) => matches!(rustls_cause(&error), Some(rustls::Error::AlertReceived(_))),
    }
}

/// Returns the first attempt that succeeds, and drops the others. Each attempt starts when an earlier one fails, or
/// when the previous one has had its head start. If all fail, this returns their errors in the order of the failures.
pub(crate) async fn race<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let mut attempts = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(attempts.next());
        tokio::select! {
            biased;
            connected = running.next() => match connected {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = tokio::time::sleep(head_start), if attempts.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_stream_is_kept_alive() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = dial("127.0.0.1", server.local_addr().unwrap().port()).await.unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), KEEPALIVE_IDLE);
    }

    /// A listener whose backlog is full does not respond to new connections.
    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_one() {
        let silent = tokio::net::TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = silent.listen(0).unwrap();
        let address = silent.local_addr().unwrap();
        let mut full = Vec::new();
        while let Ok(stream) = tokio::time::timeout(HEAD_START, TcpStream::connect(address)).await {
            full.push(stream.unwrap());
        }
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [address, server.local_addr().unwrap()];
        let stream = race(addresses.map(TcpStream::connect).into(), HEAD_START).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }

    /// The port stays bound without listening, because another test's server could take a free port.
    #[tokio::test]
    async fn a_refusal_is_reported() {
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let refused = dial("127.0.0.1", closed.local_addr().unwrap().port()).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
