//! Temporary stores on loopback, and what their servers spend on a measurement.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tenure_measure::cpu::Sample;

use super::build::{Program, Programs};
use super::failure::Failure;
use super::results::Figures;
use super::worker::{Request, Worker};
use crate::process::{clean_command, output};

/// The stores of `cargo xtask store`, and their names in tables and plots.
pub(super) const STORES: [(&str, &str); 11] = [
    ("redis", "Redis"),
    ("cluster", "Redis Cluster, one node"),
    ("cluster-6", "Redis Cluster, six nodes"),
    ("redlock", "Redlock, five servers"),
    ("sqlite", "SQLite"),
    ("postgres", "PostgreSQL"),
    ("postgres-session", "PostgreSQL, hold=session"),
    ("mysql", "MariaDB"),
    ("etcd", "etcd, one member"),
    ("etcd-3", "etcd, three members"),
    ("zookeeper", "ZooKeeper"),
];

/// The servers keep their data here, because `/tmp` is often in memory, where a commit would not be durable.
const DATA_FOLDER: &str = "/var/tmp";
/// Prints the URL, and keeps the store running until its input is closed, which also happens if xtask is killed.
const KEEP_RUNNING: &str = r#"echo "$TENURE_URL"; read -r line || true"#;
const ZOOKEEPER_WARM_UP_ROUNDS: u32 = 12;

pub(super) fn title(store: &str) -> &str {
    STORES.iter().find(|(name, _)| *name == store).map_or(store, |(_, title)| title)
}

/// Returns the type of the file system on which the servers keep their data.
pub(super) fn file_system() -> Result<String, String> {
    let table = output(Command::new("df").args(["--output=fstype", DATA_FOLDER]))?;
    match table.lines().last().unwrap_or_default().trim() {
        kind @ ("tmpfs" | "ramfs") => Err(format!("{DATA_FOLDER} must be on a disk, but is on {kind}")),
        kind => Ok(kind.to_owned()),
    }
}

/// A running store. Dropping it stops its servers.
pub(super) struct Store {
    /// The process of `cargo xtask store`. The servers are its descendants, and the only ones that are not idle.
    launcher: Child,
    pub(super) url: String,
}

impl Store {
    pub(super) fn start(root: &Path, name: &str) -> Result<Store, String> {
        let mut launcher = clean_command("cargo")
            .args(["xtask", "store", name, "sh", "-c", KEEP_RUNNING])
            .current_dir(root)
            .env("PORT", "0")
            .env("TMPDIR", DATA_FOLDER)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cargo xtask store: {error}"))?;
        let printed = BufReader::new(launcher.stdout.as_mut().expect("the output is piped"));
        let url = printed.lines().next().and_then(Result::ok).unwrap_or_default();
        let store = Store { launcher, url };
        if store.url.is_empty() {
            return Err(format!("the store {name} did not start"));
        }
        Ok(store)
    }

    pub(super) fn start_warm(programs: &Programs, name: &str, round: Duration) -> Result<Store, Failure> {
        let store = Store::start(&programs.root, name)?;
        store.warm_up(programs, round)?;
        Ok(store)
    }

    /// Brings a new store into its steady state: a database gets its tables, and ZooKeeper's JVM gets time to compile.
    fn warm_up(&self, programs: &Programs, round: Duration) -> Result<(), Failure> {
        let mut worker = Worker::start(programs.command(Program::Rust, &self.url))?;
        let load = Request { library: "tenure", workload: "free", count: 64, duration: round };
        if self.is_sql() {
            let init = Request { workload: "init", ..load };
            if programs.baseline.is_some() {
                Worker::start(programs.command(Program::EarlierCommit, &self.url))?.run(&init, self)?;
            }
            worker.run(&init, self)?;
        } else if self.url.starts_with("zk:") {
            for _ in 0..ZOOKEEPER_WARM_UP_ROUNDS {
                worker.run(&load, self)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_sql(&self) -> bool {
        self.url.starts_with("postgres:") || self.url.starts_with("mysql:")
    }

    /// Starts to measure what the servers spend.
    pub(super) fn meter(&self) -> Meter<'_> {
        Meter { store: self, at_start: self.server_cpu() }
    }

    /// Returns `None` if the store has no server.
    fn server_cpu(&self) -> Option<Sample> {
        (!self.url.starts_with("sqlite:")).then(|| Sample::of_descendants(self.launcher.id()))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // At the end of its input, the launcher stops the servers and removes their data.
        drop(self.launcher.stdin.take());
        let _ = self.launcher.wait();
    }
}

/// The CPU time of a store's servers at the start of a measurement.
pub(super) struct Meter<'a> {
    store: &'a Store,
    at_start: Option<Sample>,
}

impl Meter<'_> {
    /// Adds the servers' CPU time per cycle to `figures`.
    pub(super) fn finish(self, cycles: f64, figures: &mut Figures) {
        if let Some((now, at_start)) = self.store.server_cpu().zip(self.at_start) {
            figures.insert("server_cpu_us".to_owned(), now.seconds_since(&at_start) * 1e6 / cycles);
        }
    }
}
