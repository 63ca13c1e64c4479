//! A PostgreSQL server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use sqlx::postgres::{PgConnectOptions, PgConnection, PgSslMode};
use sqlx::{AssertSqlSafe, Executor as _, Row as _, ValueRef as _};
use tenure::internals::unpoisoned::Mutex;

use super::instance::Server;
use super::process::run;
use super::profile::is_tuned;
use super::sql::{Database, Dialect, Rows, Shared, Sql, SqlOptions, USER, texts};
use super::wait::{until, wait_for};

/// The superuser, which needs no password.
const SUPERUSER: &str = "postgres";
/// The application name that distinguishes the operator's connections from those under test.
const OPERATOR: &str = "tenure-operator";

/// The settings that keep the servers of tests small and quick to start.
const SETTINGS: &[&str] = &[
    "max_connections=300",
    "max_pred_locks_per_transaction=10",
    "shared_buffers=32MB",
    // The segments are files in the data folder, so a killed server does not leak them.
    "dynamic_shared_memory_type=mmap",
    "log_line_prefix=%m [%p] ",
    "timezone=UTC",
    "jit=off",
    // Keeps the WAL that a standby has yet to fetch.
    "wal_keep_size=16MB",
    "wal_level=replica",
    "max_wal_senders=4",
];

/// PostgreSQL.
#[derive(Debug)]
pub struct Postgres;

/// The options of a server.
pub type PostgresOptions = SqlOptions<'p'>;

/// A running server, and a database in it that no other test uses.
pub type PostgresServer = Database<Postgres>;

impl Dialect for Postgres {
    type Connection = PgConnection;

    const NAME: &'static str = "PostgreSQL";
    const PROGRAM: [&'static str; 2] = ["postgres", "postgresql"];
    const SCHEME: &'static str = "postgres";
    const ACCOUNT: &'static str = SUPERUSER;
    const DEFAULT_USER: &'static str = SUPERUSER;
    const SYSTEM_DATABASE: &'static str = SUPERUSER;
    /// The fastest shutdown that still cleans up: shared memory would outlive a kill.
    const ENDS_BY: Option<Signal> = Some(Signal::QUIT);

    fn shared() -> &'static Shared<Postgres> {
        static SHARED: Shared<Postgres> = Shared::new();
        &SHARED
    }

    /// Looks in the folder `TENURE_POSTGRES_BIN`, or else in that of the newest installed PostgreSQL.
    fn program(name: &str) -> PathBuf {
        if let Some(folder) = std::env::var_os("TENURE_POSTGRES_BIN") {
            return PathBuf::from(folder).join(name);
        }
        let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let number = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u32>().ok();
        let newest =
            versions.map(|entry| entry.path()).filter(|path| number(path).is_some()).max_by_key(number);
        newest.map_or_else(|| name.into(), |folder| folder.join("bin").join(name))
    }

    fn install(data: &Path) -> Command {
        let mut command = Command::new(Postgres::program("initdb"));
        command.arg("-D").arg(data);
        command.args(["-A", "trust", "-U", SUPERUSER, "--no-locale", "-E", "UTF8", "--no-sync"]);
        if is_tuned() {
            // Small WAL segments make the template quick to copy.
            command.arg("--wal-segsize=1");
        }
        command
    }

    fn command(server: &Server<Sql<Postgres>>) -> io::Result<Command> {
        let options = &server.store.options;
        let folder = server.folder().display();
        let data = server.data();
        let connection_type = if options.tls { "hostssl" } else { "host" };
        let rules = format!(
            "local all all trust\n\
             local replication all trust\n\
             {connection_type} all {SUPERUSER} 127.0.0.1/32 trust\n\
             {connection_type} all all 127.0.0.1/32 scram-sha-256\n"
        );
        std::fs::write(data.join("pg_hba.conf"), rules)?;
        let mut command = Command::new(Postgres::program("postgres"));
        command.arg("-D").arg(data).args(["-p", &server.address().port().to_string()]);
        let mut set = |setting: &str| {
            command.args(["-c", setting]);
        };
        set(&format!("unix_socket_directories={folder}"));
        set("listen_addresses=127.0.0.1");
        if is_tuned() {
            SETTINGS.iter().for_each(|setting| set(setting));
        }
        if !options.durable {
            set("fsync=off");
            set("full_page_writes=off");
        }
        if options.tls {
            set("ssl=on");
            set(&format!("ssl_cert_file={}", server.certificate().display()));
            set(&format!("ssl_key_file={}", server.key().display()));
        }
        options.extra.iter().for_each(|setting| set(setting));
        Ok(command)
    }

    fn superuser(server: &Server<Sql<Postgres>>, database: &str) -> PgConnectOptions {
        PgConnectOptions::new_without_pgpass()
            .socket(server.folder())
            .port(server.address().port())
            .username(SUPERUSER)
            .database(database)
            .ssl_mode(PgSslMode::Disable)
            .application_name(OPERATOR)
    }

    async fn ask(connection: &mut PgConnection, sql: String) -> sqlx::Result<Rows> {
        let rows = connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        texts(&rows, |row, column| {
            let value = row.try_get_raw(column)?;
            if value.is_null() {
                Ok(None)
            } else {
                value.as_str().map(|text| Some(text.to_owned())).map_err(sqlx::Error::Decode)
            }
        })
    }

    fn create_user(server: &Server<Sql<Postgres>>) -> io::Result<()> {
        let Some(password) = &server.store.options.password else { return Ok(()) };
        let password = password.replace('\'', "''");
        server.administer(&format!("create role {USER} login password '{password}'")).map(drop)
    }

    fn create_database(server: &Server<Sql<Postgres>>, name: &str) -> io::Result<()> {
        create_from(server, name, "template1")
    }

    fn empty(database: &PostgresServer) {
        until("all clients have disconnected", || database.kill_and_count() == 0)
            .expect("failed to empty the database");
        // Without the crash marker, each reuse would move the session tokens further ahead of the clock.
        database.sql(
            "do $$ declare name text; begin
               for name in select format('%I.%I', schemaname, tablename) from pg_tables
                           where tablename ~ '^(session_)?(holds|places|notes|keys)$' order by tablename = 'keys'
               loop
                 execute 'delete from ' || name
                   || case when name ~ 'session_places' then ' where lock <> 0' else '' end;
               end loop;
             end $$",
        );
    }

    fn drop_database(server: &Server<Sql<Postgres>>, name: &str) -> io::Result<()> {
        server.administer(&format!("drop database if exists {name} with (force)")).map(drop)
    }
}

/// Returns the owner of test databases, which is the user that clients log in as.
fn owner(server: &Server<Sql<Postgres>>) -> &'static str {
    if server.store.options.password.is_some() { USER } else { SUPERUSER }
}

fn create_from(server: &Server<Sql<Postgres>>, name: &str, template: &str) -> io::Result<()> {
    let owner = owner(server);
    let create = format!("create database {name} owner {owner} template {template}");
    // `file_copy` is the faster strategy. Servers before version 15 always use it, and reject the option.
    server
        .administer(&format!("{create} strategy file_copy"))
        .or_else(|_| server.administer(&create))
        .map(drop)
}

/// Creates a database on which its owner has run `script`, by copying a cached template: running the script takes
/// longer.
fn create_with(server: &Server<Sql<Postgres>>, name: &str, script: &str) -> io::Result<()> {
    let name_query = format!("select 'made_by_' || md5('{}')", script.replace('\'', "''"));
    let template = server.administer(&name_query)?.into_iter().flatten().flatten().next().unwrap_or_default();
    if server.administer(&format!("select 1 from pg_database where datname = '{template}'"))?.is_empty() {
        Postgres::create_database(server, &template)?;
        let script = format!("set session authorization {}; {script}", owner(server));
        server.ask(&Mutex::default(), &template, &script)?;
    }
    create_from(server, name, &template)
}

impl PostgresServer {
    /// Returns a dedicated server with an empty database. It reuses an idle server if possible.
    ///
    /// # Errors
    /// If the server does not start. The error includes the end of its log.
    pub fn start(options: PostgresOptions) -> io::Result<PostgresServer> {
        PostgresServer::reuse_or_create(options, "", Postgres::create_database)
    }

    /// As [`start`](PostgresServer::start), with `script` run in the database as its owner.
    ///
    /// # Errors
    /// As [`start`](PostgresServer::start), and if the script fails.
    pub fn start_with(options: PostgresOptions, script: &str) -> io::Result<PostgresServer> {
        PostgresServer::reuse_or_create(options, script, |server, name| create_with(server, name, script))
    }

    /// Starts a hot standby of this server, which follows it until it is [detached](PostgresServer::detach)
    /// or
    /// [promoted](PostgresServer::promote).
    ///
    /// # Errors
    /// If the copy cannot be made or does not start.
    pub fn standby(&self) -> io::Result<PostgresServer> {
        let server = Server::started(|| {
            let server = Server::new(Sql::new(self.store.options.clone()))?;
            let mut copy = Command::new(Postgres::program("pg_basebackup"));
            server.as_account(&mut copy);
            copy.arg("-D").arg(server.data()).arg("-h").arg(self.folder());
            copy.args(["-p", &self.address().port().to_string(), "-U", SUPERUSER]);
            copy.args(["-R", "-X", "stream", "-c", "fast", "--no-sync"]);
            run(copy)?;
            Ok(server)
        })?;
        let standby = Database::new(server, self.database().to_owned(), "");
        standby.spoil();
        Ok(standby)
    }

    /// Stops replication to a standby: it never receives later writes.
    ///
    /// # Errors
    /// If the server does not reply, or does not stop in time.
    pub fn detach(&self) -> io::Result<()> {
        self.try_sql("alter system set primary_conninfo = ''")?;
        self.try_sql("select pg_reload_conf()")?;
        self.until("the standby stops receiving", "not exists (select 1 from pg_stat_wal_receiver)")
    }

    /// Waits until a standby has replayed all writes to the primary so far.
    ///
    /// # Errors
    /// If a server does not reply, or the standby does not catch up in time.
    pub fn catch_up(&self, primary: &PostgresServer) -> io::Result<()> {
        let written = primary.value("select pg_current_wal_lsn()").unwrap_or_default();
        self.until("the standby catches up", &format!("pg_last_wal_replay_lsn() >= '{written}'"))
    }

    /// Waits until a condition in SQL holds.
    fn until(&self, what: &str, condition: &str) -> io::Result<()> {
        let ask = || self.try_sql(&format!("select 1 where {condition}")).map(|mut rows| rows.pop());
        wait_for(what, || ask().transpose())?.map(drop)
    }

    /// Promotes a standby, so that it accepts writes.
    ///
    /// # Errors
    /// If the server is not a standby, or does not reply.
    pub fn promote(&self) -> io::Result<()> {
        self.try_sql("select pg_promote(true, 60)").map(drop)
    }

    /// Returns the `sqlx` options with which the superuser connects through the Unix socket.
    #[must_use]
    pub fn superuser(&self) -> PgConnectOptions {
        Postgres::superuser(self, self.database()).application_name("tenure-superuser")
    }

    /// Kills all connections to the database except the operator's.
    ///
    /// # Panics
    /// If the server does not reply.
    pub fn kill_connections(&self) {
        self.kill_and_count();
    }

    fn kill_and_count(&self) -> usize {
        self.sql(&format!(
            "select pg_terminate_backend(pid) from pg_stat_activity
             where datname = current_database() and application_name <> '{OPERATOR}'"
        ))
        .len()
    }
}
