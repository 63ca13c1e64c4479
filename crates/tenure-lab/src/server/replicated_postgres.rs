//! A PostgreSQL primary and its streaming replica behind one address.

use std::fs::File;
use std::io::{self, Write as _};
use std::process::Command;

use rustix::process::Signal;

use super::postgres::Postgres;
use super::process::{run, tail};
use super::sql::Dialect as _;
use super::wait::poll;
use super::{Data, MovingAddress, OperationError, PostgresOptions, PostgresServer, Replicated};
use crate::patience::HANG;

/// A PostgreSQL primary and its replica behind an address that follows the primary.
pub type ReplicatedPostgres = Replicated<PostgresServer>;

impl ReplicatedPostgres {
    /// Starts both servers, with an empty database.
    ///
    /// # Errors
    /// If a server does not start.
    pub fn start() -> io::Result<ReplicatedPostgres> {
        // The replica may fall far behind on a busy machine.
        let extra = vec!["wal_keep_size=256MB".to_owned()];
        let primary = PostgresServer::start(PostgresOptions { extra, ..PostgresOptions::default() })?;
        let replica = primary.standby()?;
        let address = MovingAddress::start(primary.address())?;
        Ok(Replicated::new(primary, replica, address))
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        self.primary().url_at(self.address())
    }

    /// Swaps the roles without losing a write: shuts the primary down, promotes the replica, moves the address, and
    /// restarts the old primary as a replica.
    ///
    /// # Errors
    /// If a step fails, or if replication does not run before or afterwards.
    pub fn switch_over(&self) -> Result<(), OperationError> {
        self.check_replication()?;
        let demoted = self.primary();
        let promoted = self.replica();
        // A fast shutdown ends only when the replica has received the whole log.
        demoted.shut_down_by(Signal::INT)?;
        promoted.promote()?;
        self.swap_roles(promoted.address());
        follow(demoted, promoted)?;
        self.check_replication()
    }

    /// Writes on the primary, and waits until the replica has applied that write.
    ///
    /// # Errors
    /// If the primary does not reply, or the write does not reach the replica.
    pub fn check_replication(&self) -> Result<(), OperationError> {
        self.primary()
            .try_sql("create table if not exists heartbeats (); insert into heartbeats default values")?;
        let rows = self.primary().try_sql("select pg_current_wal_lsn()")?;
        let written = rows.into_iter().flatten().flatten().next().unwrap_or_default();
        let question = format!("select 1 where pg_last_wal_replay_lsn() >= '{written}'");
        poll(HANG, || self.replica().try_sql(&question).ok()?.pop()).map(drop).ok_or_else(|| {
            let log = tail(&self.replica().log());
            OperationError::ReplicationStopped(format!(
                "the replica did not reach {written}; its log ends:\n{log}"
            ))
        })
    }
}

/// Starts a server that was shut down as a replica of `primary`.
fn follow(server: &PostgresServer, primary: &PostgresServer) -> io::Result<()> {
    let mut settings = File::options().append(true).open(server.data().join("postgresql.auto.conf"))?;
    let host = primary.folder().display();
    let port = primary.address().port();
    writeln!(settings, "primary_conninfo = 'host={host} port={port} user={}'", Postgres::DEFAULT_USER)?;
    let marker = server.data().join("standby.signal");
    File::create(&marker)?;
    server.chown(&marker)?;
    server.restart(Data::Kept)
}

impl PostgresServer {
    /// Takes a logical and a physical backup, and discards them.
    ///
    /// # Errors
    /// If `pg_dump` or `pg_basebackup` fails.
    pub fn back_up(&self) -> io::Result<()> {
        let client = |program| {
            let mut command = Command::new(Postgres::program(program));
            command.arg("-h").arg(self.folder());
            command.args(["-p", &self.address().port().to_string(), "-U", Postgres::DEFAULT_USER]);
            command
        };
        let folder = tempfile::Builder::new().prefix("tenure-backup-").tempdir()?;
        let mut logical = client("pg_dump");
        logical.arg("--no-sync").arg("-f").arg(folder.path().join("dump.sql")).arg(self.database());
        run(logical)?;
        let mut physical = client("pg_basebackup");
        physical.args(["-c", "fast", "--no-sync", "-D"]).arg(folder.path().join("base"));
        run(physical)
    }
}
