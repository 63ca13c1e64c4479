//! Reads how many durable writes a database has made.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::process::output;

/// A backend may keep its statistics to itself until it exits, so this returns no row while another one is running.
/// The launcher's idle connection does not count, because it uses the Unix socket.
const POSTGRES_FLUSHES: &str = "select wal_sync from pg_stat_wal where not exists \
    (select from pg_stat_activity where client_port > 0 and pid <> pg_backend_pid())";
/// Unlike `Com_commit`, this includes autocommitted statements, and excludes transactions that only read.
const MYSQL_COMMITS: &str = "set global innodb_monitor_enable = trx_rw_commits; \
    select count from information_schema.innodb_metrics where name = 'trx_rw_commits'";
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the name of a figure and the server's total so far, or `None` if the store has no such counter.
/// All clients must have ended.
pub(super) fn total(url: &str) -> Result<Option<(&'static str, f64)>, String> {
    match url.split_once("://") {
        Some(("postgres", _)) => Ok(Some(("flushes", postgres_flushes(url)?))),
        Some(("mysql", location)) => Ok(Some(("commits", mysql_commits(location)?))),
        _ => Ok(None),
    }
}

fn postgres_flushes(url: &str) -> Result<f64, String> {
    // psql rejects Tenure's options.
    let url = url.split_once('?').map_or(url, |(url, _)| url);
    let mut psql = Command::new("psql");
    psql.args(["--no-psqlrc", "--tuples-only", "--command", POSTGRES_FLUSHES, url]);
    let deadline = Instant::now() + DISCONNECT_TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(flushes) = output(&mut psql)?.trim().parse() {
            return Ok(flushes);
        }
        std::thread::sleep(RETRY_DELAY);
    }
    Err("cannot count the flushes, because a client is still connected".to_owned())
}

fn mysql_commits(location: &str) -> Result<f64, String> {
    let [user, host, port, _] = location.split(['@', ':', '/']).collect::<Vec<_>>()[..] else {
        return Err(format!("{location} must be USER@HOST:PORT/DATABASE"));
    };
    let mut client = Command::new("mariadb");
    client.args(["--no-defaults", "--skip-column-names", "--user", user, "--host", host, "--port", port]);
    let printed = output(client.args(["--execute", MYSQL_COMMITS]))?;
    printed.trim().parse().map_err(|_| format!("the commit count must be a number, but is {printed:?}"))
}
