//! The URL `local:`, which names a file in the user's state directory.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use super::options::url_of;
use crate::base::error::{Error, ErrorKind, Result};

/// Rewrites `local:` as the `sqlite:` URL of its file, and creates the file's directory. Any other URL is returned
/// unchanged.
///
/// # Errors
/// `Invalid` if the URL has a host or a path, or if the directory is unknown or cannot be created.
pub fn expand_local(url: &str) -> Result<String> {
    let Some(parameters) = url.strip_prefix("local:") else { return Ok(url.to_owned()) };
    if !parameters.is_empty() && !parameters.starts_with('?') {
        return Err(Error::new(ErrorKind::Invalid, "the URL local: must not have a host or a path")
            .advice("write local: alone, or name a file with sqlite:PATH"));
    }
    let directory = state_directory()?.join("tenure");
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).map_err(|error| {
        unusable(format!("the directory {} of local: cannot be created: {error}", directory.display()))
    })?;
    Ok(url_of(&directory.join("locks.sqlite")) + parameters)
}

fn state_directory() -> Result<PathBuf> {
    let path_in = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    // The XDG Base Directory Specification requires relative paths to be ignored.
    let configured = path_in("XDG_STATE_HOME").filter(|path| path.is_absolute());
    configured
        .or_else(|| Some(path_in("HOME")?.join(".local/state")))
        .ok_or_else(|| unusable("local: names a file in the home directory, but HOME is not set".to_owned()))
}

fn unusable(what: String) -> Error {
    Error::new(ErrorKind::Invalid, what).advice("set XDG_STATE_HOME, or name a file with sqlite:PATH")
}
