//! A local relay for the logins that the driver cannot perform by itself.
//!
//! The driver always trusts the system's certificate authorities, and it accepts neither an open stream nor a rustls
//! configuration. It also does not know that a server accepts a plaintext password on its Unix socket. The driver
//! therefore logs in without TLS at a local socket, and this module relays that connection to the server.
//!
//! During the login, the relay can upgrade the server's side to TLS, and it sends the password when the server asks for
//! it. After the login, a task copies bytes until either side closes.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use sqlx::Connection as _;
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlSslMode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, split};
use tokio_rustls::TlsConnector;

use crate::base::callback::catch_tls_panic;
use crate::base::platform::{PrivateListener, UnixStream};
use crate::engine_common::sql::errors::{tls_not_supported, unavailable};

/// The capability `CLIENT_SSL`, as a bit of the second byte of the capability flags.
const TLS_CAPABILITY: u8 = 0x08;
/// The length of the TLS request, which is the start of the login packet up to the user name.
const TLS_REQUEST_BYTES: usize = 32;
/// The maximum size of a packet during the login. Real packets are much smaller.
const MAX_PACKET_BYTES: usize = 65_535;

// The packet types that the server sends, identified by their first byte.
const OK: u8 = 0x00;
const MORE_DATA: u8 = 0x01;
const SWITCH_METHOD: u8 = 0xfe;
const ERROR: u8 = 0xff;

// The status bytes that `caching_sha2_password` sends in a `MORE_DATA` packet.
const PASSWORD_WAS_CACHED: u8 = 0x03;
const PASSWORD_IS_NEEDED: u8 = 0x04;

/// An authentication plugin that always needs the plaintext password.
const SHA256_METHOD: &[u8] = b"sha256_password\0";

/// A connection to a server.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// The TLS settings for one server.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) config: Arc<rustls::ClientConfig>,
    /// The name for which the server's certificate must be valid, unless the configuration accepts any name.
    pub(super) host: String,
}

/// Logs in with TLS on the new connection `server`. `password` must be the password in `login`, which does not reveal
/// it.
pub(super) async fn log_in_with_tls(
    mut server: impl Stream,
    tls: &Tls,
    login: &MySqlConnectOptions,
    password: &str,
) -> sqlx::Result<MySqlConnection> {
    log_in(login, |mut driver| async move {
        let greeting = Packet::read(&mut server).await?;
        if !greeting.is_error() && !offers_tls(&greeting.payload).ok_or_else(malformed)? {
            return Err(io::Error::other(tls_not_supported()));
        }
        let Some(mut login) = greet(&mut driver, greeting).await? else { return Ok(()) };
        *login.payload.get_mut(1).ok_or_else(malformed)? |= TLS_CAPABILITY;
        let payload = login.payload.get(..TLS_REQUEST_BYTES).ok_or_else(malformed)?.to_vec();
        let tls_request = Packet { sequence: login.sequence, payload };
        tls_request.write(&mut server).await?;
        let host = ServerName::try_from(tls.host.clone()).map_err(io::Error::other)?;
        let server = catch_tls_panic(TlsConnector::from(tls.config.clone()).connect(host, server)).await?;
        finish_login(driver, server, tls_request.reply(login.payload), password).await
    })
    .await
}

/// Logs in over the server's Unix socket, which needs no encryption.
pub(super) async fn log_in_over_socket(
    mut server: UnixStream,
    login: &MySqlConnectOptions,
    password: &str,
) -> sqlx::Result<MySqlConnection> {
    log_in(login, |mut driver| async move {
        let greeting = Packet::read(&mut server).await?;
        let Some(login) = greet(&mut driver, greeting).await? else { return Ok(()) };
        finish_login(driver, server, login, password).await
    })
    .await
}

/// Makes the driver log in at a local socket, and passes the other end of that connection to `relay`.
async fn log_in<F: Future<Output = io::Result<()>>>(
    login: &MySqlConnectOptions,
    relay: impl FnOnce(UnixStream) -> F,
) -> sqlx::Result<MySqlConnection> {
    // Any other process that could connect would be logged in with this client's password or certificate.
    let socket = PrivateListener::bind()?;
    let login = login.clone().socket(&socket.path).ssl_mode(MySqlSslMode::Disabled);
    let relaying = async { relay(socket.accept().await?).await.map_err(sqlx::Error::Io) };
    let ((), connection) = tokio::try_join!(relaying, MySqlConnection::connect_with(&login))?;
    Ok(connection)
}

/// Forwards the server's greeting, and returns the driver's login packet. Returns `None` if the greeting is an error.
async fn greet(driver: &mut UnixStream, mut greeting: Packet) -> io::Result<Option<Packet>> {
    // With this plugin the driver would first ask for a public key. If the greeting names another, the server switches
    // to it later.
    if let Some(start) = greeting.payload.strip_suffix(SHA256_METHOD) {
        greeting.payload = [start, b"caching_sha2_password\0"].concat();
    }
    greeting.write(driver).await?;
    if greeting.is_error() { Ok(None) } else { Packet::read(driver).await.map(Some) }
}

/// Sends the login packet, relays the rest of the login, and then hands the connection to a task.
async fn finish_login(
    mut driver: UnixStream,
    mut server: impl Stream,
    login: Packet,
    password: &str,
) -> io::Result<()> {
    login.write(&mut server).await?;
    authenticate(&mut driver, &mut server, password).await?;
    tokio::spawn(copy_until_closed(driver, server));
    Ok(())
}

/// Relays the exchange that follows the login packet, until the server accepts or rejects the user.
async fn authenticate(driver: &mut UnixStream, server: &mut impl Stream, password: &str) -> io::Result<()> {
    loop {
        let packet = Packet::read(server).await?;
        // The driver does not know that the connection is secure, so the relay sends the password in its place.
        let needs_password = match packet.payload.as_slice() {
            [MORE_DATA, PASSWORD_IS_NEEDED] => true,
            [SWITCH_METHOD, method @ ..] => method.starts_with(SHA256_METHOD),
            _ => false,
        };
        if needs_password {
            packet.reply([password.as_bytes(), b"\0"].concat()).write(server).await?;
            continue;
        }
        packet.write(driver).await?;
        match packet.payload.as_slice() {
            [OK | ERROR, ..] => return Ok(()),
            [MORE_DATA, PASSWORD_WAS_CACHED] => {}
            _ => packet.reply(Packet::read(driver).await?.payload).write(server).await?,
        }
    }
}

/// Copies bytes in both directions. Returns as soon as either side closes, so that an unresponsive server cannot keep
/// the task alive.
async fn copy_until_closed(mut driver: UnixStream, server: impl Stream) {
    let (mut from_driver, mut to_driver) = driver.split();
    let (mut from_server, mut to_server) = split(server);
    tokio::select! {
        _ = copy(&mut from_driver, &mut to_server) => {}
        _ = copy(&mut from_server, &mut to_driver) => {}
    }
}

/// Returns whether a greeting offers TLS, or `None` if it has no capability flags.
fn offers_tls(greeting: &[u8]) -> Option<bool> {
    // The server's version ends with a zero byte. The connection ID, the first part of the nonce and a filler follow
    // it.
    let flags = greeting.iter().position(|byte| *byte == 0)? + 1 + 4 + 8 + 1;
    Some(greeting.get(flags + 1)? & TLS_CAPABILITY != 0)
}

fn malformed() -> io::Error {
    io::Error::other(
        unavailable("the server does not speak the MySQL protocol").advice("check the host and port"),
    )
}

/// A packet of the MySQL protocol.
struct Packet {
    sequence: u8,
    payload: Vec<u8>,
}

impl Packet {
    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Packet> {
        let mut header = [0; 4];
        stream.read_exact(&mut header).await?;
        let [low, middle, high, sequence] = header;
        let length = usize::from(low) | usize::from(middle) << 8 | usize::from(high) << 16;
        if length > MAX_PACKET_BYTES {
            return Err(malformed());
        }
        let mut payload = vec![0; length];
        stream.read_exact(&mut payload).await?;
        Ok(Packet { sequence, payload })
    }

    async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let [low, middle, high, ..] = self.payload.len().to_le_bytes();
        stream.write_all(&[[low, middle, high, self.sequence].as_slice(), &self.payload].concat()).await?;
        stream.flush().await
    }

    fn is_error(&self) -> bool {
        self.payload.first() == Some(&ERROR)
    }

    /// Builds the packet that follows this one in the sequence.
    fn reply(&self, payload: Vec<u8>) -> Packet {
        Packet { sequence: self.sequence.wrapping_add(1), payload }
    }
}
