//! Reading locks: the state of a key, and a listing of the keys that are held.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::{MAX_READ_BATCH, Store};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::contract::{Cursor, Holder, Page, Record, View, Wake, Woken};
use crate::engine::zookeeper::client::proto::{Read, ReadResult, Stat, code};
use crate::engine::zookeeper::entry::{Content, Entry, is_entry, is_entry_with_valid_sequence};
use crate::engine::zookeeper::sessions::Session;

/// How often an observer polls when no watch can be set.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of directories that one request lists. Those of other applications may have megabytes of names.
const MAX_DIRECTORIES_PER_REPLY: usize = 16;
const KEYS_PER_PAGE: usize = 1000;

impl Store {
    /// Reads the holders, the waiters and the run record of a key.
    pub(in crate::engine::zookeeper) async fn inspect(self: Arc<Self>, key: Key) -> Result<View> {
        self.delete_expired().await;
        let session = self.sessions.any().await?;
        let directory = self.options().names.directory(&key);
        let record_path = self.options().names.record(&key);
        let reads = vec![Read::Children(directory.clone()), Read::Data(record_path.clone())];
        // A run-once job relies on this read, and its lock may have been granted by another server.
        let mut results = self.sessions.read_linearizable(&session, reads).await?;
        let record = results.pop();
        let queue = self.parse_queue(results.into_iter().next())?;
        let token_offset = self.sessions.token_offset_if_any(&session).await?;
        let mut holders = Vec::with_capacity(queue.holders().len());
        for chunk in queue.holders().chunks(MAX_READ_BATCH) {
            let reads = chunk.iter().map(|entry| Read::Data(format!("{directory}/{}", entry.name))).collect();
            for (entry, result) in chunk.iter().zip(session.read(reads).await?) {
                match result {
                    ReadResult::Data(data, stat) => {
                        holders.push(holder_from_node(entry, data, stat, token_offset))
                    }
                    // This holder has left since the queue was read.
                    ReadResult::Failed(code::NO_NODE) => {}
                    _ => holders.push(holder_from_name(entry)),
                }
            }
        }
        let note = match record {
            Some(ReadResult::Data(data, stat)) => {
                Some((Record(data), self.sessions.elapsed_since(&session, stat.mtime).await?))
            }
            _ => None,
        };
        let physical = vec![directory.clone(), record_path];
        let waiters = queue.waiters().iter().filter_map(Entry::owner).collect();
        Ok(View { holders, waiters, record: note, physical, wake: self.next_change(session, directory) })
    }

    /// Resolves when an entry is added to a queue or removed from it.
    fn next_change(&self, session: Arc<Session>, directory: String) -> Wake {
        let runtime = self.background().requests().clone();
        Wake::new(async move {
            match session.watch(Read::Children(directory)).await {
                Ok((_, changed)) => drop(changed.await),
                // Usually the directory does not exist yet. The caller's runtime may have no timer, so the sleep runs
                // on the client's. It fails only if the client was closed.
                Err(_) => drop(runtime.spawn(async { tokio::time::sleep(POLL_INTERVAL).await }).await),
            }
            Woken::Ask
        })
    }

    /// Walks the directory tree, and returns the first page of held keys after the cursor, in byte order.
    pub(in crate::engine::zookeeper) async fn list(
        self: Arc<Self>,
        starts_with: String,
        after: Option<Cursor>,
    ) -> Result<Page> {
        self.delete_expired().await;
        let session = self.sessions.any().await?;
        let names = &self.options().names;
        let after = after.map(|cursor| cursor.0).unwrap_or_default();
        // Later reads of the session are at least as recent as this one.
        self.sessions.read_linearizable(&session, Vec::new()).await?;
        let mut keys: BTreeSet<Key> = BTreeSet::new();
        let mut unvisited = vec![names.root().to_owned()];
        while !unvisited.is_empty() {
            let paths = unvisited.split_off(unvisited.len().saturating_sub(MAX_READ_BATCH));
            let read = |paths: &[String]| session.read(paths.iter().cloned().map(Read::Children).collect());
            let replies: Vec<_> = paths.chunks(MAX_DIRECTORIES_PER_REPLY).map(read).collect();
            for (path, result) in paths.iter().zip(try_join_all(replies).await?.into_iter().flatten()) {
                // Skip directories that have been deleted, and those that this user may not read.
                let ReadResult::Children(children) = result else { continue };
                if let Some(key) = names.key(path)
                    && key.as_str() > after.as_str()
                    && key.as_str().starts_with(&starts_with)
                    && children.iter().any(|name| is_entry_with_valid_sequence(name))
                {
                    keys.insert(key);
                    // One key more than a page shows that there is another page.
                    if keys.len() > KEYS_PER_PAGE + 1 {
                        keys.pop_last();
                    }
                }
                let base = if path == "/" { "" } else { path };
                let subdirectories =
                    children.iter().filter(|name| !is_entry(name)).map(|name| format!("{base}/{name}"));
                let is_wholly_before_cursor =
                    |key: Key| key.as_str() < after.as_str() && !after.starts_with(key.as_str());
                unvisited.extend(subdirectories.filter(|path| {
                    names.leads_to(path, &starts_with)
                        && !names.key(path).is_some_and(is_wholly_before_cursor)
                }));
            }
        }
        let has_more = keys.len() > KEYS_PER_PAGE;
        let keys: Vec<Key> = keys.into_iter().take(KEYS_PER_PAGE).collect();
        let next = if has_more { keys.last().map(|last| Cursor(last.as_str().to_owned())) } else { None };
        Ok(Page { keys, next })
    }
}

/// Describes a holder by the name of its entry alone.
fn holder_from_name(entry: &Entry) -> Holder {
    Holder {
        owner: entry.owner(),
        mode: entry.mode,
        remaining: Duration::ZERO,
        raw: None,
        host: None,
        since_unix_ms: None,
        value: Vec::new(),
    }
}

/// Describes a holder by its node. Data without Tenure's header is reported as the holder's value.
fn holder_from_node(entry: &Entry, data: Vec<u8>, stat: Stat, token_offset: Option<u64>) -> Holder {
    let token_from_czxid =
        token_offset.map(|offset| u64::try_from(stat.czxid).unwrap_or_default().saturating_add(offset));
    let known = Holder { since_unix_ms: u64::try_from(stat.ctime).ok(), ..holder_from_name(entry) };
    let Some(Content { host, ttl, raw_token, since_ms, value }) = Content::parse(&data) else {
        // One of Tenure's nodes may have been recreated, and then its token does not follow from its czxid.
        let raw = if known.owner.is_none() { token_from_czxid } else { None };
        return Holder { raw, value: data, ..known };
    };
    let since_unix_ms = since_ms.or(known.since_unix_ms);
    Holder {
        remaining: ttl,
        raw: raw_token.or(token_from_czxid),
        host: Some(host),
        since_unix_ms,
        value,
        ..known
    }
}
