//! Opens connections to a PostgreSQL server that accepts writes, and drives them.

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{BoxStream, StreamExt as _, poll_fn};
use rand::seq::SliceRandom as _;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::{LoadBalanceHosts, TargetSessionAttrs};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::failure::{failure, login_failure};
use super::options::{Hold, KEEPALIVE, Options, TCP_USER_TIMEOUT};
use crate::base::background::seeded_by_the_system;
use crate::base::callback::catch_tls_panic;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::platform::{self, Host};
use crate::base::unpoisoned::Mutex;
use crate::engine_common::dial::{any_address, connect, race};
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::login::while_answered;
use crate::engine_common::simulated_network;
use crate::engine_common::sql::errors::{connect_timed_out, connection_failed, unavailable};

/// How long a test notification may take to arrive after it has been committed.
pub(super) const ECHO_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long an operator waits for a silent host before the next one is tried too, however long the timeout is.
const MAX_ADMIN_HEAD_START: Duration = Duration::from_secs(5);

/// The server's asynchronous messages. The connection makes progress only while this stream is polled, and closes when
/// the stream is dropped.
pub(super) type Messages = BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>;

/// An authenticated connection.
pub(super) struct Connection {
    pub(super) client: Arc<Client>,
    pub(super) messages: Messages,
}

impl Connection {
    /// Runs statements and discards their results.
    pub(super) async fn execute(&mut self, text: &str) -> Result<()> {
        let running = async { self.client.batch_execute(text).await.map_err(failure) };
        drive_while(&mut self.messages, running).await
    }

    /// Returns whether this connection, which listens on `channel`, receives a notification that `other` sends. If it
    /// does not, a pooler is between the client and the server.
    pub(super) async fn receives_notification(
        &mut self,
        other: &mut Connection,
        channel: &str,
        timeout: Duration,
    ) -> Result<bool> {
        let notify = format!("select pg_notify('{channel}', 'echo')");
        // A pooler may have no session left for the second connection.
        let Ok(notified) = tokio::time::timeout(timeout.max(ECHO_TIMEOUT), other.execute(&notify)).await
        else {
            return Ok(false);
        };
        notified?;
        // The wait starts with that reply, because the notification of a slow server is just as late.
        let received = tokio::time::timeout(ECHO_TIMEOUT, async {
            while let Some(message) = self.messages.next().await {
                if let AsyncMessage::Notification(_) = message.map_err(failure)? {
                    return Ok(true);
                }
            }
            Err(unavailable("the server closed the connection"))
        });
        received.await.unwrap_or(Ok(false))
    }
}

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Locks,
    /// An operator's command. It may only read, so a server is not checked if there is no other.
    Administration,
}

/// Connects to the first host that accepts writes. The new session has only default settings.
pub(super) fn dial(options: &Options) -> impl Future<Output = Result<Connection>> {
    dial_for(Purpose::Locks, options)
}

/// Like [`dial`], for any purpose.
pub(super) async fn dial_for(purpose: Purpose, options: &Options) -> Result<Connection> {
    let config = options.next_config().await?;
    let mut servers: Vec<_> = options.servers().into_iter().enumerate().collect();
    let ports = config.get_ports().len();
    if ports > 1 && ports != servers.len() {
        let what = format!("the configuration has {} hosts and {ports} ports", servers.len());
        return Err(
            Error::new(ErrorKind::Invalid, what).advice("specify one port, or one port for each host")
        );
    }
    // Each silent host costs time, so an attempt begins where the last one has ended.
    let first_host = options.first_host.load(Ordering::Relaxed);
    servers.sort_by_key(|(index, _)| *index < first_host);
    shuffle_if_balanced(&config, &mut servers);
    // A request must have time for another host after a silent one. A slow host gets the same head start, and its login
    // continues in case no other host is faster.
    let head_start = match purpose {
        Purpose::Locks => options.timeout / 2,
        Purpose::Administration => (options.timeout / 2).min(MAX_ADMIN_HEAD_START),
    };
    let mut attempts = Vec::new();
    for (index, server) in &servers {
        attempts.push(async {
            let connected = try_host(purpose, options, &config, *index, &server.0, server.1).await;
            options.first_host.store(*index + usize::from(connected.is_err()), Ordering::Relaxed);
            connected.map_err(|error| (*index, options.address_of(server), error))
        });
    }
    race(attempts, head_start).await.map_err(|failures| {
        // All hosts have failed, so the next attempt keeps their order and reports the same error.
        options.first_host.store(first_host, Ordering::Relaxed);
        let last_host = servers.last().map(|(index, _)| *index);
        let mut errors = HostErrors::default();
        let mut decisive = unavailable("the URL names no host");
        for (index, address, error) in failures {
            errors.insert(index, &address, &error);
            // Callers wait for a server at its connection limit, and the other hosts may be its replicas.
            if !decisive.is_at_connection_limit()
                && (error.is_at_connection_limit() || last_host == Some(index))
            {
                decisive = error;
            }
        }
        errors.describe(decisive)
    })
}

/// Logs in to the URL's host at `index`, for as long as each step is answered within the request timeout.
async fn try_host(
    purpose: Purpose,
    options: &Options,
    config: &Config,
    index: usize,
    host: &Host,
    port: u16,
) -> Result<Connection> {
    let mut config = config.clone();
    let password_source = options.add_stored_password(&mut config, host, port);
    let rejection = Rejection::default();
    let logging_in = async {
        let hostaddr = config.get_hostaddrs().get(index);
        let connected = connect_to_host(options, &config, host, hostaddr, port, &rejection).await;
        // No request has been sent yet, so nothing can have taken effect.
        let failed = |error: io::Error| error.downcast().unwrap_or_else(|io| connection_failed(&io)).surely();
        let mut connection = connected.map_err(failed)?;
        rejection.clear();
        if purpose == Purpose::Locks && !seeks_primary(&config) {
            drive_while(&mut connection.messages, check_server(&connection.client, options.hold)).await?;
        }
        Ok(connection)
    };
    let connected = while_answered(options.timeout, logging_in, || connect_timed_out(options.timeout)).await;
    let connected = connected.map_err(|error| rejection.explain(error, &config));
    connected.map_err(|error| match password_source {
        Some(source) if error.kind() == ErrorKind::Denied => error.more_advice(&source),
        _ => error,
    })
}

/// The last failed login at an address of one host, or the first that has met the connection limit.
#[derive(Default)]
struct Rejection(Mutex<Option<Error>>);

impl Rejection {
    fn record(&self, error: &Error) {
        let mut recorded = self.0.lock();
        if !recorded.as_ref().is_some_and(Error::is_at_connection_limit) {
            *recorded = Some(error.clone().surely());
        }
    }

    fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Prefers a server's answer to `last`, which may come from an address that is unreachable or silent.
    fn explain(&self, last: Error, config: &Config) -> Error {
        let Some(answer) = self.0.lock().take() else { return last };
        if !seeks_primary(config) || answer.is_at_connection_limit() || answer.what() == last.what() {
            return answer;
        }
        // The answer may be a standby's, and the other address that of a primary which will return.
        let both = last.prefixed(&format!("{}, and at another address: ", answer.what()));
        match answer.get_advice() {
            Some(advice) => both.more_advice(advice),
            None => both,
        }
    }
}

/// Shuffles hosts or addresses if the configuration enables `load_balance_hosts`.
#[allow(
    clippy::disallowed_methods,
    reason = "no simulation balances hosts, so the order need not be reproducible"
)]
fn shuffle_if_balanced<T>(config: &Config, choices: &mut [T]) {
    if config.get_load_balance_hosts() == LoadBalanceHosts::Random {
        choices.shuffle(&mut seeded_by_the_system());
    }
}

/// Returns whether the primary must also be sought among the addresses of each host name. If so, the server is checked
/// after every login, instead of once per host.
fn seeks_primary(config: &Config) -> bool {
    config.get_hosts().len() > 1 || config.get_target_session_attrs() != TargetSessionAttrs::Any
}

/// Logs in at any address of a host, or at its `hostaddr`. Each attempt includes the login, because one address may
/// reject a login that the next accepts.
async fn connect_to_host(
    options: &Options,
    config: &Config,
    host: &Host,
    hostaddr: Option<&IpAddr>,
    port: u16,
    rejection: &Rejection,
) -> io::Result<Connection> {
    let name = match host {
        Host::Tcp(name) => name.as_str(),
        Host::Unix(_) if hostaddr.is_some() => "",
        Host::Unix(folder) => {
            let stream = platform::connect_unix(&folder.join(format!(".s.PGSQL.{port}"))).await?;
            return log_in(options, config, stream, "").await.map_err(io::Error::other);
        }
    };
    if let Some(stream) = simulated_network::dial(name) {
        return log_in(options, config, stream?, name).await.map_err(io::Error::other);
    }
    // An unresponsive address must leave time for the next one.
    let head_start = options.timeout / 3;
    // Leases wait for their renewal until the next host is tried.
    let default_timeout = if options.servers().len() > 1 { head_start } else { Duration::MAX };
    let timeout = options.connect_timeout().unwrap_or(default_timeout);
    let attempt = |address| async move {
        let stream = tokio::time::timeout(timeout, connect(address, KEEPALIVE, KEEPALIVE / 3)).await;
        let stream = stream.map_err(|_| io::Error::other("connection timed out"))??;
        if let Some(retries) = config.get_keepalives_retries() {
            sockopt::set_tcp_keepcnt(&stream, retries)?;
        }
        // Session locks must not have this timeout. If the kernel closed the connection, the server would release locks
        // that are still in use.
        if options.hold == Hold::Rows {
            platform::limit_retransmission(&stream, TCP_USER_TIMEOUT)?;
        }
        let logged_in = log_in(options, config, stream, name).await;
        logged_in.inspect_err(|error| rejection.record(error)).map_err(io::Error::other)
    };
    let target = hostaddr.map_or_else(|| name.to_owned(), IpAddr::to_string);
    any_address(&target, port, head_start, |addresses| shuffle_if_balanced(config, addresses), attempt).await
}

/// Logs in over `stream`. With TLS, the server's certificate must be valid for `name`.
async fn log_in<S>(options: &Options, config: &Config, stream: S, name: &str) -> Result<Connection>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (client, mut messages) = match &options.tls {
        None => {
            let (client, mut connection) = config.connect_raw(stream, NoTls).await.map_err(login_failure)?;
            (client, poll_fn(move |cx| connection.poll_message(cx)).boxed())
        }
        Some(tls) => {
            let tls = Arc::unwrap_or_clone(tls.current(options.timeout).await);
            let Ok(tls) = MakeTlsConnect::<S>::make_tls_connect(&mut MakeRustlsConnect::new(tls), name);
            let connected = catch_tls_panic(config.connect_raw(stream, tls).map(Ok)).await;
            let (client, mut connection) =
                connected.map_err(|panic| unavailable(panic.to_string()))?.map_err(login_failure)?;
            (client, poll_fn(move |cx| connection.poll_message(cx)).boxed())
        }
    };
    if seeks_primary(config) {
        drive_while(&mut messages, check_server(&client, options.hold)).await?;
    }
    Ok(Connection { client: Arc::new(client), messages })
}

/// Rejects a server that is too old or does not accept writes.
pub(super) async fn check_server(client: &Client, hold: Hold) -> Result<()> {
    const QUERY: &str = "select current_setting('server_version_num')::int, pg_is_in_recovery(), \
                            current_setting('transaction_read_only')::bool";
    let read = |row: Row| Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?));
    let found = client.query_typed_one(QUERY, &[]).await.and_then(read);
    let (version, replica, read_only): (i32, bool, bool) = found.map_err(|error| failure(error).surely())?;
    // Session locks need `idle_session_timeout`, which PostgreSQL 14 introduced.
    let (min_version, requirement) = match hold {
        Hold::Rows => (120_000, "version 12 or later is required"),
        Hold::Session => (140_000, "hold=session requires version 14 or later"),
    };
    if version < min_version {
        let what = format!("the server is PostgreSQL {}", version / 10_000);
        return Err(Error::new(ErrorKind::Unsupported, what).advice(requirement));
    }
    if replica {
        return Err(unavailable("the server is a read-only replica").advice("connect to the primary"));
    }
    if read_only {
        return Err(unavailable("the server does not accept writes, at least from this user")
            .advice("check default_transaction_read_only"));
    }
    Ok(())
}

/// Drives a connection until it ends, and returns the cause. Passes the payload of each notification to `notified`.
pub(super) async fn drive(messages: &mut Messages, mut notified: impl FnMut(&str)) -> Error {
    loop {
        match messages.next().await {
            Some(Ok(AsyncMessage::Notification(notification))) => notified(notification.payload()),
            Some(Ok(_)) => {}
            Some(Err(error)) => return failure(error),
            None => return unavailable("the server closed the connection"),
        }
    }
}

/// Drives a connection while `work` waits for its replies. Notifications are discarded.
pub(super) async fn drive_while<T>(
    messages: &mut Messages,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        // The last replies may have arrived together with the close, so `work` is polled once more.
        ended = drive(messages, |_| {}) => work.now_or_never().unwrap_or(Err(ended)),
        result = &mut work => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_port_is_guessed_for_a_host() {
        let mut config = Config::new();
        config.host("/no/first").host("/no/second").host("/no/third").port(1).port(2);
        let error = dial(&Options::from_config(config)).await.err().expect("the configuration is rejected");
        assert!(error.to_string().contains("3 hosts and 2 ports"), "{error}");
    }
}
