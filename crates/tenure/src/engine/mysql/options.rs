//! Connection settings, taken from a URL or from the caller's own configuration, and the login that uses them.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlSslMode};
use sqlx::{ConnectOptions as _, Connection as _};

use super::failure::{ACCESS_DENIED, failure, number};
use super::tunnel::{self, Tls};
use crate::base::error::{Error, Result};
use crate::base::platform::{self, connect_unix};
use crate::base::url::drivers::TRUE;
use crate::base::url::parse::{self, Url, invalid};
use crate::base::url::redact::Redactor;
use crate::engine_common::certificate_files::Reloading;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::dial::{any_address, connect};
use crate::engine_common::login::while_answered;
use crate::engine_common::settings::Settings;
use crate::engine_common::sql::errors::connect_timed_out;
pub use crate::engine_common::sql::options::DEFAULT_REQUEST_LIMIT;
use crate::engine_common::sql::options::{self, MAX_TTL, MIN_TTL};
use crate::engine_common::sqlx_pool::Pool;
use crate::engine_common::tls::{self, Certificates, Refusal};

/// How long a connection through the tunnel may be idle before the first keepalive probe.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The settings for connecting to MySQL or MariaDB. Create them with [`Mysql::options`](super::Mysql::options) or
/// [`Options::from_login`].
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
/// use std::time::Duration;
/// use tenure::engine::mysql::Mysql;
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// # async fn example() -> tenure::Result<()> {
/// let background = Background::threads()?;
/// let engine = Mysql::options("mysql://app@db.example/shop")?
///     .prefix("billing/")?
///     .request_limit(Duration::from_secs(5))
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(Arc::new(engine), background);
/// # Ok(()) }
/// ```
#[doc(alias = "Config", alias = "Builder")]
#[derive(Clone)]
#[must_use]
pub struct Options {
    setup: Reloading<Setup>,
    address: String,
    /// The host name from the URL, which may resolve to several addresses. It is `None` for a socket or the caller's
    /// own settings.
    host_name: Option<String>,
    credentials: Source,
    pub(super) prefix: String,
    /// The timeout of a request or a login step.
    pub(super) timeout: Duration,
    pub(super) max_ttl: Duration,
    /// Whether requests and renewals share one connection.
    pub(super) has_one_connection: bool,
    /// Whether to fall back to TLS without certificate verification if the server accepts the password only over TLS.
    may_fall_back_to_tls: bool,
    pub(super) redactor: Redactor,
    /// The password from the URL. The tunnel needs it, and the driver's settings do not reveal it.
    password: String,
}

/// The settings that contain certificates.
struct Setup {
    login: MySqlConnectOptions,
    /// The TLS settings of the tunnel, which is used for a program's own TLS configuration, and if only the certificate
    /// authority in the URL may be trusted.
    tunnel: Option<Tls>,
    /// The tunnel for a certificate of X.509 version 1, which the driver rejects even if it verifies nothing.
    version_1_tunnel: Option<Tls>,
}

impl Setup {
    fn with_certificates(
        login: &MySqlConnectOptions,
        certificates: &Certificates,
        host: &str,
    ) -> Result<Setup> {
        let login = with_tls(login.clone(), certificates)?;
        let tunnel =
            || certificates.config().map(|config| Tls { config: Arc::new(config), host: host.to_owned() });
        Ok(Setup {
            login,
            tunnel: (!certificates.unchecked && certificates.files.ca.is_some()).then(tunnel).transpose()?,
            version_1_tunnel: (certificates.unchecked && platform::IS_UNIX).then(tunnel).transpose()?,
        })
    }

    fn login_with(&self, credentials: Option<&Credentials>) -> MySqlConnectOptions {
        let login = self.login.clone();
        match credentials {
            None => login,
            Some(Credentials { user, password }) => {
                let login = login.password(password);
                match user {
                    Some(user) => login.username(user),
                    None => login,
                }
            }
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address)
            .field("prefix", &self.redactor.name(&self.prefix))
            .field("request_limit", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Parses `mysql://[user[:password]@]host[:port]/database[?parameters]`.
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = Url::of(text, &["mysql"], &["connections", "socket"])?;
        let [(host, port)] = url.servers(3306)?.try_into().map_err(|_| {
            invalid("the URL must name only one server, because two writable servers would each grant the same lock")
                .advice("specify the primary, or the proxy in front of it")
        })?;
        let database = url.path.trim_start_matches('/');
        if database.is_empty() || database.contains('/') {
            return Err(
                invalid("the URL names no database").advice("write mysql://user:password@host/database")
            );
        }
        let (user, password) = options::login(&url);
        let socket = url.parameter("socket");
        let mut login = MySqlConnectOptions::new().host(&host).port(port).database(database);
        if let Some(user) = user {
            login = login.username(user);
        }
        if let Some(password) = password.filter(|password| !password.is_empty()) {
            login = login.password(password);
        }
        if let Some(socket) = socket {
            login = login.socket(socket);
        }
        let certificates = settings.certificates(&url)?;
        let has_tls = settings.tls.is_some() || certificates.is_some();
        let is_verified =
            settings.tls.is_some() || certificates.as_ref().is_some_and(|given| !given.unchecked);
        let allows_cleartext = url
            .parameter("allowCleartextPasswords")
            .is_some_and(|value| TRUE.contains(&&*value.to_ascii_lowercase()));
        if (settings.provider.is_some() || allows_cleartext) && is_verified {
            // Cloud databases ask for their tokens in clear text, which only a verified server may receive.
            login = login.enable_cleartext_plugin(true);
        }
        let setup = if let Some(certificates) = certificates {
            let host = host.clone();
            let is_optional = settings.is_tls_optional();
            certificates.reloading(move |certificates| {
                let mut setup = Setup::with_certificates(&login, certificates, &host)?;
                if is_optional {
                    setup.login = setup.login.ssl_mode(MySqlSslMode::Preferred);
                }
                Ok(setup)
            })?
        } else {
            let tunnel = settings.tls.clone().map(|config| Tls { config, host: host.clone() });
            Reloading::fixed(Setup {
                login: login.ssl_mode(MySqlSslMode::Disabled),
                tunnel,
                version_1_tunnel: None,
            })
        };
        let server = socket.map_or_else(|| format!("{host}:{port}"), str::to_owned);
        Ok(Options {
            address: url.redactor.text(&format!("{server}/{database}")),
            redactor: url.redactor.clone(),
            host_name: socket.is_none().then_some(host),
            prefix: parse::checked_prefix(url.prefix())?,
            timeout: url.limit()?,
            max_ttl: url.max_ttl(MIN_TTL, MAX_TTL)?,
            has_one_connection: options::connections(&url)? == Some(1),
            may_fall_back_to_tls: !has_tls && url.parameter("sslmode").is_none(),
            setup,
            credentials: settings.credentials(&url).unwrap_or(Source::Fixed(None)),
            password: password.unwrap_or_default().to_owned(),
        })
    }

    /// Creates options from sqlx's connection settings, including their TLS settings. Without a root certificate,
    /// `VerifyCa` also verifies the host name.
    #[doc(alias = "from_config")]
    pub fn from_login(mut login: MySqlConnectOptions) -> Options {
        if matches!(login.get_ssl_mode(), MySqlSslMode::VerifyCa) && !names_authority(&login) {
            login = login.ssl_mode(MySqlSslMode::VerifyIdentity);
        }
        Options {
            address: format!("{}:{}", login.get_host(), login.get_port()),
            host_name: None,
            setup: Reloading::fixed(Setup { login, tunnel: None, version_1_tunnel: None }),
            credentials: Source::Fixed(None),
            prefix: String::new(),
            timeout: DEFAULT_REQUEST_LIMIT,
            max_ttl: MAX_TTL,
            has_one_connection: false,
            may_fall_back_to_tls: false,
            redactor: Redactor::default(),
            password: String::new(),
        }
    }

    /// Sets a callback that supplies the user and password for each new connection, so that they can be rotated. If it
    /// returns `None`, the credentials in the URL are used.
    #[doc(alias = "password", alias = "auth")]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Source::from_callback(ask);
        self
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

    /// Sets the timeout of each request and each login step. The default is 2 seconds. The value is clamped to
    /// between 10 ms and 1 hour.
    #[doc(alias = "timeout")]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.timeout = parse::clamp_timeout(timeout);
        self
    }

    /// Returns the sqlx settings for a new connection, with the current credentials and certificates. It reads the
    /// certificate files, so call it again after a renewal.
    ///
    /// With these settings, sqlx trusts the system's certificate authorities in addition to the one in `ca=`.
    /// [`log_in`](Options::log_in) trusts only the one in `ca=`.
    #[doc(alias = "config", alias = "connect_options")]
    #[must_use]
    pub fn login(&self) -> MySqlConnectOptions {
        self.setup.current_blocking().login_with(self.credentials.get_now().as_ref())
    }

    /// Opens an authenticated sqlx connection with these settings.
    ///
    /// MySQL accepts the passwords of most accounts only over TLS. If the server is on this machine and the URL does
    /// not set `sslmode`, the login then falls back to TLS without verifying the server's certificate.
    ///
    /// # Errors
    /// `Denied` if the login is rejected, and `Unavailable` if the server is unreachable.
    pub async fn log_in(&self) -> Result<MySqlConnection> {
        let credentials = self.credentials.get(self.timeout).await?;
        let setup = self.setup.current(self.timeout).await;
        // By default, the driver logs a warning for every slow statement, such as an `init` that waits for another.
        let login = setup.login_with(credentials.as_ref()).disable_statement_logging();
        let password = credentials.as_ref().map_or(&self.password, |credentials| &credentials.password);
        let connecting = async {
            match self.connect_to_host(&login, setup.tunnel.as_ref(), password).await {
                Err(first_error @ sqlx::Error::Configuration(_)) if self.may_fall_back_to_tls => {
                    let encrypted = login.clone().ssl_mode(MySqlSslMode::Required);
                    match self.connect_to_host(&encrypted, None, password).await {
                        // The first error explains the problem better than this one.
                        Err(sqlx::Error::Io(_) | sqlx::Error::Tls(_)) => Err(first_error),
                        result => result,
                    }
                }
                Err(error)
                    if setup.version_1_tunnel.is_some()
                        && Refusal::of(&error) == Some(Refusal::CertificateVersion) =>
                {
                    self.connect_to_host(&login, setup.version_1_tunnel.as_ref(), password).await
                }
                result => result,
            }
        };
        // No request has been sent yet, so nothing can have taken effect.
        let connecting = async { connecting.await.map_err(|error| failure(&error).surely()) };
        let result = while_answered(self.timeout, connecting, || connect_timed_out(self.timeout)).await;
        result.map_err(|error| self.add_address(error))
    }

    /// Logs in at the first address that responds. The driver does not accept an open stream, and by itself it would
    /// wait for an unresponsive address without ever trying the next.
    async fn connect_to_host(
        &self,
        login: &MySqlConnectOptions,
        tunnel: Option<&Tls>,
        password: &str,
    ) -> sqlx::Result<MySqlConnection> {
        let Some(name) = &self.host_name else {
            return Options::connect_directly(login, tunnel, password).await;
        };
        let attempt = |address: SocketAddr| async move {
            let login = login.clone().host(&address.ip().to_string()).tls_sni_servername(name);
            let connected = match tunnel {
                Some(tls) => {
                    let server = connect(address, KEEPALIVE, KEEPALIVE / 4).await?;
                    tunnel::log_in_with_tls(server, tls, &login, password).await
                }
                None => MySqlConnection::connect_with(&login).await,
            };
            match connected {
                Err(sqlx::Error::Io(error)) if error.raw_os_error().is_some() => Err(error),
                // A rejection also shows that a server is at this address, so it ends the search.
                answered => Ok(answered),
            }
        };
        // Each attempt is a complete login with a long head start, because the server blocks hosts that abort too many
        // logins.
        any_address(name, login.get_port(), self.timeout / 3, |_| {}, attempt).await?
    }

    /// Logs in over a Unix socket, or with the caller's own settings.
    async fn connect_directly(
        login: &MySqlConnectOptions,
        tunnel: Option<&Tls>,
        password: &str,
    ) -> sqlx::Result<MySqlConnection> {
        let Some(path) = login.get_socket() else { return MySqlConnection::connect_with(login).await };
        if !platform::IS_UNIX {
            // The driver's own error would look like an outage.
            connect_unix(path).await?;
        }
        if let Some(tls) = tunnel {
            return tunnel::log_in_with_tls(connect_unix(path).await?, tls, login, password).await;
        }
        let is_plain = matches!(login.get_ssl_mode(), MySqlSslMode::Disabled);
        match MySqlConnection::connect_with(login).await {
            // MySQL needs the plaintext password until it has cached it. The driver then asks for a public key, and on
            // a socket the server mistakes that request for a wrong password.
            Err(error) if number(&error) == Some(ACCESS_DENIED) && is_plain && !password.is_empty() => {
                tunnel::log_in_over_socket(connect_unix(path).await?, login, password).await
            }
            connected => connected,
        }
    }

    /// Returns the server's address for error messages.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Redacts an error and adds the server's address to it.
    pub(super) fn add_address(&self, error: Error) -> Error {
        self.redactor.error(error).prefixed(&format!("{}: ", self.address))
    }
}

fn names_authority(login: &MySqlConnectOptions) -> bool {
    Pool::mysql(login).tls.is_some_and(|tls| tls.certificates.files.ca.is_some())
}

/// Enables TLS in the driver's settings, and passes it the certificates.
fn with_tls(login: MySqlConnectOptions, certificates: &Certificates) -> Result<MySqlConnectOptions> {
    if cfg!(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs"))) {
        return Err(invalid("this build does not support TLS for MySQL")
            .advice("enable the feature tls-aws-lc-rs or tls-ring of the crate tenure"));
    }
    certificates.files.check()?;
    let ssl_mode = if certificates.unchecked {
        MySqlSslMode::Required
    } else if certificates.accepts_any_name() {
        MySqlSslMode::VerifyCa
    } else {
        MySqlSslMode::VerifyIdentity
    };
    let mut login = login.ssl_mode(ssl_mode);
    let chain = |chain: Vec<CertificateDer<'_>>| {
        chain.iter().flat_map(|certificate| pem("CERTIFICATE", certificate)).collect::<Vec<u8>>()
    };
    if let Some((own, key)) = certificates.files.identity()? {
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        login =
            login.ssl_client_cert_from_pem(chain(own)).ssl_client_key_from_pem(pem(label, key.secret_der()));
    }
    if let Some(ca) = &certificates.files.ca {
        login = login.ssl_ca_from_pem(chain(tls::read(ca)?));
    }
    Ok(login)
}

/// Encodes DER as PEM, which is the only format that the driver reads.
fn pem(label: &str, der: &[u8]) -> Vec<u8> {
    let body = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_read() {
        let url = "mysql://u%40x:p%3A&=w@db.example:7000/shop?prefix=app:&ttl=10s&max_ttl=1h&sslmode=disable";
        let options = Options::from_url(url).unwrap();
        assert_eq!((options.address(), options.prefix.as_str()), ("db.example:7000/shop", "app:"));
        assert_eq!(options.max_ttl, Duration::from_secs(3600));
        assert_eq!((options.login().get_username(), options.login().get_port()), ("u@x", 7000));
        assert!(!format!("{options:?}").contains("&=w"));
        let socket = Options::from_url("mysql://localhost/shop?socket=/run/mysqld/mysqld.sock").unwrap();
        assert_eq!(socket.address(), "/run/mysqld/mysqld.sock/shop");
    }

    #[test]
    fn remote_connections_use_tls_by_default() {
        for (url, tls) in [
            ("mysql://localhost/x", false),
            ("mysql://127.0.0.9/x", false),
            ("mysql://[::1]/x", false),
            ("mysql://localhost/x?sslmode=require", true),
            ("mysql://db.example/x", true),
            ("mysql://db.example/x?sslmode=disable", false),
        ] {
            let mode = Options::from_url(url).unwrap().login().get_ssl_mode();
            let expected = if tls { MySqlSslMode::VerifyIdentity } else { MySqlSslMode::Disabled };
            assert_eq!(format!("{mode:?}"), format!("{expected:?}"), "{url}");
        }
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("http://u:secret@h/x", "scheme"),
            ("mysql://", "host"),
            ("mysql://u:secret@h", "database"),
            ("mysql://u:secret@h/a/b", "database"),
            ("mysql://u:secret@h:99999/x", "URL"),
            ("mysql://u:secret@h/x?prefx=a", "prefx"),
            ("mysql://u:secret@localhost/x?ca=/x&sslmode=disable", "sslmode"),
            ("mysql://u:secret@h/x?ca=/does/not/exist", "/does/not/exist"),
            ("mysql://u:secret@h/x?sslmode=prefer", "verify-full"),
            ("mysql://u:secret@h/x?max_ttl=5", "duration"),
            ("mysql://u:secret@h/x?max_ttl=99ms", "100ms"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{url}: {message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn a_password_is_sent_in_clear_text_only_on_request_and_to_a_verified_server() {
        for (query, is_allowed) in [
            ("allowCleartextPasswords=true", true),
            ("enable-cleartext-plugin=1&sslmode=verify-full", true),
            ("sslmode=verify-full", false),
            ("allowCleartextPasswords=false", false),
            ("allowCleartextPasswords=true&verify=no", false),
            ("allowCleartextPasswords=true&sslmode=disable", false),
        ] {
            let url = format!("mysql://app:token@db.example/d?{query}");
            let settings = Settings::default().with_url_file(Some("url"), &url);
            let login = format!("{:?}", Options::with_settings(&url, &settings).unwrap().login());
            assert!(login.contains(&format!("enable_cleartext_plugin: {is_allowed}")), "{query}");
        }
    }
}
