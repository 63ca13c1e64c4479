//! Converts the engine's options into sqlx's, for programs that run a fence on the same database.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use tokio_postgres::Config;

use super::options::Options;
use super::passfile::Target;
use crate::base::platform::Host;
use crate::engine_common::certificate_files::Files;

impl Options {
    /// Returns sqlx options for the same servers, one per host, for example to run a fence in their transactions. This
    /// method needs the feature `sqlx-postgres`.
    ///
    /// sqlx trusts the system's authorities in addition to the one in `ca=`, so do not use these options with
    /// `sslmode=verify-ca`. It reads the certificate files only for the first connection of these options, so call this
    /// method again after a renewal.
    #[must_use]
    pub fn for_sqlx(&self) -> Vec<PgConnectOptions> {
        let config = self.shared_config();
        let shared = self.with_certificates(login_of(&config));
        let user = shared.get_username();
        let database = shared.get_database().unwrap_or(user);
        let for_server = |(index, (host, port)): (usize, (Host, u16))| {
            let mut login = match &host {
                Host::Tcp(name) => shared.clone().port(port).host(name),
                Host::Unix(path) => shared.clone().port(port).socket(path),
            };
            if let Some(address) = config.get_hostaddrs().get(index) {
                login = login.hostaddr(*address);
            }
            let passwords = self.stored_passwords(&config);
            let lookup = passwords.map(|stored| stored.find(&Target { host: &host, port, database, user }));
            if let Some(password) = lookup.and_then(|lookup| lookup.password) {
                login = login.password(&String::from_utf8_lossy(&password));
            }
            login
        };
        self.servers().into_iter().enumerate().map(for_server).collect()
    }

    fn with_certificates(&self, login: PgConnectOptions) -> PgConnectOptions {
        let Files { ca, cert, key } = &self.certificates.files;
        let mut login = login.ssl_mode(match self.tls {
            None => PgSslMode::Disable,
            _ if self.certificates.unchecked => PgSslMode::Require,
            _ if self.certificates.accepts_any_name() => PgSslMode::VerifyCa,
            _ => PgSslMode::VerifyFull,
        });
        if let Some(ca) = ca {
            login = login.ssl_root_cert(ca);
        }
        if let Some(cert) = cert {
            login = login.ssl_client_cert(cert).ssl_client_key(key.as_ref().unwrap_or(cert));
        }
        login
    }
}

/// Converts the settings that all servers share.
fn login_of(config: &Config) -> PgConnectOptions {
    // sqlx takes `options` verbatim only from a URL. Left to itself, it would look up the password of the default host
    // in the password file and send it to any host. The empty password prevents that.
    let with_options = config.get_options().and_then(|options| {
        format!("postgres:///?password=&options={}", utf8_percent_encode(options, NON_ALPHANUMERIC))
            .parse()
            .ok()
    });
    let login = with_options.unwrap_or_else(PgConnectOptions::new_without_pgpass);
    // Poolers reject startup parameters that they do not know.
    let mut login = login.application_name("tenure").extra_float_digits(None);
    if let Some(user) = config.get_user() {
        login = login.username(user);
    }
    if let Some(database) = config.get_dbname() {
        login = login.database(database);
    }
    if let Some(password) = config.get_password() {
        login = login.password(&String::from_utf8_lossy(password));
    }
    login
}
