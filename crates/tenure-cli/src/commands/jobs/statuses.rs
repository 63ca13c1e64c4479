//! Reads the status of many named jobs.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tenure::{ErrorKind, JobStatus, Tenure};

const CONCURRENT_READS: usize = 64;
/// Fewer jobs are read one by one on every engine.
const MIN_LISTED_JOBS: usize = 10;
/// A listing also has the jobs of other programs, so its time is limited in proportion to the wanted ones.
const LISTING_TIME_PER_JOB: Duration = Duration::from_millis(10);

/// What is known of one job: its status, that it has no record, or the error that concerns only its key.
pub(crate) type Reading = tenure::Result<Option<JobStatus>>;

/// Returns the readings in the order of the keys, which must be distinct. Fails if the store cannot be read at all.
pub(crate) async fn read(tenure: &Tenure, keys: &[String]) -> tenure::Result<Vec<Reading>> {
    let listed = list(tenure, keys).await;
    let read_one = async |key: &String| match listed.get(key.as_str()) {
        Some(status) => Ok(Ok(Some(status.clone()))),
        None => match tenure.job_status(key).await {
            Err(error) if error.is_unavailable() || error.is_schema_missing() => Err(error),
            reading => Ok(reading),
        },
    };
    let readings: Vec<Reading> =
        stream::iter(keys).map(read_one).buffered(CONCURRENT_READS).try_collect().await?;
    // A permission or a clock may be missing for one key, or for the whole store.
    let may_concern_store =
        |reading: &Reading| reading.as_ref().is_err_and(|error| error.kind() != ErrorKind::NotALock);
    match readings.first() {
        Some(Err(error)) if readings.iter().all(may_concern_store) => Err(error.clone()),
        _ => Ok(readings),
    }
}

/// Returns the jobs that a listing finds in time. A SQL client sends one query per connection at a time, but reads a
/// page of records in one.
async fn list<'a>(tenure: &Tenure, keys: &'a [String]) -> HashMap<&'a str, JobStatus> {
    let mut listed = HashMap::new();
    let engine = tenure.guarantees().engine;
    if keys.len() < MIN_LISTED_JOBS || !["postgres", "mysql"].iter().any(|name| engine.starts_with(name)) {
        return listed;
    }
    let wanted: HashSet<&str> = keys.iter().map(String::as_str).collect();
    let mut jobs = tenure.list_jobs(wanted.iter().copied().reduce(common_prefix).unwrap_or_default());
    let listing = async {
        // After an error, the read of each key reports the cause.
        while listed.len() < wanted.len()
            && let Ok(Some(job)) = jobs.next().await
        {
            listed.extend(wanted.get(job.key.as_str()).map(|key| (*key, job)));
        }
    };
    let timeout = LISTING_TIME_PER_JOB.saturating_mul(u32::try_from(keys.len()).unwrap_or(u32::MAX));
    let _ = tokio::time::timeout(timeout, listing).await;
    listed
}

fn common_prefix<'a>(one: &'a str, other: &str) -> &'a str {
    let shared = one.chars().zip(other.chars()).take_while(|(left, right)| left == right);
    &one[..shared.map(|(character, _)| character.len_utf8()).sum()]
}
