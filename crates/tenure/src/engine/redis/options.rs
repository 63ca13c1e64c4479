//! The address, credentials and settings of one server, from a URL and from the builder methods.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "redis")]
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

use super::handshake::Dial;
use super::lock::names;
use super::sentinel::{Primary, Sentinels};
use crate::base::callback::Isolation;
use crate::base::error::Result;
pub(super) use crate::base::time::MAX_TTL;
pub(super) use crate::base::time::MIN_TTL;
use crate::base::time::parse_duration_parameter;
pub(super) use crate::base::url::parse::invalid;
use crate::base::url::parse::{self, Url};
use crate::base::url::redact::Redactor;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::settings::Settings;

/// The parameters that every form of Redis URL accepts, in addition to those that all engines share.
const PARAMETERS: [&str; 5] = ["db", "min_replicas", "ack_timeout", "restart_wait", "accept"];
const SENTINEL_PARAMETERS: [&str; 3] = ["master", "sentinel_user", "sentinel_password"];

#[cfg(feature = "redis")]
type Tls = crate::engine_common::tls::TlsConfig;
#[cfg(not(feature = "redis"))]
type Tls = std::convert::Infallible;

#[cfg(feature = "redis")]
fn tls_config(url: &Url, settings: &Settings) -> Result<Option<Tls>> {
    settings.tls_config(url)
}

#[cfg(not(feature = "redis"))]
#[cfg_attr(not(feature = "_tls"), allow(unused_variables))]
fn tls_config(url: &Url, settings: &Settings) -> Result<Option<Tls>> {
    let advice = "enable the feature redis of the crate tenure instead of redis-plain";
    #[cfg(feature = "_tls")]
    if settings.tls.is_some() {
        return Err(invalid("this build does not support Builder::tls on Redis").advice(advice));
    }
    if url.is_secure()? { Err(invalid("this build does not support TLS").advice(advice)) } else { Ok(None) }
}

/// The default request timeout.
#[doc(alias = "timeout")]
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);

/// The default time that replicas have to acknowledge a grant.
const DEFAULT_ACK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a new primary grants no lock by default. A holder needs up to two seconds to find out about its loss, and
/// the command gives its program two more to stop.
const DEFAULT_RESTART_WAIT: Duration = Duration::from_secs(5);
const DEFAULT_PORT: u16 = 6379;

/// The role that a server has for this client. It determines the last step of the handshake.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deployment {
    /// A single primary. The handshake raises its token counter.
    Single,
    /// A cluster node. Its counters belong to slots, and are raised on use. See
    /// [`Counter`](super::lock::counter::Counter).
    Cluster,
    /// A Redlock voter. The handshake sends it its run id, by which it detects a restart.
    Redlock { silence: Duration, ahead: Duration },
}

/// The settings for connecting to a Redis server. Create them with [`Redis::options`](super::Redis::options).
///
/// # Examples
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// use std::sync::Arc;
/// use std::time::Duration;
/// use tenure::engine::redis::Redis;
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// let background = Background::threads()?;
/// let redis = Redis::options("redis://cache.internal")?
///     .prefix("orders:")?
///     .min_replicas(1)
///     .request_limit(Duration::from_secs(1))
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(Arc::new(redis), background);
/// # Ok(()) }
/// ```
#[doc(alias = "Config", alias = "Builder")]
#[derive(Clone)]
#[must_use]
pub struct Options {
    /// The path of a Unix socket. If it is `None`, host and port apply.
    pub(super) socket: Option<PathBuf>,
    pub(super) host: String,
    pub(super) port: u16,
    /// Other names for which the server's certificate may be issued.
    pub(super) aliases: Vec<String>,
    /// The Sentinels that supply the host and port.
    pub(super) sentinels: Option<Arc<Sentinels>>,
    /// The epoch of the Sentinel configuration that names this server as the primary.
    pub(super) epoch: Option<u64>,
    pub(super) database: u32,
    pub(super) tls: Option<Tls>,
    pub(super) dial: Option<Dial>,
    pub(super) credentials: Source,
    pub(super) prefix: String,
    /// The request timeout of the connection that uses these options.
    pub(super) timeout: Duration,
    /// The longest time for opening a socket. A handshake takes many round trips, so this is not shortened for
    /// renewals.
    pub(super) connect_timeout: Duration,
    pub(super) max_ttl: Duration,
    pub(super) deployment: Deployment,
    /// How many replicas must have a grant before it counts.
    pub(super) min_replicas: u32,
    pub(super) ack_timeout: Duration,
    /// How long a server grants no lock after it has begun to serve as a primary.
    pub(super) restart_wait: Duration,
    /// Whether this cluster node became known only after the client had used another slot map.
    pub(super) follows_change: bool,
    pub(super) accepts_eviction: bool,
    /// Whether the connection that uses these options carries only renewals.
    pub(super) is_for_renewals: bool,
    pub(super) redactor: Redactor,
    /// The servers that the URL names, in its order.
    pub(super) url_servers: Arc<[(String, u16)]>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address())
            .field("database", &self.database)
            .field("tls", &self.tls.is_some())
            .field("prefix", &self.redactor.name(&self.prefix))
            .field("request_limit", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Returns the options for the server that the Sentinels reported.
    pub(super) fn at(&self, primary: Primary) -> Options {
        let Primary { host, port, epoch } = primary;
        // Sentinels report the primary by its address, but its certificate may be issued for the Sentinels' host name.
        let sentinels = self.sentinels.iter().flat_map(|sentinels| &sentinels.addresses);
        let aliases = sentinels.map(|(host, _)| host.clone()).collect();
        Options { host, port, aliases, epoch: Some(epoch), sentinels: None, ..self.clone() }
    }

    /// Returns the server's address for display. Different servers get different texts, even if their addresses are
    /// redacted.
    pub(super) fn address(&self) -> String {
        let address = match (&self.socket, &self.sentinels) {
            (Some(path), _) => path.display().to_string(),
            (None, Some(sentinels)) => format!("the primary \"{}\"", sentinels.master),
            (None, None) => format!("{}:{}", self.host, self.port),
        };
        let shown = self.redactor.text(&address);
        match self.url_servers.iter().position(|(host, port)| *host == self.host && *port == self.port) {
            Some(index) if shown != address => format!("server {} of the URL", index + 1),
            _ => shown,
        }
    }

    /// Parses the URL of a single server, which names its address, its Unix socket or its Sentinels.
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let schemes = ["redis", "rediss", "redis+unix", "redis+sentinel", "rediss+sentinel"];
        let url = Options::parse_url(text, &schemes)?;
        if url.scheme == "redis+unix" {
            if url.path.ends_with('/') {
                return Err(invalid("the URL names a directory instead of a socket"));
            }
            return Ok(Options {
                socket: Some(PathBuf::from(&url.path)),
                ..Options::without_address(&url, "", settings)?
            });
        }
        if url.scheme.ends_with("+sentinel") {
            return Ok(Options {
                sentinels: Some(Sentinels::of(&url)?),
                ..Options::without_address(&url, &url.path, settings)?
            });
        }
        let [one] = Options::for_each_server(&url, settings)?.try_into().map_err(|_| {
            invalid("the URL names several servers")
                .advice("use redis+sentinel://, redis+cluster:// or redlock://")
        })?;
        Ok(one)
    }

    /// Parses any form of Redis URL.
    pub(super) fn parse_url(text: &str, schemes: &[&str]) -> Result<Url> {
        let has_sentinels = text.split(':').next().is_some_and(|scheme| scheme.ends_with("+sentinel"));
        let own = [&PARAMETERS[..], if has_sentinels { &SENTINEL_PARAMETERS } else { &[] }].concat();
        Url::of(text, schemes, &own)
    }

    /// Returns the options for each server that a URL names.
    pub(super) fn for_each_server(url: &Url, settings: &Settings) -> Result<Vec<Options>> {
        let servers = url.servers(DEFAULT_PORT)?;
        let common = Options::without_address(url, &url.path, settings)?;
        Ok(servers.into_iter().map(|(host, port)| Options { host, port, ..common.clone() }).collect())
    }

    /// Reads everything in a URL except the server's address.
    fn without_address(url: &Url, path: &str, settings: &Settings) -> Result<Options> {
        let credentials = match settings.credentials(url) {
            Some(provider) => provider,
            None => Source::Fixed(url_credentials(url)?),
        };
        let timeout = url.limit()?;
        let min_replicas = url.parameter("min_replicas").unwrap_or("0").parse();
        let ack_timeout =
            url.parameter("ack_timeout").map(|text| parse_duration_parameter("ack_timeout", text));
        let restart_wait =
            url.parameter("restart_wait").map(|text| parse_duration_parameter("restart_wait", text));
        let options = Options {
            socket: None,
            host: "localhost".to_owned(),
            port: DEFAULT_PORT,
            aliases: Vec::new(),
            sentinels: None,
            epoch: None,
            database: database(url.parameter("db").unwrap_or(path))?,
            tls: tls_config(url, settings)?,
            dial: None,
            credentials,
            prefix: String::new(),
            timeout,
            connect_timeout: timeout,
            max_ttl: url.max_ttl(MIN_TTL, MAX_TTL)?,
            deployment: Deployment::Single,
            min_replicas: min_replicas.map_err(|_| invalid("min_replicas must be a nonnegative integer"))?,
            ack_timeout: DEFAULT_ACK_TIMEOUT,
            restart_wait: restart_wait.unwrap_or(Ok(DEFAULT_RESTART_WAIT))?,
            follows_change: false,
            is_for_renewals: false,
            accepts_eviction: url.accepts("eviction")?,
            redactor: url.redactor.clone(),
            url_servers: url.servers(DEFAULT_PORT).unwrap_or_default().into(),
        };
        if options.restart_wait > MAX_TTL {
            return Err(invalid("restart_wait must not exceed the longest possible TTL"));
        }
        let options = options.prefix(url.prefix()).map_err(|error| url.redactor.error(error))?;
        options.ack_timeout(ack_timeout.unwrap_or(Ok(DEFAULT_ACK_TIMEOUT))?)
    }

    /// Enables TLS with this configuration, which replaces the certificate settings of the URL.
    ///
    /// This method requires the `redis` feature.
    #[cfg(feature = "redis")]
    #[doc(alias = "ssl")]
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Options {
        self.tls = Some(Tls::fixed(config));
        self
    }

    /// Opens each TCP socket with `dial`, which receives the host and port of a server.
    ///
    /// Use it for a tunnel or a proxy, or to translate an address that a Sentinel or a cluster reports. The time of
    /// `dial` counts toward the connect timeout. If it fails or panics, the server counts as unavailable for that
    /// attempt. TLS verifies the certificate against the host that was passed to `dial`, wherever the socket leads.
    /// Unix sockets do not use it.
    #[doc(alias = "connector", alias = "proxy", alias = "tunnel")]
    pub fn dialer<F>(mut self, dial: impl Fn(String, u16) -> F + Send + Sync + 'static) -> Options
    where
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        let dial = Arc::new(dial);
        let isolation = Isolation::new();
        self.dial = Some(Arc::new(move |host, port| {
            let dial = dial.clone();
            let isolation = isolation.clone();
            Box::pin(async move {
                let dialed = isolation.run(move || dial(host, port)).await;
                dialed.map_err(|what| io::Error::other(format!("the dialer {what}")))?
            })
        }));
        self
    }

    /// Calls `ask` for the user and password on each attempt to connect, so that they can be rotated. This replaces
    /// the credentials in the URL. [`Builder::credentials`](crate::Builder::credentials) takes an async provider.
    #[doc(alias = "password", alias = "auth")]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Source::from_callback(ask);
        self
    }

    /// Sets the prefix of every key and channel name on the server. It is empty by default.
    ///
    /// # Errors
    /// `Invalid` if the prefix contains control characters, is longer than 256 bytes, or has an opening brace without
    /// a complete hash tag.
    #[doc(alias = "namespace")]
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        names::check_prefix(prefix)?;
        prefix.clone_into(&mut self.prefix);
        Ok(self)
    }

    /// Sets the timeout for each request and login step. The default is 2 s, and the value is clamped to between
    /// 10 ms and 1 h. Renewals use half of it.
    #[doc(alias = "timeout", alias = "request_timeout")]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.timeout = parse::clamp_timeout(timeout);
        self.connect_timeout = self.timeout;
        self
    }

    /// Sets how many replicas must acknowledge a grant or a renewal before it counts. The default is 0. A grant that
    /// they do not acknowledge in time is undone.
    #[doc(alias = "WAIT")]
    pub fn min_replicas(mut self, count: u32) -> Options {
        self.min_replicas = count;
        self
    }

    /// Sets how long replicas have to acknowledge a write. The default is 500 ms, and the request timeout is the
    /// upper limit.
    ///
    /// # Errors
    /// `Invalid` if the duration is zero.
    pub fn ack_timeout(mut self, within: Duration) -> Result<Options> {
        if within.is_zero() {
            return Err(invalid("ack_timeout must be greater than zero"));
        }
        self.ack_timeout = within;
        Ok(self)
    }

    /// Returns the names against which the server's certificate is verified. One match is enough.
    #[cfg(feature = "redis")]
    pub(super) fn server_names(&self) -> Result<Vec<ServerName<'static>>> {
        let first = ServerName::try_from(self.host.clone()).map_err(|error| {
            invalid(format!("\"{}\" cannot be verified by TLS", self.redactor.name(&self.host)))
                .source_error(error)
        })?;
        let others = self.aliases.iter().filter(|name| **name != self.host);
        let others = others.filter_map(|name| ServerName::try_from(name.clone()).ok());
        Ok(std::iter::once(first).chain(others).collect())
    }
}

fn url_credentials(url: &Url) -> Result<Option<Credentials>> {
    let user = Some(url.user.clone()).filter(|user| !user.is_empty());
    match url.password.clone().filter(|password| !password.is_empty()) {
        Some(password) => Ok(Some(Credentials { user, password })),
        None if user.is_none() => Ok(None),
        None => Err(invalid("the URL names a user without a password")
            .advice("use user:password@, or :password@ for the default user")),
    }
}

fn database(path: &str) -> Result<u32> {
    match path.trim_matches('/') {
        "" => Ok(0),
        number => number.parse().map_err(|_| invalid("the database in the URL must be a number")),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_read() {
        let options =
            Options::from_url("redis://u%40x:p%3Aw@db.example:7000/3?prefix=app:&ttl=10s&max_ttl=1h")
                .unwrap();
        assert_eq!((options.host.as_str(), options.port, options.database), ("db.example", 7000, 3));
        assert_eq!(options.prefix, "app:");
        assert_eq!(options.max_ttl, Duration::from_secs(3600));
        let credentials = options.credentials.get_now().unwrap();
        assert_eq!(credentials.user.as_deref(), Some("u@x"));
        assert_eq!(credentials.password, "p:w");
        assert!(!format!("{options:?} {credentials:?}").contains("p:w"));

        let options = Options::from_url("redis://[::1]").unwrap();
        assert_eq!((options.host.as_str(), options.port), ("::1", 6379));
        assert!(options.credentials.get_now().is_none());
        let only_password = Options::from_url("redis://:secret@h").unwrap();
        assert!(only_password.credentials.get_now().unwrap().user.is_none());
    }

    #[test]
    fn urls_of_sockets_are_read() {
        for (url, path, database, user) in [
            ("redis+unix:///run/redis.sock", "/run/redis.sock", 0, None),
            ("redis+unix:/run/redis.sock?db=3", "/run/redis.sock", 3, None),
            ("redis+unix:///run/a%20b%3Fc.sock?prefix=app:&ttl=5s", "/run/a b?c.sock", 0, None),
            ("redis+unix://u%40x:p%2Fw@/run/redis.sock", "/run/redis.sock", 0, Some("u@x")),
        ] {
            let options = Options::from_url(url).unwrap();
            assert_eq!(options.socket.as_deref(), Some(Path::new(path)), "{url}");
            assert_eq!((options.address().as_str(), options.database), (path, database), "{url}");
            let credentials = options.credentials.get_now();
            assert_eq!(credentials.as_ref().and_then(|login| login.user.as_deref()), user, "{url}");
            assert_eq!(credentials.map(|login| login.password).as_deref(), user.map(|_| "p/w"), "{url}");
        }
    }

    #[test]
    fn urls_of_sentinels_are_read() {
        let url = "redis+sentinel://u:p%2Cw@a,b:7000,[::1]/2?master=main&prefix=app:&min_replicas=1&sentinel_password=s%26w";
        let options = Options::from_url(url).unwrap();
        let sentinels = options.sentinels.clone().unwrap();
        let addresses = [("a", 26379), ("b", 7000), ("::1", 26379)];
        assert_eq!(sentinels.addresses, addresses.map(|(host, port)| (host.to_owned(), port)));
        assert_eq!((sentinels.master.as_str(), options.database, options.min_replicas), ("main", 2, 1));
        assert_eq!(options.credentials.get_now().unwrap().password, "p,w");
        let credentials = sentinels.login().unwrap();
        assert_eq!((credentials.user, credentials.password.as_str()), (None, "s&w"));
        assert!(options.tls.is_none() && !format!("{options:?}").contains("s&w"));
        assert_eq!(options.address(), "the primary \"main\"");
        let primary = Primary { host: "h".to_owned(), port: 1, epoch: 7 };
        assert_eq!(
            (options.at(primary).address().as_str(), options.ack_timeout),
            ("h:1", DEFAULT_ACK_TIMEOUT)
        );
        assert!(Options::from_url("rediss+sentinel://a?master=main").unwrap().tls.is_some());
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("http://:secret@h", "scheme"),
            ("redis://", "host"),
            ("redis://:secret@h:99999", "URL"),
            ("redis://:secret@h/x", "database"),
            ("redis://:secret@h/?prefx=a", "prefx"),
            ("redis://:secret@h/?ca=/x", "rediss"),
            ("rediss://:secret@h/?ca=/does/not/exist", "/does/not/exist"),
            ("redis://secret@h", "without a password"),
            ("redis://:secret@h/?prefix=a{b", "brace"),
            ("redis://:secret@h/?max_ttl=5", "duration"),
            ("redis://:secret@h/?max_ttl=99999999999999999999s", "duration"),
            ("redis://:secret@h/?max_ttl=99ms", "100ms"),
            ("redis+unix://u:secret@h/run/redis.sock", "absolute path"),
            ("redis+unix://u:sec/secret@/run/redis.sock", "%2F"),
            ("redis+unix:redis.sock", "absolute path"),
            ("redis+unix://:secret@/", "directory"),
            ("redis+unix://secret@/run/redis.sock", "without a password"),
            ("redis+unix://:secret@/run/redis.sock?db=x", "database"),
            ("redis+unix://:secret@/run/redis.sock?ca=/x", "rediss"),
            ("redis+sentinel://:secret@a,b", "master=NAME"),
            ("redis+sentinel://:secret@a,,b?master=main", "host"),
            ("redis+sentinel://a?master=main&sentinel_user=secret", "sentinel_password"),
            ("redis://:secret@h/?master=main", "\"master\""),
            ("redis://:secret@h/?restart_wait=5", "restart_wait"),
            ("redis://:secret@h/?restart_wait=99999d", "restart_wait"),
            ("redis://:secret@h/?accept=all", "must be eviction"),
            ("redis://:secret@h/?min_replicas=one", "min_replicas"),
            ("redis://:secret@h/?min_replicas=1&ack_timeout=0s", "ack_timeout"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
