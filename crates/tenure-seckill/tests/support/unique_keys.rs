//! Detects and repairs missing unique keys.

use std::fmt::Debug;

use tenure_seckill::database::DatabaseError;

use crate::support::TestDatabase;
use crate::support::served::{report, seckill};

/// Runs the first statement of each repair that the audit prints. Returns their number.
pub(crate) fn repair(database: &TestDatabase) -> usize {
    let audit = seckill(&["audit", "s", "--db", &database.url()]).output().unwrap();
    assert_eq!(audit.status.code(), Some(1), "{audit:?}");
    let report = report(&audit);
    let findings = report["findings"].as_array().unwrap();
    for finding in findings {
        assert_eq!(finding["invariant"], "keys", "{finding}");
        let statements: Vec<&str> = finding["what"].as_str().unwrap().split('`').collect();
        assert_eq!(database.value(statements[3]), None, "{finding}");
        database.run(statements[1]);
    }
    findings.len()
}

#[track_caller]
pub(crate) fn assert_lacks<T: Debug>(result: Result<T, DatabaseError>, table: &str, columns: &str) {
    let Err(DatabaseError::Failed(error)) = result else { panic!("{table}: {result:?}") };
    assert!(error.to_string().contains(&format!("{table} lacks its unique key on ({columns})")), "{error}");
}
