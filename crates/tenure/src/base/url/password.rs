//! Detects passwords that are not percent-encoded in a URL, and fragments, which are often the rest of such a password.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::error::{Error, ErrorKind, Result};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::login";

/// The parameters whose values may contain an `@`.
const PARAMETERS_ALLOWING_AT: [&str; 26] = [
    "ack_timeout",
    "acl",
    "auth",
    "ca",
    "cert",
    "connections",
    "context",
    "hold",
    "key",
    "layout",
    "master",
    "max_ttl",
    "min_replicas",
    "passwd",
    "password",
    "prefix",
    "schema",
    "sentinel_password",
    "sentinel_user",
    "sentinel_username",
    "socket",
    "sslmode",
    "sslrootcert",
    "ttl",
    "user",
    "username",
];

/// Rejects a URL in which part of an unencoded password could be read as a host, a path or a parameter.
///
/// Every function that connects calls this first. A tool that parses URLs itself should also call it before it displays
/// part of a URL or contacts a host.
///
/// # Examples
/// ```
/// assert!(tenure::internals::check_login("redis://app:57?pw@host").is_err());
/// assert!(tenure::internals::check_login("redis://app:57%3Fpw@host").is_ok());
/// ```
///
/// # Errors
/// `Invalid`, with a message that repeats nothing of the URL.
pub fn check_login(url: &str) -> Result<()> {
    let Some((_, rest)) = url.split_once("://") else { return Ok(()) };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, rest) = rest.split_at(end);
    // In a PostgreSQL URL the host begins after the first @, and so would include part of the password.
    if url.starts_with("postgres") && authority.matches('@').count() > 1 {
        let what = "the URL has more than one @ before its host, which suggests a password that is not percent-encoded";
        return Err(Error::new(ErrorKind::Invalid, what).advice("write %40 for @ in user and password"));
    }
    // A URL without an authority is a local path.
    if authority.is_empty() || authority.contains('@') || !has_stray_at(rest) {
        return Ok(());
    }
    let what = "the URL has an @ after a /, ? or #, which suggests a password that is not percent-encoded";
    Err(Error::new(ErrorKind::Invalid, what)
        .advice("in user and password write %2F for /, %3F for ?, %23 for #, %40 for @; elsewhere %40 for @"))
}

/// Returns a warning if a URL has a `#`. Retries and tools read one URL many times, so a repeated call returns `None`.
#[must_use]
pub fn fragment_warning(url: &str) -> Option<&'static str> {
    static LAST_WARNED: AtomicU64 = AtomicU64::new(0);
    let (before, fragment) = url.split_once('#')?;
    let scheme = before.split(':').next().unwrap_or_default();
    // Tools add parameters to a URL, so only these parts identify it.
    let mut hasher = DefaultHasher::new();
    (scheme, fragment.split(['?', '&']).next()).hash(&mut hasher);
    if LAST_WARNED.swap(hasher.finish(), Ordering::Relaxed) == hasher.finish() {
        None
    } else if scheme.starts_with("zk") {
        Some(
            "the URL has a #, which on ZooKeeper starts no fragment but is part of a name; write %23 if that is intended",
        )
    } else {
        Some("the URL has a fragment: the # and everything after it is ignored; write %23 for a # in a value")
    }
}

/// Logs the [`fragment_warning`] of a URL.
pub(crate) fn warn_about_fragment(url: &str) {
    if let Some(warning) = fragment_warning(url) {
        tracing::warn!(target: LOG_TARGET, "{warning}");
    }
}

/// Returns whether the text after a URL's authority has an `@` outside the value of a known parameter.
fn has_stray_at(rest: &str) -> bool {
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let is_stray = |part: &str| {
        let name = part.split_once('=').map_or("", |(name, _)| name);
        part.contains('@') && !PARAMETERS_ALLOWING_AT.contains(&name)
    };
    path.contains('@') || fragment.contains('@') || query.split('&').any(is_stray)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unencoded_password_is_rejected_and_not_echoed() {
        for url in [
            "redis://u:57?s3cret@h",
            "redis://u:s3cret/x@h:6379",
            "postgres://u:a#s3cret@h/d",
            "mysql://u:57/a?s3cret@h/d",
            "etcd://u:s3cret?@h",
            "zk://u:57/s3cret@h/locks",
            "postgres://u:a@s3cret@h/d",
        ] {
            let error = check_login(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(!error.to_string().contains("s3cret") && error.to_string().contains("%40"), "{error}");
        }
    }

    #[test]
    fn unambiguous_urls_are_accepted() {
        for url in [
            "redis://u:p%3Fw@h/0?prefix=a@b",
            "redis://h?prefix=a@b&ttl=5s",
            "redis+unix:///run/a@b.sock",
            "sqlite:/srv/a@b/locks.sqlite",
            "sqlite:///srv/a@b/locks.sqlite",
            "postgres://u:a@h/d?schema=x",
            "memory:",
            "nonsense",
        ] {
            assert!(check_login(url).is_ok(), "{url}");
        }
    }
}
