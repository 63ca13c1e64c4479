//! The parser for URLs that name servers, and the parameters that all such engines share.
//!
//! A general URL parser does not fit, because these URLs may list several hosts, and errors must never repeat a
//! password.

#[cfg(test)]
mod driver_tests;
mod security;
mod servers;
mod translate;

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use self::servers::{Server, parse_host};
use self::translate::Parameters;
use super::password::{check_login, warn_about_fragment};
use super::redact::{self, Redactor};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::{DEFAULT_TIMEOUT, parse_duration_parameter, parse_max_ttl};

/// The parameters that every engine with a server accepts.
const SHARED_PARAMETERS: [&str; 9] =
    ["prefix", "ttl", "max_ttl", "timeout", "sslmode", "ca", "cert", "key", "verify"];
const MIN_TIMEOUT: Duration = Duration::from_millis(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_PREFIX_BYTES: usize = 256;

/// A parsed and percent-decoded URL: `scheme://[user[:password]@]host[:port][,host[:port]…][/path][?name=value&…]`.
///
/// The parameters of other drivers are translated. Those that name a host, a port, a database or a login replace that
/// part of the URL.
///
/// Any part of a malformed URL may belong to a password. Errors therefore never repeat a value, and the type does not
/// implement `Debug`.
#[derive(Clone)]
pub struct Url {
    /// The scheme, without the colon.
    pub scheme: String,
    /// The user name, or an empty string if the URL has none.
    pub user: String,
    /// The password, if the URL has one.
    pub password: Option<String>,
    /// The path with its leading slash, or an empty string if the URL has none.
    pub path: String,
    /// The byte range of the hosts in the original text.
    pub hosts_at: Range<usize>,
    hosts: Vec<Server>,
    parameters: Parameters,
    /// Hides the parts of this URL that must not be printed.
    pub(crate) redactor: Redactor,
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    /// `Invalid` if a part is malformed, or if part of a password would be parsed as something else.
    pub fn read(text: &str) -> Result<Url> {
        let (scheme, rest) =
            text.trim().split_once(':').ok_or_else(|| invalid("the text contains no URL scheme"))?;
        // In a ZooKeeper URL, `#` does not start a fragment. It is part of the lock paths that released versions use.
        let rest = if scheme.starts_with("zk") { rest } else { rest.split('#').next().unwrap_or_default() };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let rest = match rest.strip_prefix("//") {
            Some(rest) => rest,
            None if scheme == "redis+unix" => rest,
            None => {
                return Err(
                    invalid("the URL names no host").advice(format!("use {}://HOST", shown_scheme(scheme)))
                );
            }
        };
        // A file or database name may contain `@`. In other URLs, an `@` after a slash ends a password that contains
        // that slash.
        let path_may_contain_at = scheme == "redis+unix" || is_database(scheme);
        let end = if path_may_contain_at { rest.find('/').unwrap_or(rest.len()) } else { rest.len() };
        let (login, rest) = rest[..end].rfind('@').map_or(("", rest), |at| (&rest[..at], &rest[at + 1..]));
        let start = rest.as_ptr().addr() - text.as_ptr().addr();
        // Credentials that end at the last `@` are accepted with any characters, for compatibility. If another `@`
        // follows them, part of the password may have been parsed as something else.
        if text[start..].rsplit_once('@').is_some_and(|(before, _)| !login.is_empty() || before.contains(':'))
        {
            check_login(text.trim())?;
        }
        let (user, password) = login.split_once(':').map_or((login, None), |(user, it)| (user, Some(it)));
        let (hosts, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if scheme == "redis+unix" && (!hosts.is_empty() || path.is_empty()) {
            return Err(invalid("the URL must name the socket by an absolute path")
                .advice("use redis+unix:///PATH or redis+unix://user:password@/PATH"));
        }
        let host_list: Vec<&str> = if hosts.is_empty() { Vec::new() } else { hosts.split(',').collect() };
        let mut url = Url {
            scheme: scheme.to_owned(),
            user: percent_decode(user, "user")?,
            password: password.map(|password| percent_decode(password, "password")).transpose()?,
            path: percent_decode(path, "path")?,
            hosts_at: start..start + hosts.len(),
            hosts: host_list.into_iter().map(parse_host).collect::<Result<_>>()?,
            parameters: Parameters::read(scheme, query),
            redactor: Redactor::new(text),
        };
        url.apply_parameters();
        Ok(url)
    }

    /// Replaces the parts of the URL that its parameters also name.
    fn apply_parameters(&mut self) {
        if let Some(user) = self.parameters.get("user") {
            user.clone_into(&mut self.user);
        }
        if let Some(password) = self.parameters.get("password") {
            self.password = Some(password.to_owned());
        }
        if !is_database(&self.scheme) {
            return;
        }
        if let Some(database) = self.parameters.get("dbname") {
            self.path = format!("/{database}");
        }
        match servers::with_parameters(&self.hosts, &self.parameters) {
            Ok(hosts) => self.hosts = hosts,
            Err(error) => self.parameters.check(Err(error)),
        }
    }

    /// Parses the URL of an engine that has these `schemes`, and rejects unknown or unsupported parameters.
    ///
    /// `own` lists the engine's parameters in addition to the shared ones.
    pub(crate) fn of(text: &str, schemes: &[&str], own: &[&str]) -> Result<Url> {
        if !text.trim().split_once(':').is_some_and(|(scheme, _)| schemes.contains(&scheme)) {
            return Err(invalid(format!("the scheme of the URL must be {}://", schemes.join(":// or "))));
        }
        let url = Url::read(text)?;
        let known = [own, &SHARED_PARAMETERS].concat();
        let mut untranslated = url.parameters.untranslated.iter();
        if let Some((index, _)) = untranslated.find(|(_, name)| !known.contains(&name.as_str())) {
            let what = redact::unknown_parameter(text, *index);
            return Err(invalid(what).advice(format!("the supported parameters are {}", known.join(", "))));
        }
        if let Some(rejection) = &url.parameters.rejection {
            return Err(rejection.clone());
        }
        url.check_verification()?;
        url.check_security()?;
        warn_about_fragment(text);
        Ok(url)
    }

    pub(crate) fn differs_only_in_login(&self, other: &Url) -> bool {
        // PostgreSQL's default database has the name of the user.
        let user_selects_database = is_database(&self.scheme) && self.path.len() <= 1;
        (&self.scheme, &self.hosts, &self.path) == (&other.scheme, &other.hosts, &other.path)
            && self.parameters.without_login().eq(other.parameters.without_login())
            && (self.user == other.user || !user_selects_database)
    }

    /// Checks only the requests for security, for a program that passes the URL to another driver.
    ///
    /// # Errors
    /// `Invalid` if those requests contradict each other, or cannot be honored.
    #[doc(hidden)]
    pub fn check_security(&self) -> Result<()> {
        self.parameters.security_rejection.clone().map_or(Ok(()), Err)?;
        let Some(name) = &self.parameters.certificate_required_by else { return Ok(()) };
        if self.is_secure()? {
            return Ok(());
        }
        let remedy = match self.scheme.as_str() {
            scheme if is_database(scheme) => "set sslmode=verify-full".to_owned(),
            "redis+unix" => "use rediss://HOST".to_owned(),
            scheme => match scheme.split_once('+') {
                Some((family, variant)) => format!("use {family}s+{variant}://"),
                None => format!("use {scheme}s://"),
            },
        };
        Err(invalid(format!("{name} in the URL asks for a certificate, but the URL does not turn TLS on"))
            .advice(format!("{remedy}, or remove {name} if the server has no TLS")))
    }

    /// Rejects another driver's way to turn certificate verification off. An application's URL often has one that
    /// nobody remembers, so the choice must be repeated as `verify=no`.
    fn check_verification(&self) -> Result<()> {
        match &self.parameters.unverified_by {
            Some(name) if self.parameter("verify") != Some("no") && self.is_secure()? => {
                Err(invalid(format!("{name} in the URL turns certificate verification off"))
                    .advice("add verify=no to confirm that, or remove it and trust the server with ca=PATH"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the hosts and their ports. The list is never empty.
    ///
    /// # Errors
    /// `Invalid` if the URL names no host.
    pub fn servers(&self, default_port: u16) -> Result<Vec<(String, u16)>> {
        if self.hosts.is_empty() {
            return Err(invalid("the URL names no host").advice(format!("use {}://HOST", self.scheme)));
        }
        Ok(self.hosts.iter().map(|(host, port)| (host.clone(), port.unwrap_or(default_port))).collect())
    }

    /// Returns the address of each host if the URL has libpq's `hostaddr`, and otherwise an empty list.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        servers::addresses(&self.parameters).unwrap_or_default()
    }

    /// Returns a parameter by Tenure's name for it. If it occurs several times, the last value counts.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name)
    }

    /// Whether the URL has `accept=RISK`, which allows locks on a store that reports that it will lose them.
    ///
    /// # Errors
    /// `Invalid` if the parameter has another value.
    pub fn accepts(&self, risk: &str) -> Result<bool> {
        match self.parameter("accept") {
            Some(accepted) if accepted != risk => {
                Err(invalid(format!("the value of accept must be {risk} on this engine")))
            }
            accepted => Ok(accepted.is_some()),
        }
    }

    /// Returns the other drivers' names under which the URL has a parameter. To override it, a tool must set them too.
    #[doc(hidden)]
    #[must_use]
    pub fn aliases(&self, name: &str) -> Vec<String> {
        self.parameters.aliases(name)
    }

    /// Whether all traffic to the servers stays on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        let is_local = |host: &str| {
            let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
            is_loopback || host == "localhost" || host.starts_with('/')
        };
        let addresses = self.addresses();
        if !addresses.is_empty() {
            return addresses.iter().all(IpAddr::is_loopback);
        }
        self.parameter("socket").is_some() || self.hosts.iter().all(|(host, _)| is_local(host))
    }

    /// Whether the URL asks for TLS, by its scheme or by `sslmode`. A database URL also does so by naming
    /// certificates or a remote host.
    ///
    /// # Errors
    /// `Invalid` if the URL contradicts itself, or lets the server choose whether to use TLS.
    pub fn is_secure(&self) -> Result<bool> {
        let family = self.scheme.split('+').next().unwrap_or_default();
        let by_scheme = ["rediss", "redlocks", "etcds", "zks"].contains(&family);
        // `ca=system` asks for TLS too, but only as a default that `sslmode` overrides.
        let has_mode = self.parameter("sslmode").is_some();
        let has_file = |name: &&str| self.parameter(name).is_some_and(|file| file != "system" || !has_mode);
        let has_certificates =
            ["ca", "cert", "key"].iter().any(has_file) || self.parameter("verify").is_some();
        match self.parameter("sslmode") {
            Some("require" | "verify-ca" | "verify-full") => Ok(true),
            Some("disable") if by_scheme || has_certificates => {
                Err(invalid("the URL asks for TLS, but also sets sslmode=disable")
                    .advice("remove one of the two"))
            }
            Some("disable") => Ok(false),
            Some("prefer" | "preferred" | "allow") => {
                Err(invalid("this sslmode lets an attacker on the network choose plain text")
                    .advice("use sslmode=verify-full, or sslmode=disable for a server without TLS"))
            }
            Some(_) => Err(invalid("sslmode in the URL has an unknown value")
                .advice("use disable, require, verify-ca or verify-full")),
            None if is_database(&self.scheme) => Ok(has_certificates || !self.is_local()),
            None if has_certificates && !by_scheme => {
                Err(invalid(format!("certificates in the URL require the scheme {family}s:")))
            }
            None => Ok(by_scheme),
        }
    }

    /// Returns the prefix of every name in the store.
    pub(crate) fn prefix(&self) -> &str {
        self.parameter("prefix").unwrap_or_default()
    }

    /// Returns the timeout for each request and login step.
    ///
    /// # Errors
    /// `Invalid` if `timeout` is not a duration between 10 ms and 1 h.
    pub fn limit(&self) -> Result<Duration> {
        let timeout = self
            .parameter("timeout")
            .map_or(Ok(DEFAULT_TIMEOUT), |text| parse_duration_parameter("timeout", text))?;
        if clamp_timeout(timeout) != timeout {
            return Err(
                invalid("timeout in the URL is out of bounds").advice("it must be between 10ms and 1h")
            );
        }
        Ok(timeout)
    }

    /// Returns the maximum TTL. `max_ttl` must be within the engine's own bounds.
    pub(crate) fn max_ttl(&self, shortest: Duration, longest: Duration) -> Result<Duration> {
        self.parameter("max_ttl").map_or(Ok(longest), |text| parse_max_ttl(text, shortest, longest))
    }

    /// Parses a parameter that has one of a few values. The first of `words` is the default.
    pub(crate) fn one_of<T: Copy>(&self, name: &str, words: &[(&str, T)]) -> Result<T> {
        let given = self.parameter(name).unwrap_or(words[0].0);
        words.iter().find(|(word, _)| *word == given).map(|(_, meaning)| *meaning).ok_or_else(|| {
            let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
            invalid(format!("{name} in the URL must be {}", words.join(" or ")))
        })
    }
}

/// Returns the scheme for display. In a malformed URL, the text before the colon may be a user name or a password.
fn shown_scheme(scheme: &str) -> &str {
    if super::schemes::feature_of(scheme).is_some() { scheme } else { "SCHEME" }
}

fn is_database(scheme: &str) -> bool {
    ["postgres", "postgresql", "mysql"].contains(&scheme)
}

fn percent_decode(text: &str, what: &str) -> Result<String> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(Into::into).map_err(|_| invalid(format!("the {what} in the URL is not UTF-8")))
}

/// Clamps a request timeout to the supported range.
pub(crate) fn clamp_timeout(timeout: Duration) -> Duration {
    timeout.clamp(MIN_TIMEOUT, MAX_TIMEOUT)
}

pub(crate) fn checked_prefix(prefix: &str) -> Result<String> {
    if prefix.len() > MAX_PREFIX_BYTES || prefix.chars().any(char::is_control) {
        return Err(invalid(
            "the prefix must be at most 256 bytes long and must not contain control characters",
        ));
    }
    Ok(prefix.to_owned())
}

pub(crate) fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_read() {
        let url =
            Url::read("redlock://u:p%40w@h1:,[::1]:7000/2?ca=a&sslrootcert=%2Fb&prefix=a+b#c\n").unwrap();
        assert_eq!((&*url.scheme, &*url.user, &*url.path), ("redlock", "u", "/2"));
        assert_eq!(
            (url.password.as_deref(), url.parameter("ca"), url.prefix()),
            (Some("p@w"), Some("/b"), "a b")
        );
        assert_eq!(url.servers(6379).unwrap(), [("h1".to_owned(), 6379), ("::1".to_owned(), 7000)]);
        assert!(!url.is_local() && Url::read("zk://127.0.0.1,localhost").unwrap().is_local());
        assert_eq!(Url::read("zk://h?prefix=a#b").unwrap().prefix(), "a#b");
        assert_eq!(Url::read("redis://u:a@b/c@h").unwrap().password.as_deref(), Some("a@b/c"));
    }

    #[test]
    fn sslmode_and_timeout_mean_the_same_on_every_store() {
        for scheme in ["redis", "redis+cluster", "redlock", "etcd", "zk", "postgres", "mysql"] {
            let with = |query: &str| Url::read(&format!("{scheme}://localhost?{query}")).unwrap();
            for (query, secure) in [
                ("", Some(false)),
                ("sslmode=require", Some(true)),
                ("ssl-mode=VERIFY_CA", Some(true)),
                ("useSSL=false", Some(false)),
                ("sslmode=prefer", None),
                ("sslmode=disable&ca=x", None),
            ] {
                assert_eq!(with(query).is_secure().ok(), secure, "{scheme} {query}");
            }
            assert_eq!(with("timeout=250ms").limit().unwrap(), Duration::from_millis(250));
            assert!(with("timeout=0s").limit().is_err() && with("timeout=5").limit().is_err());
        }
        assert!(Url::read("rediss://h?sslmode=disable").unwrap().is_secure().is_err());
    }
}
