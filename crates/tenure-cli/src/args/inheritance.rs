//! The variables through which a nested `tenure` finds the store of its parent.

use std::env;
use std::path::{self, Path};

use tenure::engine::sqlite;

use super::engine_url::{EngineUrl, PARENT_URL, URL, URL_FILE, parameter, sqlite_path, with_parameter};

/// The parameters whose values name files.
const PATH_PARAMETERS: [&str; 6] = ["ca", "cert", "key", "passfile", "socket", "kubeconfig"];

/// Returns the variables to add to the environment of a program that runs under `url`.
///
/// A URL stays in the variable from which it came, so its password reaches no new place. Only an argument, which all
/// users can read anyway, gets a new variable. It never replaces a store that the environment names: the program may
/// share that store with processes that have no such parent, and would silently stop excluding them.
pub(crate) fn variables(url: &EngineUrl) -> Vec<(String, String)> {
    let is_set = |name: &str| env::var_os(name).is_some();
    let inherited = match &url.file {
        Some(file) => absolute(file).map(|file| (URL_FILE, file)),
        None if url.source == URL => Some((URL, with_absolute_paths(url.secret()))),
        None if is_set(URL) || is_set(URL_FILE) => None,
        None => return vec![(PARENT_URL.to_owned(), with_absolute_paths(url.secret()))],
    };
    // The store of a more distant ancestor must not pass for the parent's.
    let outdated = is_set(PARENT_URL).then(|| (PARENT_URL, String::new()));
    inherited.into_iter().chain(outdated).map(|(name, value)| (name.to_owned(), value)).collect()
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
