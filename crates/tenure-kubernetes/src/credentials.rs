//! Turns credentials that can change into fixed ones, and says when to fetch them again.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use kube::Config;
use kube::config::AuthInfo;
use tenure::Result;

use crate::failure::invalid;
use crate::plugin;

/// How often a token is read from its file, and connections with a client certificate from a file are replaced. The
/// kubelet replaces a pod's token at least two minutes before it expires.
const FILE_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before a plugin runs again whose credentials seem to have expired already, as they do by a wrong clock.
const EXPIRED_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// A configuration with the current credentials.
pub(crate) struct Resolved {
    pub(crate) config: Config,
    /// When to fetch the credentials again, even if the server still accepts them.
    pub(crate) refresh_in: Option<Duration>,
    pub(crate) has_read_token_file: bool,
}

/// Reads the token file or runs the plugin of a configuration, so it blocks.
pub(crate) fn resolve(source: &Config) -> Result<Resolved> {
    let mut config = source.clone();
    let auth = &mut config.auth_info;
    let mut refresh_in = auth.client_certificate.is_some().then_some(FILE_REFRESH_INTERVAL);
    let exec = auth.exec.take();
    let mut has_read_token_file = false;
    if let Some(path) = auth.token_file.take() {
        has_read_token_file = read_token_file(&path, auth)?;
        refresh_in = Some(FILE_REFRESH_INTERVAL);
    } else if let Some(exec) = exec.filter(|_| auth.token.is_none() && auth.password.is_none()) {
        let issued = plugin::run(&exec)?;
        auth.token = issued.token.map(Into::into);
        if let Some(identity) = issued.identity {
            auth.client_certificate_data = Some(STANDARD.encode(identity.certificate));
            auth.client_key_data = Some(STANDARD.encode(identity.key).into());
        }
        refresh_in = issued.expires_at.map(half_of_lifetime).or(refresh_in);
    }
    check_token(auth)?;
    Ok(Resolved { config, refresh_in, has_read_token_file })
}

/// As for `kubectl`, the file wins, and `token` stands in for one that is unreadable or empty. Returns whether the
/// file had a token.
fn read_token_file(path: &str, auth: &mut AuthInfo) -> Result<bool> {
    match std::fs::read_to_string(path) {
        Ok(token) if !token.trim().is_empty() => auth.token = Some(token.trim().into()),
        Err(error) if auth.token.is_none() => {
            return Err(invalid(format!("the token file {path:?} cannot be read: {error}"))
                .advice("check that it exists and that this user may read it"));
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// The wall clock only schedules the refresh. If it is wrong, the server's rejection triggers one.
fn half_of_lifetime(expires_at: Duration) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    expires_at.checked_sub(now).map_or(EXPIRED_REFRESH_INTERVAL, |remaining| remaining / 2)
}

/// Rejects a token that does not fit into a header, because `kube` would panic.
fn check_token(auth: &AuthInfo) -> Result<()> {
    // Serializing is the only way to read the token without a dependency on kube's crate for secrets.
    let fields = serde_json::json!(auth);
    let tokens = [&fields["token"], &fields["auth-provider"]["config"]["id-token"]];
    if tokens.iter().filter_map(|token| token.as_str()).any(|token| HeaderValue::from_str(token).is_err()) {
        return Err(invalid("the bearer token contains a line break or another control character")
            .advice("remove it from the token"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_is_trimmed_from_a_token_file_and_rejected_elsewhere() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "hunter2\n").unwrap();
        let mut config = Config::new("https://127.0.0.1:1".parse().unwrap());
        config.auth_info.token = Some("hunter2\n".into());
        let error = resolve(&config).err().unwrap().to_string();
        assert!(error.contains("line break") && !error.contains("hunter2"), "{error}");

        config.auth_info.token_file = Some(file.path().display().to_string());
        let resolved = resolve(&config).unwrap();
        assert_eq!(serde_json::json!(resolved.config.auth_info)["token"], "hunter2");
        assert_eq!(resolved.refresh_in, Some(FILE_REFRESH_INTERVAL));
    }
}
