//! Checks Kubernetes and S3, whose locks are records with compare-and-swap.
//!
//! Neither store has settings that a client can read, so the checks observe how it treats dedicated records.

mod clock;
mod race;
mod records;
mod scratch;

use futures_util::future::join_all;
use tenure::engine::cas::{CellStore, Options, Written, cell_name};
use tenure::{ErrorKind, Result, Tenure};

use self::records::Records;
use self::scratch::Scratch;
use super::check::Check;
use super::finding::{Finding, Level};
use crate::args::duration;
use crate::cloud;

/// How many of the records that remain a finding names.
const MAX_NAMED_RECORDS: usize = 6;

/// Checks the store, and then deletes the records of the checks and of the lock `measured_key`.
pub(super) async fn examine(
    url: &str,
    tenure: &Tenure,
    store: &dyn CellStore,
    measured_key: &str,
) -> Vec<Finding> {
    let timeout = cloud::parameter(url, "timeout").and_then(|text| duration::positive(&text).ok());
    let records = Records { store, timeout: timeout.unwrap_or(Options::default().timeout) };
    let prefix = cloud::parameter(url, "prefix").unwrap_or_default();
    let measured = cell_name(&format!("{prefix}{measured_key}"));
    // The delay is the URL's `skew`, and a tick for each of two readings.
    let skew = tenure.engine().takeover_delay().map(|delay| delay.saturating_sub(store.profile().tick * 2));
    let mut findings = Vec::from_iter(store.location().map(|location| Finding::ok(Check::Store, location)));
    findings.extend(check_encryption(&records));
    findings.push(check_listing(&records).await);
    findings.push(clock::check(&records, &measured, skew).await.unwrap_or_else(not_checked(Check::Clock)));
    let mut written = Vec::new();
    findings.push(race::check(&records, &prefix, &mut written).await);
    if let Some(record) = written.first() {
        let deleted = check_deleted(&records, record).await;
        findings.extend(deleted.unwrap_or_else(|error| Some(not_checked(Check::DeletedRecords)(error))));
    }
    let mut names = vec![measured];
    names.extend(written.into_iter().map(|record| record.name));
    findings.push(clean_up(&records, &names).await);
    findings
}

/// Reports a check that a failed request has ended.
fn not_checked(check: Check) -> impl Fn(tenure::Error) -> Finding {
    move |error| {
        Level::Note.finding(
            check,
            format!("not checked: {error}"),
            "Locks depend on this property of the store.",
            "Fix the cause that the message names, and run doctor again.",
        )
    }
}

#[cfg_attr(not(any(feature = "kubernetes", feature = "s3")), allow(unused_variables))]
fn check_encryption(records: &Records<'_>) -> Option<Finding> {
    #[cfg(feature = "kubernetes")]
    if let Some(leases) = records.downcast::<tenure_kubernetes::LeaseStore>() {
        if leases.verifies_server() {
            return Some(Finding::ok(Check::ConnectionSecurity, "encrypted"));
        }
        return Some(Level::Warning.finding(
            Check::ConnectionSecurity,
            "the API server's certificate is not verified, or the connection is not encrypted",
            "An attacker on the network can impersonate the server, read the token and grant any lock.",
            "Use https:// and certificate-authority in the kubeconfig, without insecure-skip-tls-verify.",
        ));
    }
    #[cfg(feature = "s3")]
    if let Some(bucket) = records.downcast::<tenure::engine::s3::S3Store>() {
        if bucket.is_encrypted() {
            return Some(Finding::ok(Check::ConnectionSecurity, "encrypted"));
        }
        let endpoint = tenure::internals::Url::read(bucket.address().split(',').next()?).ok()?;
        return Some(Finding::tls(&endpoint, "Use an endpoint that begins with https://."));
    }
    None
}

async fn check_listing(records: &Records<'_>) -> Finding {
    match records.list().await {
        Ok(()) => Finding::ok(Check::Listing, "this user may list the locks"),
        Err(error) if error.kind() == ErrorKind::Denied => Level::Note.finding(
            Check::Listing,
            error,
            "Locks work without this permission, but `tenure who` works only with a key.",
            "Grant the verb list on Leases in Kubernetes, or s3:ListBucket on the prefix in S3.",
        ),
        Err(error) => not_checked(Check::Listing)(error),
    }
}

/// Replaces a record that has been deleted. Returns `None` if there is no record, or if it cannot be deleted.
async fn check_deleted(records: &Records<'_>, record: &Scratch) -> Result<Option<Finding>> {
    let reading = records.read(&record.name).await?;
    if reading.cell.is_none() {
        return Ok(None);
    }
    records.delete(&record.name).await?;
    Ok(Some(match records.write(&record.write_over(&reading)).await? {
        Written::Done { .. } => Level::Warning.finding(
            Check::DeletedRecords,
            "the store accepts a conditional replace of a deleted record",
            "If a lock's record is deleted, an outdated write can bring it back, so its holder may not notice the \
             deletion.",
            "Upgrade the store. Until then, let nothing delete the records of keys that are in use.",
        ),
        _ => Finding::ok(Check::DeletedRecords, "the store rejects a conditional replace of a deleted record"),
    }))
}

async fn clean_up(records: &Records<'_>, names: &[String]) -> Finding {
    let mut remaining = Vec::new();
    let mut last_error = None;
    let results = join_all(names.iter().map(|name| records.delete(name))).await;
    for (name, result) in names.iter().zip(results) {
        if let Err(error) = result {
            remaining.push(records.store.locate(name));
            last_error = Some(error);
        }
    }
    let Some(error) = last_error else {
        return Finding::ok(Check::Cleanup, "doctor has left no record behind");
    };
    if remaining.len() > MAX_NAMED_RECORDS {
        let others = remaining.split_off(2).len();
        remaining.push(format!("and {others} more whose names begin with tenure-doctor-"));
    }
    Level::Note.finding(
        Check::Cleanup,
        format!("doctor could not delete {}: {error}", remaining.join(", ")),
        "Locks need no permission to delete, and these records are harmless.",
        "Delete them as a user who may, or leave them to `tenure prune` on Kubernetes or to a lifecycle rule on S3.",
    )
}
