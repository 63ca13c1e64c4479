//! Deliberate mistakes in the compare-and-swap protocol, each of which the simulator must detect.
//!
//! The engine has no switch for any of them. A wrapper around the store edits the bodies that one process reads and
//! writes, or a wrapper around the engine changes its replies. The two wrappers of a process share one mutex, which is
//! never held across an await.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Value, json};
use tenure::engine::cas::{CasEngine, CellStore, Options, Profile, Reading, Write, Written};
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, LockEntry, Owner, Released, RenewRequest, Renewed, View,
};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Key, Result};
use tenure_lab::forward_to_inner;
use tokio::time::Instant;

use super::link::Link;

/// The lead of a new cell's first token over the store's clock, in microseconds.
const TOKEN_HEAD_START: u64 = 11_000_000;

/// A deliberate mistake of the engine, or a violated assumption about its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    /// A renewal keeps the entry's heartbeat, so a waiter sees no change for a TTL.
    RenewalKeepsHeartbeat,
    /// A waiter watches a heartbeat for the minimum TTL, and not for the holder's.
    WaiterUsesOwnTtl,
    /// A renewal with a shorter TTL cuts an earlier extension short.
    RenewalShortensTtl,
    /// The store's clocks are trusted to agree exactly.
    NoSkew,
    /// A renewal succeeds if it finds that an earlier, unanswered one was executed.
    EarlierHeartbeatCounts,
    /// A waiter counts a heartbeat's TTL from before the read that showed it.
    WatchStartsBeforeRead,
    /// A read is trusted even if it is older than the client's own write.
    ReadsGoBack,
    /// The store's clock never ends a lock, so processes that only try cannot take over.
    NoDatedExpiry,
    /// The fencing token is a counter in the cell, which restarts after a deletion.
    TokenIsCounter,
    /// A new cell's first token is the store's time, without an allowance for its other clocks.
    NoTokenHeadStart,
    /// A violated assumption: the store's clocks differ by 40 s.
    StoreClocksFarApart,
    /// A violated assumption: a cell is deleted within a minute of its creation.
    YoungCellDeleted,
}

impl Mistake {
    /// All mistakes.
    pub const ALL: [Mistake; 12] = [
        Mistake::RenewalKeepsHeartbeat,
        Mistake::WaiterUsesOwnTtl,
        Mistake::RenewalShortensTtl,
        Mistake::NoSkew,
        Mistake::EarlierHeartbeatCounts,
        Mistake::WatchStartsBeforeRead,
        Mistake::ReadsGoBack,
        Mistake::NoDatedExpiry,
        Mistake::TokenIsCounter,
        Mistake::NoTokenHeadStart,
        Mistake::StoreClocksFarApart,
        Mistake::YoungCellDeleted,
    ];

    /// Returns the mistake whose variant has this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Mistake> {
        Mistake::ALL.into_iter().find(|mistake| format!("{mistake:?}") == name)
    }
}

/// Returns the engine of one process.
pub(super) fn engine(mistake: Option<Mistake>, link: Link, background: &Background) -> Arc<dyn Engine> {
    let Some(mistake) = mistake else { return Arc::new(cas_engine(link, Options::default(), background)) };
    let mut options = Options::default();
    match mistake {
        Mistake::NoSkew => options.skew = Some(Duration::ZERO),
        Mistake::NoDatedExpiry => options.skew = None,
        _ => {}
    }
    let store = BrokenStore { mistake, link, memory: Arc::default() };
    let inner = cas_engine(store.clone(), options, background);
    Arc::new(BrokenEngine { inner, store, background: background.clone() })
}

fn cas_engine(store: impl CellStore, options: Options, background: &Background) -> CasEngine {
    CasEngine::new(store, options, background).expect("the options are valid")
}

#[derive(Debug, Default)]
struct Memory {
    /// The first and the latest entry that the process wrote for each of its owners.
    entries: HashMap<String, (Value, Value)>,
    /// The sequence number of the write that issued each token.
    sequence_numbers: HashMap<u64, u64>,
    /// For each heartbeat, how many microseconds the first read took that showed it.
    read_times: HashMap<String, u64>,
    /// The owners whose last renewal has an unknown outcome.
    unanswered: HashSet<Owner>,
}

#[derive(Clone, Debug)]
struct BrokenStore {
    mistake: Mistake,
    link: Link,
    memory: Arc<Mutex<Memory>>,
}

impl BrokenStore {
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }

    /// Edits an entry that the process is about to write.
    fn edit_written(&self, entry: &mut Value, seq: u64) {
        let mut memory = self.memory();
        memory.sequence_numbers.entry(number(&entry["token"])).or_insert(seq);
        let owner = entry["owner"].to_string();
        let (first, latest) = memory.entries.entry(owner).or_insert_with(|| (entry.clone(), entry.clone()));
        let ttl = number(&entry["ttl"]);
        match self.mistake {
            Mistake::RenewalKeepsHeartbeat => entry["heartbeat"] = first["heartbeat"].clone(),
            // The engine writes what remains of an extension, which is less than it wrote before.
            Mistake::RenewalShortensTtl if ttl < number(&latest["ttl"]) => {
                entry["until"] = json!(number(&entry["until"]) - ttl + number(&first["ttl"]));
                entry["ttl"] = first["ttl"].clone();
                return;
            }
            _ => {}
        }
        *latest = entry.clone();
    }

    /// Edits another process's entry in a reply that took `read_time`.
    fn edit_read(&self, entry: &mut Value, read_time: Duration) {
        let mut memory = self.memory();
        if memory.entries.contains_key(&entry["owner"].to_string()) {
            return;
        }
        match self.mistake {
            Mistake::WaiterUsesOwnTtl => entry["ttl"] = json!(micros(self.profile().min_ttl)),
            Mistake::WatchStartsBeforeRead => {
                let read_time =
                    *memory.read_times.entry(entry["heartbeat"].to_string()).or_insert(micros(read_time));
                entry["ttl"] = json!(number(&entry["ttl"]).saturating_sub(read_time));
            }
            _ => {}
        }
    }
}

/// Applies `edit` to the holder's entry and the sequence number of a body.
fn edited(body: &[u8], edit: impl FnOnce(&mut Value, u64)) -> String {
    let mut body: Value = serde_json::from_slice(body).expect("a body is JSON");
    let seq = number(&body["seq"]);
    if let Some(entry) = body["holders"].get_mut(0) {
        edit(entry, seq);
    }
    body.to_string()
}

fn number(value: &Value) -> u64 {
    value.as_u64().expect("the field is a number")
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).expect("the duration is short")
}

#[async_trait]
impl CellStore for BrokenStore {
    fn profile(&self) -> Profile {
        self.link.profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        let sent = Instant::now();
        let mut reading = self.link.read(name).await?;
        let edits_reads = matches!(self.mistake, Mistake::WaiterUsesOwnTtl | Mistake::WatchStartsBeforeRead);
        if let Some(body) = reading.cell.as_mut().and_then(|cell| cell.body.as_mut()).filter(|_| edits_reads)
        {
            *body = edited(body, |entry, _| self.edit_read(entry, sent.elapsed())).into_bytes();
        }
        Ok(reading)
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let mut write = write.clone();
        write.body = edited(write.body.as_bytes(), |entry, seq| self.edit_written(entry, seq));
        self.link.write(&write).await
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.link.list(after).await
    }
}

#[derive(Debug)]
struct BrokenEngine {
    inner: CasEngine,
    store: BrokenStore,
    background: Background,
}

impl BrokenEngine {
    fn token(&self, issued: u64) -> u64 {
        let seq = self.store.memory().sequence_numbers[&issued];
        match self.store.mistake {
            Mistake::TokenIsCounter => seq,
            Mistake::NoTokenHeadStart if seq == 1 => issued - TOKEN_HEAD_START,
            _ => issued,
        }
    }

    async fn renew_or_find_earlier(&self, request: &RenewRequest, lock_entry: &LockEntry) -> Renewed {
        let was_unanswered = self.store.memory().unanswered.remove(&lock_entry.owner);
        if was_unanswered && self.has_recent_heartbeat(lock_entry).await {
            return Renewed::Kept(lock_entry.term);
        }
        let mut single = request.clone();
        single.entries = vec![lock_entry.clone()];
        let renewed = self.inner.renew(&single).await.remove(0);
        if matches!(renewed, Renewed::Unknown(_)) {
            self.store.memory().unanswered.insert(lock_entry.owner);
        }
        renewed
    }

    /// Returns whether the store shows the last heartbeat that was sent for a lock entry.
    async fn has_recent_heartbeat(&self, lock_entry: &LockEntry) -> bool {
        let sent =
            self.store.memory().entries[&format!("\"{}\"", lock_entry.owner)].1["heartbeat"].to_string();
        let reading =
            tokio::time::timeout(Options::default().timeout, self.store.read(lock_entry.key.as_str())).await;
        let body = reading.ok().and_then(|reading| reading.ok()?.cell?.body);
        body.is_some_and(|body| String::from_utf8_lossy(&body).contains(&sent))
    }
}

#[async_trait]
// `update_lock` and `inspect_holders` keep their defaults, so that the mistakes affect them too.
impl Engine for BrokenEngine {
    forward_to_inner!(guarantees, renewal_group, may_lack_clock, takeover_delay, subscribe);
    forward_to_inner!(records_complete_since);
    forward_to_inner!(write_record, list, list_records, time, prune, rate_limit);

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let mut answer = self.inner.acquire(request).await?;
        if let Answer::Granted(grant) = &mut answer {
            grant.raw = self.token(grant.raw);
        }
        Ok(answer)
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let lock_entries = &request.entries;
        if self.store.mistake != Mistake::EarlierHeartbeatCounts {
            return self.inner.renew(request).await;
        }
        futures_util::future::join_all(
            lock_entries.iter().map(|lock_entry| self.renew_or_find_earlier(request, lock_entry)),
        )
        .await
    }

    async fn release(&self, lock_entry: &LockEntry) -> Result<Released> {
        self.inner.release(lock_entry).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        if self.store.mistake == Mistake::ReadsGoBack {
            // A new engine knows nothing with which it could compare the read.
            return cas_engine(self.store.clone(), Options::default(), &self.background).inspect(key).await;
        }
        self.inner.inspect(key).await
    }
}
