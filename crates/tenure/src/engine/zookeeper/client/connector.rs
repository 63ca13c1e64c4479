//! Connects to a server, and opens or resumes a session on the new connection.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::acl::NodeAcl;
use super::failure::{TRY_AGAIN, malformed_reply};
use super::framing;
use super::proto::{AUTH_XID, Decoder, Encoder, SessionParams, code};
use crate::base::background::Background;
use crate::base::callback::catch_tls_panic;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::zookeeper::Options;
use crate::engine_common::credentials::Credentials;
use crate::engine_common::dial::{HEAD_START, race, speaks_tls};
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::login::while_answered;
use crate::engine_common::members::HostCursor;
use crate::engine_common::tls;

/// A short session does not reduce the reply timeout below this value.
const MIN_REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Everything that is needed to connect to the ensemble. All sessions of a client share it.
pub(crate) struct Connector {
    pub(crate) options: Options,
    pub(crate) background: Background,
    pub(crate) acl: NodeAcl,
    connection_count: AtomicU64,
    /// The position of the server that has accepted a connection most recently. New sessions try it first.
    preferred_position: AtomicUsize,
}

/// A connection to a server.
pub(crate) struct Connection {
    /// The server's position. See [`HostCursor`].
    pub(crate) position: usize,
    pub(crate) reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    pub(crate) writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
}

/// The server's answer to a request for a session.
pub(crate) enum Handshake {
    Established(Connection, SessionParams),
    /// The server no longer knows the session.
    Expired,
}

impl Connector {
    pub(crate) fn new(options: Options, background: Background) -> Connector {
        // Starting at a random host spreads the clients over the ensemble.
        let random = usize::try_from(background.owner().id() & 0xffff).unwrap_or_default();
        Connector {
            acl: NodeAcl::new(options.acl),
            options,
            background,
            connection_count: AtomicU64::new(0),
            preferred_position: AtomicUsize::new(random),
        }
    }

    /// How many connections have been established so far.
    pub(crate) fn connection_count(&self) -> u64 {
        self.connection_count.load(Ordering::Relaxed)
    }

    /// Opens a session, or resumes one that owns no nodes yet.
    pub(crate) async fn open(&self, params: SessionParams) -> Result<(Connection, SessionParams)> {
        // A session without nodes may be local to one server. If another server does not know it, open a new one.
        let new_session = SessionParams { timeout_ms: params.timeout_ms, ..SessionParams::default() };
        for params in [&params, &new_session] {
            if let Handshake::Established(connection, granted) = self.connect_to_any(params).await? {
                return Ok((connection, granted));
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "the session expired as soon as it was opened")
            .advice(TRY_AGAIN))
    }

    /// Tries each server once, and the next one alongside a slow login. The session owns no nodes yet, so each attempt
    /// can use the full request timeout.
    async fn connect_to_any(&self, params: &SessionParams) -> Result<Handshake> {
        let first = self.preferred_position.load(Ordering::Relaxed);
        let hosts = &self.options.hosts;
        let attempts = (first..first + hosts.len()).map(|position| async move {
            match self.connect_to_host(position, params).await {
                Err(error) if error.is_unavailable() => {
                    Err((HostCursor::new(position, hosts.len()).host(), error))
                }
                outcome => Ok(outcome),
            }
        });
        // A silent server must fail within its head start. Otherwise the next two logins would begin together.
        race(attempts.collect(), self.options.timeout + HEAD_START).await.map_err(|failures| {
            let mut errors = HostErrors::default();
            let mut last = unavailable("the URL names no host".to_owned());
            for (position, error) in failures {
                let (host, port) = &hosts[position];
                errors.insert(position, &format!("{host}:{port}"), &error);
                last = error;
            }
            errors.describe(last)
        })?
    }

    /// Tries the addresses of one host in turn. If none is available, this returns the first error.
    async fn connect_to_host(&self, position: usize, params: &SessionParams) -> Result<Handshake> {
        let mut cursor = HostCursor::new(position, self.options.hosts.len());
        let mut first_error = None;
        loop {
            let error = match self.attempt(&mut cursor, params, self.options.timeout).await {
                Err(error) if error.is_unavailable() => first_error.take().unwrap_or(error),
                outcome => return outcome,
            };
            if !cursor.try_next_address() {
                return Err(error);
            }
            first_error = Some(error);
        }
    }

    /// How long a session waits for a reply before it looks for another server. This is shorter than the request
    /// timeout if the session would otherwise expire before it could reconnect.
    pub(crate) fn reply_timeout(&self, params: &SessionParams) -> Duration {
        let request_timeout = self.options.timeout;
        (params.timeout() / 3).clamp(MIN_REPLY_TIMEOUT.min(request_timeout), request_timeout)
    }

    /// Connects to the server at this position.
    pub(crate) async fn connect_to(
        &self,
        position: usize,
        params: &SessionParams,
        timeout: Duration,
    ) -> Result<Handshake> {
        self.attempt(&mut HostCursor::new(position, self.options.hosts.len()), params, timeout).await
    }

    /// The timeout applies to each step of the handshake too, because a server that is starting may accept the
    /// connection and never answer.
    async fn attempt(
        &self,
        cursor: &mut HostCursor,
        params: &SessionParams,
        timeout: Duration,
    ) -> Result<Handshake> {
        let (host, port) = &self.options.hosts[cursor.host()];
        let login = self.options.credentials.get(timeout).await?;
        let connecting = self.dial_and_handshake(cursor, params, login.as_ref(), timeout);
        let no_reply = || unavailable("the server did not answer in time".to_owned());
        let failure = match while_answered(timeout, connecting, no_reply).await {
            Ok(handshake) => {
                self.preferred_position.store(cursor.position(), Ordering::Relaxed);
                self.connection_count.fetch_add(1, Ordering::Relaxed);
                return Ok(handshake);
            }
            // No request has been sent yet, so a malformed reply only makes this host unusable.
            Err(error) if error.kind() == ErrorKind::Internal => unavailable(error.what().to_owned()),
            Err(error) => error,
        };
        Err(failure.prefixed(&format!("{host}:{port}: ")))
    }

    async fn dial_and_handshake(
        &self,
        cursor: &mut HostCursor,
        params: &SessionParams,
        login: Option<&Credentials>,
        timeout: Duration,
    ) -> Result<Handshake> {
        let (ref host, port) = self.options.hosts[cursor.host()];
        let socket = cursor.dial(host, port).await.map_err(connect_error)?;
        let position = cursor.position();
        let Some(config) = &self.options.tls else {
            let (reader, writer) = socket.into_split();
            let connection = Connection { position, reader: Box::new(reader), writer: Box::new(writer) };
            return match self.handshake(connection, params, login).await {
                Err(_) if params.id == 0 && speaks_tls(host, port).await => {
                    Err(tls::Refusal::PlainToTls.error())
                }
                outcome => outcome,
            };
        };
        let name = ServerName::try_from(host.to_owned()).map_err(|error| {
            Error::new(ErrorKind::Invalid, "the host name is not a valid TLS server name").source_error(error)
        })?;
        let connector = TlsConnector::from(config.current(timeout).await);
        let connected = catch_tls_panic(connector.connect(name, socket)).await;
        let (reader, writer) = tokio::io::split(connected.map_err(|error| {
            if let Some(refusal) = tls::refusal(&error) {
                return refusal;
            }
            // An alert shows that the port speaks TLS. With TLS 1.2, the one for a missing certificate is ambiguous.
            let advice = match tls::rustls_cause(&error) {
                Some(rustls::Error::AlertReceived(_)) => {
                    "if the server requires a client certificate, add cert=PATH and key=PATH to the URL; otherwise \
                     check its TLS versions and cipher suites"
                }
                _ => "use the server's secureClientPort; if it has none, write zk://",
            };
            Error::new(ErrorKind::Unavailable, format!("TLS failed: {error}")).advice(advice)
        })?);
        let connection = Connection { position, reader: Box::new(reader), writer: Box::new(writer) };
        self.handshake(connection, params, login).await
    }

    /// Opens or resumes a session, and logs in if there are credentials.
    async fn handshake(
        &self,
        mut connection: Connection,
        params: &SessionParams,
        login: Option<&Credentials>,
    ) -> Result<Handshake> {
        let mut encoder = Encoder::default();
        encoder.connect(params);
        if let Some(login) = login {
            let user = login.user.as_deref().unwrap_or_default();
            encoder.login(format!("{user}:{}", login.password).as_bytes());
        }
        connection.writer.write_all(&encoder.0).await.map_err(connect_error)?;
        connection.writer.flush().await.map_err(connect_error)?;
        let mut granted = None;
        let mut awaits_login = login.is_some();
        // The two replies can arrive in either order: a server that uses Netty for TLS may answer the login first.
        loop {
            let reply = framing::read_one(&mut connection.reader).await.map_err(connect_error)?;
            let reply = reply.ok_or_else(malformed_reply)?;
            let header = Decoder(&reply).header().ok_or_else(malformed_reply)?;
            if header.xid == AUTH_XID {
                if header.code == code::AUTH_FAILED {
                    let what = "the server rejected the login";
                    return Err(Error::new(ErrorKind::Denied, what).advice("check user and password"));
                }
                awaits_login = false;
            } else {
                let params = Decoder(&reply).session_params().ok_or_else(malformed_reply)?;
                if params.id == 0 {
                    return Ok(Handshake::Expired);
                }
                granted = Some(params);
            }
            if !awaits_login && let Some(params) = granted {
                return Ok(Handshake::Established(connection, params));
            }
        }
    }
}

fn connect_error(error: std::io::Error) -> Error {
    if let Some(refusal) = tls::refusal(&error) {
        return refusal;
    }
    match error.kind() {
        // The connection is reset if the server closes it after the handshake has arrived, without reading that.
        std::io::ErrorKind::UnexpectedEof
        | std::io::ErrorKind::ConnectionReset
        | std::io::ErrorKind::BrokenPipe => unavailable(
            "the server closed the connection immediately: it may have no leader yet, or this host may have \
             reached its connection limit (maxClientCnxns)"
                .to_owned(),
        ),
        _ => unavailable(error.to_string()),
    }
}

fn unavailable(what: String) -> Error {
    Error::new(ErrorKind::Unavailable, what).advice("check the host and port, and that ZooKeeper is running")
}
