//! A SQLite file in a temporary folder. The harness reads the ground truth over a separate connection, with plain SQL.

use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use rusqlite::Connection;
use tempfile::TempDir;
use tenure::engine::{Engine, Moment, sqlite};
use tenure::internals::open_engine;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Guarantees, Key, Tenure};

use super::{Harness, OldJob, background, connect_client, guarantees_of};

/// A dedicated SQLite file.
#[derive(Debug)]
pub struct SqliteHarness {
    // Dropped before the folder, so that the file is closed before it is deleted.
    raw: Mutex<Option<Connection>>,
    folder: TempDir,
}

impl Default for SqliteHarness {
    fn default() -> SqliteHarness {
        let folder = tempfile::Builder::new().prefix("tenure-sqlite-").tempdir();
        SqliteHarness { raw: Mutex::default(), folder: folder.expect("a test can make a folder") }
    }
}

impl SqliteHarness {
    /// Returns the path of the database file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.folder.path().join("locks.sqlite")
    }

    /// Returns the folder that contains the database file.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The URL of the file.
    #[must_use]
    pub fn url(&self) -> String {
        sqlite::url_of(&self.path())
    }

    /// Returns the sorted names of all files in the database's folder and its subfolders.
    #[must_use]
    pub fn files(&self) -> Vec<String> {
        let mut files = Vec::new();
        let mut folders = vec![self.folder.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
                if entry.path().is_dir() {
                    folders.push(entry.path());
                } else {
                    files.push(entry.file_name().to_string_lossy().into_owned());
                }
            }
        }
        files.sort_unstable();
        files
    }

    /// Queries the file; `None` while it does not exist.
    fn query<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        let mut raw: MutexGuard<'_, Option<Connection>> = self.raw.lock();
        if raw.is_none() {
            if !self.path().exists() {
                return None;
            }
            let connection = Connection::open(self.path()).expect("the database can be opened");
            connection.busy_timeout(tenure_lab::patience::HANG).expect("the timeout can be set");
            *raw = Some(connection);
        }
        let connection = raw.as_ref()?;
        Some(query(connection).unwrap_or_else(|error| panic!("the ground truth cannot be read: {error}")))
    }
}

fn now() -> i64 {
    i64::try_from(Moment::now().as_nanos()).expect("a machine is not up for centuries")
}

fn hex(bytes: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(bytes))
}

#[async_trait]
impl Harness for SqliteHarness {
    fn name(&self) -> &'static str {
        "sqlite"
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("sqlite")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&self.url(), &background()).await.unwrap_or_else(|error| panic!("{error}"))
    }

    async fn tenure(&self) -> Tenure {
        connect_client(&self.url()).await
    }

    fn client_url(&self) -> Option<String> {
        Some(self.url())
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let owners = self.query(|raw| {
            let mut owners = raw.prepare("SELECT owner FROM holds WHERE key = ?1 AND until > ?2")?;
            owners.query_map((key.as_str(), now()), |row| row.get(0).map(hex))?.collect()
        });
        owners.unwrap_or_default()
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let queried_at = now();
        let longest = "SELECT max(until) FROM holds WHERE key = ?1 AND until > ?2";
        let until = self.query(|raw| {
            raw.query_row(longest, (key.as_str(), queried_at), |row| row.get::<_, Option<i64>>(0))
        });
        let until = until.flatten()?;
        u64::try_from(until - queried_at).ok().map(Duration::from_nanos)
    }

    async fn evict(&self, key: &Key) {
        self.query(|raw| raw.execute("DELETE FROM holds WHERE key = ?1", [key.as_str()]));
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        let until = now() + i64::try_from(ttl.as_nanos()).expect("the TTL fits in 64 bits");
        let owner: [u8; 16] = rand::rng().random();
        let client: [u8; 16] = rand::rng().random();
        self.query(|raw| {
            let transaction = raw.unchecked_transaction()?;
            transaction.execute("DELETE FROM holds WHERE key = ?1", [key.as_str()])?;
            let usurper = "INSERT INTO holds VALUES (?1, ?2, 0, 0, 0, ?3, ?4, 1, 'somebody-else', 0, x'')";
            transaction.execute(usurper, (key.as_str(), owner, client, until))?;
            transaction.commit()
        });
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        let rows = OldJob::rows(jobs, "");
        let insert =
            format!("INSERT INTO notes SELECT column1, CAST(column2 AS BLOB), column3 FROM (VALUES {rows})");
        self.query(|raw| raw.execute_batch(&insert)).is_some()
    }

    async fn leftovers(&self) -> Vec<String> {
        let left = self.query(|raw| {
            let mut left = raw.prepare(
                "SELECT 'lock on ' || key FROM holds WHERE until > ?1
                 UNION ALL SELECT 'queue entry for ' || key FROM places WHERE deadline > ?1",
            )?;
            left.query_map([now()], |row| row.get(0))?.collect()
        });
        left.unwrap_or_default()
    }
}
