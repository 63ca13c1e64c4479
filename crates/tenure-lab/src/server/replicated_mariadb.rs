//! A MariaDB primary and its asynchronous replica behind one address.

use std::io;
use std::process::Command;

use super::instance::Server;
use super::mariadb::{Mariadb, Session, sessions};
use super::process::run;
use super::sql::{Database, Dialect as _, Sql, SqlOptions, USER};
use super::wait::{until, wait_for};
use super::{MariadbServer, MovingAddress, OperationError, Replicated};
use crate::server::percent;

/// The user that a replica logs in as.
const REPLICATOR: &str = "replicator";
/// The positions of `Slave_IO_Running` and `Slave_SQL_Running` in the result of `show slave status`.
const RUNNING_COLUMNS: [usize; 2] = [10, 11];
/// The positions of `Last_IO_Error` and `Last_SQL_Error` in the same result.
const ERROR_COLUMNS: [usize; 2] = [35, 37];

/// A MariaDB primary and its replica behind an address that follows the primary.
pub type ReplicatedMariadb = Replicated<MariadbServer>;

/// With `gtid-strict-mode`, any write on a replica stops replication, not only one that conflicts.
fn options<const OF: char>(server_id: u32) -> SqlOptions<OF> {
    let common = ["log-bin=binlog", "relay-log=relay", "log-slave-updates=ON", "gtid-strict-mode=ON"];
    let mut extra = common.map(str::to_owned).to_vec();
    extra.push(format!("server-id={server_id}"));
    SqlOptions { extra, ..SqlOptions::default() }
}

impl ReplicatedMariadb {
    /// Starts both servers, with an empty database.
    ///
    /// # Errors
    /// If a server does not start, or if it is MySQL, whose replication commands differ.
    pub fn start() -> io::Result<ReplicatedMariadb> {
        let primary = MariadbServer::start(options(1))?;
        if !value(&primary, "select version()")?.contains("MariaDB") {
            return Err(io::Error::other(
                "a replica can be set up only for MariaDB; unset TENURE_MARIADB_BIN",
            ));
        }
        primary.administer(&format!("create user {REPLICATOR}@'127.0.0.1'"))?;
        primary.administer(&format!("grant replication slave on *.* to {REPLICATOR}@'127.0.0.1'"))?;
        // The replica gets its users and the database from the primary's log.
        let mut read_only = options(2);
        read_only.extra.push("read-only=ON".to_owned());
        let replica = Server::started(|| Server::new(Sql::<Mariadb>::new(read_only.clone())))?;
        let replica = Database::new(replica, primary.database().to_owned(), "");
        follow(&replica, &primary)?;
        let address = MovingAddress::start(primary.address())?;
        let pair = Replicated::new(primary, replica, address);
        pair.check_replication().map_err(io::Error::other)?;
        Ok(pair)
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        self.primary().url_at(self.address())
    }

    /// Swaps the roles without losing a write: makes the primary read-only, lets the replica catch up, promotes it, and
    /// moves the address. The old primary keeps its connections. It becomes a replica after `meanwhile` has returned.
    ///
    /// # Errors
    /// If a step fails, or if replication does not run before or afterwards.
    pub fn switch_over(&self, meanwhile: impl FnOnce()) -> Result<(), OperationError> {
        self.check_replication()?;
        let demoted = self.primary();
        let promoted = self.replica();
        demoted.administer("set global read_only = 1")?;
        wait_for_running_statements(demoted)?;
        self.wait_for_replica()?;
        promoted.administer("stop slave; reset slave all; set global read_only = 0")?;
        self.swap_roles(promoted.address());
        meanwhile();
        follow(demoted, promoted)?;
        self.check_replication()
    }

    /// Writes on the primary, and waits until the replica has applied that write.
    ///
    /// # Errors
    /// If a server does not reply, or replication has stopped.
    pub fn check_replication(&self) -> Result<(), OperationError> {
        let primary = self.primary();
        primary
            .try_sql("create table if not exists heartbeats (id serial); insert into heartbeats values ()")?;
        self.wait_for_replica()
    }

    /// Waits until the replica has applied all that the primary has logged so far.
    fn wait_for_replica(&self) -> Result<(), OperationError> {
        let written = value(self.primary(), "select @@gtid_binlog_pos")?;
        let has_arrived = format!("select master_gtid_wait('{written}', 0.2)");
        let progress = || -> Result<Option<()>, OperationError> {
            let is_applied = value(self.replica(), &has_arrived)? == "0";
            check_threads(self.replica())?;
            Ok(is_applied.then_some(()))
        };
        wait_for("the replica catches up", || progress().transpose())?
    }
}

fn value(server: &MariadbServer, sql: &str) -> io::Result<String> {
    Ok(server.administer(sql)?.into_iter().flatten().flatten().next().unwrap_or_default())
}

fn follow(server: &MariadbServer, primary: &MariadbServer) -> io::Result<()> {
    let port = primary.address().port();
    let source = format!("master_host = '127.0.0.1', master_port = {port}, master_user = '{REPLICATOR}'");
    let change =
        format!("change master to {source}, master_connect_retry = 1, master_use_gtid = current_pos");
    server.administer(&format!("{change}; start slave")).map(drop)
}

/// Fails if one of a replica's two replication threads has stopped.
fn check_threads(replica: &MariadbServer) -> Result<(), OperationError> {
    let status = replica.administer("show slave status")?.pop().unwrap_or_default();
    let column = |index: usize| status.get(index).cloned().flatten().unwrap_or_default();
    if RUNNING_COLUMNS.map(column).iter().any(|running| running == "No") {
        return Err(OperationError::ReplicationStopped(ERROR_COLUMNS.map(column).concat()));
    }
    Ok(())
}

/// Waits until the clients' current statements have ended. One that began before `read_only` was set may still commit.
fn wait_for_running_statements(server: &MariadbServer) -> io::Result<()> {
    let list_running = || -> io::Result<Vec<String>> {
        let is_running = |session: &Session| session.user == USER && session.command != "Sleep";
        Ok(sessions(server)?.into_iter().filter(is_running).map(|session| session.id).collect())
    };
    let mut running = list_running()?;
    until("the running statements end", || {
        if let Ok(now) = list_running() {
            running.retain(|connection| now.contains(connection));
        }
        running.is_empty()
    })
}

impl MariadbServer {
    /// The URL of the database for the superuser, who may write even if the server is read-only.
    #[must_use]
    pub fn superuser_url(&self) -> String {
        let socket = percent(&self.folder().join("socket").to_string_lossy());
        format!("mysql://root@localhost/{}?socket={socket}", self.database())
    }

    /// Dumps the database twice, from a snapshot and under a global read lock, and discards the dumps.
    ///
    /// # Errors
    /// If `mariadb-dump` fails.
    pub fn back_up(&self) -> io::Result<()> {
        let bundled = Mariadb::program("mariadbd").with_file_name("mariadb-dump");
        let program = if bundled.is_file() { bundled } else { "mariadb-dump".into() };
        for consistency in ["--single-transaction", "--lock-all-tables"] {
            let mut dump = Command::new(&program);
            dump.args(["--no-defaults", "--user=root", "--routines", consistency]);
            dump.arg("--socket").arg(self.folder().join("socket")).arg(self.database());
            run(dump)?;
        }
        Ok(())
    }
}
