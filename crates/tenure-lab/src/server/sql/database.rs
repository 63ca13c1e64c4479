//! One test's database. It borrows a server from the pool, and returns the server when it is dropped.

use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rand::RngExt;
use tenure::internals::unpoisoned::Mutex;

use super::{Dialect, Operator, Rows, Sql, SqlOptions, USER};
use crate::server::account::Account;
use crate::server::process::is_installed;
use crate::server::{Data, Server};

/// A running server, and a database in it that no other test uses.
#[derive(Debug)]
pub struct Database<D: Dialect> {
    operator: Operator<D>,
    /// `Some` until this is dropped.
    server: Option<Server<Sql<D>>>,
    name: String,
    /// The script that created the tables.
    script: String,
    server_is_modified: AtomicBool,
    reusable: AtomicBool,
}

impl<D: Dialect> Database<D> {
    /// Returns the reason why no server can be started on this machine, if there is one.
    #[must_use]
    pub fn missing() -> Option<String> {
        let [program, package] = D::PROGRAM;
        if is_installed(D::program(program), "--version") {
            Account::of(D::ACCOUNT).err().map(|error| error.to_string())
        } else {
            Some(format!("{} is not installed (package {package})", D::NAME))
        }
    }

    /// Returns the reason why server clocks cannot be adjusted on this machine, if there is one.
    #[must_use]
    pub fn clock_missing() -> Option<String> {
        Server::<Sql<D>>::clock_missing()
    }

    /// Reuses a database that was [kept](Database::keep) after `script` had created its tables, or creates one.
    pub(in crate::server) fn reuse_or_create<const OF: char>(
        SqlOptions { password, tls, own_clock, durable, extra }: SqlOptions<OF>,
        script: &str,
        create: impl FnOnce(&Server<Sql<D>>, &str) -> io::Result<()>,
    ) -> io::Result<Database<D>> {
        let options = SqlOptions { password, tls, own_clock, durable, extra };
        let server = match D::shared().idle_servers.take(|server| server.store.options == options) {
            Some(server) => server,
            None => {
                let server = Server::started(|| Server::new(Sql::new(options.clone())))?;
                D::create_user(&server)?;
                server
            }
        };
        let name = match server.store.idle_databases.take(|(created_by, _)| created_by == script) {
            Some((_, name)) => name,
            None => {
                let name = format!("test_{:016x}", rand::rng().random::<u64>());
                create(&server, &name)?;
                name
            }
        };
        Ok(Database::new(server, name, script))
    }

    /// Declares that the test changed only rows of the lock tables, so that the next test can reuse the
    /// emptied tables. Creating them takes longer than most cases of the suite.
    pub fn keep(&self) {
        self.reusable.store(true, Ordering::SeqCst);
    }

    pub(in crate::server) fn new(server: Server<Sql<D>>, name: String, script: &str) -> Database<D> {
        Database {
            operator: Mutex::default(),
            server: Some(server),
            name,
            script: script.to_owned(),
            server_is_modified: AtomicBool::new(false),
            reusable: AtomicBool::new(false),
        }
    }

    /// Returns the name of this test's database.
    #[must_use]
    pub fn database(&self) -> &str {
        &self.name
    }

    /// The login of clients: `user`, or `user:password`, percent-encoded.
    #[must_use]
    pub fn login(&self) -> String {
        match &self.store.options.password {
            Some(password) => format!("{USER}:{}", crate::server::percent(password)),
            None => D::DEFAULT_USER.to_owned(),
        }
    }

    /// Returns the URL of the database, without parameters.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.address())
    }

    /// The URL of the database at another address, such as a proxy's.
    #[must_use]
    pub fn url_at(&self, address: SocketAddr) -> String {
        format!("{}://{}@{address}/{}", D::SCHEME, self.login(), self.name)
    }

    /// Runs statements as the superuser, in autocommit mode, and returns all rows as text.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn try_sql(&self, sql: &str) -> io::Result<Rows> {
        self.ask(&self.operator, &self.name, sql)
    }

    /// As [`try_sql`](Database::try_sql), for statements that must succeed.
    ///
    /// # Panics
    /// If the server does not reply, or rejects the request.
    pub fn sql(&self, sql: &str) -> Rows {
        self.try_sql(sql).unwrap_or_else(|error| panic!("{error}"))
    }

    /// The first value of the first row.
    ///
    /// # Panics
    /// If the server does not reply, or rejects the request.
    #[must_use]
    pub fn value(&self, sql: &str) -> Option<String> {
        self.sql(sql).into_iter().next()?.into_iter().next()?
    }

    /// The first values of all rows.
    pub fn column(&self, sql: &str) -> Vec<String> {
        self.sql(sql).into_iter().filter_map(|row| row.into_iter().next()?).collect()
    }

    /// The URL at another address, with parameters, and over TLS if the server demands it.
    pub fn url_with(&self, address: SocketAddr, parameters: &str) -> String {
        let url = format!("{}?{parameters}", self.url_at(address));
        if self.has_tls() { format!("{url}&sslmode=verify-full&ca={}", self.ca()) } else { url }
    }

    /// Keeps the server out of the pool, for a test whose changes would affect other tests.
    pub fn spoil(&self) {
        self.server_is_modified.store(true, Ordering::SeqCst);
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
        self.relaunch(data)?;
        match data {
            Data::Kept => Ok(()),
            Data::Dropped => {
                while self.store.idle_databases.take(|_| true).is_some() {}
                D::create_user(self).and_then(|()| D::create_database(self, &self.name))
            }
        }
    }
}

// `Deref` does not apply to a method that is named by its path, as in `map(PostgresServer::address)`.
impl<D: Dialect> Database<D> {
    /// As [`Server::address`].
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        Server::address(self)
    }

    /// As [`Server::folder`].
    #[must_use]
    pub fn folder(&self) -> &Path {
        Server::folder(self)
    }

    /// As [`Server::certificate`].
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        Server::certificate(self)
    }

    /// As [`Server::log`].
    #[must_use]
    pub fn log(&self) -> String {
        Server::log(self)
    }

    /// As [`Server::pause`].
    ///
    /// # Errors
    /// If the server is not running.
    pub fn pause(&self) -> io::Result<()> {
        Server::pause(self)
    }

    /// As [`Server::resume`].
    ///
    /// # Errors
    /// If the server is not running.
    pub fn resume(&self) -> io::Result<()> {
        Server::resume(self)
    }

    /// As [`Server::step_clock`].
    ///
    /// # Errors
    /// If the server was started without an adjustable clock.
    pub fn step_clock(&self, seconds: i64) -> io::Result<()> {
        Server::step_clock(self, seconds)
    }
}

impl<D: Dialect> Deref for Database<D> {
    type Target = Server<Sql<D>>;

    fn deref(&self) -> &Server<Sql<D>> {
        self.server.as_ref().expect("only `drop` takes the server")
    }
}

impl<D: Dialect> Drop for Database<D> {
    fn drop(&mut self) {
        let is_reusable = self.reusable.load(Ordering::SeqCst);
        if is_reusable {
            D::empty(self);
            self.store.idle_databases.give((self.script.clone(), self.name.clone()));
        }
        // Close the connection before its database is dropped or its server is stopped.
        self.operator = Mutex::default();
        let Some(server) = self.server.take() else { return };
        let SqlOptions { own_clock, extra, .. } = &server.store.options;
        let clean = !self.server_is_modified.load(Ordering::SeqCst) && !own_clock && extra.is_empty();
        // The test may have paused or killed the server.
        let is_responsive = || server.resume().is_ok() && server.administer("select 1").is_ok();
        if clean && is_responsive() && (is_reusable || D::drop_database(&server, &self.name).is_ok()) {
            D::shared().idle_servers.give(server);
        }
    }
}
