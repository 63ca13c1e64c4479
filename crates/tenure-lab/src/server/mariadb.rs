//! A MariaDB or MySQL server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlSslMode};
use sqlx::{AssertSqlSafe, Executor as _, Row as _, ValueRef as _};

use super::instance::Server;
use super::profile::is_tuned;
use super::sql::{Database, Dialect, Rows, Shared, Sql, SqlOptions, USER, texts};
use super::wait::until;

/// The settings that keep the servers of tests small and quick to start.
const SETTINGS: &[&str] = &[
    "max-connections=600",
    "innodb-buffer-pool-size=32M",
    // MySQL 9 has only the second of these, and MariaDB only the first.
    "loose-innodb-log-file-size=16M",
    "loose-innodb-redo-log-capacity=16M",
    "performance-schema=OFF",
    "skip-log-bin",
    "default-time-zone=+00:00",
];

/// MariaDB.
#[derive(Debug)]
pub struct Mariadb;

/// The options of a server.
pub type MariadbOptions = SqlOptions<'m'>;

/// A running server, and a database in it that no other test uses.
pub type MariadbServer = Database<Mariadb>;

impl Dialect for Mariadb {
    type Connection = MySqlConnection;

    const NAME: &'static str = "MariaDB";
    const PROGRAM: [&'static str; 2] = ["mariadbd", "mariadb-server"];
    const SCHEME: &'static str = "mysql";
    const ACCOUNT: &'static str = "mysql";
    const DEFAULT_USER: &'static str = USER;
    const SYSTEM_DATABASE: &'static str = "mysql";

    fn shared() -> &'static Shared<Mariadb> {
        static SHARED: Shared<Mariadb> = Shared::new();
        &SHARED
    }

    /// Looks in the folder `TENURE_MARIADB_BIN`, which may be MySQL's, or else among the system's programs.
    fn program(name: &str) -> PathBuf {
        if let Some(folder) = std::env::var_os("TENURE_MARIADB_BIN").map(PathBuf::from) {
            let program = folder.join(name);
            let mysqld = folder.join("mysqld");
            return if program.is_file() { program } else { mysqld };
        }
        // This folder is not on every user's path.
        let system = Path::new("/usr/sbin").join(name);
        if system.is_file() { system } else { name.into() }
    }

    fn install(data: &Path) -> Command {
        // Like a server, the installer deletes the temporary tables that it finds, even those of another installation.
        let temporary = data.parent().unwrap_or(data);
        if is_mysql() {
            let mut command = Command::new(Mariadb::program("mysqld"));
            command.args(["--no-defaults", "--initialize-insecure"]);
            if is_tuned() {
                command.args(["--loose-innodb-log-file-size=16M", "--loose-innodb-redo-log-capacity=16M"]);
            }
            command.arg(format!("--datadir={}", data.display())).env("TMPDIR", temporary);
            return command;
        }
        let mut command = Command::new(Mariadb::program("mariadb-install-db"));
        command.args(["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"]);
        command.arg(format!("--datadir={}", data.display())).env("TMPDIR", temporary);
        if is_tuned() {
            command.args(["--innodb-log-file-size=16M", "--innodb-flush-log-at-trx-commit=0"]);
        }
        command
    }

    fn command(server: &Server<Sql<Mariadb>>) -> io::Result<Command> {
        let options = &server.store.options;
        let folder = server.folder();
        let temporary = server.folder().join("tmp");
        std::fs::create_dir_all(&temporary)?;
        server.chown(&temporary)?;
        // MySQL keeps its UUID there. All copies of the template would share one, and could not replicate from each
        // other.
        let _ = std::fs::remove_file(server.data().join("auto.cnf"));
        let mut command = Command::new(Mariadb::program("mariadbd"));
        command.arg("--no-defaults");
        let mut set = |setting: &str| {
            command.arg(format!("--{setting}"));
        };
        set(&format!("datadir={}", server.data().display()));
        // A starting server deletes leftover temporary files, even those of other running servers.
        set(&format!("tmpdir={}", temporary.display()));
        set(&format!("socket={}", folder.join("socket").display()));
        set(&format!("pid-file={}", folder.join("pid").display()));
        set(&format!("port={}", server.address().port()));
        set("bind-address=127.0.0.1");
        // Only a server that resolves names counts failed logins, and MySQL cannot switch this flag off again.
        if !options.extra.iter().any(|setting| setting.starts_with("max-connect-errors")) {
            set("skip-name-resolve");
        }
        if is_tuned() {
            SETTINGS.iter().for_each(|setting| set(setting));
        }
        if is_mysql() {
            set("mysqlx=OFF");
        }
        if !options.durable {
            // Every commit reaches the kernel, so it survives the process.
            set("innodb-flush-log-at-trx-commit=2");
            set("innodb-doublewrite=OFF");
        }
        if options.tls {
            set("require-secure-transport=ON");
            set(&format!("ssl-cert={}", server.certificate().display()));
            set(&format!("ssl-key={}", server.key().display()));
        }
        options.extra.iter().for_each(|setting| set(setting));
        Ok(command)
    }

    fn superuser(server: &Server<Sql<Mariadb>>, database: &str) -> MySqlConnectOptions {
        MySqlConnectOptions::new()
            .socket(server.folder().join("socket"))
            .username("root")
            .database(database)
            .ssl_mode(MySqlSslMode::Disabled)
    }

    async fn ask(connection: &mut MySqlConnection, sql: String) -> sqlx::Result<Rows> {
        let rows = connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        texts(&rows, |row, column| {
            if row.try_get_raw(column)?.is_null() {
                return Ok(None);
            }
            let bytes = row.try_get_unchecked::<Vec<u8>, _>(column)?;
            Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
        })
    }

    /// The user gets all privileges on the databases of tests.
    fn create_user(server: &Server<Sql<Mariadb>>) -> io::Result<()> {
        let password = server.store.options.password.as_deref().unwrap_or_default();
        let password = password.replace('\\', "\\\\").replace('\'', "''");
        // MySQL's default authentication needs TLS, and old servers support only obsolete TLS versions. Without a
        // password MySQL accepts no other method.
        let create = |method: &str| {
            server
                .administer(&format!("create user {USER}@'127.0.0.1' identified {method} '{password}'"))
                .map(drop)
        };
        if is_mysql() && !password.is_empty() {
            // MySQL 9 has removed this method.
            return create("with mysql_native_password by").or_else(|_| create("by"));
        }
        create("by")
    }

    fn create_database(server: &Server<Sql<Mariadb>>, name: &str) -> io::Result<()> {
        server.administer(&format!("create database {name}"))?;
        server.administer(&format!("grant all on {name}.* to {USER}@'127.0.0.1'")).map(drop)
    }

    fn empty(database: &MariadbServer) {
        until("all clients have disconnected", || database.kill_and_count() == 0)
            .expect("failed to empty the database");
        database.sql(
            &["holds", "places", "notes", "keys"]
                .map(|table| format!("delete from tenure_{table}"))
                .join(";"),
        );
    }

    fn drop_database(server: &Server<Sql<Mariadb>>, name: &str) -> io::Result<()> {
        // The drop would wait for a transaction that a test left open.
        for Session { id, .. } in sessions(server)?.iter().filter(|session| session.database == name) {
            // The connection may have closed meanwhile.
            let _ = server.administer(&format!("kill {id}"));
        }
        server.administer(&format!("drop database if exists {name}"))?;
        server.administer(&format!("revoke all on {name}.* from {USER}@'127.0.0.1'")).map(drop)
    }
}

/// A row of the server's process list. A null is an empty string.
pub(super) struct Session {
    pub(super) id: String,
    pub(super) user: String,
    database: String,
    pub(super) command: String,
    statement: String,
}

pub(super) fn sessions(server: &Server<Sql<Mariadb>>) -> io::Result<Vec<Session>> {
    // On MySQL 9, `information_schema.processlist` fails while a statement contains binary data.
    let rows = server.administer("show processlist")?;
    let session = |row: &Vec<Option<String>>| {
        let [id, user, database, command, statement] =
            [0, 1, 3, 4, 7].map(|column| row[column].clone().unwrap_or_default());
        Session { id, user, database, command, statement }
    };
    Ok(rows.iter().map(session).collect())
}

/// Whether the program to test with is MySQL's.
fn is_mysql() -> bool {
    Mariadb::program("mariadbd").ends_with("mysqld")
}

impl MariadbServer {
    /// Returns a dedicated server with an empty database. It reuses an idle server if possible.
    ///
    /// # Errors
    /// If the server does not start. The error includes the end of its log.
    pub fn start(options: MariadbOptions) -> io::Result<MariadbServer> {
        MariadbServer::reuse_or_create(options, "", Mariadb::create_database)
    }

    /// Like [`start`](MariadbServer::start), but reuses the emptied lock tables of an earlier test if
    /// possible.
    pub fn for_locks(options: MariadbOptions) -> io::Result<MariadbServer> {
        MariadbServer::reuse_or_create(options, "init", Mariadb::create_database)
    }

    /// Returns the `sqlx` options with which the superuser connects through the Unix socket.
    #[must_use]
    pub fn superuser(&self) -> MySqlConnectOptions {
        Mariadb::superuser(self, self.database())
    }

    /// Kills all client connections to the database, as an operator does.
    ///
    /// # Panics
    /// If the server does not reply.
    pub fn kill_connections(&self) {
        self.kill_and_count();
    }

    fn kill_and_count(&self) -> usize {
        let mut open = sessions(self).expect("failed to list the sessions");
        open.retain(|session| session.database == self.database() && session.user == USER);
        // MySQL 8.0.19 can keep listing an idle TLS session that it has killed. That session runs no further statement.
        open.retain(|session| session.command != "Killed" || !session.statement.is_empty());
        for Session { id, .. } in &open {
            // The connection may have closed meanwhile.
            let _ = self.try_sql(&format!("kill {id}"));
        }
        open.len()
    }
}
