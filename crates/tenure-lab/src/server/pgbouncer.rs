//! PgBouncer in front of a PostgreSQL server, so that clients share server connections.

use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::instance::{Server, Store};
use super::postgres::PostgresServer;
use super::process::is_installed;

/// The server behind the pooler, and the age at which the pooler closes a connection to it.
#[derive(Clone, Debug)]
pub struct Pooler {
    socket: PathBuf,
    port: u16,
    lifetime: Duration,
    extra: String,
}

/// A pooler in transaction mode. Clients log in as any user, without a password.
pub type PgBouncer = Server<Pooler>;

impl Store for Pooler {
    const NAME: &'static str = "pgbouncer";
    const ACCOUNT: Option<&'static str> = Some("postgres");

    fn command(server: &PgBouncer) -> io::Result<Command> {
        let settings = server.folder().join("pgbouncer.ini");
        let users = server.folder().join("users");
        std::fs::write(&users, "\"postgres\" \"\"\n\"app\" \"\"\n")?;
        let Pooler { socket, port, lifetime, extra } = &server.store;
        let text = format!(
            "[databases]\n\
             * = host={} port={port}\n\
             [pgbouncer]\n\
             listen_addr = 127.0.0.1\n\
             listen_port = {}\n\
             unix_socket_dir =\n\
             auth_type = trust\n\
             auth_file = {}\n\
             pool_mode = transaction\n\
             max_client_conn = 500\n\
             default_pool_size = 10\n\
             server_lifetime = {}\n\
             server_login_retry = 0.1\n{extra}\n",
            socket.display(),
            server.address().port(),
            users.display(),
            lifetime.as_secs(),
        );
        std::fs::write(&settings, text)?;
        let mut command = Command::new(program());
        command.arg(&settings);
        Ok(command)
    }

    fn serves(server: &PgBouncer) -> bool {
        TcpStream::connect(server.address()).is_ok()
    }
}

impl PgBouncer {
    /// Returns the reason why no pooler can be started on this machine, if there is one.
    #[must_use]
    pub fn missing() -> Option<String> {
        let missing = !is_installed(program(), "--version");
        missing.then(|| "pgbouncer is not installed (package pgbouncer)".to_owned())
    }

    /// Starts a pooler. `lifetime` is the age, in whole seconds, at which it closes a connection to the
    /// server. With zero, it closes a connection as soon as that is idle.
    ///
    /// # Errors
    /// If the server does not start. The error includes the end of its log.
    pub fn start(server: &PostgresServer, lifetime: Duration) -> io::Result<PgBouncer> {
        PgBouncer::start_with(server, lifetime, "")
    }

    /// Like [`start`](PgBouncer::start), with additional lines for the configuration file.
    ///
    /// # Errors
    /// As [`start`](PgBouncer::start).
    pub fn start_with(server: &PostgresServer, lifetime: Duration, extra: &str) -> io::Result<PgBouncer> {
        let socket = server.folder().to_owned();
        let port = server.address().port();
        Server::started(|| {
            Server::new(Pooler { socket: socket.clone(), port, lifetime, extra: extra.to_owned() })
        })
    }
}

fn program() -> PathBuf {
    // Debian installs it in a folder that is not on every user's path.
    let known = Path::new("/usr/sbin/pgbouncer");
    if known.exists() { known.to_owned() } else { "pgbouncer".into() }
}
