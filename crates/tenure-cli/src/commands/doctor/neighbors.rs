//! Finds out whether another application keeps its keys in the Redis database of the locks.

use tenure::internals::Url;
use tenure_lab::raw::redis::{Raw, Value};

use super::Result;
use super::check::Check;
use super::finding::{Finding, Level};
use super::server::Stream;

/// How many keys are examined at most. A cache has so many keys that one of them is among the first.
const SAMPLE_SIZE: usize = 200;
/// How many calls of `SCAN` collect the sample. A call can return no key although there are more.
const MAX_SCANS: usize = 20;

/// Returns no finding if the user may not list or read the keys.
pub(super) fn check(connection: &mut Raw<Box<dyn Stream>>, url: &Url) -> Option<Finding> {
    let path = if url.scheme == "redis+unix" { "" } else { url.path.trim_matches('/') };
    let database =
        Some(url.parameter("db").unwrap_or(path)).filter(|number| !number.is_empty()).unwrap_or("0");
    if !has_other_keys(connection, database).ok()? {
        return Some(Finding::ok(
            Check::OtherApplications,
            format!("no other application's keys were found in database {database}"),
        ));
    }
    let advice = if url.scheme.ends_with("+cluster") {
        "Use a dedicated cluster for locks, or make sure that nothing flushes this one."
    } else {
        "Use a dedicated server for locks, or at least a dedicated database, as in redis://HOST/5. Stop all \
         clients before you change their URL."
    };
    Some(Level::Note.finding(
        Check::OtherApplications,
        format!("database {database} also contains other keys"),
        "If an application clears its cache with FLUSHDB, it deletes held locks and run records. Two clients can \
         then hold one lock, and a daily job can run twice.",
        advice,
    ))
}

fn has_other_keys(connection: &mut Raw<Box<dyn Stream>>, database: &str) -> Result<bool> {
    if database != "0" {
        connection.demand(&["SELECT", database])?;
    }
    for name in sample(connection)? {
        if !belongs_to_tenure(connection, &name)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn sample(connection: &mut Raw<Box<dyn Stream>>) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let mut cursor = "0".to_owned();
    for _ in 0..MAX_SCANS {
        let Value::List(mut reply) = connection.demand(&["SCAN", &cursor, "COUNT", "100"])? else { break };
        names.extend(reply.pop().map(Value::texts).unwrap_or_default());
        cursor = reply.pop().and_then(Value::text).unwrap_or_default();
        if cursor == "0" || names.len() >= SAMPLE_SIZE {
            break;
        }
    }
    names.truncate(SAMPLE_SIZE);
    Ok(names)
}

/// Whether a key is a lock or an auxiliary key, under any prefix. So is a key that has disappeared, as locks do.
fn belongs_to_tenure(connection: &mut Raw<Box<dyn Stream>>, name: &str) -> Result<bool> {
    if name.contains("tenure:{") || name.contains("tenure:token") {
        return Ok(true);
    }
    // A name that is not UTF-8 cannot be sent back, and Tenure has none.
    if name.contains(char::REPLACEMENT_CHARACTER) {
        return Ok(false);
    }
    let is_lock =
        matches!(connection.ask(&["GETRANGE", name, "0", "2"])?, Value::Text(start) if start == "t1:");
    Ok(is_lock || connection.demand(&["EXISTS", name])?.int() == Some(0))
}
