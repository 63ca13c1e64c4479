//! Lists run records, and deletes the expired ones that the server does not delete by itself: those of runs that never
//! recorded their end, were withdrawn or were forgotten.

use std::time::Duration;

use futures_util::future::join_all;

use super::Redis;
use super::connection::Request;
use super::lock::scripts::PRUNE;
use super::lock::{names, replies, requests};
use super::resp::{Encoder, Value};
use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::{Cursor, Engine, Page, PrunePage, Record, RecordPage};

impl Redis {
    /// Scans one page of names, and returns the keys that have a run record.
    pub(super) async fn keys_with_records(&self, after: Option<Cursor>) -> Result<Page> {
        let prefix = &self.options.prefix;
        let after = after.as_ref().map(|cursor| &*cursor.0);
        let reply = self.commands.request(requests::scan(after, prefix, names::AUXILIARY_PREFIX)?).await?;
        let (found, next) = replies::parse_scan(&reply)?;
        let keys = found.into_iter().filter_map(|name| names::key_of_record(name, prefix)).collect();
        Ok(Page { keys, next })
    }

    /// Scans one page of names, and reads their run records in one round trip. `engine` inspects each key whose read
    /// is rejected, so that it follows a cluster's redirection or reports the error.
    pub(super) async fn record_page(
        &self,
        starts_with: &str,
        after: Option<Cursor>,
        engine: &dyn Engine,
    ) -> Result<RecordPage> {
        let Page { mut keys, next } = self.keys_with_records(after).await?;
        keys.retain(|key| key.as_str().starts_with(starts_with));
        let mut records = Vec::new();
        if keys.is_empty() {
            return Ok(RecordPage { records, next });
        }
        let mut reads = Encoder::default();
        for key in &keys {
            let names = self.names(key)?;
            reads.command(2).word(b"GET").parts(&names.note());
            // Only a running job needs its lock. Without this, a missing permission would fail only some listings.
            reads.command(2).word(b"PTTL").parts(&names.lock());
        }
        reads.command(1).word(b"TIME");
        let reply = self.commands.request(Request::several(reads.into_bytes(), 2 * keys.len() + 1)).await?;
        let (time, values) = reply.list()?.split_last().ok_or_else(|| reply.error())?;
        let now = time.time()?;
        for (key, replies) in keys.into_iter().zip(values.chunks(2)) {
            let stored = if replies.iter().any(|reply| matches!(reply, Value::Error(_))) {
                match engine.inspect(&key).await {
                    Err(error) if error.kind() == ErrorKind::NotALock => None,
                    view => view?.record,
                }
            } else {
                replies[0].text().and_then(|text| parse_record(text, now))
            };
            records.extend(stored.map(|(record, age)| (key, record, age)));
        }
        Ok(RecordPage { records, next })
    }

    /// Deletes the run record of a key if it has expired, and returns the number of deleted records.
    pub(super) async fn delete_expired_record(&self, key: &Key) -> Result<u64> {
        let names = self.names(key)?;
        let mut call = Encoder::default();
        PRUNE.call(&mut call, 2, 0).parts(&names.lock()).parts(&names.note());
        let reply = self.commands.request(Request::script(&PRUNE, call)).await?;
        reply.count().ok_or_else(|| reply.error())
    }
}

/// Parses `<Unix milliseconds>:<record>`, and returns the record and its age.
fn parse_record(stored: &[u8], now: Duration) -> Option<(Record, Duration)> {
    let colon = stored.iter().position(|byte| *byte == b':')?;
    let written_at = Duration::from_millis(std::str::from_utf8(&stored[..colon]).ok()?.parse().ok()?);
    Some((Record(stored[colon + 1..].to_vec()), now.saturating_sub(written_at)))
}

/// Awaits the deletions of one page.
pub(super) async fn collect_deletions(
    deletions: Vec<impl Future<Output = Result<u64>>>,
    next: Option<Cursor>,
) -> Result<PrunePage> {
    let mut records = 0;
    for deleted in join_all(deletions).await {
        match deleted {
            Ok(count) => records += count,
            // The scan also finds the records of keys that this user may not access.
            Err(error) if error.kind() == ErrorKind::Denied => {}
            Err(error) => return Err(error),
        }
    }
    Ok(PrunePage { keys: 0, records, next })
}
