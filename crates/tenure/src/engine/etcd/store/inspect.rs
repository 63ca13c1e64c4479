//! Reading locks for operators: the queue of a key, and a listing of the keys that are held.
//!
//! Other applications may keep many large values under the same prefix, and even below a lock's key. These reads
//! therefore fetch names first, and fetch values only for names that may be lock entries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;

use super::Store;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::{Cursor, Holder, Page};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::{
    Header, KeyValue, Op, OpResult, RangeRequest, RangeResponse, TimeToLiveRequest, TxnRequest,
};
use crate::engine::etcd::names::{self, Entry, prefix_end};
use crate::engine::etcd::queue::Queue;
use crate::engine_common::batch::Snapshot;

/// The number of names that one request reads.
const NAMES_PER_PAGE: i64 = 1000;
/// The number of values that one request reads. A value of another application may be as large as 1.5 MiB.
const VALUES_PER_PAGE: usize = 32;

impl Store {
    pub(super) async fn snapshot(&self, key: &Key) -> Result<Snapshot> {
        match self.snapshot_once(key).await {
            Err(failure) if failure.is_compacted() => Ok(self.snapshot_once(key).await?),
            snapshot => Ok(snapshot?),
        }
    }

    async fn snapshot_once(&self, key: &Key) -> Result<Snapshot, Failure> {
        let queue = self.scan_queue_once(key).await?;
        let leases: BTreeSet<i64> = queue.order.holders().iter().map(|entry| entry.lease).collect();
        let lookups = leases.into_iter().map(|id| async move {
            Ok::<_, Failure>((id, self.requests.send(&TimeToLiveRequest { id }).await?.ttl))
        });
        // The record is read at the queue's revision. Otherwise a job that begins or ends between the two reads would
        // appear as a `running` record without a holder, which means that it has failed.
        let (remaining_seconds, record) =
            tokio::try_join!(try_join_all(lookups), self.read_record(key, queue.revision))?;
        let remaining_seconds = BTreeMap::from_iter(remaining_seconds);
        let note = match record {
            Some(value) => Some(self.with_age(value).await),
            None => None,
        };
        let holders = queue.order.holders().iter().filter_map(|entry| {
            // A negative TTL means that the lease has expired since the scan, and the holder with it.
            let seconds = u64::try_from(remaining_seconds[&entry.lease]).ok()?;
            Some(holder(entry, Duration::from_secs(seconds)))
        });
        Ok(Snapshot {
            holders: holders.collect(),
            waiters: queue.order.waiters().iter().filter_map(|entry| entry.owner).collect(),
            note,
            physical: vec![String::from_utf8_lossy(&self.directory(key)).into_owned(), self.record_name(key)],
        })
    }

    /// Reads the whole queue of a key, as it was at one revision.
    pub(super) async fn scan_queue(&self, key: &Key) -> Result<Queue, Failure> {
        match self.scan_queue_once(key).await {
            Err(failure) if failure.is_compacted() => self.scan_queue_once(key).await,
            scanned => scanned,
        }
    }

    async fn scan_queue_once(&self, key: &Key) -> Result<Queue, Failure> {
        let directory = self.directory(key);
        let mut range =
            RangeRequest { limit: NAMES_PER_PAGE, keys_only: true, ..RangeRequest::directory(&directory) };
        let mut candidates = Vec::new();
        let mut names_read = 0;
        loop {
            let page = self.requests.send(&range).await?;
            if range.revision == 0 {
                range.revision = page.header.as_ref().map_or(0, |header| header.revision);
            }
            names_read += page.kvs.len();
            let next = continues_after(&page).map(|last| next_child(&directory, last));
            candidates.extend(possible_entries(page.kvs).filter(|name| names::split(name).0 == directory));
            let Some(next) = next else { break };
            range.key = next;
        }
        if names_read > 0 && candidates.len() == names_read {
            // Nothing else is stored below the key, so one request reads the queue.
            return self.read_queue(key, RangeRequest::directory(&directory)).await;
        }
        let kvs = self.read_values(&candidates, range.revision).await?;
        let header = Some(Header { revision: range.revision });
        Ok(Queue::parse(&directory, RangeResponse { header, kvs, ..RangeResponse::default() }))
    }

    pub(super) async fn list_page(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let start = format!("{}{starts_with}", self.prefix).into_bytes();
        let range_end = prefix_end(&start);
        let key = match after {
            Some(cursor) => name_of(cursor)?,
            None if start.is_empty() => vec![0],
            None => start,
        };
        let range = RangeRequest {
            key,
            range_end,
            limit: NAMES_PER_PAGE,
            keys_only: true,
            ..RangeRequest::default()
        };
        let page = self.requests.send(&range).await?;
        let next = continues_after(&page).map(|last| cursor_at(&next_name(last)));
        let found = if shows_leases(&page.kvs) {
            page.kvs
        } else {
            let candidates: Vec<Vec<u8>> = possible_entries(page.kvs).collect();
            self.read_values(&candidates, 0).await?
        };
        let mut keys: Vec<Key> =
            found.into_iter().filter_map(|found| Entry::parse(found)?.key(&self.prefix)).collect();
        keys.dedup();
        Ok(Page { keys, next })
    }

    /// Reads those of `names` that exist at `revision`. The revision 0 means the current one.
    async fn read_values(&self, names: &[Vec<u8>], revision: i64) -> Result<Vec<KeyValue>, Failure> {
        let mut found = Vec::new();
        for chunk in names.chunks(VALUES_PER_PAGE) {
            let reads =
                chunk.iter().map(|name| Op::read(RangeRequest { revision, ..RangeRequest::name(name) }));
            let txn = TxnRequest::all(reads.collect());
            found.extend(
                self.requests.send(&txn).await?.responses.into_iter().filter_map(OpResult::into_key_value),
            );
        }
        Ok(found)
    }
}

/// The last name of a page, if another page follows.
pub(super) fn continues_after(page: &RangeResponse) -> Option<&[u8]> {
    if page.more { page.kvs.last().map(|last| last.key.as_slice()) } else { None }
}

/// Whether a page of names is known to include their leases. From 3.7 on, etcd omits them along with the values.
fn shows_leases(page: &[KeyValue]) -> bool {
    page.iter().any(|found| found.lease != 0)
}

/// The names of a page that may be lock entries.
fn possible_entries(page: Vec<KeyValue>) -> impl Iterator<Item = Vec<u8>> {
    let shows_leases = shows_leases(&page);
    page.into_iter().filter_map(move |found| {
        if shows_leases {
            Entry::parse(found).map(|entry| entry.name)
        } else {
            names::may_be_entry(&found.key).then_some(found.key)
        }
    })
}

/// The smallest name that is greater than this one.
pub(super) fn next_name(name: &[u8]) -> Vec<u8> {
    [name, &[0]].concat()
}

/// Where to continue reading a directory after the name `last`. The rest of a subdirectory is skipped.
fn next_child(directory: &[u8], last: &[u8]) -> Vec<u8> {
    match last.iter().skip(directory.len()).position(|byte| *byte == b'/') {
        Some(slash) => prefix_end(&last[..=directory.len() + slash]),
        None => next_name(last),
    }
}

/// Encodes a name as a cursor. A cursor must be text, so each byte becomes the character with that code point.
pub(super) fn cursor_at(name: &[u8]) -> Cursor {
    Cursor(name.iter().copied().map(char::from).collect())
}

/// The inverse of [`cursor_at`].
pub(super) fn name_of(cursor: &Cursor) -> Result<Vec<u8>> {
    let name: Result<Vec<u8>, _> = cursor.0.chars().map(u8::try_from).collect();
    name.map_err(|_| Error::new(ErrorKind::Invalid, "the cursor must come from a listing of this engine"))
}

fn holder(entry: &Entry, remaining: Duration) -> Holder {
    Holder {
        owner: entry.owner,
        mode: entry.mode,
        remaining,
        raw: u64::try_from(entry.create_revision).ok(),
        host: entry.host().map(str::to_owned),
        since_unix_ms: entry.since,
        value: entry.value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_skips_subdirectories_but_no_entry() {
        assert_eq!(next_child(b"k/", b"k/5.0.x..1@h"), b"k/5.0.x..1@h\0");
        assert_eq!(next_child(b"k/", b"k/5/pods/a"), b"k/50");
        assert_eq!(next_child(b"k/", b"k//a"), b"k/0");
    }
}
