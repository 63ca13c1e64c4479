//! Applies the TLS rules of a lock store to the database, in the parameters that sqlx knows. It ignores the others.

use sqlx::ConnectOptions as _;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use tenure::internals::Url as LockUrl;
use tenure::{Error, ErrorKind};
use url::{Url, form_urlencoded};

use super::schema::Dialect;

/// sqlx always trusts the system's authorities, from which anybody can get a certificate for some name. Every request
/// to verify the server therefore includes its host name, even `verify-ca`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    Unverified,
    Verified,
}

impl Mode {
    fn for_sqlx(self, dialect: Dialect) -> &'static str {
        match (self, dialect) {
            (Mode::Plain, Dialect::Mysql) => "disabled",
            (Mode::Plain, _) => "disable",
            (Mode::Unverified, Dialect::Mysql) => "required",
            (Mode::Unverified, _) => "require",
            (Mode::Verified, Dialect::Mysql) => "verify_identity",
            (Mode::Verified, _) => "verify-full",
        }
    }
}

/// Replaces the mode of `server` with the one that `query` asks for, and appends the certificates.
pub(super) fn apply(dialect: Dialect, query: &str, server: &mut Url) -> tenure::Result<()> {
    let scheme = match dialect {
        Dialect::Postgres => "postgres",
        Dialect::Mysql => "mysql",
        Dialect::Sqlite => return Ok(()),
    };
    let others = without(server.query().unwrap_or_default(), &["sslmode", "ssl-mode"]);
    server.set_query(Some(others.as_str()).filter(|others| !others.is_empty()));
    let is_local = is_local(dialect, server);
    // Unlike a lock store, sqlx honors this parameter.
    let query = without(query.split('#').next().unwrap_or_default(), &["tls-sni-servername"]);
    let host = if is_local { "localhost" } else { "remote" };
    let requests = LockUrl::read(&format!("{scheme}://{host}?{query}"))?;
    requests.check_security()?;
    // A parameter that sqlx ignores can make a remote server look local to `requests`. A local one keeps the default of
    // sqlx, because MySQL accepts most passwords only over TLS.
    let default = (!is_local).then_some(Mode::Verified);
    if let Some(mode) = requested_mode(&requests)?.or(default) {
        server.query_pairs_mut().append_pair("sslmode", mode.for_sqlx(dialect));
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

/// Explains a failure to connect that only another URL or certificate can fix. sqlx reports it only as text.
pub(super) fn advice(error: &sqlx::Error) -> Option<String> {
    let cause = error.to_string();
    let remedy = if cause.contains("does not support TLS") {
        "turn TLS on in the server, or set sslmode=disable in the URL"
    } else if cause.contains("invalid peer certificate") {
        "use a host name that the certificate covers, and add ca=PATH to the URL for a private authority; verify=no \
         disables all checks"
    } else {
        return None;
    };
    Some(format!("{cause}; {remedy}"))
}

fn without(query: &str, names: &[&str]) -> String {
    let kept = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| !names.contains(&&**name));
    form_urlencoded::Serializer::new(String::new()).extend_pairs(kept).finish()
}

fn requested_mode(requests: &LockUrl) -> tenure::Result<Option<Mode>> {
    let mode = if !requests.is_secure()? {
        requests.parameter("sslmode").map(|_| Mode::Plain)
    } else if requests.parameter("verify") == Some("no") {
        Some(Mode::Unverified)
    } else {
        Some(Mode::Verified)
    };
    if requests.parameter("channel_binding") != Some("require") {
        return Ok(mode);
    }
    // sqlx has no channel binding, so the certificate must authenticate the server instead.
    if mode.is_some_and(|mode| mode != Mode::Verified) {
        let what = "channel_binding=require is supported only if the database's certificate is verified";
        return Err(Error::new(ErrorKind::Invalid, what).advice("use sslmode=verify-full, without verify=no"));
    }
    Ok(Some(Mode::Verified))
}

/// Judges the server that sqlx will dial, because it reads libpq's variables, and ignores other drivers' parameters.
fn is_local(dialect: Dialect, server: &Url) -> bool {
    let host = if dialect == Dialect::Postgres {
        let Ok(options) = PgConnectOptions::from_url(server) else { return false };
        if options.get_socket().is_some() {
            return true;
        }
        let address = server.query_pairs().filter(|(name, _)| name == "hostaddr").last();
        let address =
            address.map(|(_, address)| address.into_owned()).or_else(|| std::env::var("PGHOSTADDR").ok());
        address.unwrap_or_else(|| options.get_host().to_owned())
    } else {
        let Ok(options) = MySqlConnectOptions::from_url(server) else { return false };
        if options.get_socket().is_some() {
            return true;
        }
        options.get_host().to_owned()
    };
    let host: String = form_urlencoded::byte_serialize(host.trim_matches(['[', ']']).as_bytes()).collect();
    LockUrl::read(&format!("postgres://any?host={host}")).is_ok_and(|url| url.is_local())
}
