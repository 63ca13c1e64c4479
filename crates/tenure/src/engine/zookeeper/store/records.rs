//! Support for run-once jobs: writing and pruning run records, which are persistent nodes, and reading the server's
//! clock.

use std::sync::Arc;
use std::time::Duration;

use super::{MAX_READ_BATCH, Store};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::contract::update::not_held;
use crate::contract::{Cursor, LockEntry, Page, PrunePage, Record, RecordPage};
use crate::engine::zookeeper::client::failure::{Failure, malformed_reply, rejection};
use crate::engine::zookeeper::client::proto::{CreateMode, Read, Stat, Write, code};
use crate::engine::zookeeper::entry::is_entry;
use crate::engine::zookeeper::sessions::{Dispatch, Session};

/// How often a write is attempted while the record's node keeps changing.
const MAX_ATTEMPTS: usize = 3;
/// The number of records in a page. Each page lists the whole directory.
const RECORDS_PER_PAGE: usize = 4096;

impl Store {
    /// The time since the Unix epoch, by the server's clock.
    pub(in crate::engine::zookeeper) async fn server_time(self: Arc<Self>) -> Result<Duration> {
        let session = self.sessions.any().await?;
        // This creates the home node, which `elapsed_since` writes to in order to read the clock.
        self.sessions.token_offset(&session).await?;
        self.sessions.elapsed_since(&session, 0).await
    }

    /// Writes a run record. The same transaction checks that the holder's entry still exists, and that the record is
    /// still the one that was found to be no newer.
    pub(in crate::engine::zookeeper) async fn write_record(
        self: Arc<Self>,
        lock_entry: LockEntry,
        record: Record,
    ) -> Result<()> {
        let node = self.nodes.get(lock_entry.owner).ok_or_else(not_held)?;
        let state = node.state();
        if !state.holds {
            return Err(not_held());
        }
        let session = state.session.ok_or_else(not_held)?;
        let names = &self.options().names;
        let path = names.record(&lock_entry.key);
        let check_entry = Write::Check(state.path);
        for _ in 0..MAX_ATTEMPTS {
            let write = match session.read_one(Read::Data(path.clone())).await?.data()? {
                Some((stored, _)) if record.is_older_than(&Record(stored.clone())) => return Ok(()),
                Some((_, stat)) => Write::SetDataVersion(path.clone(), record.0.clone(), stat.version),
                None => {
                    session
                        .create_with_ancestors(&names.records_directory(), CreateMode::Persistent, &[])
                        .await?;
                    Write::Create(path.clone(), record.0.clone(), CreateMode::Persistent)
                }
            };
            let is_update = matches!(write, Write::SetDataVersion(..));
            match session.write(Dispatch::Alone, vec![check_entry.clone(), write]).await {
                Ok(result) if is_update => return self.sessions.record_time(&result.writes).map(drop),
                Ok(_) => return Ok(()),
                Err(Failure::Rejected { index: 0, code: code::NO_NODE }) => return Err(not_held()),
                Err(Failure::Rejected {
                    code: code::BAD_VERSION | code::NODE_EXISTS | code::NO_NODE,
                    ..
                }) => {}
                Err(failure) => return Err(failure.into()),
            }
        }
        Err(rejection(code::NODE_EXISTS))
    }

    /// Returns one page of run records.
    pub(in crate::engine::zookeeper) async fn list_records(
        self: Arc<Self>,
        starts_with: String,
        after: Option<Cursor>,
    ) -> Result<RecordPage> {
        let session = self.sessions.any().await?;
        // This read is linearizable, so the session's later reads are at least as current.
        let Page { keys, next } = self.keys_with_records(&session, &starts_with, after).await?;
        let mut stored = Vec::new();
        for keys in keys.chunks(MAX_READ_BATCH) {
            stored.extend(self.read_records(&session, keys).await?);
        }
        let mut records = Vec::new();
        for found in stored {
            let (key, record, stat) = found?;
            records.push((key.clone(), record, self.sessions.elapsed_since(&session, stat.mtime).await?));
        }
        Ok(RecordPage { records, next })
    }

    /// Reads the records of `keys`. It omits those that have been deleted. One that this user may not read is an error.
    async fn read_records<'a>(
        &self,
        session: &Session,
        keys: &'a [Key],
    ) -> Result<Vec<Result<(&'a Key, Record, Stat)>>> {
        let names = &self.options().names;
        let results = session.read(keys.iter().map(|key| Read::Data(names.record(key))).collect()).await?;
        let found = keys.iter().zip(results).filter_map(|(key, result)| {
            let stored = result.data().map_err(|error| error.key(key)).transpose()?;
            Some(stored.map(|(data, stat)| (key, Record(data), stat)))
        });
        Ok(found.collect())
    }

    /// Returns one page of the keys that have a run record.
    async fn keys_with_records(
        &self,
        session: &Session,
        starts_with: &str,
        after: Option<Cursor>,
    ) -> Result<Page> {
        let names = &self.options().names;
        let listing = vec![Read::Children(names.records_directory())];
        let listing = self.sessions.read_linearizable(session, listing).await?.pop();
        let children = listing.ok_or_else(malformed_reply)?.children()?.unwrap_or_default();
        let after = after.map(|cursor| cursor.0).unwrap_or_default();
        let mut keys: Vec<Key> = children.iter().filter_map(|name| names.key_of_record(name)).collect();
        keys.retain(|key| key.as_str() > after.as_str() && key.as_str().starts_with(starts_with));
        keys.sort();
        keys.truncate(RECORDS_PER_PAGE);
        let next = keys.get(RECORDS_PER_PAGE - 1).map(|last| Cursor(last.as_str().to_owned()));
        Ok(Page { keys, next })
    }

    /// Inspects one page of run records, and deletes those that have expired.
    pub(in crate::engine::zookeeper) async fn prune(
        self: Arc<Self>,
        after: Option<Cursor>,
    ) -> Result<PrunePage> {
        let session = self.sessions.any().await?;
        let Page { keys, next } = self.keys_with_records(&session, "", after).await?;
        let mut records = 0;
        for keys in keys.chunks(MAX_READ_BATCH) {
            records += self.delete_expired_records(&session, keys).await?;
        }
        Ok(PrunePage { keys: 0, records, next })
    }

    /// Deletes the expired records among those of `keys`, and returns their number.
    ///
    /// The version of a node restarts when the node is created again. If another client had deleted a record, and a
    /// new run had replaced it, its version alone could therefore match. Every deletion thus also compares and raises
    /// the version of the directory, which is read before the records.
    async fn delete_expired_records(&self, session: &Session, keys: &[Key]) -> Result<u64> {
        let directory = self.options().names.records_directory();
        for _ in 0..MAX_ATTEMPTS {
            let Some((_, stat)) = session.read_one(Read::Data(directory.clone())).await?.data()? else {
                break;
            };
            let mut writes = self.deletions(session, keys).await?;
            let count = writes.len() as u64;
            if count == 0 {
                break;
            }
            writes.push(Write::SetDataVersion(directory.clone(), Vec::new(), stat.version));
            match session.write(Dispatch::Alone, writes).await {
                Ok(_) => return Ok(count),
                Err(failure) if failure.is(code::BAD_VERSION) || failure.is(code::NO_NODE) => {}
                Err(failure) => return Err(failure.into()),
            }
        }
        // Records that other clients keep changing are left for the next time.
        Ok(0)
    }

    /// Returns a deletion for each record that has expired and whose key has no entries.
    async fn deletions(&self, session: &Session, keys: &[Key]) -> Result<Vec<Write>> {
        let names = &self.options().names;
        let mut expired = Vec::new();
        // A record that this user may not read is left alone.
        for (key, record, stat) in self.read_records(session, keys).await?.into_iter().flatten() {
            if record.is_expired(self.sessions.elapsed_since(session, stat.mtime).await?) {
                expired.push((key, stat.version));
            }
        }
        // The entry of a run exists before its record, so a later read cannot miss it.
        let reads = expired.iter().map(|(key, _)| Read::Children(names.directory(key))).collect();
        let mut deletions = Vec::new();
        for ((key, version), queue) in expired.into_iter().zip(session.read(reads).await?) {
            if !queue.children()?.unwrap_or_default().iter().any(|name| is_entry(name)) {
                deletions.push(Write::DeleteVersion(names.record(key), version));
            }
        }
        Ok(deletions)
    }
}
