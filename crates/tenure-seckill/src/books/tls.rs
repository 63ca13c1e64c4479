//! Passes the requests for security in a database URL on to sqlx, which ignores the parameters that it does not know.

use tenure::engine::Url as LockUrl;
use tenure::{Error, ErrorKind};
use url::{Url, form_urlencoded};

use super::schema::Dialect;

/// Appends the certificates and the mode that `query` asks for to `server`, where they override earlier values.
///
/// sqlx always trusts the system's authorities, from which anybody can get a certificate for some name. Every request
/// to verify the server therefore includes its host name, even `verify-ca`.
pub(super) fn apply(dialect: Dialect, query: &str, server: &mut Url) -> tenure::Result<()> {
    let (scheme, verifying_mode) = match dialect {
        Dialect::Postgres => ("postgres", "verify-full"),
        Dialect::Mysql => ("mysql", "verify_identity"),
        Dialect::Sqlite => return Ok(()),
    };
    // Unlike a lock store, sqlx honors this parameter.
    read(scheme, query, |name, _| name != "tls-sni-servername")?.check_security()?;
    let requests = read(scheme, query, |name, value| !is_unverified_mode_of_sqlx(name, value))?;
    if needs_verification(&requests)? {
        server.query_pairs_mut().append_pair("sslmode", verifying_mode);
    }
    let file = |name| requests.parameter(name).filter(|path| *path != "system");
    // The key may be in the certificate's file, unless sqlx finds it through libpq's variable.
    let is_key_elsewhere = dialect == Dialect::Postgres && std::env::var_os("PGSSLKEY").is_some();
    let key = file("key").or_else(|| file("cert").filter(|_| !is_key_elsewhere));
    for (name, path) in [("ssl-ca", file("ca")), ("ssl-cert", file("cert")), ("ssl-key", key)] {
        if let Some(path) = path {
            // sqlx reads the file for each new connection, when the working directory may be another.
            let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
            server.query_pairs_mut().append_pair(name, &path.to_string_lossy());
        }
    }
    Ok(())
}

/// Reads the selected parameters as a lock store would.
fn read(scheme: &str, query: &str, is_selected: fn(&str, &str) -> bool) -> tenure::Result<LockUrl> {
    let query = query.split('#').next().unwrap_or_default();
    let selected = form_urlencoded::parse(query.as_bytes()).filter(|(name, value)| is_selected(name, value));
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(selected).finish();
    LockUrl::read(&format!("{scheme}://any?{query}"))
}

/// These modes keep the meaning that they have in sqlx, which is less strict than in the URL of a lock store.
fn is_unverified_mode_of_sqlx(name: &str, value: &str) -> bool {
    let modes = ["allow", "prefer", "preferred", "require", "required"];
    ["sslmode", "ssl-mode"].contains(&name) && modes.contains(&value.to_ascii_lowercase().as_str())
}

fn needs_verification(requests: &LockUrl) -> tenure::Result<bool> {
    let mode = requests.parameter("sslmode");
    let is_turned_off = mode == Some("disable") || requests.parameter("verify") == Some("no");
    // sqlx has no channel binding, so the certificate must authenticate the server instead.
    let requires_binding = requests.parameter("channel_binding") == Some("require");
    if requires_binding && is_turned_off {
        let what = "channel_binding=require is supported only if the database's certificate is verified";
        return Err(Error::new(ErrorKind::Invalid, what).advice("use sslmode=verify-full, without verify=no"));
    }
    Ok(!is_turned_off && (requires_binding || matches!(mode, Some("require" | "verify-ca" | "verify-full"))))
}
