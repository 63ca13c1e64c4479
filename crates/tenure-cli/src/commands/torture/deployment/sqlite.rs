//! An SQLite file, and what other programs do to it and to its disk.

use std::io;
use std::path::PathBuf;

use tempfile::TempDir;
use tenure::engine::sqlite;
use tenure_lab::server::{ForeignWrite, OperationError};

use super::{Deployment, Server, unsupported};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::operator::Workload;

/// How long the file cannot be written, in TTLs. It exceeds the request timeout plus the longest TTL, so that the run
/// detects a client that gives up on a release.
const OUTAGE_TTLS: f64 = 4.0;

pub(in crate::commands::torture) struct SqliteFile {
    folder: TempDir,
}

impl SqliteFile {
    pub(in crate::commands::torture) fn create() -> io::Result<SqliteFile> {
        Ok(SqliteFile { folder: tempfile::Builder::new().prefix("tenure-torture-store-").tempdir()? })
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("locks.sqlite")
    }

    fn flag(&self) -> PathBuf {
        self.folder.path().join("disk-full")
    }

    fn write_for_long(&self, workload: &Workload) -> io::Result<()> {
        let _transaction = ForeignWrite::begin(&self.path())?;
        workload.run_for_ttls(OUTAGE_TTLS);
        Ok(())
    }

    fn fill_disk(&self, workload: &Workload) -> io::Result<()> {
        std::fs::write(self.flag(), "")?;
        workload.run_for_ttls(OUTAGE_TTLS);
        std::fs::remove_file(self.flag())
    }
}

impl Deployment for SqliteFile {
    fn url(&self) -> String {
        sqlite::url_of(&self.path())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        Vec::new()
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::ForeignWrite => self.write_for_long(workload),
            Fault::DiskFull => self.fill_disk(workload),
            other => Err(unsupported(other)),
        }?)
    }

    fn disk_full_flag(&self) -> Option<PathBuf> {
        Some(self.flag())
    }
}
