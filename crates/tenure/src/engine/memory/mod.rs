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
        let state = State { counter: background.now().as_nanos() / 1000, ..State::default() };
        Memory::of(Arc::new(Store { clock: background.clone(), state: Mutex::new(state) }))
    }

    /// Another client of the same store. The store keeps its own clock; `background` is the client's.
    #[must_use]
    pub fn client(&self, background: &Background) -> Memory {
        // The store works in the caller's own step: there is no connection to run in the background.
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

    /// The owners that hold a key and those that wait for it, the next one first. As [`Memory::census`],
    /// it changes nothing: even a key that has just run out is not handed over because of it.
    #[must_use]
    pub fn peek(&self, key: &Key) -> (Vec<Owner>, Vec<Owner>) {
        let now = self.store.clock.now();
        let state = self.store.lock();
        let Some(queue) = state.keys.get(key) else { return (Vec::new(), Vec::new()) };
        let owner = |entry: &Entry| entry.owner;
        (live(&queue.holders, now).map(owner).collect(), live(&queue.waiters, now).map(owner).collect())
    }

    /// Counts what is in the store now. Changes nothing, hands nothing over.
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
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({})", self.host)
    }
}

pub(super) const URLS: &[&str] = &["memory:"];

/// A new store, for one client.
pub(super) async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    // This engine takes neither an address nor parameters of its own.
    let rest = url.strip_prefix("memory:").unwrap_or(url);
    let known = |parameters: &str| parameters.split('&').all(|one| one.is_empty() || one.starts_with("ttl="));
    if rest.is_empty() || rest.strip_prefix('?').is_some_and(known) {
        return Ok(Arc::new(Memory::new(background)));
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
        self.store.at(&claim.key, |queue, counter, now| {
            let all = queue.entries().map(|entry| (entry.owner, entry.mode));
            admission::check(claim.mode, admission::in_use(all, claim.owner))?;
            if let Some(held) = queue.holders.iter().position(|held| held.owner == claim.owner) {
                return Ok(queue.claim_again(held, claim, counter, now));
            }
            let new = |until, raw| Entry::of(claim, self.host.clone(), until, raw);
            let position = match queue.position(claim.owner) {
                Some(position) => position,
                None if admission::fits(queue.entries().map(|entry| entry.mode), claim.mode) => {
                    let raw = mint(counter);
                    queue.hold(new(now + claim.term, raw));
                    queue.changed();
                    return Ok(Answer::Granted(Grant { raw, term: claim.term, made: true }));
                }
                None if claim.join => queue.join(new(deadline(claim.term, now), 0))?,
                None => return Ok(Answer::Busy(queue.busy(None, claim.term, Wake::never(), now))),
            };
            let waiter = &mut queue.waiters[position];
            waiter.value.clone_from(&claim.value);
            waiter.until = deadline(waiter.term, now);
            let wake = self.store.mailbox(&claim.key, waiter);
            Ok(Answer::Busy(queue.busy(Some(position), claim.term, wake, now)))
        })
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Renewed>> {
        Ok(stakes
            .iter()
            .map(|stake| self.store.at(&stake.key, |queue, _, now| queue.renew(stake, now)))
            .collect())
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        Ok(self.store.at(&stake.key, |queue, _, _| match queue.remove(|entry| entry.owner == stake.owner) {
            true => Released::Released,
            false => Released::WasLost,
        }))
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.store.at(&stake.key, |queue, _, now| {
            if !queue.holders.iter().any(|held| held.owner == stake.owner) {
                return Err(driver::not_held());
            }
            queue.note = Some((record.clone(), now));
            queue.changed();
            Ok(())
        })
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.store.at(key, |queue, _, now| {
            let holder = |held: &Entry| Holder {
                owner: Some(held.owner),
                mode: held.mode,
                remaining: held.until.since(now),
                raw: Some(held.raw),
                host: Some(held.host.clone()),
                since_unix_ms: None,
                value: held.value.clone(),
            };
            Ok(View {
                holders: queue.holders.iter().map(holder).collect(),
                waiters: queue.waiters.iter().map(|waiter| waiter.owner).collect(),
                note: queue.note.as_ref().map(|(record, stored)| (record.clone(), now.since(*stored))),
                physical: vec![key.as_str().to_owned()],
                wake: queue.watch(),
            })
        })
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let now = self.store.clock.now();
        let state = self.store.lock();
        let held = state.keys.iter().filter(|(key, queue)| {
            key.as_str().starts_with(starts_with)
                && after.as_ref().is_none_or(|last| key.as_str() > last.0.as_str())
                && queue.holders.iter().any(|held| held.until > now)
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

/// The store itself: what a script would do on a server, in one step.
struct Store {
    clock: Background,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: BTreeMap<Key, Queue>,
    /// One counter for all keys, as on a server: the number of the last grant.
    counter: u64,
    clients: u64,
    /// How far the sweep of expired keys has come.
    swept: Option<Key>,
}

impl State {
    /// Checks one key and removes it if all of it has expired, so that a store does not grow with all keys that were ever used.
    fn sweep_one(&mut self, now: Moment) {
        let after = self.swept.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.keys.range((after, Bound::Unbounded)).next();
        let Some((key, spent)) = next.map(|(key, queue)| (key.clone(), queue.is_spent(now))) else {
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
struct Queue {
    holders: Vec<Entry>,
    waiters: VecDeque<Entry>,
    note: Option<(Record, Moment)>,
    watchers: Vec<oneshot::Sender<()>>,
    /// No hold or queue entry expires before this time. There may be thousands, so they are not scanned on each request.
    nothing_over_before: Moment,
}

/// A holder or a waiter.
struct Entry {
    owner: Owner,
    mode: Mode,
    term: Duration,
    until: Moment,
    /// 0 while it waits.
    raw: u64,
    host: String,
    value: Vec<u8>,
    /// Receivers of the hand-over. More than one if the same claim was sent twice.
    mailboxes: Vec<oneshot::Sender<Grant>>,
}

impl Entry {
    fn of(claim: &Claim, host: String, until: Moment, raw: u64) -> Entry {
        let Claim { owner, mode, term, .. } = *claim;
        Entry { owner, mode, term, until, raw, host, value: claim.value.clone(), mailboxes: Vec::new() }
    }
}

fn live<'a>(entries: impl IntoIterator<Item = &'a Entry>, now: Moment) -> impl Iterator<Item = &'a Entry> {
    entries.into_iter().filter(move |entry| entry.until > now)
}

/// When a queue entry expires that is refreshed now.
fn deadline(term: Duration, now: Moment) -> Moment {
    now + refresh_interval(term) * 3
}

impl Store {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one atomic step on a key, like a script on a server. Before and after it, expired holds are removed and waiters that
    /// fit are admitted; an empty queue is removed at the end.
    fn at<T>(&self, key: &Key, step: impl FnOnce(&mut Queue, &mut u64, Moment) -> T) -> T {
        let now = self.clock.now();
        let mut state = self.lock();
        let State { keys, counter, .. } = &mut *state;
        let queue = keys.entry(key.clone()).or_default();
        queue.settle(counter, now);
        let answer = step(queue, counter, now);
        queue.settle(counter, now);
        if queue.is_spent(now) {
            keys.remove(key);
        }
        state.sweep_one(now);
        answer
    }

    fn mailbox(self: &Arc<Store>, key: &Key, waiter: &mut Entry) -> Wake {
        let (sender, receiver) = oneshot::channel();
        waiter.mailboxes.retain(|mailbox| !mailbox.is_closed());
        waiter.mailboxes.push(sender);
        let (store, key, owner) = (self.clone(), key.clone(), waiter.owner);
        hand_over::wake(receiver, move |unread| {
            // A grant whose notification had no receiver is released, unless it has become another grant since.
            if let Some(Grant { raw, .. }) = unread {
                store.at(&key, |queue, _, _| queue.remove(|held| held.owner == owner && held.raw == raw));
            }
        })
    }
}

impl Queue {
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.holders.iter().chain(&self.waiters)
    }

    fn position(&self, owner: Owner) -> Option<usize> {
        self.waiters.iter().position(|waiter| waiter.owner == owner)
    }

    /// Removes expired holds and queue entries, and hands the key to the waiters that fit.
    fn settle(&mut self, counter: &mut u64, now: Moment) {
        if self.nothing_over_before <= now {
            self.remove(|entry| entry.until <= now);
            let ends = self.entries().map(|entry| entry.until);
            self.nothing_over_before = ends.min().unwrap_or(Moment::from_nanos(u64::MAX));
        }
        loop {
            let held = self.holders.iter().map(|held| held.mode);
            let enter = admission::admitted(held, self.waiters.iter().map(|waiter| waiter.mode));
            if enter == 0 {
                break;
            }
            // A waiter that cannot be notified is skipped, which may make room for another: hence the outer loop.
            for _ in 0..enter {
                if let Some(head) = self.waiters.pop_front() {
                    self.hand_over(head, counter, now);
                }
            }
            self.changed();
        }
    }

    /// Returns whether anything was removed.
    fn remove(&mut self, is_over: impl Fn(&Entry) -> bool) -> bool {
        let before = self.holders.len() + self.waiters.len();
        self.holders.retain(|held| !is_over(held));
        self.waiters.retain(|waiter| !is_over(waiter));
        let removed = self.holders.len() + self.waiters.len() < before;
        if removed {
            self.changed();
        }
        removed
    }

    fn hold(&mut self, held: Entry) {
        self.nothing_over_before = self.nothing_over_before.min(held.until);
        self.holders.push(held);
    }

    /// Returns the waiter's position.
    fn join(&mut self, waiter: Entry) -> Result<usize> {
        if self.waiters.len() >= LONGEST_QUEUE {
            let what = format!("{LONGEST_QUEUE} clients wait for the key already");
            return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
        }
        self.nothing_over_before = self.nothing_over_before.min(waiter.until);
        self.waiters.push_back(waiter);
        self.changed();
        Ok(self.waiters.len() - 1)
    }

    /// Notifies first and then grants: a waiter that cannot be notified is skipped, and the next one gets the key.
    fn hand_over(&mut self, mut head: Entry, counter: &mut u64, now: Moment) {
        let term = pushed_term(head.term);
        let grant = Grant { raw: *counter + 1, term, made: false };
        if head.mailboxes.drain(..).any(|mailbox| mailbox.send(grant).is_ok()) {
            self.hold(Entry { until: now + term, raw: mint(counter), ..head });
        }
    }

    fn renew(&mut self, stake: &Stake, now: Moment) -> Renewed {
        if let Some(held) = self.holders.iter_mut().find(|held| held.owner == stake.owner) {
            // Never shortens: a late and shorter request cannot undo a longer one.
            held.until = held.until.max(now + stake.term);
            return Renewed::Kept(held.until.since(now));
        }
        let Some(position) = self.position(stake.owner) else { return Renewed::Lost };
        let waiter = &mut self.waiters[position];
        waiter.until = deadline(waiter.term, now);
        Renewed::Waiting(self.busy(Some(position), stake.term, Wake::never(), now))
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

    /// Whether the key can be forgotten.
    fn is_spent(&self, now: Moment) -> bool {
        self.entries().all(|entry| entry.until <= now)
            && self.note.is_none()
            && self.watchers.iter().all(oneshot::Sender::is_closed)
    }
}

fn mint(counter: &mut u64) -> u64 {
    *counter += 1;
    *counter
}
