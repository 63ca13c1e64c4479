//! What the servers of SQL databases have in common.
//!
//! Starting a server takes a second or more, so an unmodified server returns to the pool and is reused by the next test,
//! with another database in it. A server whose clock or settings were changed is not reused.

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};

use rand::Rng;
use rustix::process::Signal;
use sqlx::{Column as _, Connection, Row};

use super::Data;
use super::pool::Pool;
use super::process::{Account, Server, Store, Watchdog, is_installed, run};
use crate::patience::HANG;

/// The user for whom a password can be set.
pub(super) const USER: &str = "app";

/// Rows as text; `None` is NULL.
pub type Rows = Vec<Vec<Option<String>>>;

/// How a server is set up. The default: no password, no TLS, no fsync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SqlOptions {
    /// The password of the user `app`. On PostgreSQL that one then owns the database; without one clients are the
    /// superuser.
    pub password: Option<String>,
    /// Whether clients must use TLS; the certificate is made for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether the server uses a clock that the test may [step](Server::step_clock).
    pub own_clock: bool,
    /// Whether a commit waits for the disk. Commits survive a crash of the server process in either case.
    pub durable: bool,
    /// Further settings, such as `max_connections=20`.
    pub extra: Vec<String>,
}

/// What differs between the databases.
pub trait Dialect: fmt::Debug + Send + Sync + Sized + 'static {
    /// The type of a connection.
    type Connection: Connection + Send;

    /// The database's name in messages and folders.
    const NAME: &'static str;
    /// The server program, and the package that contains it.
    const PROGRAM: [&'static str; 2];
    /// The scheme of its URLs.
    const SCHEME: &'static str;
    /// The account that the server runs as if root runs the tests.
    const ACCOUNT: &'static str;
    /// The user that clients log in as if no password is set.
    const ANYBODY: &'static str;
    /// The database that is always there.
    const FIRST: &'static str;
    /// The signal for a clean shutdown, if a kill would leave resources behind.
    const ENDS_BY: Option<Signal> = None;

    /// The state that all tests of the process share.
    fn shared() -> &'static Shared<Self>;

    /// The path of one of the database's programs.
    fn program(name: &str) -> PathBuf;

    /// The command that initialises the data folder of a new server.
    fn install(data: &Path) -> Command;

    /// The command that starts a server.
    ///
    /// # Errors
    /// If a file that it reads cannot be written.
    fn command(server: &Server<Sql<Self>>) -> io::Result<Command>;

    /// How the superuser connects, by the socket.
    fn superuser(server: &Server<Sql<Self>>, database: &str) -> <Self::Connection as Connection>::Options;

    /// Runs statements and returns the rows of all of them.
    fn ask(connection: &mut Self::Connection, sql: String)
    -> impl Future<Output = sqlx::Result<Rows>> + Send;

    /// Makes the user, if clients need one.
    ///
    /// # Errors
    /// If the server refuses.
    fn make_user(server: &Server<Sql<Self>>) -> io::Result<()>;

    /// Makes an empty database for clients.
    ///
    /// # Errors
    /// If the server refuses.
    fn create_database(server: &Server<Sql<Self>>, name: &str) -> io::Result<()>;

    /// Ends the connections of clients, and deletes all rows of locks.
    fn empty(database: &Database<Self>);

    /// Drops a database, even if it is in use.
    ///
    /// # Errors
    /// If the server refuses.
    fn drop_database(server: &Server<Sql<Self>>, name: &str) -> io::Result<()>;
}

/// A server that others are copied from, or why there is none.
type Template<D> = Result<(Server<Sql<D>>, Watchdog), String>;

/// What servers of one kind share.
#[derive(Debug)]
pub struct Shared<D: Dialect> {
    /// The idle servers.
    free: Pool<Server<Sql<D>>>,
    /// A server that never runs: all others start from a copy of its data.
    template: OnceLock<Template<D>>,
}

impl<D: Dialect> Shared<D> {
    pub(super) const fn new() -> Shared<D> {
        Shared { free: Pool::new(), template: OnceLock::new() }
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

/// The state of a server, independent of any test's database.
#[derive(Debug)]
pub struct Sql<D> {
    pub(super) options: SqlOptions,
    admin: OnceLock<Operator>,
    /// Emptied databases for reuse: the script that created the tables, and the name.
    kept: Pool<(String, String)>,
    dialect: PhantomData<D>,
}

impl<D> Sql<D> {
    pub(super) fn new(options: SqlOptions) -> Sql<D> {
        Sql { options, admin: OnceLock::new(), kept: Pool::new(), dialect: PhantomData }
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

    /// Connects by the socket in the server's own folder, where no other server can reply.
    fn serves(server: &Server<Sql<D>>) -> bool {
        server.administer("select 1").is_ok()
    }
}

impl<D: Dialect> Server<Sql<D>> {
    pub(super) fn data(&self) -> PathBuf {
        self.folder().join(Sql::<D>::DATA)
    }

    /// Runs statements as the superuser, in no test's database.
    pub(super) fn administer(&self, sql: &str) -> io::Result<Rows> {
        let start = || Operator::start::<D>(D::superuser(self, D::FIRST)).expect("a test can start a thread");
        self.store.admin.get_or_init(start).ask(sql)
    }
}

/// A running server, and a database in it that no other test uses.
#[derive(Debug)]
pub struct Database<D: Dialect> {
    // Declared before the server, so that connections close first.
    operator: Option<Operator>,
    server: Option<Server<Sql<D>>>,
    name: String,
    /// The script that created the tables.
    script: String,
    spoilt: AtomicBool,
    reusable: AtomicBool,
}

impl<D: Dialect> Database<D> {
    /// Why no server can be started here; `None` if one can.
    #[must_use]
    pub fn missing() -> Option<String> {
        let [program, package] = D::PROGRAM;
        match is_installed(D::program(program), "--version") {
            true => Account::of(D::ACCOUNT).err().map(|error| error.to_string()),
            false => Some(format!("{} is not installed (package {package})", D::NAME)),
        }
    }

    /// Why no server can have a clock of its own here; `None` if one can.
    #[must_use]
    pub fn clock_missing() -> Option<String> {
        Server::<Sql<D>>::clock_missing()
    }

    /// Returns a server for the caller alone, with an empty database: from the pool, or a new one.
    ///
    /// # Errors
    /// If the server does not start; the message carries the end of its log.
    pub fn start(options: SqlOptions) -> io::Result<Database<D>> {
        Database::start_and(options, "", D::create_database)
    }

    /// Reuses a database that was [kept](Database::keep) after `script` had created its tables, or creates one.
    pub(super) fn start_and(
        options: SqlOptions,
        script: &str,
        create: impl FnOnce(&Server<Sql<D>>, &str) -> io::Result<()>,
    ) -> io::Result<Database<D>> {
        let server = match D::shared().free.take(|server| server.store.options == options) {
            Some(server) => server,
            None => {
                let server = Server::started(|| Server::new(Sql::new(options.clone())))?;
                D::make_user(&server)?;
                server
            }
        };
        let name = match server.store.kept.take(|(made_by, _)| made_by == script) {
            Some((_, name)) => name,
            None => {
                let name = format!("test_{:016x}", rand::rng().random::<u64>());
                create(&server, &name)?;
                name
            }
        };
        let mut database = Database::of(server, name)?;
        script.clone_into(&mut database.script);
        Ok(database)
    }

    /// Declares that only rows of locks were changed: the next test that needs these tables gets them, emptied. Creating them
    /// takes longer than most cases of the suite.
    pub(crate) fn keep(&self) {
        self.reusable.store(true, Ordering::SeqCst);
    }

    pub(super) fn of(server: Server<Sql<D>>, name: String) -> io::Result<Database<D>> {
        let operator = Some(Operator::start::<D>(D::superuser(&server, &name))?);
        let (script, spoilt, reusable) = Default::default();
        Ok(Database { operator, server: Some(server), name, script, spoilt, reusable })
    }

    /// The database of this test.
    #[must_use]
    pub fn database(&self) -> &str {
        &self.name
    }

    /// The login of clients: `user`, or `user:password`, percent-encoded.
    #[must_use]
    pub fn login(&self) -> String {
        match &self.store.options.password {
            Some(password) => format!("{USER}:{}", crate::harness::percent(password)),
            None => D::ANYBODY.to_owned(),
        }
    }

    /// The URL of the database, for every client.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.address())
    }

    /// The URL of the database at another address, such as a proxy's.
    #[must_use]
    pub fn url_at(&self, address: SocketAddr) -> String {
        format!("{}://{}@{address}/{}", D::SCHEME, self.login(), self.name)
    }

    /// Runs statements as the superuser, each in a transaction of its own, and returns all rows as text.
    ///
    /// # Errors
    /// If the server does not reply, or refuses.
    pub fn try_sql(&self, sql: &str) -> io::Result<Rows> {
        self.operator.as_ref().expect("it is there until it is dropped").ask(sql)
    }

    /// As [`try_sql`](Database::try_sql), for statements that must succeed.
    ///
    /// # Panics
    /// If the server does not reply, or refuses.
    pub fn sql(&self, sql: &str) -> Rows {
        self.try_sql(sql).unwrap_or_else(|error| panic!("{error}"))
    }

    /// The first value of the first row.
    ///
    /// # Panics
    /// If the server does not reply, or refuses.
    #[must_use]
    pub fn value(&self, sql: &str) -> Option<String> {
        self.sql(sql).into_iter().next()?.into_iter().next()?
    }

    /// Keeps the server out of the pool, for a test whose changes would affect other tests.
    pub fn spoil(&self) {
        self.spoilt.store(true, Ordering::SeqCst);
    }

    /// Kills the server (SIGKILL) and waits until it has exited.
    pub fn kill(&self) {
        Server::kill(self);
    }

    /// Kills the server if it runs, and restarts it on the same port. If the data is dropped, the server gets an empty
    /// database of the same name.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        self.start_again(data)?;
        match data {
            Data::Kept => Ok(()),
            Data::Dropped => {
                while self.store.kept.take(|_| true).is_some() {}
                D::make_user(self).and_then(|()| D::create_database(self, &self.name))
            }
        }
    }
}

impl<D: Dialect> Deref for Database<D> {
    type Target = Server<Sql<D>>;

    fn deref(&self) -> &Server<Sql<D>> {
        self.server.as_ref().expect("it is there until it is dropped")
    }
}

impl<D: Dialect> Drop for Database<D> {
    fn drop(&mut self) {
        let is_kept = self.reusable.load(Ordering::SeqCst);
        if is_kept {
            D::empty(self);
            self.store.kept.give((self.script.clone(), self.name.clone()));
        }
        self.operator = None;
        let Some(server) = self.server.take() else { return };
        let SqlOptions { own_clock, extra, .. } = &server.store.options;
        let clean = !self.spoilt.load(Ordering::SeqCst) && !own_clock && extra.is_empty();
        // The test may have paused or killed the server.
        let answers = || server.resume().is_ok() && server.administer("select 1").is_ok();
        if clean && answers() && (is_kept || D::drop_database(&server, &self.name).is_ok()) {
            D::shared().free.give(server);
        }
    }
}

/// Converts rows to text; `text` reads one value.
pub(super) fn texts<R: Row>(
    rows: &[R],
    text: impl Fn(&R, usize) -> sqlx::Result<Option<String>>,
) -> sqlx::Result<Rows> {
    rows.iter().map(|row| row.columns().iter().map(|column| text(row, column.ordinal())).collect()).collect()
}

type Question = (String, mpsc::SyncSender<sqlx::Result<Rows>>);

/// A thread with a connection from outside the code under test, which reconnects when needed: for callers that cannot
/// wait asynchronously.
pub(super) struct Operator {
    questions: tokio::sync::mpsc::UnboundedSender<Question>,
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Operator")
    }
}

impl Operator {
    /// Starts the thread. It ends when this is dropped.
    pub(super) fn start<D: Dialect>(options: <D::Connection as Connection>::Options) -> io::Result<Operator> {
        let (questions, asked) = tokio::sync::mpsc::unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new()
            .name("operator".to_owned())
            .spawn(move || runtime.block_on(answer::<D>(options, asked)))?;
        Ok(Operator { questions })
    }

    /// Sends statements, and blocks until the reply arrives.
    pub(super) fn ask(&self, sql: &str) -> io::Result<Rows> {
        let (to, answer) = mpsc::sync_channel(1);
        let gone = |_| io::Error::other("the operator is gone");
        self.questions.send((sql.to_owned(), to)).map_err(|_| gone(()))?;
        match answer.recv_timeout(HANG * 2) {
            Ok(answer) => answer.map_err(|error| io::Error::other(format!("{sql}: {error}"))),
            Err(_) => Err(gone(())),
        }
    }
}

async fn answer<D: Dialect>(
    options: <D::Connection as Connection>::Options,
    mut asked: tokio::sync::mpsc::UnboundedReceiver<Question>,
) {
    let mut kept: Option<D::Connection> = None;
    while let Some((sql, to)) = asked.recv().await {
        let work = async {
            if let Some(connection) = &mut kept
                && connection.ping().await.is_err()
            {
                kept = None;
            }
            let connection = match kept.take() {
                Some(connection) => kept.insert(connection),
                None => kept.insert(D::Connection::connect_with(&options).await?),
            };
            D::ask(connection, sql).await
        };
        let answer = tokio::time::timeout(HANG, work).await;
        if !matches!(answer, Ok(Ok(_))) {
            // The connection may be in the middle of a transaction, or of a reply.
            kept = None;
        }
        let late = |_| Err(sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "no answer in time")));
        // The caller may have stopped waiting.
        let _ = to.send(answer.unwrap_or_else(late));
    }
}
