//! The settings of the Redlock engine.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;

use super::protocol::Voter;
use super::server::Server;
use super::voters::Voters;
use super::{DEFAULT_MAX_TTL, MIN_TTL, Redlock};
use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::time::DEFAULT_TIMEOUT;
use crate::engine::redis::options::{Options as ServerOptions, invalid};
use crate::engine_common::credentials::Credentials;
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::settings::Settings;

/// The allowed number of servers. Two would tolerate no failure, and many cost more than they add.
const VOTER_COUNT: std::ops::RangeInclusive<usize> = 3..=9;

/// The settings for connecting to Redlock servers. Create them with [`Redlock::options`].
///
/// # Examples
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// use std::sync::Arc;
/// use std::time::Duration;
/// use tenure::engine::redis::redlock::Redlock;
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// let background = Background::threads()?;
/// let redlock = Redlock::options("redlock://a.internal,b.internal,c.internal")?
///     .longest_term(Duration::from_secs(30))?
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(Arc::new(redlock), background);
/// # Ok(()) }
/// ```
#[doc(alias = "Config", alias = "Builder")]
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    servers: Vec<ServerOptions>,
    max_ttl: Duration,
}

impl Options {
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = ServerOptions::parse_url(text, &["redlock", "redlocks"])?;
        let servers = ServerOptions::for_each_server(&url, settings)?;
        if !VOTER_COUNT.contains(&servers.len()) {
            let what = format!("the URL names {} servers, but it must name 3 to 9", servers.len());
            return Err(invalid(what)
                .advice("an odd number is best: 3 servers tolerate one failure, and 5 tolerate two"));
        }
        if servers[0].min_replicas > 0 {
            return Err(invalid("Redlock does not use replicas, so the URL must not set min_replicas"));
        }
        if url.parameter("restart_wait").is_some() {
            return Err(invalid("Redlock has its own quarantine, so the URL must not set restart_wait")
                .advice("set max_ttl, which determines the length of the quarantine"));
        }
        let mut sorted: Vec<&ServerOptions> = servers.iter().collect();
        sorted.sort_unstable_by_key(|server| (&server.host, server.port));
        let is_duplicate =
            |pair: &&[&ServerOptions]| pair[0].host == pair[1].host && pair[0].port == pair[1].port;
        if let Some(pair) = sorted.windows(2).find(is_duplicate) {
            return Err(invalid(format!("the URL names {} twice: it would vote twice", pair[0].address())));
        }
        // The default maximum TTL of a single server would make a voter's silence far too long.
        let is_set = url.parameter("max_ttl").is_some();
        let max_ttl = if is_set { servers[0].max_ttl } else { DEFAULT_MAX_TTL };
        Options { servers, max_ttl }.longest_term(max_ttl)
    }

    /// Sets the maximum TTL, which is 60 s by default. A server that has lost its data does not vote for about this
    /// long. All clients of these servers must use the same value.
    ///
    /// # Errors
    /// `Invalid` if it is shorter than the minimum TTL of 200 ms.
    #[doc(alias = "max_ttl")]
    pub fn longest_term(mut self, ttl: Duration) -> Result<Options> {
        if ttl < MIN_TTL {
            return Err(invalid(format!("the maximum TTL must be at least {MIN_TTL:?}")));
        }
        self.max_ttl = ttl;
        Ok(self)
    }

    /// Calls `ask` for the user and password on each attempt to connect, so that they can be rotated. This replaces
    /// the credentials in the URL. [`Builder::credentials`](crate::Builder::credentials) takes an async provider.
    #[doc(alias = "password", alias = "auth")]
    pub fn credentials(
        mut self,
        ask: impl Fn() -> Option<Credentials> + Clone + Send + Sync + 'static,
    ) -> Options {
        self.servers = self.servers.into_iter().map(|server| server.credentials(ask.clone())).collect();
        self
    }

    /// Opens each socket with `dial`, which receives a server's host and port. The single server's
    /// [`dialer`](ServerOptions::dialer) states the requirements.
    #[doc(alias = "connector", alias = "proxy", alias = "tunnel")]
    pub fn dialer<F>(mut self, dial: impl Fn(String, u16) -> F + Clone + Send + Sync + 'static) -> Options
    where
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        self.servers = self.servers.into_iter().map(|server| server.dialer(dial.clone())).collect();
        self
    }

    /// Sets the timeout for each request to a server, and for each login step. The default is 2 s.
    #[doc(alias = "timeout", alias = "request_timeout")]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.servers = self.servers.into_iter().map(|server| server.request_limit(timeout)).collect();
        self
    }

    /// Connects to the servers, of which a majority must be reachable. The others are used once they become reachable.
    ///
    /// # Errors
    /// - `Invalid` if two of the hosts are the same server.
    /// - `Denied` if the password is wrong or a permission is missing.
    /// - `Unsupported` if a server is older than Redis 6.2, or does not report its run id.
    /// - `Unavailable` if no majority can be reached.
    pub async fn connect(self, background: &Background) -> Result<Redlock> {
        // A timeout below the default is enforced by each server's connection.
        let timeout = self.servers.iter().map(|server| server.timeout).fold(DEFAULT_TIMEOUT, Duration::max);
        let connecting = Server::connect_all(self.servers, self.max_ttl, background);
        let (voters, ballots) = connect_within(timeout * MAX_TIMEOUTS, background, connecting).await?;
        Ok(Redlock::new(Voters::new(voters, ballots, timeout, background), self.max_ttl))
    }

    /// Connects, and returns the individual servers. Tests use this to check a voter's behavior without a vote.
    ///
    /// # Errors
    /// As for [`connect`](Options::connect).
    #[doc(hidden)]
    pub async fn voters(self, background: &Background) -> Result<Vec<Arc<dyn Voter>>> {
        let (voters, _ballots) = Server::connect_all(self.servers, self.max_ttl, background).await?;
        Ok(voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_read() {
        let options =
            Options::from_url("redlock://u:p%2Cw@a,b:7000,[::1]:7001/2?prefix=app:&ttl=5s").unwrap();
        let addresses: Vec<String> = options.servers.iter().map(ServerOptions::address).collect();
        assert_eq!(addresses, ["a:6379", "b:7000", "::1:7001"]);
        for server in &options.servers {
            assert_eq!((server.database, server.prefix.as_str()), (2, "app:"));
            assert_eq!(server.credentials.get_now().unwrap().password, "p,w");
        }
        assert_eq!(options.max_ttl, DEFAULT_MAX_TTL);
        let options = Options::from_url("redlock://a,b,c?max_ttl=5m").unwrap();
        assert_eq!(options.max_ttl, Duration::from_secs(300));
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("redis://:secret@a,b,c", "redlock"),
            ("redlock://:secret@a,b", "names 2 servers"),
            ("redlock://:secret@a,b,c,d,e,f,g,h,i,j", "names 10 servers"),
            ("redlock://:secret@a,b,a:6379", "a:6379 twice"),
            ("redlock://:secret@a,,b", "host"),
            ("redlock://:secret@a,b,c?max_ttl=100ms", "200ms"),
            ("redlock://:secret@a,b,c?ca=/x", "redlocks"),
            ("redlock://:secret@a,b,c?min_replicas=1", "min_replicas"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            let message = format!("{error} {error:?}");
            assert!(message.contains(part) && !message.contains("secret"), "{message}");
        }
    }
}
