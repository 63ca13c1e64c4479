//! Connection settings, taken from a URL or from the caller's own configuration.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, TargetSessionAttrs};

use super::passfile::{StoredPasswords, Target, process_user};
use super::schema::quoted;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::platform::{Host, postgres_host};
use crate::base::url::parse::{self, Url, invalid};
use crate::base::url::redact::Redactor;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::settings::Settings;
pub use crate::engine_common::sql::options::DEFAULT_REQUEST_LIMIT;
use crate::engine_common::sql::options::{self, MAX_TTL, MIN_TTL};
use crate::engine_common::tls::{Certificates, TlsConfig};

const DEFAULT_PORT: u16 = 5432;
/// The maximum length of an identifier that PostgreSQL does not truncate.
const MAX_NAME_BYTES: usize = 63;
/// The default number of connections that hold session locks.
const DEFAULT_SESSION_CONNECTIONS: usize = 4;
/// How long a connection may be idle before the kernel sends keepalive probes.
pub(super) const KEEPALIVE: Duration = Duration::from_secs(15);
/// How long sent data may remain unacknowledged before the kernel closes the connection.
pub(super) const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// How locks are stored. The two kinds are independent, so a lock of one kind does not exclude a lock of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "LockKind")]
pub enum Hold {
    /// A lock is a row with a TTL, and it expires unless it is renewed. This is the default.
    Rows,
    /// A lock is a session-level advisory lock, which is also released as soon as its connection ends. Only exclusive
    /// locks are supported.
    #[doc(alias = "advisory lock")]
    Session,
}

/// The settings for connecting to PostgreSQL. Create them with [`Postgres::options`](super::Postgres::options) or
/// [`Options::from_config`].
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
/// use tenure::engine::postgres::{Credentials, Postgres};
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// # async fn example() -> tenure::Result<()> {
/// let background = Background::threads()?;
/// let engine = Postgres::options("postgres://app@db.example/shop")?
///     .schema("locks")?
///     .request_limit(Duration::from_secs(5))
///     .credentials(|| {
///         let password = std::fs::read_to_string("/run/secrets/db-password").ok()?;
///         Some(Credentials { user: None, password: password.trim_end().to_owned() })
///     })
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(engine, background);
/// # Ok(()) }
/// ```
#[doc(alias = "Config", alias = "Builder")]
#[derive(Clone)]
#[must_use]
pub struct Options {
    /// All settings of tokio-postgres, except for those that `credentials` returns.
    config: Config,
    pub(super) tls: Option<TlsConfig>,
    /// Whether a server without TLS is accepted. Only the settings of an sqlx pool can allow that.
    is_tls_optional: bool,
    #[cfg(feature = "sqlx-postgres")]
    pub(super) certificates: Certificates,
    credentials: Source,
    /// Where a missing password is sought. It is `None` for the caller's own configuration, which is used as it is.
    passwords: Option<StoredPasswords>,
    pub(super) schema: String,
    pub(super) prefix: String,
    pub(super) hold: Hold,
    /// The number of connections that hold session locks. For row locks, 1 means that requests and renewals share a
    /// connection, and other values have no effect.
    pub(super) connections: usize,
    /// The timeout of a request or a login step.
    pub(super) timeout: Duration,
    pub(super) max_ttl: Duration,
    pub(super) redactor: Redactor,
    /// The index of the host that the next connection tries first. Clones share it.
    pub(super) first_host: Arc<AtomicUsize>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address())
            .field("tls", &self.tls.is_some())
            .field("schema", &self.redactor.name(&self.schema))
            .field("prefix", &self.redactor.name(&self.prefix))
            .field("hold", &self.hold)
            .field("request_limit", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Parses `postgres://[user[:password]@]host[:port][,host…][/database][?parameters]`.
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = Url::of(text, &["postgres", "postgresql"], &["schema", "hold", "connections"])?;
        let certificates = settings.certificates(&url)?;
        let tls = certificates.as_ref().map(Certificates::reloading_config).transpose()?;
        let options = Options {
            tls: tls.or_else(|| settings.tls.clone().map(TlsConfig::fixed)),
            is_tls_optional: settings.is_tls_optional(),
            credentials: settings.credentials(&url).unwrap_or(Source::Fixed(None)),
            passwords: Some(StoredPasswords { file: url.parameter("passfile").map(PathBuf::from) }),
            #[cfg(feature = "sqlx-postgres")]
            certificates: certificates.unwrap_or_default(),
            hold: url.one_of("hold", &[("rows", Hold::Rows), ("session", Hold::Session)])?,
            connections: options::connections(&url)?.unwrap_or(DEFAULT_SESSION_CONNECTIONS),
            timeout: url.limit()?,
            max_ttl: url.max_ttl(MIN_TTL, MAX_TTL)?,
            redactor: url.redactor.clone(),
            ..Options::from_config(config_of(&url)?)
        };
        options.prefix(url.prefix())?.schema(url.parameter("schema").unwrap_or("tenure"))
    }

    /// Creates options from a tokio-postgres configuration. TLS is disabled until you call [`tls`](Options::tls).
    /// If the configuration requires TLS, connecting fails without that call.
    pub fn from_config(mut config: Config) -> Options {
        config.keepalives(true).keepalives_idle(KEEPALIVE).keepalives_interval(KEEPALIVE / 3);
        config.tcp_user_timeout(TCP_USER_TIMEOUT);
        if config.get_application_name().is_none() {
            config.application_name("tenure");
        }
        Options {
            config,
            tls: None,
            is_tls_optional: false,
            #[cfg(feature = "sqlx-postgres")]
            certificates: Certificates::default(),
            credentials: Source::Fixed(None),
            passwords: None,
            schema: "tenure".to_owned(),
            prefix: String::new(),
            hold: Hold::Rows,
            connections: DEFAULT_SESSION_CONNECTIONS,
            timeout: DEFAULT_REQUEST_LIMIT,
            max_ttl: MAX_TTL,
            redactor: Redactor::default(),
            first_host: Arc::default(),
        }
    }

    /// Requires TLS and sets its configuration.
    #[doc(alias = "ssl")]
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Options {
        self.tls = Some(TlsConfig::fixed(config));
        self
    }

    /// Sets a callback that supplies the user and password for each new connection, so that they can be rotated. If it
    /// returns `None`, the credentials in the URL are used.
    #[doc(alias = "password", alias = "auth")]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Source::from_callback(ask);
        self
    }

    /// Sets the schema that contains Tenure's tables. The default is `tenure`.
    ///
    /// # Errors
    /// `Invalid` if the name is empty, is longer than 63 bytes or contains a control character.
    pub fn schema(mut self, name: &str) -> Result<Options> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
            return Err(invalid("the schema name must have 1 to 63 bytes and no control characters"));
        }
        name.clone_into(&mut self.schema);
        Ok(self)
    }

    /// Sets a prefix that is added to every key in the tables.
    ///
    /// # Errors
    /// `Invalid` if the prefix is longer than 256 bytes or contains a control character.
    #[doc(alias = "namespace")]
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        self.prefix = parse::checked_prefix(prefix)?;
        Ok(self)
    }

    /// Sets how locks are stored. The default is [`Hold::Rows`].
    #[doc(alias = "advisory")]
    pub fn hold(mut self, hold: Hold) -> Options {
        self.hold = hold;
        self
    }

    /// Sets the timeout of each request and each login step. The default is 2 seconds. The value is clamped to
    /// between 10 ms and 1 hour.
    #[doc(alias = "timeout")]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.timeout = parse::clamp_timeout(timeout);
        self
    }

    /// Returns the tokio-postgres configuration for a new connection, with the current credentials. If the URL has no
    /// password, the configuration has the one that `PGPASSWORD` or the password file holds for the first host.
    #[must_use]
    pub fn config(&self) -> Config {
        let mut config = self.shared_config();
        if let Some((host, port)) = self.servers().first() {
            self.add_stored_password(&mut config, host, *port);
        }
        config
    }

    /// Returns the configuration without a stored password, which may differ between the hosts.
    pub(super) fn shared_config(&self) -> Config {
        self.config_with(self.credentials.get_now())
    }

    /// Returns where to look for a password, unless the configuration has one.
    pub(super) fn stored_passwords(&self, config: &Config) -> Option<&StoredPasswords> {
        self.passwords.as_ref().filter(|_| config.get_password().is_none_or(<[u8]>::is_empty))
    }

    /// Sets the stored password for a host, unless the configuration has a password. Returns a text that says where it
    /// came from, or why there is none.
    pub(super) fn add_stored_password(&self, config: &mut Config, host: &Host, port: u16) -> Option<String> {
        let passwords = self.stored_passwords(config)?;
        let user = config.get_user().map_or_else(process_user, str::to_owned);
        let database = config.get_dbname().unwrap_or(&user);
        let lookup = passwords.find(&Target { host, port, database, user: &user });
        if let Some(password) = lookup.password {
            config.password(password);
        }
        Some(lookup.explanation)
    }

    /// Returns the configuration for an attempt to connect. Unlike [`config`](Options::config), it survives a failure
    /// of the credentials provider.
    pub(super) async fn next_config(&self) -> Result<Config> {
        if self.tls.is_none() && self.config.get_ssl_mode() == SslMode::Require {
            return Err(invalid("the configuration requires TLS, but the options have no TLS configuration")
                .advice("call Options::tls"));
        }
        Ok(self.config_with(self.credentials.get(self.timeout).await?))
    }

    fn config_with(&self, credentials: Option<Credentials>) -> Config {
        let mut config = self.config.clone();
        if let Some(login) = credentials {
            if let Some(user) = login.user {
                config.user(user);
            }
            config.password(login.password);
        }
        let has_tcp = config.get_hosts().iter().any(|host| matches!(postgres_host(host), Host::Tcp(_)));
        if has_tcp && config.get_connect_timeout().is_none() {
            // An unresponsive address must leave time for the next one.
            config.connect_timeout(self.timeout / 3);
        }
        config.ssl_mode(match self.tls {
            None => SslMode::Disable,
            Some(_) if self.is_tls_optional => SslMode::Prefer,
            Some(_) => SslMode::Require,
        });
        config
    }

    /// Returns the limit for opening a socket, if the caller's own configuration sets one.
    pub(super) fn connect_timeout(&self) -> Option<Duration> {
        self.config.get_connect_timeout().copied()
    }

    /// Returns the hosts and their ports in the configured order.
    pub(super) fn servers(&self) -> Vec<(Host, u16)> {
        let hosts: Vec<Host> = match self.config.get_hosts() {
            [] => self.config.get_hostaddrs().iter().map(|address| Host::Tcp(address.to_string())).collect(),
            hosts => hosts.iter().map(postgres_host).collect(),
        };
        let ports = self.config.get_ports();
        let port = |index: usize| ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT);
        hosts.into_iter().zip((0..).map(port)).collect()
    }

    /// Returns a statement with each `@` replaced by the quoted schema name.
    pub(super) fn sql(&self, text: &str) -> String {
        text.replace('@', &quoted(&self.schema))
    }

    /// Returns the name under which a key is stored in the tables.
    pub(super) fn row(&self, key: &Key) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Returns the servers' addresses for error messages.
    pub(super) fn address(&self) -> String {
        self.servers().iter().map(|server| self.address_of(server)).collect::<Vec<_>>().join(",")
    }

    /// Returns one server's address for error messages.
    pub(super) fn address_of(&self, (host, port): &(Host, u16)) -> String {
        self.redactor.text(&match host {
            Host::Tcp(name) => format!("{name}:{port}"),
            Host::Unix(path) => path.display().to_string(),
        })
    }
}

/// Builds the driver's configuration from a URL.
fn config_of(url: &Url) -> Result<Config> {
    let mut config = Config::new();
    let advice = "write postgres://HOST/DATABASE, or postgres:///DATABASE?host=/run/postgresql for a socket";
    for (host, port) in url.servers(DEFAULT_PORT).map_err(|error| error.advice(advice))? {
        config.host(host).port(port);
    }
    for address in url.addresses() {
        config.hostaddr(address);
    }
    let (user, password) = options::login(url);
    if let Some(user) = user {
        config.user(user);
    }
    if let Some(password) = password {
        config.password(password);
    }
    if let Some(database) = url.path.strip_prefix('/').filter(|name| !name.is_empty()) {
        config.dbname(database);
    }
    if let Some(name) = url.parameter("application_name") {
        config.application_name(name);
    }
    if let Some(options) = url.parameter("options") {
        config.options(options);
    }
    let bindings = [
        ("prefer", ChannelBinding::Prefer),
        ("disable", ChannelBinding::Disable),
        ("require", ChannelBinding::Require),
    ];
    config.channel_binding(url.one_of("channel_binding", &bindings)?);
    let targets = [
        ("any", TargetSessionAttrs::Any),
        ("primary", TargetSessionAttrs::ReadWrite),
        ("read-write", TargetSessionAttrs::ReadWrite),
    ];
    let target = url.one_of("target_session_attrs", &targets);
    config.target_session_attrs(
        target.map_err(|error| error.advice("locks require a server that accepts writes"))?,
    );
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_read() {
        let url = "postgres://u%40x:p%3Aw@db.example:7000/shop?prefix=app:&schema=locks&ttl=10s&max_ttl=1h\
                   &hold=session&connections=8&sslmode=disable";
        let options = Options::from_url(url).unwrap();
        assert_eq!(options.address(), "db.example:7000");
        assert_eq!((options.prefix.as_str(), options.schema.as_str()), ("app:", "locks"));
        assert_eq!((options.hold, options.connections), (Hold::Session, 8));
        assert_eq!(options.max_ttl, Duration::from_secs(3600));
        let config = options.config();
        assert_eq!((config.get_user(), config.get_password()), (Some("u@x"), Some(&b"p:w"[..])));
        assert_eq!((config.get_dbname(), config.get_ssl_mode()), (Some("shop"), SslMode::Disable));
        assert!(!format!("{options:?}").contains("p:w"));

        let many = Options::from_url("postgresql://a@127.0.0.1,[::1]:5433/x").unwrap();
        assert!(many.address().starts_with("127.0.0.1:"), "{}", many.address());
        assert_eq!(many.servers().iter().map(|(_, port)| *port).collect::<Vec<_>>(), [5432, 5433]);
        assert_eq!((many.config().get_user(), many.config().get_dbname()), (Some("a"), Some("x")));
        let socket = Options::from_url("postgres://%2Frun%2Fpostgresql/x").unwrap();
        assert_eq!(socket.address(), "/run/postgresql");
    }

    #[test]
    fn remote_connections_use_tls_by_default() {
        for (url, tls) in [
            ("postgres://localhost/x", false),
            ("postgres://127.0.0.9/x", false),
            ("postgres://%2Frun%2Fpg/x", false),
            ("postgres://localhost/x?sslmode=require", true),
            ("postgres://db.example/x", true),
            ("postgres://localhost,db.example/x", true),
            ("postgres://db.example/x?sslmode=disable", false),
        ] {
            let options = Options::from_url(url).unwrap();
            assert_eq!(options.tls.is_some(), tls, "{url}");
            let mode = if tls { SslMode::Require } else { SslMode::Disable };
            assert_eq!(options.config().get_ssl_mode(), mode, "{url}");
        }
    }

    #[test]
    fn the_callers_connect_timeout_is_kept() {
        let options = Options::from_config("host=localhost connect_timeout=7".parse().unwrap());
        assert_eq!(options.config().get_connect_timeout(), Some(&Duration::from_secs(7)));
    }

    #[test]
    fn credentials_are_asked_for_at_each_connect() {
        let url = "postgres://old:old@localhost/x";
        let login = || Some(Credentials { user: None, password: "new".into() });
        let config = Options::from_url(url).unwrap().credentials(login).config();
        assert_eq!((config.get_user(), config.get_password()), (Some("old"), Some(&b"new"[..])));
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("http://u:secret@h", "scheme"),
            ("postgres://", "host"),
            ("postgres://u:secret@h:99999/x", "cannot be read"),
            ("postgres://u:secret@h/x?prefx=a", "prefx"),
            ("postgres://u:secret@localhost/x?ca=/x&sslmode=disable", "sslmode"),
            ("postgres://u:secret@h/x?ca=/does/not/exist", "/does/not/exist"),
            ("postgres://u:secret@h/x?sslmode=prefer", "verify-full"),
            ("postgres://u:secret@h/x?hold=table", "hold"),
            ("postgres://u:secret@h/x?connections=0", "connections"),
            ("postgres://u:secret@h/x?schema=", "schema"),
            ("postgres://u:secret@h/x?max_ttl=5", "duration"),
            ("postgres://u:secret@h/x?max_ttl=99ms", "100ms"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{url}: {message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
