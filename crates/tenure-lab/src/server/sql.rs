//! The parts that the SQL servers share.
//!
//! Starting a server takes a second or more, so an unmodified server returns to the pool, and the next test gets a new
//! database in it. A server whose clock or settings were changed is not reused.

mod database;
mod dialect;

use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{LazyLock, OnceLock};

use rustix::process::Signal;
use sqlx::{Column as _, Connection as _, Row};
use tenure::internals::unpoisoned::Mutex;
use tokio::runtime::{Builder, Runtime};

pub use self::database::Database;
pub(super) use self::dialect::Dialect;
use super::pool::Pool;
use super::process::run;
use super::watchdog::Watchdog;
use super::{Server, Store};
use crate::patience::HANG;

/// The user for whom a password can be set.
pub(super) const USER: &str = "app";

/// Rows as text; `None` is NULL.
pub type Rows = Vec<Vec<Option<String>>>;

/// The options of a server. By default it has no password, no TLS and no fsync.
///
/// `OF` gives each database a distinct options type, so that a user's trait can be implemented for both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SqlOptions<const OF: char = '*'> {
    /// The password of the user `app`. On PostgreSQL, `app` then owns the database. Without a password,
    /// PostgreSQL clients log in as the superuser.
    pub password: Option<String>,
    /// Whether clients must use TLS. The certificate is valid for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether the server uses a clock that the test may [step](Server::step_clock).
    pub own_clock: bool,
    /// Whether a commit waits for the disk. Commits survive a crash of the server process in either case.
    pub durable: bool,
    /// Additional settings, such as `max_connections=20`.
    pub extra: Vec<String>,
}

/// The server whose data folder new servers copy, or the error that prevented its creation.
type Template<D> = Result<(Server<Sql<D>>, Watchdog), String>;

/// The state that all servers of one dialect share.
#[derive(Debug)]
pub struct Shared<D: Dialect> {
    /// The idle servers.
    idle_servers: Pool<Server<Sql<D>>>,
    /// A server that never runs: all others start from a copy of its data.
    template: OnceLock<Template<D>>,
}

impl<D: Dialect> Shared<D> {
    pub(super) const fn new() -> Shared<D> {
        Shared { idle_servers: Pool::new(), template: OnceLock::new() }
    }

    fn template(&self) -> io::Result<PathBuf> {
        let make = || {
            let server = Server::new(Sql::new(SqlOptions::default()))?;
            // The server is kept for the life of the process, and is never dropped.
            let watchdog = Watchdog::start(None, Some(server.folder()))?;
            let mut command = D::install(&server.data());
            server.as_account(&mut command);
            run(command)?;
            Ok((server, watchdog))
        };
        match self.template.get_or_init(|| make().map_err(|error: io::Error| error.to_string())) {
            Ok((server, _)) => Ok(server.data()),
            Err(error) => Err(io::Error::other(error.clone())),
        }
    }
}

/// The superuser's connection, which is reused between requests. The code under test never uses it.
type Operator<D> = Mutex<Option<<D as Dialect>::Connection>>;

/// The state of a server, independent of any test's database.
#[derive(Debug)]
pub struct Sql<D: Dialect> {
    pub(super) options: SqlOptions,
    admin: Operator<D>,
    /// Emptied databases for reuse. Each entry has the script that created the tables, and the database's
    /// name.
    idle_databases: Pool<(String, String)>,
}

impl<D: Dialect> Sql<D> {
    pub(super) fn new(options: SqlOptions) -> Sql<D> {
        Sql { options, admin: Mutex::default(), idle_databases: Pool::new() }
    }
}

impl<D: Dialect> Store for Sql<D> {
    const NAME: &'static str = D::NAME;
    const ACCOUNT: Option<&'static str> = Some(D::ACCOUNT);
    const ENDS_BY: Option<Signal> = D::ENDS_BY;

    fn tls(&self) -> bool {
        self.options.tls
    }

    fn own_clock(&self) -> bool {
        self.options.own_clock
    }

    fn command(server: &Server<Sql<D>>) -> io::Result<Command> {
        if !server.data().exists() {
            let mut copy = Command::new("cp");
            copy.args(["-a", "--reflink=auto"]).arg(D::shared().template()?).arg(server.data());
            run(copy)?;
        }
        D::command(server)
    }

    /// Connects through the socket in the server's folder, where no other server can reply.
    fn serves(server: &Server<Sql<D>>) -> bool {
        server.administer("select 1").is_ok()
    }
}

impl<D: Dialect> Server<Sql<D>> {
    pub(super) fn data(&self) -> PathBuf {
        self.folder().join(Sql::<D>::DATA)
    }

    /// Runs statements as the superuser, in the system database.
    pub(super) fn administer(&self, sql: &str) -> io::Result<Rows> {
        self.ask(&self.store.admin, D::SYSTEM_DATABASE, sql)
    }

    /// Runs statements as the superuser, and blocks until the reply arrives. Reconnects when needed.
    pub(super) fn ask(&self, operator: &Operator<D>, database: &str, sql: &str) -> io::Result<Rows> {
        let mut operator = operator.lock();
        // The connection is reused only after a success. A failure may leave it in the middle of a
        // transaction or a reply.
        let mut cached = operator.take();
        let options = D::superuser(self, database);
        let work = async move {
            if let Some(connection) = &mut cached
                && connection.ping().await.is_err()
            {
                cached = None;
            }
            let mut connection = match cached {
                Some(connection) => connection,
                None => D::Connection::connect_with(&options).await?,
            };
            Ok((D::ask(&mut connection, sql.to_owned()).await?, connection))
        };
        let (rows, connection) =
            block_on(work).map_err(|error| io::Error::other(format!("{sql}: {error}")))?;
        *operator = Some(connection);
        Ok(rows)
    }
}

/// Runs a request on another thread, since the caller may be inside a runtime.
fn block_on<T: Send>(work: impl Future<Output = sqlx::Result<T>> + Send) -> sqlx::Result<T> {
    // Connections belong to the runtime that opened them.
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_current_thread().enable_all().build().expect("failed to create a runtime")
    });
    let run = || RUNTIME.block_on(async { tokio::time::timeout(HANG, work).await });
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    let result = result.map_err(|_| io::Error::other("the thread of the request panicked"))?;
    result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the request timed out"))?
}

/// Converts rows to text; `text` reads one value.
pub(super) fn texts<R: Row>(
    rows: &[R],
    text: impl Fn(&R, usize) -> sqlx::Result<Option<String>>,
) -> sqlx::Result<Rows> {
    rows.iter().map(|row| row.columns().iter().map(|column| text(row, column.ordinal())).collect()).collect()
}
