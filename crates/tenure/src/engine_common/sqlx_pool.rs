//! Translates the connection settings of an application's sqlx pool into a URL and TLS settings.
//!
//! Only the server, the login, the database and TLS are taken over. MySQL's session settings, such as the character set
//! and the counting of found rows, could change the meaning of the engine's statements.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sqlx::ConnectOptions as _;

use super::certificate_files::{File, Files};
use super::settings::PoolTls;
use super::tls::Certificates;

/// The store that a pool connects to.
#[derive(Clone)]
pub(crate) struct Pool {
    pub(crate) url: String,
    /// The parameters to add to the URL.
    pub(crate) parameters: Vec<(String, String)>,
    pub(crate) tls: Option<PoolTls>,
}

/// The TLS modes that both databases have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TlsMode {
    Disabled,
    Preferred,
    Required,
    VerifyCa,
    VerifyIdentity,
}

/// Replaces the host and the user before `to_url_lossy`, which panics on a socket directory and on some user names.
/// sqlx reveals the password and the certificates only through that method.
const PLACEHOLDER: &str = "placeholder";

impl Pool {
    #[cfg(all(feature = "postgres", feature = "sqlx-postgres"))]
    pub(crate) fn postgres(options: &sqlx::postgres::PgConnectOptions) -> Pool {
        use sqlx::postgres::PgSslMode;

        let lossy = options.clone().host(PLACEHOLDER).username(PLACEHOLDER).to_url_lossy();
        let find =
            |name: &str| lossy.query_pairs().find(|pair| pair.0 == name).map(|pair| pair.1.into_owned());
        let socket = options.get_socket().map(|path| path.to_string_lossy());
        let url = format!(
            "postgres://{}@{}:{}/{}",
            login(options.get_username(), lossy.password()),
            host(socket.as_deref().unwrap_or(options.get_host())),
            options.get_port(),
            encode(options.get_database().unwrap_or_default()),
        );
        let mode = match options.get_ssl_mode() {
            // sqlx never uses TLS in the mode `Allow`.
            PgSslMode::Disable | PgSslMode::Allow => TlsMode::Disabled,
            PgSslMode::Prefer => TlsMode::Preferred,
            PgSslMode::Require => TlsMode::Required,
            PgSslMode::VerifyCa => TlsMode::VerifyCa,
            PgSslMode::VerifyFull => TlsMode::VerifyIdentity,
        };
        Pool::new(url, mode, ["sslrootcert", "sslcert", "sslkey"].map(find))
            .with("hostaddr", find("hostaddr").as_deref())
            .with("options", options.get_options())
            .with("application_name", options.get_application_name())
    }

    #[cfg(feature = "mysql")]
    pub(crate) fn mysql(options: &sqlx::mysql::MySqlConnectOptions) -> Pool {
        use sqlx::mysql::MySqlSslMode;

        let lossy = options.clone().host(PLACEHOLDER).username(PLACEHOLDER).to_url_lossy();
        let find =
            |name: &str| lossy.query_pairs().find(|pair| pair.0 == name).map(|pair| pair.1.into_owned());
        let url = format!(
            "mysql://{}@{}:{}/{}",
            login(options.get_username(), lossy.password()),
            host(options.get_host()),
            options.get_port(),
            encode(options.get_database().unwrap_or_default()),
        );
        let mode = match options.get_ssl_mode() {
            MySqlSslMode::Disabled => TlsMode::Disabled,
            MySqlSslMode::Preferred => TlsMode::Preferred,
            MySqlSslMode::Required => TlsMode::Required,
            MySqlSslMode::VerifyCa => TlsMode::VerifyCa,
            MySqlSslMode::VerifyIdentity => TlsMode::VerifyIdentity,
        };
        Pool::new(url, mode, ["ssl-ca", "ssl-cert", "ssl-key"].map(find))
            .with("socket", find("socket").as_deref())
    }

    fn new(url: String, mode: TlsMode, files: [Option<String>; 3]) -> Pool {
        let pool = Pool { url, parameters: Vec::new(), tls: None };
        if mode == TlsMode::Disabled {
            return pool.with("sslmode", Some("disable"));
        }
        let [ca, cert, key] = files.map(|file| file.as_deref().map(File::from_sqlx));
        let certificates = Certificates {
            files: Files { ca, cert, key },
            unchecked: matches!(mode, TlsMode::Preferred | TlsMode::Required),
            is_verify_ca: mode == TlsMode::VerifyCa,
        };
        Pool { tls: Some(PoolTls { certificates, is_optional: mode == TlsMode::Preferred }), ..pool }
    }

    fn with(mut self, name: &str, value: Option<&str>) -> Pool {
        self.parameters.extend(value.map(|value| (name.to_owned(), value.to_owned())));
        self
    }
}

fn login(user: &str, encoded_password: Option<&str>) -> String {
    match encoded_password {
        Some(password) => format!("{}:{password}", encode(user)),
        None => encode(user),
    }
}

/// Writes a host name, an IP address or a socket directory as the host of a URL.
fn host(name: &str) -> String {
    if name.starts_with('/') {
        encode(name)
    } else if name.contains(':') && !name.starts_with('[') {
        format!("[{name}]")
    } else {
        name.to_owned()
    }
}

fn encode(text: &str) -> String {
    // Messages hide a name that has percent signs, so the usual characters of names stay as they are.
    const RESERVED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
    utf8_percent_encode(text, RESERVED).to_string()
}
