//! Reads the database's addresses and login from its URL.
//!
//! The parameters for TLS and host lists are read as in the URL of a lock store. The others that sqlx knows keep their
//! meaning.

use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sqlx::any::AnyConnectOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions, Error};
use tenure::engine::mysql::Mysql;
use tenure::engine::postgres::Postgres;
use tenure::internals::Url as LockUrl;
use tenure::internals::redact::Redactor;
use url::{Url, form_urlencoded};

use super::schema::Dialect;

/// The timeout of an operation, unless the URL sets one.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The servers of one database. One of them accepts writes.
pub(super) struct Endpoints {
    pub(super) dialect: Dialect,
    pub(super) servers: Vec<AnyConnectOptions>,
    /// Whether the servers are behind a transaction pooler, if the URL states it.
    pub(super) pooler: Option<bool>,
    /// Whether to assume a transaction pooler.
    pub(super) is_pooled: AtomicBool,
    /// The timeout for connecting and for each reply, if the URL sets one.
    pub(super) timeout: Option<Duration>,
    redactor: Redactor,
}

impl fmt::Debug for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoints({})", self.name())
    }
}

impl Endpoints {
    /// # Errors
    /// If the URL is invalid. The message contains no secret.
    pub(super) fn of(text: &str) -> Result<Endpoints, Error> {
        let text = &tenure::internals::spelled(text);
        let unknown = || {
            Error::Configuration("--db or SECKILL_DB must start with postgres://, mysql:// or sqlite:".into())
        };
        let dialect = Dialect::of(text).ok_or_else(unknown)?;
        let wrong = |error: tenure::Error| Error::Configuration(error.into());
        tenure::internals::check_login(text).map_err(wrong)?;
        if let Some(warning) = tenure::internals::redact::fragment_warning(text) {
            tracing::warn!("{warning}");
        }
        let redactor = Redactor::new(text);
        let (ref text, timeout) = crate::timeout_parameter::split_off(text);
        let (base, query) = text.split_once('?').unwrap_or((text, ""));
        let has_mode = form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "mode");
        let mut servers: Vec<AnyConnectOptions> = match dialect {
            Dialect::Sqlite if query.is_empty() => vec![format!("{base}?mode=rwc").parse()?],
            Dialect::Sqlite if !has_mode => vec![format!("{text}&mode=rwc").parse()?],
            Dialect::Postgres if needs_translation(base, query) => {
                let servers = Postgres::options(text).map_err(wrong)?.for_sqlx();
                let mut addresses = LockUrl::read(text).map_err(wrong)?.addresses().into_iter();
                let translate = |server| postgres(server, addresses.next(), query);
                servers.into_iter().map(translate).collect::<Result<_, _>>()?
            }
            Dialect::Mysql if needs_translation(base, query) => {
                let login = Mysql::options(text).map_err(wrong)?.login();
                let user = login.get_username().to_owned();
                let socket = login.get_socket().cloned();
                let mut url = login.username("user").to_url_lossy();
                reset_url(&mut url, &user);
                if let Some(path) = socket {
                    url.query_pairs_mut().append_pair("socket", &path.to_string_lossy());
                }
                vec![AnyConnectOptions::from_url(&url)?]
            }
            _ => vec![text.parse()?],
        };
        for server in &mut servers {
            super::tls::apply(dialect, query, &mut server.database_url).map_err(wrong)?;
        }
        let pooler = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "pgbouncer");
        let pooler = pooler.map(|(_, value)| value == "true");
        let is_pooled = AtomicBool::new(dialect == Dialect::Postgres);
        Ok(Endpoints { dialect, servers, pooler, is_pooled, timeout, redactor })
    }

    /// Whether each statement needs a transaction. A statement with parameters takes two steps in one session, and a
    /// transaction pooler keeps the session only within a transaction.
    pub(super) fn is_pooled(&self) -> bool {
        self.is_pooled.load(Ordering::SeqCst)
    }

    pub(super) fn operation_timeout(&self) -> Duration {
        self.timeout.unwrap_or(OPERATION_TIMEOUT)
    }

    /// The addresses, for messages.
    pub(super) fn name(&self) -> String {
        let name = |server: &AnyConnectOptions| {
            let url = &server.database_url;
            let port = url.port().map_or_else(String::new, |port| format!(":{port}"));
            url.host_str().map_or_else(|| url.path().to_owned(), |host| format!("{host}{port}"))
        };
        self.redactor.text(&self.servers.iter().map(name).collect::<Vec<_>>().join(", "))
    }
}

/// Whether a URL uses syntax that sqlx does not know.
fn needs_translation(base: &str, query: &str) -> bool {
    let hosts = base.rsplit('@').next().unwrap_or_default();
    hosts.contains(',')
        || form_urlencoded::parse(query.as_bytes()).any(|(name, value)| {
            matches!(&*name, "ca" | "cert" | "key" | "verify") || (name == "sslrootcert" && value == "system")
        })
}

fn postgres(
    server: PgConnectOptions,
    address: Option<IpAddr>,
    query: &str,
) -> Result<AnyConnectOptions, Error> {
    let user = server.get_username().to_owned();
    let host = server.get_host().to_owned();
    let server = if host.contains(':') { server.host(&format!("[{host}]")) } else { server };
    let mut url = server.username("user").to_url_lossy();
    reset_url(&mut url, &user);
    if let Some(address) = address {
        url.query_pairs_mut().append_pair("hostaddr", &address.to_string());
    }
    // These can set the search path, so adding `ca=` to a URL would otherwise select other tables.
    for (name, value) in
        form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name.starts_with("options"))
    {
        url.query_pairs_mut().append_pair(&name, &value);
    }
    AnyConnectOptions::from_url(&url)
}

/// Replaces the user and removes the parameters, because sqlx writes both in a form that it cannot read back.
fn reset_url(url: &mut Url, user: &str) {
    // It fails only where there is no host.
    let _ = url.set_username(user);
    url.set_query(None);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_translated_for_sqlx() {
        for (url, read) in [
            ("sqlite:seckill.sqlite", &["sqlite:seckill.sqlite?mode=rwc"][..]),
            ("sqlite:mode=a?cache=private", &["sqlite:mode=a?cache=private&mode=rwc"]),
            ("sqlite:a?cache=private&mode=ro", &["sqlite:a?cache=private&mode=ro"]),
            (
                "postgres://shop:pw@db/shop?options=-csearch_path%3Dsale&hostaddr=10.0.0.2&verify=no",
                &[
                    "postgres://shop:pw@db:5432/shop?hostaddr=10.0.0.2&options=-csearch_path%3Dsale&sslmode=require",
                ],
            ),
            (
                "postgres://sh%40op:p%2Fw@db,10.0.0.2:5433/shop?verify=no",
                &[
                    "postgres://sh%40op:p%2Fw@db:5432/shop?sslmode=require",
                    "postgres://sh%40op:p%2Fw@10.0.0.2:5433/shop?sslmode=require",
                ],
            ),
            ("mariadb://shop:pw@db/shop?verify=no", &["mysql://shop:pw@db:3306/shop?sslmode=required"]),
        ] {
            let endpoints = Endpoints::of(url).unwrap_or_else(|error| panic!("{url}: {error}"));
            let urls: Vec<&str> =
                endpoints.servers.iter().map(|server| server.database_url.as_str()).collect();
            assert_eq!(urls, read, "{url}");
            let name = endpoints.name();
            assert!(!name.contains("pw") && !name.contains("shop"), "{name}");
        }
        let generated = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let cert = folder.path().join("certificate.pem");
        let key = folder.path().join("key.pem");
        std::fs::write(&cert, generated.cert.pem()).unwrap();
        std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
        let endpoints =
            Endpoints::of(&format!("mysql://db/shop?cert={}&key={}", cert.display(), key.display())).unwrap();
        let parameters: Vec<_> = endpoints.servers[0].database_url.query_pairs().skip(1).collect();
        assert_eq!(
            parameters,
            [("ssl-cert".into(), cert.to_string_lossy()), ("ssl-key".into(), key.to_string_lossy())]
        );
        for wrong in [
            "redis://secret@db",
            "postgres://u:secret@db/d?verify=perhaps",
            "postgres://u:57?secret@db/d",
            "secret",
        ] {
            let error = Endpoints::of(wrong).unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn the_tls_mode_is_that_of_a_lock_store() {
        let mode = |url: &str| {
            let server = &Endpoints::of(url)?.servers[0].database_url;
            let modes = server.query_pairs().filter(|(name, _)| name.ends_with("mode"));
            Ok::<String, Error>(modes.map(|(_, mode)| mode).collect())
        };
        for (url, expected) in [
            ("postgres://db/shop", "verify-full"),
            ("mysql://db/shop", "verify_identity"),
            ("postgres://localhost/shop?sslmode=require", "verify-full"),
            ("mysql://localhost/shop?ssl-mode=REQUIRED", "verify_identity"),
            ("mysql://db/shop?tls=skip-verify", "verify_identity"),
            ("postgres://db/shop?sslmode=no-verify", "verify-full"),
            ("postgres://db/shop?sslmode=prefer&statement-cache-capacity=100", "verify-full"),
            ("postgres://localhost/shop?host=db", "verify-full"),
            ("postgres://localhost/shop?hostaddr=10.0.0.2", "verify-full"),
            // sqlx ignores these parameters, and connects to the remote host.
            ("mysql://db/shop?host=localhost", "verify_identity"),
            ("mysql://db/shop?unix_socket=/run/mysqld.sock", "verify_identity"),
            ("postgres://db/shop?sslmode=require&verify=no", "require"),
            ("postgres://db/shop?sslmode=disable", "disable"),
            ("mysql://db/shop?sslmode=disable", "disabled"),
            ("mysql://db/shop?useSSL=false", "disabled"),
            ("postgres://127.0.0.1/shop", ""),
            ("postgres://[::1]/shop", ""),
            ("postgres:///shop?host=/run/postgresql", ""),
            ("postgres://%2Frun%2Fpostgresql/shop", ""),
            ("mysql://localhost/shop", ""),
            ("mysql://db/shop?socket=/run/mysqld.sock", ""),
        ] {
            assert_eq!(mode(url).unwrap_or_else(|error| panic!("{url}: {error}")), expected, "{url}");
        }
        for url in [
            "postgres://db/shop?sslmode=prefer",
            "postgres://db/shop?sslmode=allow",
            "mysql://db/shop?ssl-mode=PREFERRED",
        ] {
            assert!(mode(url).unwrap_err().to_string().contains("sslmode=disable"), "{url}");
        }
    }
}
