//! Decides which parts of a URL may be printed. Shared with the project's commands; not part of the public API.
//!
//! A password that is not percent-encoded can end up in any other part of its URL, so this module is an allow-list. A
//! part is printed only if it cannot belong to a password and consists of the characters that are usual there:
//!
//! | part | printed |
//! | --- | --- |
//! | scheme | if `//`, a port or nothing follows it, or it is the scheme of a store that needs no host |
//! | user, password, fragment | never |
//! | hosts and ports | if they are well-formed, and no `@` follows them |
//! | path | if the hosts are printed, and it has only the usual characters of a name |
//! | name of a parameter | if it is a known name or a near miss, and does not follow a password; always if Tenure ignores or rejects it by name |
//! | value of a parameter | if it names a prefix, schema, primary, host, file, namespace, context, region or profile, and does not follow a password |
//!
//! Tenure's own messages use [`url`] and the other functions here. Text that quotes a URL's parts after they were
//! handed on, such as the errors of drivers and servers, passes through a [`Redactor`].

mod parameter;
mod parts;
mod redactor;

use std::ffi::OsString;

#[cfg(any(feature = "_servers", feature = "sqlite"))]
pub(crate) use self::parameter::unknown_parameter;
use self::parts::{Parts, decoded};
pub use self::redactor::Redactor;
use super::drivers::{self, Rule};
pub use super::password::fragment_warning;

/// Replaces text that is not printed.
const HIDDEN: &str = "***";

/// Returns the scheme, hosts and path of a URL, as far as they may be printed. Hosts or a database that a parameter
/// overrides are left out, because they would mislead.
#[must_use]
pub fn url(text: &str) -> String {
    let wrapper = if text.starts_with("jdbc:") { "jdbc:" } else { "" };
    let text = &text[wrapper.len()..];
    let Some(scheme) = scheme(text) else { return "(a URL without a scheme)".to_owned() };
    let parts = Parts::of(text);
    let slashes = if parts.has_authority { "//" } else { "" };
    let overriding: &[&str] =
        if scheme == "kubernetes" { &["namespace"] } else { &["host", "hostaddr", "port", "socket"] };
    let has_other_hosts = !parts.hosts.is_empty() && sets_any(text, overriding);
    let path_is_file = ["sqlite", "redis+unix"].contains(&scheme);
    let has_other_database = !path_is_file && parts.path.len() > 1 && sets_any(text, &["db", "dbname"]);
    let hosts = if parts.shows_hosts() && !has_other_hosts { parts.hosts } else { "..." };
    let path = if parts.shows_path() && !has_other_database {
        parts.path
    } else if !parts.shows_hosts() {
        ""
    } else if parts.has_authority {
        "/..."
    } else {
        "..."
    };
    format!("{wrapper}{scheme}:{slashes}{hosts}{path}")
}

/// Whether a URL has one of these parameters, under Tenure's name or another driver's.
fn sets_any(text: &str, names: &[&str]) -> bool {
    let parts = Parts::of(text.split('#').next().unwrap_or_default());
    parts.parameters().map(|parameter| decoded(parameter.name)).any(|name| {
        match drivers::rule(parts.scheme, &name) {
            Some(Rule::Rename(own)) => names.contains(&own),
            Some(_) => false,
            None => names.contains(&name.as_str()),
        }
    })
}

/// Returns the names of the parameters that only tune another driver, and that Tenure therefore ignores. They come from
/// a fixed list, so they may be printed.
#[must_use]
pub fn ignored_parameters(text: &str) -> Vec<String> {
    let parts = Parts::of(text.split('#').next().unwrap_or_default());
    let mut names: Vec<String> = parts.parameters().map(|parameter| decoded(parameter.name)).collect();
    names.retain(|name| drivers::rule(parts.scheme, name) == Some(Rule::Ignore));
    names.dedup();
    names
}

/// Returns the advice that explains why a URL's address is hidden, if the reason is an `@` after it.
pub(crate) fn late_at_advice(text: &str) -> Option<&'static str> {
    Parts::of(text).has_late_at.then_some(
        "the address is hidden because an @ follows it, so it may be part of a password: write %40 for that @",
    )
}

/// Returns the scheme of a URL, unless the text before the colon could be a user or the first half of a password.
pub(crate) fn scheme(text: &str) -> Option<&str> {
    let (scheme, rest) = text.split_once(':')?;
    let is_well_formed = !scheme.is_empty()
        && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let is_followed_as_usual = rest.starts_with("//") || rest.is_empty() || rest.parse::<u16>().is_ok();
    let needs_no_host = ["memory", "local", "sqlite", "redis+unix", "kubernetes"].contains(&scheme);
    (is_well_formed && (is_followed_as_usual || needs_no_host)).then_some(scheme)
}

/// Whether text that should name a file looks like a path, and not like a secret that was put in its place.
pub(crate) fn is_file_name(text: &str) -> bool {
    let extensions = [".pem", ".crt", ".cer", ".der", ".key", ".txt", ".url", ".env"];
    let has_extension = extensions.iter().any(|extension| text.ends_with(extension));
    parts::is_plain_path(text) && (text.starts_with(['/', '.', '~']) || has_extension)
}

/// Whether text that was given as something else, such as a key, is a URL with a password. Other URLs are legitimate
/// keys.
pub(crate) fn is_url_with_password(text: &str) -> bool {
    text.split_once("://").is_some_and(|(_, rest)| parts::may_have_password(rest))
}

/// Returns a command line with its possible secrets hidden.
///
/// An argument parser quotes the arguments that it rejects, whole or in pieces. To get an error that may be printed,
/// parse these arguments instead.
pub fn arguments(words: impl IntoIterator<Item: Into<OsString>>) -> Vec<OsString> {
    let printable = |word: OsString| argument(&word.to_string_lossy()).map_or(word, OsString::from);
    words.into_iter().map(Into::into).map(printable).collect()
}

/// Returns the replacement for an argument, or `None` if it may be printed as it is.
fn argument(word: &str) -> Option<String> {
    let (option, value) = split_option(word);
    let shown = if value.contains("://") {
        url(value)
    } else if value.contains('@') || parts::names_password(value) {
        HIDDEN.to_owned()
    } else {
        return None;
    };
    Some(format!("{option}{shown}"))
}

/// Splits an argument after `--name=`, or else after its leading dashes.
fn split_option(word: &str) -> (&str, &str) {
    let is_option = |name: &str| {
        name.starts_with('-') && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    };
    match word.split_once('=') {
        Some((name, _)) if is_option(name) => word.split_at(name.len() + 1),
        _ => word.split_at(word.len() - word.trim_start_matches('-').len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_in_its_harmless_parts() {
        for (text, shown) in [
            ("etcd://u:secret@a,b.example:7000,[::1]:5/?prefix=x", "etcd://a,b.example:7000,[::1]:5/"),
            ("jdbc:mysql://h/shop?password=secret", "jdbc:mysql://h/shop"),
            ("redis+unix://u:secret@/run/redis.sock", "redis+unix:///run/redis.sock"),
            ("redis+unix:///run/a@b.sock", "redis+unix:///run/a@b.sock"),
            ("redis+unix://:a@/secret@/run/redis.sock", "redis+unix://..."),
            ("redis://u:a@secret#b@h", "redis://..."),
            ("redis://u:secret", "redis://..."),
            ("redis://u:secret%40h:6379", "redis://..."),
            ("redis://h:6379,password=secret", "redis://..."),
            ("postgres://h/shop&password=secret", "postgres://h/..."),
            ("postgres:///u:secret@h/shop", "postgres:///..."),
            ("sqlite://u:secret@h/locks", "sqlite://h/locks"),
            ("sqlite:redis://:secret@h", "sqlite:..."),
            ("postgres://u@h/postgres?dbname=other", "postgres://h/..."),
            ("postgres://h:1/shop?password=secret&PGPORT=2", "postgres://.../shop"),
            ("postgres://h/shop#?dbname=other", "postgres://h/shop"),
            ("redis://h/1?database=2", "redis://h/..."),
            ("redis+unix:///run/redis.sock?db=2", "redis+unix:///run/redis.sock"),
            ("memory:secret", "memory:..."),
            ("kubernetes:?context=admin@prod", "kubernetes:"),
            ("kubernetes:jobs", "kubernetes:jobs"),
            ("kubernetes://jobs?context=admin@prod", "kubernetes://jobs"),
            ("kubernetes://u:57?secret@jobs", "kubernetes://..."),
            ("kubernetes:secret@h", "kubernetes:..."),
            ("s3://key:secret@bucket/locks", "s3://bucket/locks"),
            ("s3://key:a/secret@bucket", "s3://..."),
            ("secret:secret@h", "(a URL without a scheme)"),
        ] {
            assert_eq!(url(text), shown, "{text}");
        }
    }

    #[test]
    fn arguments_keep_their_options() {
        let words = ["run", "--ttl=5", "--engin=redis://:secret@h", "u:secret@h", "host=h password=secret"];
        assert_eq!(arguments(words), ["run", "--ttl=5", "--engin=redis://h", "***", "***"]);
    }
}
