//! The variables through which a nested `tenure` finds the store of its parent.

use std::env;
use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io::{self, Read as _};
use std::path::{self, Path};

use tenure::engine::sqlite;

use super::engine_url::{EngineUrl, PARENT_URL, URL, URL_FILE, parameter, sqlite_path, with_parameter};
use crate::platform::SecretFile;

/// The parameters whose values name files.
const PATH_PARAMETERS: [&str; 6] = ["ca", "cert", "key", "passfile", "socket", "kubeconfig"];
/// Begins a value of the form `secret:TAG:PATH`, which stands for a URL with a password.
const SECRET: &str = "secret:";
/// No argument is longer than this.
const MAX_URL_BYTES: u64 = 1 << 20;

/// A URL with a password. It stays out of the environment, which programs print and crash reports include.
pub(super) struct SecretUrl {
    file: SecretFile,
    /// Precedes the URL in the file. A detached process can outlive the parent, whose path may then name any file.
    tag: u64,
}

impl SecretUrl {
    fn create(url: &str) -> io::Result<SecretUrl> {
        let tag = RandomState::new().build_hasher().finish();
        Ok(SecretUrl { file: SecretFile::create(&format!("{tag:016x}{url}"))?, tag })
    }

    fn reference(&self) -> String {
        format!("{SECRET}{:016x}:{}", self.tag, self.file.path().display())
    }
}

/// Returns the URL for which a value of [`PARENT_URL`] stands, unless the parent's file is gone.
pub(super) fn url_in(value: String) -> Option<String> {
    let Some(reference) = value.strip_prefix(SECRET) else { return Some(value) };
    let (tag, path) = reference.split_once(':').filter(|(_, path)| Path::new(path).is_file())?;
    let text = io::read_to_string(File::open(path).ok()?.take(MAX_URL_BYTES)).ok()?;
    text.strip_prefix(tag).map(str::to_owned)
}

/// Returns the variables to add to the environment of a program that runs under `url`.
///
/// A URL stays in the variable from which it came, and only that of `--engine` gets a new one. It never replaces a
/// store that the environment names: the program may share that store with processes that have no such parent, and
/// would silently stop excluding them. The variables are valid for as long as `url` exists.
pub(crate) fn variables(url: &EngineUrl) -> Vec<(String, String)> {
    let is_set = |name: &str| env::var_os(name).is_some();
    let inherited = match &url.file {
        Some(file) => absolute(file).map(|file| (URL_FILE, file)),
        None if url.source == URL => Some((URL, with_absolute_paths(url.secret()))),
        None if is_set(URL) || is_set(URL_FILE) => None,
        None => return vec![(PARENT_URL.to_owned(), parent_value(url))],
    };
    // The store of a more distant ancestor must not pass for the parent's.
    let outdated = is_set(PARENT_URL).then(|| (PARENT_URL, String::new()));
    inherited.into_iter().chain(outdated).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The value of [`PARENT_URL`]. It is empty if a password cannot be passed on, which only a nested command must report.
fn parent_value(url: &EngineUrl) -> String {
    let text = with_absolute_paths(url.secret());
    let has_login = text.contains('@');
    if !has_login && ["password", "sentinel_password"].iter().all(|name| parameter(&text, name).is_none()) {
        return text;
    }
    let secret = url.for_nested.get_or_init(|| SecretUrl::create(&text).ok());
    secret.as_ref().map(SecretUrl::reference).unwrap_or_default()
}

/// Makes a URL mean the same in every working directory.
fn with_absolute_paths(url: &str) -> String {
    if url.starts_with("sqlite:") {
        let parameters = url.find('?').map_or("", |start| &url[start..]);
        let path = sqlite_path(url);
        return match path::absolute(&path) {
            Ok(absolute) if path.is_relative() => sqlite::url_of(&absolute) + parameters,
            _ => url.to_owned(),
        };
    }
    let mut rewritten = url.to_owned();
    for name in PATH_PARAMETERS {
        let value = parameter(url, name).filter(|value| value != "system");
        if let Some(path) = value.as_deref().and_then(absolute) {
            rewritten = with_parameter(&rewritten, name, &path);
        }
    }
    rewritten
}

/// Returns `None` unless `path` is a relative path that exists.
fn absolute(path: &str) -> Option<String> {
    let path = Some(Path::new(path)).filter(|path| path.is_relative() && path.exists())?;
    path::absolute(path).ok()?.into_os_string().into_string().ok()
}
