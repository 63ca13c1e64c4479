//! Reads the URL that the environment names.

use std::env::VarError;
use std::path::Path;

use super::file::url_in;
use super::redact;
use super::schemes::trim_value;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{platform, text_file};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::from_env";

const URL: &str = "TENURE_URL";
const URL_FILE: &str = "TENURE_URL_FILE";

/// Returns the URL that the environment names, and the path of its file if it has one. No error shows the URL.
pub(crate) fn url_from_env() -> Result<(String, Option<String>)> {
    url_from(|name| std::env::var(name))
}

fn url_from(variable: impl Fn(&str) -> Result<String, VarError>) -> Result<(String, Option<String>)> {
    let non_empty = |name: &str| match variable(name) {
        Ok(value) => Ok(Some(value.trim().to_owned()).filter(|value| !value.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(invalid(format!("{name} is not UTF-8"))),
    };
    if let Some(url) = non_empty(URL)? {
        return Ok((url, None));
    }
    match non_empty(URL_FILE)? {
        Some(path) => Ok((url_in_file(&path)?, Some(path))),
        None => Err(invalid("the environment names no engine").advice(format!("set {URL} or {URL_FILE}"))),
    }
}

/// Returns the URL in the file at `path`, which is the value of `TENURE_URL_FILE`.
///
/// # Errors
/// `Invalid` if the file cannot be read or has no URL.
pub fn url_in_file(path: &str) -> Result<String> {
    let url = read_url_file(path)?;
    let path = Path::new(trim_value(path));
    let mode = path.metadata().map_or(0, |metadata| platform::permissions_of_others(&metadata));
    // A Kubernetes URL has no login, but the name of its context may have an @.
    if mode & 0o004 != 0 && url.contains('@') && !url.starts_with("kubernetes:") {
        tracing::warn!(target: LOG_TARGET, path = %path.display(), "the file in TENURE_URL_FILE contains a login and is readable by every user of this machine");
    }
    Ok(url)
}

/// Like [`url_in_file`], without the warning.
pub(crate) fn read_url_file(path: &str) -> Result<String> {
    let name = trim_value(path);
    let path = Path::new(name);
    // The variable may hold the secret itself by mistake, so its value is printed only if it is evidently a path.
    let is_path = path.exists() || redact::is_file_name(name);
    let shown = if is_path { name } else { "the file that it names" };
    let file_error = |what: &str| invalid(format!("{URL_FILE}: {shown} {what}"));
    let bytes = text_file::read(path).map_err(|error| {
        let error = file_error(&format!("cannot be read: {error}"));
        if is_path { error } else { error.advice(format!("it must be a path; put a URL itself in {URL}")) }
    })?;
    url_in(&text_file::text(&bytes)).map_err(|problem| file_error(&problem.what).advice(problem.advice))
}

fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(url: &str, file: &str) -> Result<String> {
        url_from(|name| match if name == URL { url } else { file } {
            "unset" => Err(VarError::NotPresent),
            value => Ok(value.to_owned()),
        })
        .map(|(url, _)| url)
    }

    #[test]
    fn the_variable_takes_precedence_over_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("url");
        let file = path.to_str().unwrap();
        std::fs::write(&path, " redis://:secret@h \nmemory:\n").unwrap();
        assert_eq!(read("memory:\n", file).unwrap(), "memory:");
        for empty in ["unset", "", " "] {
            assert_eq!(read(empty, file).unwrap(), "redis://:secret@h", "{empty:?}");
        }
        std::fs::write(&path, "memory:").unwrap();
        assert_eq!(read("unset", file).unwrap(), "memory:", "without an end of line");
    }

    #[test]
    fn a_file_that_was_saved_on_windows_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}\r\n\"redis://h\"\r\n";
        let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        for saved in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
            std::fs::write(&file, saved).unwrap();
            assert_eq!(url_in_file(&format!("{}\r", file.path().display())).unwrap(), "redis://h");
        }
    }

    #[test]
    fn errors_do_not_reveal_secrets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("url");
        let file = path.to_str().unwrap();
        std::fs::write(&path, "\n \n").unwrap();
        let bytes = folder.path().join("bytes");
        std::fs::write(&bytes, b"redis://:secret\xff@h\n").unwrap();
        for (file, part) in [
            ("unset", "set TENURE_URL or TENURE_URL_FILE"),
            (file, "contains no URL"),
            (folder.path().to_str().unwrap(), "cannot be read"),
            (bytes.to_str().unwrap(), "UTF-8"),
            ("redis://:secret@h", "put a URL itself in TENURE_URL"),
            ("secret", "the file that it names cannot be read"),
            ("/does/not/exist", "/does/not/exist cannot be read: No such file"),
        ] {
            let error = read("unset", file).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(part), "{error}");
            assert!(!format!("{error:?}").contains("secret"), "{error:?}");
        }
    }
}
