//! Parses and builds `sqlite:` URLs.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{MAX_TTL, MIN_TTL};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::parse_max_ttl;
use crate::base::url::{drivers, redact};

/// The settings in a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) path: PathBuf,
    pub(super) max_ttl: Duration,
    pub(super) if_missing: IfMissing,
}

/// What to do if the file does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfMissing {
    Create,
    /// The URL has `mode=rw`.
    Fail,
}

impl Options {
    /// Returns the default settings for a file.
    pub(super) fn at(path: PathBuf) -> Options {
        Options { path, max_ttl: MAX_TTL, if_missing: IfMissing::Create }
    }

    /// Parses `sqlite:PATH` or `sqlite:///PATH`, with the optional parameters `ttl` and `max_ttl`.
    pub(super) fn from_url(url: &str) -> Result<Options> {
        let rest = url.strip_prefix("sqlite:").ok_or_else(|| invalid("the URL must start with sqlite:"))?;
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let path = match path.strip_prefix("//") {
            Some(path) if path.starts_with('/') => path,
            Some(_) => {
                return Err(invalid("the URL names a host, but a SQLite database must be a local file")
                    .advice("write sqlite:PATH, or sqlite:///PATH with an absolute path"));
            }
            None => path,
        };
        let path = PathBuf::from(unescape(path)?);
        if path.file_name().is_none() || path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(
                invalid("the URL names no file").advice("write sqlite:PATH, such as sqlite:locks.sqlite")
            );
        }
        let mut options = Options::at(path);
        for (index, part) in query.split('&').filter(|part| !part.is_empty()).enumerate() {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match name {
                // The client, not the engine, parses and validates its default TTL.
                "ttl" => {}
                "max_ttl" => options.max_ttl = parse_max_ttl(value, MIN_TTL, MAX_TTL)?,
                _ => {
                    let rule = drivers::rule("sqlite", name).ok_or_else(|| {
                        invalid(redact::unknown_parameter(url, index))
                            .advice("the known parameters are ttl and max_ttl; write a ? in a path as %3F")
                    })?;
                    rule.check(name, value)?;
                    options.apply_foreign(name, value)?;
                }
            }
        }
        Ok(options)
    }

    /// Applies those parameters of other drivers whose effect depends on their value.
    fn apply_foreign(&mut self, name: &str, value: &str) -> Result<()> {
        if drivers::is_same(name, "mode") {
            self.if_missing =
                if value.eq_ignore_ascii_case("rw") { IfMissing::Fail } else { IfMissing::Create };
        }
        if drivers::is_same(name, "pragma") {
            let decoded = unescape(value).unwrap_or_else(|_| value.into());
            drivers::sqlite::check_pragma(&decoded.to_string_lossy())?;
        }
        Ok(())
    }
}

#[cfg(all(any(test, fuzzing), feature = "_servers"))]
impl crate::base::url::parse::Url {
    /// Exposes this engine's private URL parser to the fuzzer.
    pub(crate) fn read_sqlite(url: &str) -> Result<impl std::fmt::Debug + use<>> {
        Options::from_url(url)
    }
}

/// Returns the `sqlite:` URL for any path, with special characters percent-encoded.
///
/// # Examples
///
/// ```
/// let url = tenure::engine::sqlite::url_of("/var/lib/my app/locks.sqlite".as_ref());
/// assert_eq!(url, "sqlite:/var/lib/my%20app/locks.sqlite");
/// ```
#[must_use]
pub fn url_of(path: &Path) -> String {
    let mut url = "sqlite:".to_owned();
    // Repeated leading slashes mean the same as one, but would look like the start of a host name.
    let bytes = path.as_os_str().as_bytes();
    let doubled = bytes.iter().take_while(|byte| **byte == b'/').count().saturating_sub(1);
    for byte in &bytes[doubled..] {
        match byte {
            b'%' | b'?' | b'#' | b'\x00'..=b' ' | b'\x7f'..=b'\xff' => url.push_str(&format!("%{byte:02X}")),
            plain => url.push(char::from(*plain)),
        }
    }
    url
}

fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, what)
}

/// Decodes percent-encoding into bytes, because a path need not be UTF-8.
fn unescape(text: &str) -> Result<OsString> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        let byte = match first {
            b'%' => {
                let hex = tail.get(..2).and_then(|hex| std::str::from_utf8(hex).ok());
                let byte = hex.and_then(|hex| u8::from_str_radix(hex, 16).ok());
                rest = tail.get(2..).unwrap_or_default();
                byte.ok_or_else(|| {
                    invalid("the path in the URL has a % that is not followed by two hexadecimal digits")
                        .advice("write a % as %25")
                })?
            }
            b'#' => {
                return Err(invalid("the path in the URL must not contain a #").advice("write a # as %23"));
            }
            plain => *plain,
        };
        if byte == 0 {
            return Err(invalid("the path in the URL must not contain a zero byte"));
        }
        bytes.push(byte);
    }
    Ok(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read() {
        for (url, path) in [
            ("sqlite:locks.sqlite", "locks.sqlite"),
            ("sqlite:./a b/locks", "./a b/locks"),
            ("sqlite:/var/lib/x.db?ttl=5s", "/var/lib/x.db"),
            ("sqlite:///var/lib/x.db?max_ttl=1h&ttl=5s", "/var/lib/x.db"),
            ("sqlite:a%3Fb%25c%23?ttl=5s", "a?b%c#"),
            ("sqlite::memory:", ":memory:"),
        ] {
            assert_eq!(Options::from_url(url).unwrap().path, Path::new(path), "{url}");
        }
        let longest = Options::from_url("sqlite:x?max_ttl=1h").unwrap().max_ttl;
        assert_eq!(longest, Duration::from_secs(3600));
    }

    #[test]
    fn bad_urls_are_refused_with_the_reason() {
        for (url, part) in [
            ("sqlite:", "names no file"),
            ("sqlite:?ttl=5s", "names no file"),
            ("sqlite:folder/", "names no file"),
            ("sqlite:/", "names no file"),
            ("sqlite:..", "names no file"),
            ("sqlite://host/x", "names a host"),
            ("sqlite:100%", "%25"),
            ("sqlite:a%0", "%25"),
            ("sqlite:a%00b", "zero byte"),
            ("sqlite:a#b", "%23"),
            ("sqlite:x?prefix=a", "\"prefix\""),
            ("sqlite:x?max_ttl=5", "duration"),
            ("sqlite:x?max_ttl=99ms", "100ms"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(error.to_string().contains(part), "{url}: {error}");
        }
    }

    #[test]
    fn every_path_has_a_url() {
        for bytes in [&b"/a/b"[..], b"//a", b"rel", b"/100%/what?#x y", b"/\xff\x01\xc3\xa4"] {
            let path = PathBuf::from(OsString::from_vec(bytes.to_vec()));
            let read = Options::from_url(&url_of(&path)).unwrap().path;
            assert_eq!(read.components().collect::<Vec<_>>(), path.components().collect::<Vec<_>>());
        }
    }
}
