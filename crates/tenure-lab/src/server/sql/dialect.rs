//! The interface behind which PostgreSQL and MariaDB differ.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, io};

use rustix::process::Signal;
use sqlx::Connection;

use super::{Database, Rows, Shared, Sql};
use crate::server::Server;

/// The programs and statements that are specific to one database product.
pub trait Dialect: fmt::Debug + Send + Sync + Sized + 'static {
    /// The type of a connection.
    type Connection: Connection + fmt::Debug;

    /// The database's name in messages and folders.
    const NAME: &'static str;
    /// The server program, and the package that contains it.
    const PROGRAM: [&'static str; 2];
    /// The scheme of its URLs.
    const SCHEME: &'static str;
    /// The account that the server runs as if root runs the tests.
    const ACCOUNT: &'static str;
    /// The user that clients log in as if no password is set.
    const DEFAULT_USER: &'static str;
    /// A database that exists on every server.
    const SYSTEM_DATABASE: &'static str;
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

    /// Returns the options with which the superuser connects through the Unix socket.
    fn superuser(server: &Server<Sql<Self>>, database: &str) -> <Self::Connection as Connection>::Options;

    /// Runs statements and returns the rows of all of them.
    fn ask(connection: &mut Self::Connection, sql: String)
    -> impl Future<Output = sqlx::Result<Rows>> + Send;

    /// Creates the user for clients, if they need one.
    ///
    /// # Errors
    /// If the server rejects a statement.
    fn create_user(server: &Server<Sql<Self>>) -> io::Result<()>;

    /// Creates an empty database for clients.
    ///
    /// # Errors
    /// If the server rejects a statement.
    fn create_database(server: &Server<Sql<Self>>, name: &str) -> io::Result<()>;

    /// Closes the connections of clients, and deletes all rows from the lock tables.
    fn empty(database: &Database<Self>);

    /// Drops a database, even if it is in use.
    ///
    /// # Errors
    /// If the server rejects a statement.
    fn drop_database(server: &Server<Sql<Self>>, name: &str) -> io::Result<()>;
}
