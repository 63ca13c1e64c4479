//! The reference engine: a store in this process.
//!
//! It behaves as the Redis engine does, so that the core can be tested on a paused clock: every request is atomic, expiry is
//! judged by the store's clock when a request arrives and never by a task, and a release hands the key to the waiters that fit by
//! a notification that can be lost. All modes are supported.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::{
    Answer, Busy, Claim, Cursor, Engine, Grant, Holder, Mode, Page, Record, Released, Renewed, Stake, View,
    Wake, Woken,
};
use super::{admission, hand_over};
use crate::background::Background;
use crate::engine::driver;
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::{Ends, Promises, Wakes};
use crate::time::{Moment, pushed_term, refresh_interval};

const NAME: &str = "memory";
const SHORTEST_TERM: Duration = Duration::from_millis(100);
const LONGEST_TERM: Duration = Duration::from_secs(30 * 24 * 3600);
/// The most waiters of one key, and the most observers.
const LONGEST_QUEUE: usize = 4096;
const PAGE: usize = 1000;

/// One client of a store that lives in this process.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// use tenure::Background;
/// use tenure::engine::memory::Memory;
///
/// let background = Background::on_this_runtime(1);
/// let one = Memory::new(&background);
/// let another = one.client(&background); // a second client of the same store
/// assert_eq!(another.census().holders, 0);
/// # });
/// ```
pub struct Memory {
    store: Arc<Store>,
    host: String,
}

/// What is in a store: for tests that prove that nothing was left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Census {
    /// Holds that have not expired.
    pub holders: usize,
    /// Queue entries that have not expired.
    pub waiters: usize,
    /// Wakes that still have a listener.
    pub listeners: usize,
}

impl Memory {
    /// A client of a new store, whose clock is that of `background`.
    #[must_use]
    pub fn new(background: &Background) -> Memory {
        Memory::of(Store::new(background))
    }

    /// Another client of the same store. The store keeps its own clock; `background` is the client's.
    #[must_use]
    pub fn client(&self, background: &Background) -> Memory {
        // The store works in the caller's own step: there is no connection to run in the background.
        let _ = background;
        Memory::of(self.store.clone())
    }

    fn of(store: Arc<Store>) -> Memory {
        let host = format!("{}@client-{}", std::process::id(), store.new_client());
        Memory { store, host }
    }

    /// The owners that hold a key and those that wait for it, the next one first. As [`Memory::census`],
    /// it changes nothing: even a key that has just run out is not handed over because of it.
    #[must_use]
    pub fn peek(&self, key: &Key) -> (Vec<Owner>, Vec<Owner>) {
        let now = self.store.now();
        let state = self.store.lock();
        let Some(entry) = state.keys.get(key) else { return (Vec::new(), Vec::new()) };
        let holders = entry.holders.iter().filter(|held| held.until > now).map(|held| held.owner);
        let waiters = entry.queue.iter().filter(|waiter| waiter.deadline > now).map(|waiter| waiter.owner);
        (holders.collect(), waiters.collect())
    }

    /// Counts what is in the store now. Changes nothing, hands nothing over.
    #[must_use]
    pub fn census(&self) -> Census {
        let now = self.store.now();
        let state = self.store.lock();
        let mut census = Census::default();
        for entry in state.keys.values() {
            census.holders += entry.holders.iter().filter(|held| held.until > now).count();
            census.waiters += entry.queue.iter().filter(|waiter| waiter.deadline > now).count();
            census.listeners += entry.listeners(now);
        }
        census
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({})", self.host)
    }
}

pub(super) const URLS: &[&str] = &["memory:"];

/// A new store, for one client.
pub(super) async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    only_ttl(url)?;
    Ok(Arc::new(Memory::new(background)))
}

/// The memory engine takes neither an address nor parameters of its own.
fn only_ttl(url: &str) -> Result<()> {
    let rest = url.strip_prefix("memory:").unwrap_or(url);
    let known = |parameters: &str| parameters.split('&').all(|one| one.is_empty() || one.starts_with("ttl="));
    if rest.is_empty() || rest.strip_prefix('?').is_some_and(known) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Invalid, "the URL says more than memory: and ttl")
        .engine("memory")
        .advice("write memory: or memory:?ttl=10s; each client has a store of its own"))
}

/// What every store of this engine promises.
pub(super) fn promises() -> Promises {
    Promises {
        engine: NAME,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes: Wakes::Push,
        notes: true,
        ends: Ends::Term,
        token: "the store's clock does not step back; the store ends with the process",
        exclusion: "",
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: LONGEST_QUEUE,
    }
}

impl driver::Driver for Memory {
    fn promises(&self) -> Promises {
        promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        self.store.claim(claim, self.host.clone())
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Renewed>> {
        Ok(stakes.iter().map(|stake| self.store.renew(stake)).collect())
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        Ok(self.store.release(stake))
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.store.at(&stake.key, |entry, _, now| {
            if !entry.holders.iter().any(|held| held.owner == stake.owner) {
                return Err(driver::not_held());
            }
            entry.note = Some((record.clone(), now));
            entry.changed();
            Ok(())
        })
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.store.at(key, |entry, _, now| {
            Ok(View {
                holders: holders(entry, now),
                waiters: entry.queue.iter().map(|waiter| waiter.owner).collect(),
                note: entry.note.as_ref().map(|(record, stored)| (record.clone(), now.since(*stored))),
                physical: vec![key.as_str().to_owned()],
                wake: entry.watch(),
            })
        })
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let now = self.store.now();
        let state = self.store.lock();
        let held = state.keys.iter().filter(|(key, entry)| {
            key.as_str().starts_with(starts_with)
                && after.as_ref().is_none_or(|last| key.as_str() > last.0.as_str())
                && entry.holders.iter().any(|held| held.until > now)
        });
        let mut keys: Vec<Key> = held.map(|(key, _)| key.clone()).take(PAGE + 1).collect();
        let more = keys.len() > PAGE;
        keys.truncate(PAGE);
        let next = keys.last().filter(|_| more).map(|last| Cursor(last.as_str().to_owned()));
        Ok(Page { keys, next })
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        Ok(self.store.clock.since_1970())
    }
}

fn holders(entry: &Entry, now: Moment) -> Vec<Holder> {
    let view = |held: &Held| Holder {
        owner: Some(held.owner),
        mode: held.mode,
        remaining: held.until.since(now),
        raw: Some(held.raw),
        host: Some(held.host.clone()),
        since_unix_ms: None,
        value: held.value.clone(),
    };
    entry.holders.iter().map(view).collect()
}

/// The store itself: what a script would do on a server, in one step.
struct Store {
    clock: Background,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: BTreeMap<Key, Entry>,
    /// One counter for all keys, as on a server: the number of the last grant.
    counter: u64,
    clients: u64,
    /// How far the sweep of expired entries has come.
    swept: Option<Key>,
}

impl State {
    /// Checks one entry and removes it if it has expired, so that a store does not grow with all keys that were ever used.
    fn sweep_one(&mut self, now: Moment) {
        let after = self.swept.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.keys.range((after, Bound::Unbounded)).next();
        let Some((key, spent)) = next.map(|(key, entry)| (key.clone(), entry.is_spent(now))) else {
            return;
        };
        if spent {
            self.keys.remove(&key);
        }
        self.swept = Some(key);
    }
}

/// All that is known of one key.
#[derive(Default)]
struct Entry {
    holders: Vec<Held>,
    queue: VecDeque<Waiter>,
    note: Option<(Record, Moment)>,
    watchers: Vec<oneshot::Sender<()>>,
    /// No hold or queue entry expires before this time. There may be thousands, so they are not scanned on each request.
    nothing_over_before: Moment,
}

struct Held {
    owner: Owner,
    mode: Mode,
    until: Moment,
    raw: u64,
    host: String,
    value: Vec<u8>,
}

struct Waiter {
    owner: Owner,
    mode: Mode,
    term: Duration,
    deadline: Moment,
    host: String,
    value: Vec<u8>,
    /// Receivers of the hand-over. More than one if the same claim was sent twice.
    mailboxes: Vec<oneshot::Sender<Grant>>,
}

impl Waiter {
    fn refresh(&mut self, now: Moment) {
        self.deadline = now + refresh_interval(self.term) * 3;
    }

    fn forget_closed(&mut self) {
        self.mailboxes.retain(|mailbox| !mailbox.is_closed());
    }
}

impl Store {
    fn new(clock: &Background) -> Arc<Store> {
        let counter = clock.now().as_nanos() / 1000;
        let state = State { counter, ..State::default() };
        Arc::new(Store { clock: clock.clone(), state: Mutex::new(state) })
    }

    fn new_client(&self) -> u64 {
        let mut state = self.lock();
        state.clients += 1;
        state.clients
    }

    fn now(&self) -> Moment {
        self.clock.now()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one atomic step on a key, like a script on a server. Before and after it, expired holds are removed and waiters that
    /// fit are admitted; an empty entry is removed at the end.
    fn at<T>(&self, key: &Key, step: impl FnOnce(&mut Entry, &mut u64, Moment) -> T) -> T {
        let now = self.now();
        let mut state = self.lock();
        let State { keys, counter, .. } = &mut *state;
        let entry = keys.entry(key.clone()).or_default();
        entry.settle(counter, now);
        let answer = step(entry, counter, now);
        entry.settle(counter, now);
        if entry.is_spent(now) {
            keys.remove(key);
        }
        state.sweep_one(now);
        answer
    }

    fn claim(self: &Arc<Store>, claim: &Claim, host: String) -> Result<Answer> {
        self.at(&claim.key, |entry, counter, now| {
            admission::check(claim.mode, entry.in_use(claim.owner))?;
            if let Some(held) = entry.holders.iter().position(|held| held.owner == claim.owner) {
                return Ok(entry.claim_again(held, claim, counter, now));
            }
            if let Some(position) = entry.queue.iter().position(|waiter| waiter.owner == claim.owner) {
                let waiting = &mut entry.queue[position];
                waiting.value.clone_from(&claim.value);
                waiting.refresh(now);
                waiting.forget_closed();
                let wake = self.mailbox(claim, waiting);
                return Ok(Answer::Busy(entry.busy(Some(position), claim.term, wake, now)));
            }
            if admission::fits(entry.modes(), claim.mode) {
                let raw = mint(counter);
                entry.hold(Held {
                    owner: claim.owner,
                    mode: claim.mode,
                    until: now + claim.term,
                    raw,
                    host,
                    value: claim.value.clone(),
                });
                entry.changed();
                return Ok(Answer::Granted(Grant { raw, term: claim.term, made: true }));
            }
            if !claim.join {
                return Ok(Answer::Busy(entry.busy(None, claim.term, Wake::never(), now)));
            }
            self.join(entry, claim, host, now)
        })
    }

    fn join(
        self: &Arc<Store>,
        entry: &mut Entry,
        claim: &Claim,
        host: String,
        now: Moment,
    ) -> Result<Answer> {
        if entry.queue.len() >= LONGEST_QUEUE {
            let what = format!("{LONGEST_QUEUE} clients wait for the key already");
            return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
        }
        let mut waiter = Waiter {
            owner: claim.owner,
            mode: claim.mode,
            term: claim.term,
            deadline: now,
            host,
            value: claim.value.clone(),
            mailboxes: Vec::new(),
        };
        waiter.refresh(now);
        let wake = self.mailbox(claim, &mut waiter);
        entry.nothing_over_before = entry.nothing_over_before.min(waiter.deadline);
        entry.queue.push_back(waiter);
        entry.changed();
        let ahead = entry.queue.len() - 1;
        Ok(Answer::Busy(entry.busy(Some(ahead), claim.term, wake, now)))
    }

    fn mailbox(self: &Arc<Store>, claim: &Claim, waiter: &mut Waiter) -> Wake {
        let (sender, receiver) = oneshot::channel();
        waiter.mailboxes.push(sender);
        let (store, key, owner) = (self.clone(), claim.key.clone(), claim.owner);
        hand_over::wake(receiver, move |grant| {
            if let Some(grant) = grant {
                store.release_unwanted(&key, owner, grant.raw);
            }
        })
    }

    fn renew(&self, stake: &Stake) -> Renewed {
        self.at(&stake.key, |entry, _, now| {
            if let Some(held) = entry.holders.iter_mut().find(|held| held.owner == stake.owner) {
                // Never shortens: a late and shorter request cannot undo a longer one.
                held.until = held.until.max(now + stake.term);
                return Renewed::Kept(held.until.since(now));
            }
            let position = entry.queue.iter().position(|waiter| waiter.owner == stake.owner);
            let Some(position) = position else { return Renewed::Lost };
            entry.queue[position].refresh(now);
            Renewed::Waiting(entry.busy(Some(position), stake.term, Wake::never(), now))
        })
    }

    fn release(&self, stake: &Stake) -> Released {
        self.at(&stake.key, |entry, _, _| {
            let before = entry.holders.len() + entry.queue.len();
            entry.holders.retain(|held| held.owner != stake.owner);
            entry.queue.retain(|waiter| waiter.owner != stake.owner);
            if entry.holders.len() + entry.queue.len() == before {
                return Released::WasLost;
            }
            entry.changed();
            Released::Released
        })
    }

    /// Releases a grant whose notification had no receiver, unless it has become another grant since.
    fn release_unwanted(&self, key: &Key, owner: Owner, raw: u64) {
        self.at(key, |entry, _, _| {
            let before = entry.holders.len();
            entry.holders.retain(|held| held.owner != owner || held.raw != raw);
            if entry.holders.len() < before {
                entry.changed();
            }
        });
    }
}

impl Entry {
    /// Removes expired holds and queue entries, and hands the key to the waiters that fit.
    fn settle(&mut self, counter: &mut u64, now: Moment) {
        let mut changed = self.nothing_over_before <= now && self.drop_what_is_over(now);
        loop {
            let held = self.holders.iter().map(|held| held.mode);
            let enter = admission::admitted(held, self.queue.iter().map(|waiter| waiter.mode));
            if enter == 0 {
                break;
            }
            changed = true;
            // A waiter that cannot be notified is skipped, which may make room for another: hence the outer loop.
            for _ in 0..enter {
                if let Some(head) = self.queue.pop_front() {
                    self.hand_over(head, counter, now);
                }
            }
        }
        if changed {
            self.changed();
        }
    }

    /// Returns whether anything had expired.
    fn drop_what_is_over(&mut self, now: Moment) -> bool {
        let before = (self.holders.len(), self.queue.len());
        self.holders.retain(|held| held.until > now);
        self.queue.retain(|waiter| waiter.deadline > now);
        let ends =
            self.holders.iter().map(|held| held.until).chain(self.queue.iter().map(|waiter| waiter.deadline));
        self.nothing_over_before = ends.min().unwrap_or(Moment::from_nanos(u64::MAX));
        before != (self.holders.len(), self.queue.len())
    }

    fn hold(&mut self, held: Held) {
        self.nothing_over_before = self.nothing_over_before.min(held.until);
        self.holders.push(held);
    }

    /// Notifies first and then grants: a waiter that cannot be notified is skipped, and the next one gets the key.
    fn hand_over(&mut self, mut head: Waiter, counter: &mut u64, now: Moment) {
        head.forget_closed();
        let term = pushed_term(head.term);
        let grant = Grant { raw: *counter + 1, term, made: false };
        if !head.mailboxes.drain(..).any(|mailbox| mailbox.send(grant).is_ok()) {
            return;
        }
        let raw = mint(counter);
        self.hold(Held {
            owner: head.owner,
            mode: head.mode,
            until: now + term,
            raw,
            host: head.host,
            value: head.value,
        });
    }

    /// A claim by a holder: a new value and a new number, never a new term. In another mode it is a conversion, without a gap or
    /// not at all.
    fn claim_again(&mut self, held: usize, claim: &Claim, counter: &mut u64, now: Moment) -> Answer {
        let others = self.holders.iter().enumerate().filter(|(at, _)| *at != held);
        if !admission::fits(others.map(|(_, other)| other.mode), claim.mode) {
            let wake = self.watch();
            return Answer::Busy(self.busy(None, claim.term, wake, now));
        }
        let holder = &mut self.holders[held];
        holder.mode = claim.mode;
        holder.value.clone_from(&claim.value);
        holder.raw = mint(counter);
        let grant = Grant { raw: holder.raw, term: holder.until.since(now), made: false };
        self.changed();
        Answer::Granted(grant)
    }

    fn busy(&self, ahead: Option<usize>, term: Duration, wake: Wake, now: Moment) -> Busy {
        let ends = self.holders.iter().map(|held| held.until.since(now));
        let ask_within = admission::ask_within(ahead, ends, term);
        let holder = self.holders.first().map(|held| held.host.clone());
        Busy { ahead, wake, ask_within, holder }
    }

    fn in_use(&self, owner: Owner) -> Option<Mode> {
        let holders = self.holders.iter().map(|held| (held.owner, held.mode));
        admission::in_use(holders.chain(self.queue.iter().map(|waiter| (waiter.owner, waiter.mode))), owner)
    }

    fn modes(&self) -> impl Iterator<Item = Mode> {
        let holders = self.holders.iter().map(|held| held.mode);
        holders.chain(self.queue.iter().map(|waiter| waiter.mode))
    }

    /// Notifies the key's observers.
    fn changed(&mut self) {
        for watcher in self.watchers.drain(..) {
            // The observer may have gone away.
            let _ = watcher.send(());
        }
    }

    /// A wake that resolves at the next change; never, if there are too many observers.
    fn watch(&mut self) -> Wake {
        self.watchers.retain(|watcher| !watcher.is_closed());
        if self.watchers.len() >= LONGEST_QUEUE {
            return Wake::never();
        }
        let (sender, receiver) = oneshot::channel();
        self.watchers.push(sender);
        Wake::new(async move {
            match receiver.await {
                Ok(()) => Woken::Ask,
                Err(_) => std::future::pending().await,
            }
        })
    }

    /// The number of open wakes on this key: of unexpired waiters, and of observers.
    fn listeners(&self, now: Moment) -> usize {
        let waiting = self.queue.iter().filter(|waiter| waiter.deadline > now);
        let mailboxes = waiting.flat_map(|waiter| &waiter.mailboxes);
        mailboxes.filter(|mailbox| !mailbox.is_closed()).count()
            + self.watchers.iter().filter(|watcher| !watcher.is_closed()).count()
    }

    /// Whether the entry can be removed.
    fn is_spent(&self, now: Moment) -> bool {
        self.holders.iter().all(|held| held.until <= now)
            && self.queue.iter().all(|waiter| waiter.deadline <= now)
            && self.note.is_none()
            && self.watchers.iter().all(oneshot::Sender::is_closed)
    }
}

fn mint(counter: &mut u64) -> u64 {
    *counter += 1;
    *counter
}
