//! Opens a TCP, TLS or Unix socket to a server.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use rustix::fd::AsFd;
use tokio::net::TcpStream;

#[cfg(feature = "redis")]
use crate::base::callback::catch_tls_panic;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::platform::{connect_unix, is_socket};
use crate::engine::redis::connection::{Reader, WriteAccess, Writer, halves};
use crate::engine::redis::options::Options;
use crate::engine_common::dial::dial;
use crate::engine_common::simulated_network;
#[cfg(feature = "redis")]
use crate::engine_common::tls;

pub(super) const ADVICE_TRY_PLAIN: &str =
    "check the host and port; if the port does not use TLS, use redis://, redis+cluster:// or redlock://";
pub(super) const ADVICE_TRY_TLS: &str =
    "check the host and port; if the port uses TLS, use rediss://, rediss+cluster:// or redlocks://";

/// The user's function that opens a socket to a host and port.
pub(crate) type Dial = Arc<dyn Fn(String, u16) -> DialFuture + Send + Sync>;
type DialFuture = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

/// Returns a function that converts an I/O error on the way to the server.
pub(super) fn unreachable_server(options: &Options) -> impl FnOnce(io::Error) -> Error {
    let what = format!("{} cannot be reached: ", options.address());
    let location = if options.socket.is_some() { "the path" } else { "the host and port" };
    move |error| {
        #[cfg(feature = "redis")]
        if let Some(refused) = tls::refusal(&error) {
            return refused.prefixed(&what);
        }
        Error::new(ErrorKind::Unavailable, format!("{what}{error}"))
            .advice(format!("check {location}, and that the server is running"))
            .source_error(error)
    }
}

/// Opens a socket, without logging in.
pub(super) async fn open(options: &Options) -> Result<(Reader, Writer)> {
    if let Some(stream) = simulated_network::dial(&options.host) {
        let (read, write) = tokio::io::split(stream.map_err(unreachable_server(options))?);
        return Ok(halves(read, write, WriteAccess::TaskOnly));
    }
    if let Some(path) = &options.socket {
        return open_unix(options, path).await;
    }
    #[cfg(feature = "redis")]
    if let Some(config) = &options.tls {
        return open_tls(options, config.current(options.connect_timeout).await.into()).await;
    }
    let stream = open_tcp(options).await?;
    let socket = stream.as_fd().try_clone_to_owned().map_err(unreachable_server(options))?;
    let (read, write) = stream.into_split();
    Ok(halves(read, write, WriteAccess::Callers(socket)))
}

/// Opens a TLS socket. If the certificate is not valid for one of the server's names, tries the next name on a new
/// socket.
#[cfg(feature = "redis")]
async fn open_tls(options: &Options, connector: tokio_rustls::TlsConnector) -> Result<(Reader, Writer)> {
    let mut names = options.server_names()?.into_iter().peekable();
    let stream = loop {
        let Some(name) = names.next() else {
            return Err(Error::new(
                ErrorKind::Internal,
                "there is no server name to verify the certificate against",
            ));
        };
        match catch_tls_panic(connector.connect(name, open_tcp(options).await?)).await {
            Ok(stream) => break stream,
            Err(error) if tls::is_of_another_name(&error) && names.peek().is_some() => {}
            Err(error) => {
                return Err(match unreachable_server(options)(error) {
                    refused if refused.kind() == ErrorKind::Denied => refused,
                    error => error.advice(ADVICE_TRY_PLAIN),
                });
            }
        }
    };
    let (read, write) = tokio::io::split(stream);
    Ok(halves(read, write, WriteAccess::TaskOnly))
}

async fn open_tcp(options: &Options) -> Result<TcpStream> {
    let stream = match &options.dial {
        Some(dial) => dial(options.host.clone(), options.port).await,
        None => dial(&options.host, options.port).await,
    };
    let stream = stream.map_err(unreachable_server(options))?;
    stream.set_nodelay(true).map_err(unreachable_server(options))?;
    Ok(stream)
}

async fn open_unix(options: &Options, path: &Path) -> Result<(Reader, Writer)> {
    if options.tls.is_some() {
        return Err(Error::new(ErrorKind::Invalid, "a Unix socket cannot use TLS"));
    }
    let stream = connect_unix(path).await;
    let stream = stream
        .map_err(|error| error.downcast().unwrap_or_else(|error| unix_socket_error(options, path, error)))?;
    let socket = stream.as_fd().try_clone_to_owned().map_err(unreachable_server(options))?;
    let (read, write) = stream.into_split();
    Ok(halves(read, write, WriteAccess::Callers(socket)))
}

fn unix_socket_error(options: &Options, path: &Path, error: io::Error) -> Error {
    let shown = path.display();
    let (kind, what, advice) = match error.kind() {
        io::ErrorKind::PermissionDenied => (
            ErrorKind::Denied,
            format!("{shown} cannot be opened: {error}"),
            "give this user access to the socket's directory and write permission on the socket (unixsocketperm)",
        ),
        io::ErrorKind::InvalidInput => (
            ErrorKind::Invalid,
            format!("{shown} is not a valid socket path: {error}"),
            "choose a shorter path",
        ),
        // The operating system returns the same error for a regular file as for a socket without a listener.
        io::ErrorKind::ConnectionRefused if !is_socket(path) => (
            ErrorKind::Invalid,
            format!("{shown} is not a socket"),
            "use the path from the server's unixsocket setting",
        ),
        _ => return unreachable_server(options)(error),
    };
    Error::new(kind, what).advice(advice).source_error(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests may run as root, which is never denied access, so the test supplies the operating system's error.
    #[test]
    fn a_socket_that_may_not_be_opened_is_denied() {
        let options = Options::from_url("redis+unix:///run/redis.sock").unwrap();
        let path = Path::new("/run/redis.sock");
        let error = unix_socket_error(&options, path, io::Error::from(io::ErrorKind::PermissionDenied));
        assert_eq!(error.kind(), ErrorKind::Denied);
        assert_eq!(
            error.to_string(),
            "/run/redis.sock cannot be opened: permission denied; \
             give this user access to the socket's directory and write permission on the socket (unixsocketperm)"
        );
    }
}
