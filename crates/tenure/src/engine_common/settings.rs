//! The choices of a [`Builder`](crate::Builder) that a URL cannot express.

#[cfg(feature = "_servers")]
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "_servers")]
use super::credentials::Provider;
#[cfg(feature = "_servers")]
use super::credentials::Source;
#[cfg(feature = "_tls")]
use super::tls::{Certificates, TlsConfig};
#[cfg(feature = "_servers")]
use super::url_file::UrlFile;
use crate::base::error::{Error, ErrorKind, Result};
#[cfg(feature = "_servers")]
use crate::base::url::parse::Url;
#[cfg(feature = "_tls")]
use crate::base::url::parse::invalid;

/// The settings that an engine gets in addition to its URL. It must honor or reject each of them.
#[derive(Clone, Default)]
pub(crate) struct Settings {
    /// The client's default TTL, which takes precedence over `ttl` in the URL.
    pub(crate) default_ttl: Option<Duration>,
    #[cfg(feature = "_servers")]
    pub(crate) provider: Option<Arc<Provider>>,
    #[cfg(feature = "_servers")]
    pub(crate) url_file: Option<Arc<UrlFile>>,
    #[cfg(feature = "_tls")]
    pub(crate) tls: Option<Arc<rustls::ClientConfig>>,
    #[cfg(feature = "_tls")]
    pub(crate) pool_tls: Option<PoolTls>,
}

/// The TLS settings of an application's sqlx pool.
#[cfg(feature = "_tls")]
#[derive(Clone)]
pub(crate) struct PoolTls {
    pub(crate) certificates: Certificates,
    /// Whether a server without TLS is accepted. This is the default of sqlx.
    pub(crate) is_optional: bool,
}

impl Settings {
    /// Makes new connections take their login from the file at `path`, in which `url` was found.
    #[cfg_attr(not(feature = "_servers"), allow(unused_variables, reason = "no engine has a login"))]
    pub(crate) fn with_url_file(self, path: Option<&str>, url: &str) -> Settings {
        Settings {
            #[cfg(feature = "_servers")]
            url_file: path.and_then(|path| UrlFile::new(path, url)),
            ..self
        }
    }

    /// Rejects the settings that an engine without a server cannot honor.
    pub(crate) fn check_local(&self) -> Result<()> {
        self.reject_choices("has no server")
    }

    /// Rejects the settings that cannot be passed to an engine of another crate.
    pub(crate) fn check_external(&self) -> Result<()> {
        self.reject_choices("has its own settings for logins and TLS")
    }

    fn reject_choices(&self, reason: &str) -> Result<()> {
        let choices: &[(bool, &str)] = &[
            #[cfg(feature = "_servers")]
            (self.provider.is_some(), "credentials"),
            #[cfg(feature = "_tls")]
            (self.tls.is_some(), "tls"),
        ];
        let Some((_, name)) = choices.iter().find(|(is_set, _)| *is_set) else { return Ok(()) };
        let what = format!("this engine {reason}, so it cannot use Builder::{name}");
        Err(Error::new(ErrorKind::Unsupported, what).advice("remove that call, or use another engine"))
    }

    /// Returns the provider, or else the URL's file, if there is one. It replaces the password in `url`.
    #[cfg(feature = "_servers")]
    pub(crate) fn credentials(&self, url: &Url) -> Option<Source> {
        let Some(provider) = self.provider.clone() else { return self.url_file.clone().map(Source::File) };
        let user = url.parameter("user").unwrap_or(&url.user);
        let default_user = (!user.is_empty()).then(|| user.to_owned());
        Some(Source::Provided { provider, default_user })
    }
}

#[cfg(feature = "_tls")]
impl Settings {
    /// Returns the TLS configuration, or `None` for a plain connection. Only SQL engines can have a pool's settings,
    /// and they use [`certificates`](Settings::certificates) instead.
    pub(crate) fn tls_config(&self, url: &Url) -> Result<Option<TlsConfig>> {
        match &self.tls {
            Some(_) if url.scheme == "redis+unix" => Err(invalid("a Unix socket cannot use Builder::tls")
                .advice("remove that call, or connect over TCP")),
            Some(config) => check_for_own_config(url).map(|()| Some(TlsConfig::fixed(config.clone()))),
            None => Certificates::of(url)?.as_ref().map(Certificates::reloading_config).transpose(),
        }
    }

    /// Returns the certificate settings of the pool or the URL. They are `None` for a plain connection, and also if the
    /// program has its own TLS configuration.
    pub(crate) fn certificates(&self, url: &Url) -> Result<Option<Certificates>> {
        match (&self.tls, &self.pool_tls) {
            (None, None) => Certificates::of(url),
            (None, Some(pool)) => {
                check_no_tls_parameters(url, "the sqlx settings", &[])?;
                Ok(Some(pool.certificates.clone()))
            }
            (Some(_), Some(pool))
                if pool.certificates.files.ca.is_some() || pool.certificates.files.cert.is_some() =>
            {
                Err(invalid("the certificates in the sqlx settings conflict with Builder::tls")
                    .advice("remove one of the two"))
            }
            (Some(_), _) => check_for_own_config(url).map(|()| None),
        }
    }

    /// Returns whether a server without TLS is accepted.
    pub(crate) fn is_tls_optional(&self) -> bool {
        self.tls.is_none() && self.pool_tls.as_ref().is_some_and(|pool| pool.is_optional)
    }
}

/// Checks a URL that is used with a program's own TLS configuration. The URL may ask for TLS too.
#[cfg(feature = "_tls")]
fn check_for_own_config(url: &Url) -> Result<()> {
    let modes = ["allow", "prefer", "preferred", "require", "verify-ca", "verify-full"];
    check_no_tls_parameters(url, "Builder::tls", &modes)
}

/// Rejects the parameters that would have no effect, because `replacement` decides how TLS is used.
#[cfg(feature = "_tls")]
fn check_no_tls_parameters(url: &Url, replacement: &str, allowed_modes: &[&str]) -> Result<()> {
    let conflict = match url.parameter("sslmode") {
        Some(mode) if !allowed_modes.contains(&mode) => Some("sslmode"),
        _ => ["ca", "cert", "key", "verify"].into_iter().find(|name| url.parameter(name).is_some()),
    };
    match conflict {
        Some(name) => Err(invalid(format!("the parameter {name} conflicts with {replacement}"))
            .advice("remove one of the two")),
        None => Ok(()),
    }
}
