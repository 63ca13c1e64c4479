//! Finds the primary among the servers of a PostgreSQL URL, and logs in as the engine would.

use std::net::IpAddr;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;
use sqlx::{PgConnection, Row as _};
use tenure::engine::postgres::Postgres;
use tenure::engine::{HostErrors, Url, tls_settings};
use tenure::{Error, ErrorKind, Result};
use tokio_rustls::TlsConnector;

use super::{TIMEOUT, connect_error_at, invalid, tunnel};

/// The servers of a URL, in its order.
pub(crate) struct Servers {
    pub(super) servers: Vec<Server>,
    tls: Option<TlsConnector>,
    /// Whether only channel binding would authenticate the server. sqlx does not support it.
    depends_on_channel_binding: bool,
}

pub(super) struct Server {
    pub(super) login: PgConnectOptions,
    /// The address to connect to instead of resolving the host.
    pub(super) address: Option<IpAddr>,
    /// If the URL has no password, says where it came from or why there is none.
    password_source: Option<String>,
}

impl Servers {
    pub(super) fn of(text: &str) -> Result<Servers> {
        let logins = Postgres::options(text)?.for_sqlx_with_password_sources();
        let url = Url::read(text)?;
        let addresses = url.addresses();
        let server = |(index, (login, password_source))| Server {
            login,
            address: addresses.get::<usize>(index).copied(),
            password_source,
        };
        let tls = tls_settings(&url)?.map(TlsConnector::from);
        let is_verified = tls.is_some() && url.parameter("verify") != Some("no");
        Ok(Servers {
            servers: logins.into_iter().enumerate().map(server).collect(),
            tls,
            depends_on_channel_binding: url.parameter("channel_binding") == Some("require") && !is_verified,
        })
    }

    /// Connects to the first server that accepts writes. If none does, returns the connection to the last one that
    /// responded.
    ///
    /// The servers share `timeout`. They first share the default one, so that a silent server does not delay the
    /// others for longer.
    pub(super) async fn primary(&self, timeout: Duration) -> Result<PgConnection> {
        if self.depends_on_channel_binding {
            return Err(invalid("this subcommand cannot use channel binding to authenticate the server")
                .advice("use sslmode=verify-full and ca=PATH, without verify=no"));
        }
        if self.servers.len() > 1 && timeout > TIMEOUT {
            let search = self.search(TIMEOUT).await;
            if !search.needs_more_time {
                return search.connected;
            }
        }
        self.search(timeout).await.connected
    }

    async fn search(&self, timeout: Duration) -> Search {
        let mut reached = None;
        let mut first_error = None;
        let mut errors = HostErrors::default();
        let mut needs_more_time = false;
        let timeout_per_server = timeout / u32::try_from(self.servers.len().max(1)).unwrap_or(1);
        for (position, server) in self.servers.iter().enumerate() {
            let connecting = tunnel::connect(server, self.tls.as_ref());
            match within(timeout_per_server, connecting).await {
                Ok(mut connection) => {
                    let asking = sqlx::raw_sql("select pg_is_in_recovery()").fetch_one(&mut connection);
                    match within(timeout_per_server, asking).await.and_then(|row| row.try_get(0)) {
                        Ok(false) => return Search { connected: Ok(connection), needs_more_time: false },
                        Ok(true) => {}
                        Err(error) => needs_more_time |= is_timeout(&error),
                    }
                    reached = Some(connection);
                }
                Err(error) => {
                    needs_more_time |= is_timeout(&error);
                    let error = server.explain(&error);
                    errors.insert(position, &server.name(), &error);
                    first_error.get_or_insert(error);
                }
            }
        }
        let connected = reached.ok_or_else(|| {
            errors.describe(first_error.unwrap_or_else(|| invalid("the URL must name a host")))
        });
        Search { connected, needs_more_time }
    }
}

/// The result of trying each server once.
struct Search {
    connected: Result<PgConnection>,
    /// Whether the primary may be a server that has timed out.
    needs_more_time: bool,
}

fn is_timeout(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::TimedOut)
}

async fn within<T>(timeout: Duration, work: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    tokio::time::timeout(timeout, work).await.map_err(std::io::Error::from)?
}

impl Server {
    fn name(&self) -> String {
        format!("{}:{}", self.login.get_host(), self.login.get_port())
    }

    fn explain(&self, error: &sqlx::Error) -> Error {
        let error = connect_error_at(&format!(" at {}", self.name()), error);
        match &self.password_source {
            Some(source) if error.kind() == ErrorKind::Denied => error.advice(format!(
                "check the user and password, and whether the server requires TLS; {source}"
            )),
            _ => error,
        }
    }
}
