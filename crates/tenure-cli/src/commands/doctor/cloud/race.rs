//! Checks that the store's conditional writes are atomic: of several concurrent ones, exactly one must succeed.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use tenure::engine::cas::{Write, Written};
use tenure::{Error, Result};

use super::records::Records;
use super::scratch::Scratch;
use crate::commands::doctor::check::Check;
use crate::commands::doctor::finding::{Finding, Level};

/// How many writes compete in one race.
const WRITERS: usize = 8;
/// On every store, this many new records each have one race to create them and one to replace them.
const ROUNDS: usize = 5;
/// The number of creates on S3. MinIO with several pools has two winners in only some of them.
const S3_CREATES: usize = 40;
/// After this time, no create beyond [`ROUNDS`] begins. SeaweedFS takes seconds for each race.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The number of warnings that end the races. The first one does not, because it could hide an error.
const MAX_WARNINGS: usize = 3;

/// Adds the records that it may have created to `written`.
pub(super) async fn check(records: &Records<'_>, prefix: &str, written: &mut Vec<Scratch>) -> Finding {
    let is_s3 = records.store.profile().name == "s3";
    let begun = Instant::now();
    let mut creates = 0;
    let mut warnings = Vec::new();
    let wants_more =
        |creates| creates < ROUNDS || (is_s3 && creates < S3_CREATES && begun.elapsed() < TIME_LIMIT);
    while wants_more(creates) && warnings.len() < MAX_WARNINGS {
        // Each create has a new name, because the user may lack the permission to delete.
        written.push(if is_s3 { Scratch::unlisted() } else { Scratch::new(prefix) });
        let record = &written[written.len() - 1];
        let races = if creates < ROUNDS { 2 } else { 1 };
        for _ in 0..races {
            match race(records, record).await {
                Ok(Some(finding)) if finding.level == Level::Error => return finding,
                Ok(warning) => warnings.extend(warning),
                Err(error) => warnings.push(unfinished(&error)),
            }
        }
        creates += 1;
    }
    let found = format!(
        "exactly one of {WRITERS} writers won each race: {creates} to create a record, {ROUNDS} to replace it"
    );
    warnings.into_iter().next().unwrap_or_else(|| Finding::ok(Check::ConcurrentWrites, found))
}

/// Lets writes compete to create the record, or to replace it if it exists.
async fn race(records: &Records<'_>, record: &Scratch) -> Result<Option<Finding>> {
    // Concurrent reads open the connections, so that the writes arrive together.
    let reading = try_join_all((0..WRITERS).map(|_| records.read(&record.name))).await?.swap_remove(0);
    let kind = if reading.cell.is_none() { "creates" } else { "replaces" };
    let writes: Vec<Write> = (0..WRITERS).map(|_| record.write_over(&reading)).collect();
    let sent = Instant::now();
    let replies = join_all(writes.iter().map(|write| records.write(write))).await;
    let elapsed = sent.elapsed();
    let timeout = records.timeout;
    let slowness = (elapsed > timeout).then(|| {
        Level::Warning.finding(
            Check::ConcurrentWrites,
            format!(
                "{WRITERS} concurrent {kind} of one record took {elapsed:.1?}, but the timeout is {timeout:?}"
            ),
            "Clients that compete for a lock can fail instead of waiting.",
            "Raise timeout in the URL.",
        )
    });
    Ok(judge(kind, replies)?.or(slowness))
}

fn unfinished(error: &Error) -> Finding {
    Level::Warning.finding(
        Check::ConcurrentWrites,
        format!("not checked: {error}"),
        "Mutual exclusion depends on this check, and clients that compete for a lock can fail in the same way.",
        "Fix the cause that the message names, or raise timeout in the URL if the store is slow. Run doctor again.",
    )
}

/// Returns a finding unless exactly one write has succeeded.
fn judge(kind: &str, replies: Vec<Result<Written>>) -> Result<Option<Finding>> {
    let winners = replies.iter().filter(|reply| matches!(reply, Ok(Written::Done { .. }))).count();
    let found = format!("{winners} of {} concurrent {kind} of one record succeeded", replies.len());
    if winners > 1 {
        return Ok(Some(Level::Error.finding(
            Check::ConcurrentWrites,
            found,
            "The store's conditional writes are not atomic, so several clients can hold one lock.",
            "Use another store, or MinIO with a single server pool. If a proxy or a cache is in front of \
             the store, bypass it.",
        )));
    }
    // A write that failed may have been executed as well.
    if let Some(error) = replies.into_iter().find_map(Result::err) {
        return Err(error);
    }
    Ok((winners == 0).then(|| {
        Level::Warning.finding(
            Check::ConcurrentWrites,
            found,
            "The store rejects all writes that compete, or throttles them, so a contended lock is slow to acquire.",
            "Check the store's rate limits, and run doctor again.",
        )
    }))
}

#[cfg(test)]
mod tests {
    use tenure::ErrorKind;
    use tenure::engine::cas::Version;

    use super::*;

    #[test]
    fn exactly_one_write_must_succeed() {
        let done = || Ok(Written::Done { version: Version::new("1"), time: None });
        let rejected = || Ok(Written::Rejected { pause: Duration::ZERO });
        let failed = || Err(Error::new(ErrorKind::Unavailable, "no reply"));
        let level = |replies| judge("creates", replies).map(|found| found.map(|finding| finding.level)).ok();
        assert_eq!(level(vec![rejected(), done()]), Some(None));
        assert_eq!(level(vec![done(), failed(), done()]), Some(Some(Level::Error)));
        assert_eq!(level(vec![rejected(), rejected()]), Some(Some(Level::Warning)));
        assert_eq!(level(vec![done(), failed()]), None);
    }
}
