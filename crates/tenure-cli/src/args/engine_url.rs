//! Resolves the engine's URL from the arguments or the environment, and displays it without secrets.

use std::env::{self, VarError};
use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tenure::Tenure;
use tenure::internals::{Url, expand_local, redact};

use crate::args::inheritance::{self, SecretUrl};
use crate::args::{duration, heading};
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::log;

/// The `--engine` option.
#[derive(Args, Clone)]
pub(crate) struct EngineArgs {
    /// Connect to URL, such as redis://127.0.0.1:6379 or local: [default: TENURE_URL or TENURE_URL_FILE]
    ///
    /// Without this option, tenure uses TENURE_URL, then the URL in the file that TENURE_URL_FILE names, and then the
    /// store of an enclosing tenure. Put a URL with a password in that file, because other users of the machine can
    /// read arguments.
    ///
    /// The scheme selects the engine: `local:` for a SQLite file of this user on this machine, or `sqlite:PATH` for
    /// another file; `redis:`, `rediss:` or `redis+unix:` for one Redis server; `redis+sentinel:`, `redis+cluster:` or
    /// `redlock:` for several; `etcd:` or `etcds:`; `zk:` or `zks:` for ZooKeeper; `postgres:` or `mysql:`, which need
    /// `tenure init` first; `kubernetes:` or `s3:`, which need the Cargo feature of that name (see `tenure engines`).
    /// `memory:` excludes no other process, and is for experiments.
    #[arg(long, value_name = "URL", help_heading = heading::CONNECTION)]
    pub(crate) engine: Option<String>,
}

/// The URL of a subcommand that operates on the store itself. It can be a positional argument or `--engine`.
#[derive(Args, Clone)]
pub(crate) struct UrlArgs {
    /// The engine's URL [default: as for `tenure run`]
    #[arg(value_name = "URL", conflicts_with = "engine")]
    url: Option<String>,

    /// Connect to URL. This is an alternative to the positional argument.
    #[arg(long, value_name = "URL", help_heading = heading::CONNECTION)]
    engine: Option<String>,
}

impl UrlArgs {
    pub(crate) fn resolve(&self) -> Result<EngineUrl, Failure> {
        EngineArgs { engine: self.url.clone().or_else(|| self.engine.clone()) }.resolve()
    }
}

/// Python shows this advice too, so it names no option of the command.
const SET_A_URL: &str = "set TENURE_URL or TENURE_URL_FILE to name the store, such as TENURE_URL=redis://HOST, or \
                         TENURE_URL=local: to lock only among this user's processes on this machine";

const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of a URL that was passed as an argument.
pub(crate) const OPTION: &str = "--engine";
pub(super) const URL: &str = "TENURE_URL";
pub(super) const URL_FILE: &str = "TENURE_URL_FILE";
/// The variable in which an enclosing `tenure` [passes on](super::inheritance) its `--engine`.
pub(super) const PARENT_URL: &str = "TENURE_PARENT_URL";

/// The engine's URL. It may contain a password, so `Display` redacts it.
pub(crate) struct EngineUrl {
    url: String,
    /// Where the URL came from, for messages.
    pub(crate) source: &'static str,
    /// The file that contains the URL, if it came from one.
    pub(super) file: Option<String>,
    /// The copy that nested commands read, if they need one.
    pub(super) for_nested: OnceLock<Option<SecretUrl>>,
}

impl EngineArgs {
    /// Resolves the URL, and redacts its secrets in all later messages. This is for subcommands that use a driver
    /// directly, because the library cannot redact that driver's errors.
    pub(crate) fn resolve(&self) -> Result<EngineUrl, Failure> {
        self.resolve_for_library().inspect(|url| log::hide_secrets_of(url.secret()))
    }

    /// Resolves a URL that is passed only to the library. Messages are not filtered, so a key that equals the user name
    /// is still shown.
    pub(crate) fn resolve_for_library(&self) -> Result<EngineUrl, Failure> {
        self.first_configured().map_err(|reason| Exit::Usage.because(reason))
    }

    /// Tries `--engine`, `TENURE_URL`, `TENURE_URL_FILE` and the store of an enclosing `tenure`, in that order. There
    /// is no default, because each machine would have its own.
    fn first_configured(&self) -> Result<EngineUrl, String> {
        if let Some(url) = &self.engine {
            return validated(url.clone(), OPTION);
        }
        if let Some(url) = variable(URL)? {
            return validated(url, URL);
        }
        if let Some(path) = variable(URL_FILE)? {
            let url = tenure::internals::url_in_file(&path).map_err(|error| error.to_string())?;
            let url = validated(url, URL_FILE).map_err(|reason| format!("{reason} (in {})", path.trim()))?;
            return Ok(EngineUrl { file: Some(path.trim().to_owned()), ..url });
        }
        // An empty variable usually means a missing secret, and the parent may have another store.
        if let Some(name) = [URL, URL_FILE].into_iter().find(|name| env::var_os(name).is_some()) {
            return Err(format!("{name} is set but empty; {SET_A_URL}"));
        }
        let inherited = variable(PARENT_URL)?.ok_or_else(|| format!("no store is named; {SET_A_URL}"))?;
        let url = inheritance::url_in(inherited).ok_or_else(|| {
            format!("the enclosing tenure has exited or belongs to another user, so its store is unknown; {SET_A_URL}")
        })?;
        validated(url, PARENT_URL)
    }
}

/// The value of a parameter in the URL of an engine with a server.
pub(crate) fn parameter(url: &str, name: &str) -> Option<String> {
    match cloud::name_of(url) {
        Some(_) => cloud::parameter(url, name),
        None => Url::read(url).ok()?.parameter(name).map(str::to_owned),
    }
}

/// The `timeout` of a URL, or the library's default. The engine rejects an invalid value.
pub(crate) fn request_timeout(url: &str) -> Duration {
    let text = parameter(url, "timeout");
    text.and_then(|text| duration::positive(&text).ok()).unwrap_or(DEFAULT_REQUEST_TIMEOUT)
}

/// Whether a URL names a PostgreSQL or MySQL server.
pub(crate) fn is_database(url: &str) -> bool {
    ["postgres:", "postgresql:", "mysql:"].iter().any(|scheme| url.starts_with(scheme))
}

/// The path in an SQLite URL. For every URL that the engine accepts, this is the path that the engine uses. The parser
/// is more lenient than the engine's, because `tenure fence` accepts URLs such as `sqlite:100%.db`.
pub(crate) fn sqlite_path(url: &str) -> PathBuf {
    let path = url.strip_prefix("sqlite:").unwrap_or(url).split(['?', '#']).next().unwrap_or_default();
    OsString::from_vec(percent_decode_str(path).collect()).into()
}

/// Parses a URL. Returns `None` if it is invalid or uses TLS.
#[cfg(lab)]
pub(crate) fn parse_without_tls(url: &str) -> Option<Url> {
    Url::read(url).ok().filter(|url| url.is_secure().is_ok_and(|is_secure| !is_secure))
}

/// Replaces the hosts of a URL.
#[cfg(lab)]
pub(crate) fn with_hosts(url: &str, hosts: &[std::net::SocketAddr]) -> tenure::Result<String> {
    let parsed = Url::read(url)?;
    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    let replaced = [&url[..parsed.hosts_at.start], &hosts.join(","), &url[parsed.hosts_at.end..]].concat();
    // These parameters would override the new hosts, unless an empty value follows them.
    let overriding = ["host", "hostaddr", "port"].into_iter().filter(|name| parsed.parameter(name).is_some());
    Ok(overriding.fold(replaced, |url, name| with_parameter(&url, name, "")))
}

/// Appends a parameter to a URL. It overrides an earlier parameter of the same meaning.
pub(crate) fn with_parameter(url: &str, name: &str, value: &str) -> String {
    // Two names for one parameter must have the same value.
    let aliases = Url::read(url).map(|url| url.aliases(name)).unwrap_or_default();
    aliases.iter().fold(appended(url, name, value), |url, alias| appended(&url, alias, value))
}

fn appended(url: &str, name: &str, value: &str) -> String {
    // The fragment is kept, because an @ in it shows that the host may be part of a password. ZooKeeper URLs have no
    // fragment.
    let end = if url.starts_with("zk") { url.len() } else { url.find('#').unwrap_or(url.len()) };
    let (url, fragment) = url.split_at(end);
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{name}={}{fragment}", utf8_percent_encode(value, NON_ALPHANUMERIC))
}

impl EngineUrl {
    /// The URL including its secrets. Use it only to connect.
    pub(crate) fn secret(&self) -> &str {
        &self.url
    }

    /// Returns a builder for `address`, which is this URL with the subcommand's parameters.
    pub(crate) fn builder(&self, address: &str) -> tenure::Builder {
        Tenure::builder().url(address).url_file(self.file.as_deref(), &self.url)
    }

    /// Converts an error. If the input was invalid and the URL came from a file, the message names that file.
    pub(crate) fn failure(&self, error: tenure::Error) -> Failure {
        let file = self.file.as_ref().filter(|_| error.kind() == tenure::ErrorKind::Invalid);
        let failure = Failure::from(error);
        match (file, &failure.reason) {
            (Some(file), Some(reason)) => failure.exit.because(format!("{reason} (the URL is in {file})")),
            _ => failure,
        }
    }

    /// The URL for a command that holds or waits for one lock, which needs only one connection to a database.
    pub(crate) fn for_one_lock(&self) -> String {
        let is_configured = Url::read(&self.url).is_ok_and(|url| url.parameter("connections").is_some());
        if is_database(&self.url) && !is_configured {
            with_parameter(&self.url, "connections", "1")
        } else {
            self.url.clone()
        }
    }
}

fn validated(url: String, source: &'static str) -> Result<EngineUrl, String> {
    let url = tenure::internals::spelled(url.trim());
    if url.is_empty() {
        return Err(format!("{source} contains no URL"));
    }
    // Subcommands that open the file themselves then need to know only `sqlite:`.
    let url = expand_local(&url).map_err(|error| format!("{source}: {error}"))?;
    cloud::check_built(&url).map_err(|reason| format!("{source}: {reason}"))?;
    tenure::internals::check_login(&url).map_err(|error| format!("{source}: {error}"))?;
    if let Some(warning) = redact::fragment_warning(&url) {
        log::notice(warning);
    }
    Ok(EngineUrl { url, source, file: None, for_nested: OnceLock::new() })
}

/// A variable's value, unless it is empty.
fn variable(name: &str) -> Result<Option<String>, String> {
    match env::var(name) {
        Ok(value) => Ok(Some(value).filter(|value| !value.trim().is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(format!("{name} is not UTF-8")),
    }
}

/// Shows only the parts that cannot belong to a password.
impl fmt::Display for EngineUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&redact::url(&self.url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displayed_url_has_no_secret() {
        let table = [
            ("redis://127.0.0.1:6379", "redis://127.0.0.1:6379"),
            ("redis://:secret@h:1/2", "redis://h:1/2"),
            ("rediss://user:sec@ret@h:1/2?prefix=x", "rediss://h:1/2"),
            ("redis://user:sec/ret@h:1/2", "redis://..."),
            ("redis://h/?password=secret", "redis://h/"),
            ("redis://h/?password=sec@ret", "redis://..."),
            ("postgres://user:secret@h:5432/app?schema=x", "postgres://h:5432/app"),
            ("postgresql://%2Frun%2Fpostgresql/app?x=secret", "postgresql://%2Frun%2Fpostgresql/app"),
            ("mysql://user:s%40cret@h/app?ca=/x", "mysql://h/app"),
            ("mysql://user:sec?ret@h/app", "mysql://..."),
            ("memory:", "memory:"),
            ("sqlite:/state/me@host/x.sqlite?ttl=5s", "sqlite:/state/me@host/x.sqlite"),
            ("secret", "(a URL without a scheme)"),
        ];
        for (url, shown) in table {
            let url =
                EngineUrl { url: url.to_owned(), source: OPTION, file: None, for_nested: OnceLock::new() };
            assert_eq!(url.to_string(), shown);
        }
    }

    #[test]
    fn a_command_uses_one_database_connection_by_default() {
        for (url, asked) in [
            ("postgres://h/d", "postgres://h/d?connections=1"),
            ("mysql://h/d?ttl=5s", "mysql://h/d?ttl=5s&connections=1"),
            ("postgresql://h/d?connections=4&ttl=5s", "postgresql://h/d?connections=4&ttl=5s"),
            ("mysql://h/d#a?b", "mysql://h/d?connections=1#a?b"),
            ("redis://h", "redis://h"),
        ] {
            assert_eq!(
                EngineUrl { url: url.to_owned(), source: OPTION, file: None, for_nested: OnceLock::new() }
                    .for_one_lock(),
                asked
            );
        }
    }

    #[cfg(lab)]
    #[test]
    fn replacing_hosts_keeps_the_rest_of_the_url() {
        let hosts = ["127.0.0.1:1", "[::1]:2"].map(|host| host.parse().unwrap());
        for (before, after) in [("etcd://", ""), ("redlock://u:p@", "/2?prefix=x:"), ("zk://u:a@b/c@", "/d")]
        {
            let url = with_hosts(&format!("{before}h1,h2:7000{after}"), &hosts).unwrap();
            assert_eq!(url, format!("{before}127.0.0.1:1,[::1]:2{after}"));
        }
        let url = with_hosts("postgres:///d?host=h&port=7", &hosts[..1]).unwrap();
        assert_eq!(Url::read(&url).unwrap().servers(5432).unwrap(), [("127.0.0.1".to_owned(), 1)]);
    }

    #[test]
    fn a_parameter_is_overridden_under_all_of_its_names() {
        let url = with_parameter("redis://h?keyPrefix=a", "prefix", "b");
        assert_eq!(url, "redis://h?keyPrefix=a&prefix=b&keyPrefix=b");
    }

    #[test]
    fn whitespace_around_a_url_is_trimmed() {
        assert_eq!(validated(" memory:\n".to_owned(), "TENURE_URL_FILE").unwrap().secret(), "memory:");
        assert!(validated(" \n".to_owned(), "TENURE_URL_FILE").is_err());
    }
}
