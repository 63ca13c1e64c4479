//! Connection options for etcd, and how they are parsed from a URL.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::{Etcd, version_check, with_connect_context};
use crate::base::background::Background;
use crate::base::error::Result;
pub(super) use crate::base::time::MAX_TTL;
use crate::base::url::parse::{self, Url, invalid};
use crate::base::url::redact::Redactor;
use crate::engine_common::credentials::{Credentials, Source};
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::settings::Settings;
use crate::engine_common::tls::TlsConfig;

/// The default request timeout.
#[doc(alias = "DEFAULT_TIMEOUT")]
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);
const DEFAULT_PORT: u16 = 2379;
/// The number of members that a URL may list.
const MAX_MEMBERS: usize = 32;

/// Options for connecting to an etcd cluster. [`Etcd::options`] creates them from a URL.
///
/// # Examples
/// ```no_run
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// use tenure::engine::etcd::{Credentials, Etcd};
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// # async fn example() -> tenure::Result<()> {
/// let background = Background::threads()?;
/// let engine = Etcd::options("etcd://etcd-1,etcd-2,etcd-3")?
///     .prefix("billing/")?
///     .request_limit(Duration::from_secs(5))
///     .credentials(|| {
///         let password = std::fs::read_to_string("/run/secrets/etcd").ok()?.trim_end().to_owned();
///         Some(Credentials { user: Some("billing".to_owned()), password })
///     })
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
    pub(super) members: Vec<Member>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) credentials: Source,
    pub(super) prefix: String,
    /// The timeout of a request, and of connecting.
    pub(super) timeout: Duration,
    pub(super) max_ttl: Duration,
    pub(super) accepts_lease_revocation: bool,
    redactor: Redactor,
}

/// The address at which a cluster member accepts clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) host: String,
    pub(super) port: u16,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address())
            .field("tls", &self.tls.is_some())
            .field("prefix", &self.redactor.name(&self.prefix))
            .field("request_limit", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Parses `etcd://` or `etcds://[user:password@]host[:port][,host[:port]…][?parameters]`.
    pub(super) fn from_url(text: &str) -> Result<Options> {
        Options::with_settings(text, &Settings::default())
    }

    /// Parses a URL, and applies the choices of a builder.
    pub(crate) fn with_settings(text: &str, settings: &Settings) -> Result<Options> {
        let url = Url::of(text, &["etcd", "etcds"], &["accept"])?;
        if url.path.len() > 1 {
            let what = "the URL must not have a path after its members";
            return Err(invalid(what).advice("write ?prefix=PATH"));
        }
        let members: Vec<_> =
            url.servers(DEFAULT_PORT)?.into_iter().map(|(host, port)| Member { host, port }).collect();
        if members.len() > MAX_MEMBERS {
            return Err(invalid(format!("the URL must list at most {MAX_MEMBERS} members")));
        }
        let provider = settings.credentials(&url);
        if settings.provider.is_none() && url.user.is_empty() != url.password.is_none() {
            let what = "the URL has a login without user or password";
            return Err(invalid(what).advice("write user:password@"));
        }
        let login =
            url.password.clone().map(|password| Credentials { user: Some(url.user.clone()), password });
        let options = Options {
            members,
            tls: None,
            credentials: provider.unwrap_or(Source::Fixed(login)),
            prefix: parse::checked_prefix(url.prefix())?,
            timeout: url.limit()?,
            max_ttl: url.max_ttl(Duration::from_secs(1), MAX_TTL)?,
            accepts_lease_revocation: url.accepts(version_check::RISK)?,
            redactor: url.redactor.clone(),
        };
        Ok(Options { tls: settings.tls_config(&url)?, ..options })
    }

    /// Enables TLS with this configuration, which replaces any TLS settings in the URL.
    #[doc(alias("ssl", "mtls"))]
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Options {
        self.tls = Some(TlsConfig::fixed(config));
        self
    }

    /// Calls `ask` for the user and password at every login, so that they can be rotated. If it returns `None`, the
    /// client does not log in.
    #[doc(alias("auth", "password"))]
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Source::from_callback(ask);
        self
    }

    /// Prepends `prefix` to every key that the engine stores in etcd.
    ///
    /// # Errors
    /// `Invalid` if the prefix contains control characters or is longer than 256 bytes.
    #[doc(alias = "namespace")]
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        self.prefix = parse::checked_prefix(prefix)?;
        Ok(self)
    }

    /// Sets the timeout for each request and login step. The default is two seconds, and the value is clamped to
    /// the range from 10 ms to one hour.
    #[doc(alias("timeout", "request_timeout"))]
    pub fn request_limit(mut self, timeout: Duration) -> Options {
        self.timeout = parse::clamp_timeout(timeout);
        self
    }

    /// Connects to the cluster. Requests and renewals run on `background`, so pass the same value to
    /// `Tenure::with_background`.
    ///
    /// # Errors
    /// `Denied` if authentication fails, `Unavailable` if no member is reachable or the cluster has no leader, and
    /// `Invalid` if `max_ttl` is below the server's minimum TTL.
    pub async fn connect(self, background: &Background) -> Result<Etcd> {
        let redactor = self.redactor.clone();
        let limit = self.timeout * MAX_TIMEOUTS;
        let connected = connect_within(limit, background, Etcd::connect(self, background)).await;
        // Connecting creates no lock entry, so its errors never leave anything to undo.
        connected.map_err(|error| with_connect_context(redactor.error(error).surely()))
    }

    /// The members' addresses, redacted for use in messages.
    fn address(&self) -> String {
        self.redactor.text(&self.members.iter().map(Member::to_string).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn urls_are_parsed() {
        let url = "etcd://u%40x:p%3Aw@one,two.example:7000,[::1]:5/?prefix=app%2F&ttl=10s&max_ttl=1h";
        let options = Options::from_url(url).unwrap();
        assert_eq!(options.address(), "one:2379,two.example:7000,[::1]:5");
        assert_eq!((options.prefix.as_str(), options.max_ttl), ("app/", Duration::from_secs(3600)));
        let login = options.credentials.get_now().unwrap();
        assert_eq!((login.user.as_deref(), login.password.as_str()), (Some("u@x"), "p:w"));
        assert!(options.tls.is_none() && !format!("{options:?}").contains("p:w"));
        assert!(Options::from_url("etcd://h").unwrap().credentials.get_now().is_none());
    }

    #[test]
    fn bad_urls_are_rejected_without_showing_a_password() {
        for (url, part) in [
            ("http://u:secret@h", "etcd://"),
            ("etcd:u:secret@h", "etcd://"),
            ("etcd://u:secret@", "host"),
            ("etcd://u:secret@h,", "host"),
            ("etcd://u:secret@h:99999", "port"),
            ("etcd://u:secret@h/path", "member"),
            ("etcd://secret@h", "without user"),
            ("etcd://:secret@h", "without user"),
            ("etcd://u:secret@h?prefx=a", "prefx"),
            ("etcd://u:secret@h?ca=/x", "etcds"),
            ("etcds://u:secret@h?ca=/does/not/exist", "/does/not/exist"),
            ("etcd://u:secret@h?max_ttl=5", "duration"),
            ("etcd://u:secret@h?accept=eviction", "lease-revocation"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{url}: {message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
