//! Connects sqlx to PostgreSQL with the same dialing and certificate checks as the engine.
//!
//! On its own, sqlx waits indefinitely for an unresponsive address, and does not trust a server's self-signed
//! certificate. It accepts neither an existing stream nor a rustls configuration, but it does accept a Unix socket.
//! This module therefore opens the TLS connection itself and relays it through a local socket.

use std::io;

use sqlx::postgres::PgSslMode;
use sqlx::{ConnectOptions as _, PgConnection};
use tenure::engine::dial;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::UnixListener;
use tokio_rustls::TlsConnector;

use super::postgres::Server;
use crate::platform::SocketDirectory;

/// PostgreSQL's `SSLRequest` message: the length, followed by the code 1234 5679.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// Connects and logs in.
pub(super) async fn connect(
    Server { login: server, address, .. }: &Server,
    tls: Option<&TlsConnector>,
) -> sqlx::Result<PgConnection> {
    if server.get_socket().is_some() {
        return server.connect().await;
    }
    let host = server.get_host().trim_matches(['[', ']']);
    let port = server.get_port();
    let mut stream =
        dial(&address.map_or_else(|| host.to_owned(), |address| address.to_string()), port).await?;
    let Some(tls) = tls else {
        let address = stream.peer_addr()?.ip();
        drop(stream);
        return server.clone().hostaddr(address).connect().await;
    };
    stream.set_nodelay(true)?;
    stream.write_all(&SSL_REQUEST).await?;
    if stream.read_u8().await? != b'S' {
        return Err(io::Error::other(
            "the server does not support TLS; set sslmode=disable to connect without it",
        )
        .into());
    }
    let mut remote = tls.connect(host.to_owned().try_into().map_err(io::Error::other)?, stream).await?;
    let directory = SocketDirectory::create()?;
    let listener = UnixListener::bind(directory.path().join(format!(".s.PGSQL.{port}")))?;
    let mut relay = tokio::spawn(async move {
        loop {
            let (mut local, _) = listener.accept().await?;
            // Any local process can connect to the socket, and the client certificate may authenticate the remote
            // connection. So only this process may use the relay.
            if local.peer_cred()?.pid() == i32::try_from(std::process::id()).ok() {
                return copy_bidirectional(&mut local, &mut remote).await;
            }
        }
    });
    let connected = server.clone().socket(directory.path()).ssl_mode(PgSslMode::Disable).connect().await;
    if let Err(sqlx::Error::Io(_)) = &connected
        && let Ok(Err(cause)) = (&mut relay).await
    {
        return Err(cause.into());
    }
    connected
}
