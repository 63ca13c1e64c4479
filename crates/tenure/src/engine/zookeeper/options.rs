//! Connection options for ZooKeeper, and how they are parsed from a URL.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::names::Names;
use super::{MAX_TTL, MIN_TTL, Zookeeper, with_connect_context};
use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::time::{DEFAULT_TTL, parse_duration_parameter};
use crate::base::url::parse::{self, Url, invalid};
use crate::base::url::redact::Redactor;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::settings::Settings;
use crate::engine_common::tls::TlsConfig;

/// The default request timeout.
#[doc(alias = "DEFAULT_TIMEOUT")]
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);
const DEFAULT_PORT: u16 = 2181;

/// The access control list of the nodes that the engine creates. The URL parameter is `acl`. By default, new nodes copy
/// the list of the URL's path instead.
///
/// # Examples
/// ```
/// use tenure::engine::zookeeper::{Acl, Zookeeper};
///
/// let options = Zookeeper::options("zk://billing:secret@zk-1/locks")?.acl(Acl::Creator);
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "permissions")]
pub enum Acl {
    /// Every client has all permissions, as with the recipes of Curator and kazoo.
    #[doc(alias = "OPEN_ACL_UNSAFE")]
    Open,
    /// Only clients that log in as the creating user have access.
    #[doc(alias = "CREATOR_ALL_ACL")]
    Creator,
}

/// The recipe with which Tenure shares the directory of a lock. The URL parameter is `layout`.
///
/// # Examples
/// ```
/// use tenure::engine::zookeeper::{Layout, Zookeeper};
///
/// // Take part in the elections of Java services that use Curator's LeaderLatch.
/// let options = Zookeeper::options("zk://zk-1/elections")?.layout(Layout::Latch);
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "recipe")]
pub enum Layout {
    /// Entry names end in `lock-` and a sequence number. This is the default. It is compatible with Curator's
    /// `InterProcessMutex`, with Go's client, and with kazoo's `Lock` if that has `extra_lock_patterns=["-lock-"]`.
    #[doc(alias = "InterProcessMutex")]
    Lock,
    /// Entry names end in `latch-` and a sequence number, which is compatible with Curator's `LeaderLatch`.
    #[doc(alias = "LeaderLatch")]
    Latch,
}

/// Options for connecting to a ZooKeeper ensemble. [`Zookeeper::options`] creates them from a URL.
///
/// # Examples
/// ```no_run
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// use tenure::engine::zookeeper::{Acl, Credentials, Zookeeper};
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// # async fn example() -> tenure::Result<()> {
/// let background = Background::threads()?;
/// let engine = Zookeeper::options("zk://zk-1,zk-2,zk-3/locks")?
///     .request_limit(Duration::from_secs(5))
///     .credentials(|| {
///         let password = std::fs::read_to_string("/run/secrets/zookeeper").ok()?.trim_end().to_owned();
///         Some(Credentials { user: Some("billing".to_owned()), password })
///     })
///     .acl(Acl::Creator)
///     .connect(&background)
///     .await?;
/// let tenure = Tenure::with_background(Arc::new(engine), background);
/// # tenure.close().await
/// # }
/// ```
#[derive(Clone)]
#[must_use]
#[doc(alias("Config", "Builder"))]
pub struct Options {
    pub(super) hosts: Vec<(String, u16)>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) credentials: Source,
    pub(super) names: Names,
    /// Without a choice, new nodes copy the ACL of the URL's path.
    pub(super) acl: Option<Acl>,
    pub(super) layout: Layout,
    /// The request timeout.
    pub(super) timeout: Duration,
    /// The client's default TTL, for which a session is opened when the client connects.
    pub(super) default_ttl: Duration,
    pub(super) max_ttl: Duration,
    redactor: Redactor,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<_> = self.hosts.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        f.debug_struct("Options")
            .field("address", &self.redactor.text(&hosts.join(",")))
            .field("tls", &self.tls.is_some())
            .field("names", &format_args!("{}", self.redactor.text(&format!("{:?}", self.names))))
            .field("acl", &self.acl)
            .field("layout", &self.layout)
            .field("request_limit", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Parses `zk://` or `zks://[user:password@]host[:port][,host[:port]…][/chroot][?parameters]`.
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = Url::of(text, &["zk", "zks"], &["acl", "layout"])?;
        let login =
            url.password.clone().map(|password| Credentials { user: Some(url.user.clone()), password });
        let choices = [("open", Acl::Open), ("creator", Acl::Creator)];
        let acl = url.parameter("acl").map(|_| url.one_of("acl", &choices)).transpose()?;
        let provider = settings.credentials(&url);
        if provider.is_none() && login.is_none() && (acl == Some(Acl::Creator) || !url.user.is_empty()) {
            let what = if url.user.is_empty() {
                "acl=creator needs a user"
            } else {
                "the URL names a user without a password"
            };
            return Err(invalid(what).advice("write user:password@ before the host"));
        }
        let url_ttl =
            url.parameter("ttl").map_or(Ok(DEFAULT_TTL), |text| parse_duration_parameter("ttl", text))?;
        Ok(Options {
            hosts: url.servers(DEFAULT_PORT)?,
            tls: settings.tls_config(&url)?,
            credentials: provider.unwrap_or(Source::Fixed(login)),
            names: Names::below(&url.path)?.with_prefix(url.prefix())?,
            acl,
            layout: url.one_of("layout", &[("lock", Layout::Lock), ("latch", Layout::Latch)])?,
            timeout: url.limit()?,
            default_ttl: settings.default_ttl.unwrap_or(url_ttl),
            max_ttl: url.max_ttl(MIN_TTL, MAX_TTL)?,
            redactor: url.redactor.clone(),
        })
    }

    /// Enables TLS with this configuration, which replaces any TLS settings in the URL.
    #[doc(alias("ssl", "mtls"))]
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Options {
        self.tls = Some(TlsConfig::fixed(config));
        self
    }

    /// Calls `ask` for the user and password of the `digest` scheme on every new connection, so that they can be
    /// rotated. If it returns `None`, the client does not log in.
    #[doc(alias("auth", "password", "digest"))]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Source::from_callback(ask);
        self
    }

    /// Prepends `prefix` to every key. A prefix that ends in a slash is a directory.
    ///
    /// # Errors
    /// `Invalid` if the prefix contains control characters or is longer than 256 bytes.
    #[doc(alias = "namespace")]
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        self.names = self.names.with_prefix(prefix)?;
        Ok(self)
    }

    /// Sets the access control list of the nodes that the engine creates. By default, they copy that of the URL's path.
    pub fn acl(mut self, acl: Acl) -> Options {
        self.acl = Some(acl);
        self
    }

    /// Sets the recipe with which Tenure shares its lock directories. It applies to all keys of the client.
    pub fn layout(mut self, layout: Layout) -> Options {
        self.layout = layout;
        self
    }

    /// Sets the timeout for each request. The default is two seconds, and the value is clamped to the range from 10 ms
    /// to one hour. The session timeout is separate, and is derived from each lock's TTL.
    #[doc(alias("timeout", "request_timeout"))]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.timeout = parse::clamp_timeout(timeout);
        self
    }

    /// Returns the directory of a key. Other programs must lock this path to share the lock.
    ///
    /// # Examples
    /// ```
    /// use tenure::Key;
    /// use tenure::engine::zookeeper::Zookeeper;
    ///
    /// let options = Zookeeper::options("zk://zk-1/locks")?;
    /// assert_eq!(options.directory(&Key::new("orders/42")?), "/locks/orders/42");
    /// # Ok::<(), tenure::Error>(())
    /// ```
    #[must_use]
    #[doc(alias("path", "znode"))]
    pub fn directory(&self, key: &Key) -> String {
        self.names.directory(key)
    }

    /// Connects to the ensemble. Requests and renewals run on `background`, so pass the same value to
    /// `Tenure::with_background`.
    ///
    /// # Errors
    /// `Denied` if authentication fails or a permission is missing, `Unsupported` if the server is too old, and
    /// `Unavailable` if no server with a quorum is reachable.
    pub async fn connect(self, background: &Background) -> Result<Zookeeper> {
        let redactor = self.redactor.clone();
        let limit = self.timeout * MAX_TIMEOUTS;
        let connected = connect_within(limit, background, Zookeeper::connect(self, background)).await;
        connected.map_err(|error| with_connect_context(redactor.error(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_parsed() {
        let url = "zk://u%40x:p%3Aw@a,b:2182,[::1]:7/app/locks?prefix=x/&ttl=10s&max_ttl=1h&layout=latch&acl=creator";
        let options = Options::from_url(url).unwrap();
        let host = |name: &str, port| (name.to_owned(), port);
        assert_eq!(options.hosts, [host("a", 2181), host("b", 2182), host("::1", 7)]);
        assert_eq!(options.names.directory(&Key::new("k").unwrap()), "/app/locks/x/k");
        assert_eq!((options.layout, options.acl), (Layout::Latch, Some(Acl::Creator)));
        assert_eq!(options.max_ttl, Duration::from_secs(3600));
        let credentials = options.credentials.get_now().unwrap();
        assert_eq!((credentials.user.as_deref(), credentials.password.as_str()), (Some("u@x"), "p:w"));
        assert!(!format!("{options:?} {credentials:?}").contains("p:w"));
        for plain in ["zk://h", "zk://h/"] {
            let options = Options::from_url(plain).unwrap();
            assert!(options.credentials.get_now().is_none());
            assert_eq!(options.names.directory(&Key::new("k").unwrap()), "/k");
        }
    }

    #[test]
    fn bad_urls_are_rejected_without_showing_a_password() {
        for (url, part) in [
            ("zookeeper://u:secret@h", "zk://"),
            ("zk://", "host"),
            ("zk://u:secret@", "host"),
            ("zk://u:secret@a,,b", "host"),
            ("zk://u:secret@h:99999", "port"),
            ("zk://u:sec/secret@h:x", "port"),
            ("zk://secret@h", "without a password"),
            ("zk://u:secret@h?prefx=a", "prefx"),
            ("zk://u:secret@h?layout=secret", "layout"),
            ("zk://u:secret@h?max_ttl=5", "duration"),
            ("zk://u:secret@h/a//b", "path"),
            ("zk://u:secret@h/a/", "path"),
            ("zk://h?acl=creator", "user"),
            ("zk://u:secret@h?ca=x", "zks:"),
            ("zks://u:secret@h?ca=/nowhere/x.pem", "/nowhere/x.pem"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{url}: {message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
