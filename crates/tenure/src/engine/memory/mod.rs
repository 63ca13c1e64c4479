//! The `memory:` engine, an in-process store that serves as the reference implementation.
//!
//! It supports all lock modes and behaves like the Redis engine, so that code can be tested without a server and on a
//! paused clock:
//!
//! - Every request is atomic.
//! - Expiry is evaluated by the store's clock when a request arrives. There is no background task.
//! - A release hands the lock to the next compatible waiters, through a notification that can be lost.

mod queue;
mod rates;
mod store;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use self::queue::{Entry, Queue, live, queue_entry_expiry};
use self::store::Store;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::{Key, Owner};
use crate::base::time::{MAX_TTL, MIN_TTL};
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, Grant, Holder, LockEntry, Page, PrunePage, RateReply,
    RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, View, Wake, update,
};
use crate::engine_common::admission;
use crate::engine_common::requests::Waiters;

const NAME: &str = "memory";
/// The maximum number of waiters for one key, and separately of its observers.
const MAX_QUEUE_LENGTH: usize = 4096;
const PAGE_SIZE: usize = 1000;

/// One client of an in-process store.
///
/// # Examples
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// use tenure::Background;
/// use tenure::engine::memory::Memory;
///
/// let background = Background::on_this_runtime(1);
/// let one = Memory::new(&background);
/// let another = one.client(&background); // A second client of the same store.
/// assert_eq!(another.census().holders, 0);
/// # });
/// ```
#[doc(alias = "in-memory", alias = "mock")]
pub struct Memory {
    store: Arc<Store>,
    host: String,
}

/// Counts of what a store contains, for tests that check that nothing was left behind.
#[doc(alias = "stats")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Census {
    /// The number of unexpired locks.
    pub holders: usize,
    /// The number of unexpired queue entries.
    pub waiters: usize,
    /// The number of wakeups that a waiter or an observer is still listening for.
    pub listeners: usize,
}

impl Memory {
    /// Creates a store that uses the clock of `background`, and returns its first client.
    #[must_use]
    pub fn new(background: &Background) -> Memory {
        Memory::of(Arc::new(Store::new(background)))
    }

    /// Creates another client of the same store. `background` is the new client's, and the store keeps its own clock.
    #[must_use]
    pub fn client(&self, background: &Background) -> Memory {
        // Requests run directly on the caller's thread, so the client has nothing to run in the background.
        let _ = background;
        Memory::of(self.store.clone())
    }

    fn of(store: Arc<Store>) -> Memory {
        let mut state = store.lock();
        state.clients += 1;
        let host = format!("{}@client-{}", std::process::id(), state.clients);
        drop(state);
        Memory { store, host }
    }

    /// Returns the holders of a key, and its waiters in queue order.
    ///
    /// This method has no side effects. In particular, it does not hand an expired lock to the next waiter.
    #[must_use]
    pub fn peek(&self, key: &Key) -> (Vec<Owner>, Vec<Owner>) {
        let now = self.store.clock.now();
        let state = self.store.lock();
        let Some(queue) = state.keys.get(key) else { return (Vec::new(), Vec::new()) };
        let owner = |entry: &Entry| entry.owner;
        (live(&queue.holders, now).map(owner).collect(), live(&queue.waiters, now).map(owner).collect())
    }

    /// Counts the locks, queue entries and listeners in the store. This method has no side effects.
    #[doc(alias = "stats")]
    #[must_use]
    pub fn census(&self) -> Census {
        let now = self.store.clock.now();
        let state = self.store.lock();
        let mut census = Census::default();
        for queue in state.keys.values() {
            census.holders += live(&queue.holders, now).count();
            census.waiters += live(&queue.waiters, now).count();
            let mailboxes = live(&queue.waiters, now).flat_map(|waiter| &waiter.mailboxes);
            census.listeners += mailboxes.filter(|mailbox| !mailbox.is_closed()).count();
            census.listeners += queue.watchers.iter().filter(|watcher| !watcher.is_closed()).count();
        }
        census
    }

    fn page(&self, starts_with: &str, after: Option<&Cursor>, is_listed: impl Fn(&Queue) -> bool) -> Page {
        let state = self.store.lock();
        let listed = state.keys.iter().filter(|(key, queue)| {
            key.as_str().starts_with(starts_with)
                && after.is_none_or(|last| key.as_str() > last.0.as_str())
                && is_listed(queue)
        });
        let mut keys: Vec<Key> = listed.map(|(key, _)| key.clone()).take(PAGE_SIZE + 1).collect();
        let has_more = keys.len() > PAGE_SIZE;
        keys.truncate(PAGE_SIZE);
        let next = if has_more { keys.last().map(|last| Cursor(last.as_str().to_owned())) } else { None };
        Page { keys, next }
    }

    fn view(&self, key: &Key, waiters: Waiters) -> Result<View> {
        self.store.with_queue(key, |queue, _, now| {
            let holder = |held: &Entry| Holder {
                owner: Some(held.owner),
                mode: held.mode,
                remaining: held.expires_at.since(now),
                raw: Some(held.raw),
                host: Some(held.host.clone()),
                since_unix_ms: None,
                value: held.value.clone(),
            };
            Ok(View {
                holders: queue.holders.iter().map(holder).collect(),
                waiters: match waiters {
                    Waiters::Listed => queue.waiters.iter().map(|waiter| waiter.owner).collect(),
                    Waiters::Omitted => Vec::new(),
                },
                record: queue.note.as_ref().map(|(record, stored)| (record.clone(), now.since(*stored))),
                physical: vec![key.as_str().to_owned()],
                wake: queue.watch(),
            })
        })
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({})", self.host)
    }
}

pub(crate) const URLS: &[&str] = &["memory:"];

/// Creates a store with a single client.
pub(crate) async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    // This engine has no address and no parameters of its own.
    let rest = url.strip_prefix("memory:").unwrap_or(url);
    let known = |parameters: &str| parameters.split('&').all(|one| one.is_empty() || one.starts_with("ttl="));
    if rest.is_empty() || rest.strip_prefix('?').is_some_and(known) {
        return Ok(Arc::new(Memory::new(background)));
    }
    Err(Error::new(ErrorKind::Invalid, "a memory: URL must have no address, and no parameter other than ttl")
        .engine("memory")
        .advice("write memory: or memory:?ttl=10s; each client has its own store"))
}

/// Returns the guarantees of this engine.
pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: NAME,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes: Wakes::Push,
        run_records: true,
        rate_limits: true,
        ends: Ends::Ttl,
        token: "the store's clock does not step back; the store lasts only as long as the process",
        exclusion: "",
        shortest_term: MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: MAX_QUEUE_LENGTH,
    }
}

#[async_trait]
impl Engine for Memory {
    fn guarantees(&self) -> Guarantees {
        guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees())?;
        self.store.with_queue(&request.key, |queue, counter, now| {
            let all = queue.entries().map(|entry| (entry.owner, entry.mode));
            admission::check(request.mode, admission::in_use(all, request.owner))?;
            if let Some(held) = queue.holders.iter().position(|held| held.owner == request.owner) {
                return Ok(queue.acquire_again(held, request, counter, now));
            }
            let new = |expires_at, raw| Entry::of(request, self.host.clone(), expires_at, raw);
            let position = match queue.position(request.owner) {
                Some(position) => position,
                None if admission::fits(queue.entries().map(|entry| entry.mode), request.mode) => {
                    let raw = store::mint(counter);
                    queue.hold(new(now + request.ttl, raw));
                    queue.notify_watchers();
                    return Ok(Answer::Granted(Grant::new(raw, request.ttl)));
                }
                None if request.join => queue.join(new(queue_entry_expiry(request.ttl, now), 0))?,
                None => return Ok(Answer::Busy(queue.busy(None, request.ttl, Wake::never(), now))),
            };
            let waiter = &mut queue.waiters[position];
            waiter.value.clone_from(&request.value);
            waiter.expires_at = queue_entry_expiry(waiter.ttl, now);
            let wake = self.store.mailbox(&request.key, waiter);
            Ok(Answer::Busy(queue.busy(Some(position), request.ttl, wake, now)))
        })
    }

    async fn update_lock(&self, lock_entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.store.with_queue(&lock_entry.key, |queue, counter, now| {
            let held = queue.holders.iter().position(|held| held.owner == lock_entry.owner);
            let held = held.ok_or_else(not_held)?;
            let all = queue.entries().map(|entry| (entry.owner, entry.mode));
            admission::check(lock_entry.mode, admission::in_use(all, lock_entry.owner))?;
            update::grant_of(queue.acquire_again(
                held,
                &update::as_request(self, lock_entry, value)?,
                counter,
                now,
            ))
        })
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let renew =
            |entry: &LockEntry| self.store.with_queue(&entry.key, |queue, _, now| queue.renew(entry, now));
        request.entries.iter().map(renew).collect()
    }

    async fn release(&self, lock_entry: &LockEntry) -> Result<Released> {
        let was_present = self
            .store
            .with_queue(&lock_entry.key, |queue, _, _| queue.remove(|entry| entry.owner == lock_entry.owner));
        Ok(if was_present { Released::Released } else { Released::WasLost })
    }

    async fn write_record(&self, lock_entry: &LockEntry, record: &Record) -> Result<()> {
        self.store.with_queue(&lock_entry.key, |queue, _, now| {
            if !queue.holders.iter().any(|held| held.owner == lock_entry.owner) {
                return Err(not_held());
            }
            if !queue.note.as_ref().is_some_and(|(stored, _)| record.is_older_than(stored)) {
                queue.note = Some((record.clone(), now));
                queue.notify_watchers();
            }
            Ok(())
        })
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Listed)
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Omitted)
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let now = self.store.clock.now();
        Ok(self.page(starts_with, after.as_ref(), |queue| {
            queue.holders.iter().any(|held| held.expires_at > now)
        }))
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let Page { keys, next } = self.page(starts_with, after.as_ref(), |queue| queue.note.is_some());
        let now = self.store.clock.now();
        let state = self.store.lock();
        let listed = |key: Key| {
            let (record, stored) = state.keys.get(&key)?.note.clone()?;
            Some((key, record, now.since(stored)))
        };
        Ok(RecordPage { records: keys.into_iter().filter_map(listed).collect(), next })
    }

    async fn prune(&self, _idle: Duration, _after: Option<Cursor>) -> Result<PrunePage> {
        let now = self.store.clock.now();
        let keys = self.store.lock().rates.remove_idle(self.store.now_micros(), usize::MAX);
        let mut page = PrunePage { keys, ..PrunePage::default() };
        self.store.lock().keys.retain(|_, queue| {
            if queue.has_expired_record(now) {
                queue.note = None;
                page.records += 1;
            }
            !queue.is_unused(now)
        });
        Ok(page)
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        request.check()?;
        Ok(self.store.lock().rates.execute(request, self.store.now_micros()))
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        Ok(self.store.clock.since_1970())
    }
}
