//! Leases, what entries of this client end with should it die; and these entries, with the time for which each is wanted.
//!
//! There is a lease for each term, so one keep-alive renews all who have that term. It is renewed when somebody asks for
//! what is on it, never by itself: a client that holds nothing is silent, and one that stands still loses what it has.
//!
//! So an entry that is not renewed does not end by its lease as long as others are: the client takes it away when its own
//! time is over.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::client::{Connection, Failure};
use super::messages::{GrantRequest, KeepAliveRequest, KeyValue};
use super::names::Entry;
use crate::background::Background;
use crate::engine::Mode;
use crate::key::{Key, Owner};
use crate::time::Moment;

/// A lease at the server.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) id: i64,
    /// What the server granted: whole seconds, and not less than it likes.
    pub(super) term: Duration,
    /// Until when it is proved: its term from before the last request was sent that was answered with a time.
    until: AtomicU64,
    /// Takes no new entries, and loses those it has to another one.
    retired: AtomicBool,
    /// The server does not know it any more.
    gone: AtomicBool,
}

impl Lease {
    pub(super) fn until(&self) -> Moment {
        Moment::from_nanos(self.until.load(Ordering::Acquire))
    }

    fn prove(&self, sent: Moment, seconds: i64) {
        let until = sent + seconds_of(seconds);
        self.until.fetch_max(until.as_nanos(), Ordering::AcqRel);
    }

    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// The server says that it is not there. True the first time.
    pub(super) fn lose(&self) -> bool {
        self.retire();
        !self.gone.swap(true, Ordering::AcqRel)
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Something may still come onto it that nobody here knows of: a claim whose fate is unclear. It would live as
    /// long as the lease, so the lease must end, and those that are known go to another one.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Whether it was proved so lately that to ask again is not worth it.
    fn is_fresh(&self, now: Moment) -> bool {
        let span = (self.term / 30).min(Duration::from_secs(1));
        self.until() > now + (self.term - span)
    }

    /// Keeps it alive, unless that was just done. Whether it is.
    ///
    /// Nobody waits for another one who asks: that one's connection may be silent.
    pub(super) async fn renew(&self, by: &Arc<Connection>, background: &Background) -> Result<bool, Failure> {
        let sent = background.now();
        if self.is_gone() || self.is_fresh(sent) {
            return Ok(!self.is_gone());
        }
        match by.ask(&KeepAliveRequest { id: self.id }).await?.ttl {
            seconds @ 1.. => {
                self.prove(sent, seconds);
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}

/// The leases that take new entries, by their terms in seconds.
#[derive(Default)]
pub(super) struct Leases(Mutex<HashMap<u64, Arc<Lease>>>);

impl Leases {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Arc<Lease>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A lease for entries of a term, of which two thirds at least are still to come. Two who ask at the same time
    /// may get two.
    pub(super) async fn of(
        &self,
        term: Duration,
        by: &Arc<Connection>,
        background: &Background,
    ) -> Result<Arc<Lease>, Failure> {
        let seconds = term.as_secs() + u64::from(term.subsec_nanos() > 0);
        let known = self.lock().get(&seconds).filter(|lease| !lease.is_retired()).cloned();
        if let Some(lease) = known {
            let left = lease.until().since(background.now());
            if left >= lease.term / 3 * 2 || (!left.is_zero() && lease.renew(by, background).await?) {
                return Ok(lease);
            }
        }
        let lease = Arc::new(grant(seconds, by, background).await?);
        self.lock().insert(seconds, lease.clone());
        Ok(lease)
    }
}

/// Asks for a new lease.
pub(super) async fn grant(
    seconds: u64,
    by: &Arc<Connection>,
    background: &Background,
) -> Result<Lease, Failure> {
    let sent = background.now();
    // One that is granted without our knowing has nothing on it, and ends by itself.
    let answer = by.ask(&GrantRequest { ttl: i64::try_from(seconds).unwrap_or(i64::MAX) }).await?;
    let lease = Lease {
        id: answer.id,
        term: seconds_of(answer.ttl),
        until: AtomicU64::default(),
        retired: AtomicBool::default(),
        gone: AtomicBool::default(),
    };
    lease.prove(sent, answer.ttl);
    Ok(lease)
}

fn seconds_of(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// An entry of ours.
#[derive(Clone, Debug)]
pub(super) struct Own {
    pub(super) key: Key,
    pub(super) name: Vec<u8>,
    /// What stands before its value (`names.rs`); empty: nothing.
    pub(super) said: Vec<u8>,
    pub(super) mode: Mode,
    pub(super) lease: Arc<Lease>,
    /// Those that it was asked to move to, and may be on already: no answer has said so yet. It lasts as long as all do.
    pub(super) may_be_on: Vec<Arc<Lease>>,
    /// Its last change of which an answer has told.
    pub(super) changed: i64,
    /// The revision it was created at; 0 while that is not known.
    pub(super) created: i64,
    /// The term that was asked for.
    pub(super) term: Duration,
    /// Whether it hears if it is called (`watches.rs`).
    pub(super) hears: bool,
    /// Who comes after it, in order, as far as that is known. The first of them is called when it leaves.
    pub(super) after: Vec<Entry>,
    /// Whether nobody was there when it came.
    pub(super) came_first: bool,
    /// Whether it was seen to hold the key.
    pub(super) holds: bool,
    /// When the last request began that was answered *not yet*, or the first.
    pub(super) asked: Moment,
    /// When it is taken away, unless it is renewed.
    pub(super) until: Moment,
}

impl Own {
    pub(super) fn leases(&self) -> impl Iterator<Item = &Arc<Lease>> {
        std::iter::once(&self.lease).chain(&self.may_be_on)
    }

    /// Until when it lasts at least.
    pub(super) fn proved(&self) -> Moment {
        let until = |lease: &Arc<Lease>| if lease.is_gone() { Moment::default() } else { lease.until() };
        self.leases().map(until).fold(self.until, Moment::min)
    }

    pub(super) fn is_gone(&self) -> bool {
        self.leases().all(|lease| lease.is_gone())
    }

    /// It is asked to move to this lease.
    pub(super) fn leaves_for(&mut self, lease: &Arc<Lease>) {
        // One that is gone takes nothing any more.
        self.may_be_on.retain(|known| known.id != lease.id && !known.is_gone());
        self.may_be_on.push(lease.clone());
    }

    /// It was seen at the store. Answers may come in another order than that in which they were given.
    pub(super) fn seen(&mut self, entry: &KeyValue) {
        if entry.mod_revision < self.changed {
            return;
        }
        self.changed = entry.mod_revision;
        if let Some(lease) = self.may_be_on.iter().find(|lease| lease.id == entry.lease).cloned() {
            self.lease = lease;
            // The others were to take it from where it is no more.
            self.may_be_on.clear();
        }
    }

    /// What is written into it, for a value of its holder.
    pub(super) fn content(&self, value: &[u8]) -> Vec<u8> {
        let between: &[u8] = if self.said.is_empty() || value.is_empty() { b"" } else { b"." };
        [&self.said, between, value].concat()
    }
}

#[derive(Default)]
pub(super) struct Owned {
    state: Mutex<State>,
    /// Told when something ends sooner than was known.
    pub(super) sooner: Arc<Notify>,
}

#[derive(Default)]
struct State {
    by_owner: HashMap<Owner, (Own, Option<AbortHandle>)>,
    by_time: BTreeSet<(Moment, Owner)>,
    /// Names that may be at the store, and whose they are.
    names: HashMap<Vec<u8>, Owner>,
    /// When whoever takes them away looks again.
    looks_at: Moment,
}

impl State {
    fn remove(&mut self, owner: Owner) -> Option<Own> {
        let (own, follows) = self.by_owner.remove(&owner)?;
        self.by_time.remove(&(own.until, owner));
        if let Some(follows) = follows {
            follows.abort();
        }
        Some(own)
    }
}

impl Owned {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, owner: Owner) -> Option<Own> {
        self.lock().by_owner.get(&owner).map(|(own, _)| own.clone())
    }

    /// Notes an entry, before it is asked for.
    pub(super) fn insert(&self, owner: Owner, own: Own) {
        let until = own.until;
        let mut state = self.lock();
        state.remove(owner);
        state.by_time.insert((until, owner));
        state.by_owner.insert(owner, (own, None));
        self.schedule(state, until);
    }

    /// Changes what is known, if it is still there. `None`: it is not.
    pub(super) fn change<T>(&self, owner: Owner, change: impl FnOnce(&mut Own) -> T) -> Option<T> {
        let mut state = self.lock();
        let (own, _) = state.by_owner.get_mut(&owner)?;
        let before = own.until;
        let result = change(own);
        let until = own.until;
        if until != before {
            state.by_time.remove(&(before, owner));
            state.by_time.insert((until, owner));
            self.schedule(state, until);
        }
        Some(result)
    }

    fn schedule(&self, state: MutexGuard<'_, State>, until: Moment) {
        let too_late = until < state.looks_at;
        drop(state);
        if too_late {
            self.sooner.notify_one();
        }
    }

    /// Forgets an entry that is not there any more, and ends the task that waits for its turn.
    pub(super) fn remove(&self, owner: Owner) -> Option<Own> {
        let mut state = self.lock();
        let own = state.remove(owner)?;
        state.names.remove(&own.name);
        Some(own)
    }

    /// Takes the first name that nobody has. A name that was given up is free when its entry is certainly gone: until
    /// then a new one would take its place in the queue.
    pub(super) fn name(&self, owner: Owner, named: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
        let mut state = self.lock();
        let mut number = 0;
        loop {
            let name = named(number);
            if !state.names.contains_key(&name) {
                state.names.insert(name.clone(), owner);
                return name;
            }
            number += 1;
        }
    }

    /// An entry that had ended is gone.
    pub(super) fn free(&self, name: &[u8]) {
        self.lock().names.remove(name);
    }

    /// Whose a name is at present.
    pub(super) fn owner_of(&self, name: &[u8]) -> Option<Owner> {
        self.lock().names.get(name).copied()
    }

    /// Ends the task that waits for an entry's turn.
    pub(super) fn stop_following(&self, owner: Owner) {
        let follows = self.lock().by_owner.get_mut(&owner).and_then(|(_, follows)| follows.take());
        follows.inspect(AbortHandle::abort);
    }

    /// Names the task that waits for an entry's turn. It ends with the entry, and there is one only.
    pub(super) fn follow(&self, owner: Owner, begin: impl FnOnce() -> AbortHandle) {
        if let Some((_, follows)) = self.lock().by_owner.get_mut(&owner)
            && follows.as_ref().is_none_or(AbortHandle::is_finished)
        {
            *follows = Some(begin());
        }
    }

    /// Those who may have an entry on a lease.
    pub(super) fn on(&self, lease: &Arc<Lease>) -> Vec<Owner> {
        let state = self.lock();
        let is_on = |own: &Own| own.leases().any(|known| known.id == lease.id);
        let on = state.by_owner.iter().filter(|(_, (own, _))| is_on(own));
        on.map(|(owner, _)| *owner).collect()
    }

    /// Takes what has ended, and tells when to look again: then at the latest.
    pub(super) fn due(&self, now: Moment, latest: Moment) -> (Vec<Own>, Moment) {
        let mut state = self.lock();
        let mut ended = Vec::new();
        while let Some(&(until, owner)) = state.by_time.first().filter(|(until, _)| *until <= now) {
            state.by_time.remove(&(until, owner));
            ended.extend(state.remove(owner));
        }
        state.looks_at = state.by_time.first().map_or(latest, |(until, _)| latest.min(*until));
        (ended, state.looks_at)
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        state.by_owner.values().filter_map(|(_, follows)| follows.as_ref()).for_each(AbortHandle::abort);
        self.sooner.notify_one();
    }
}

/// Where calls are heard: by what the names of this client's entries of a key begin with.
#[derive(Default)]
pub(super) struct Ears(Mutex<HashMap<Vec<u8>, Arc<Ear>>>);

#[derive(Default)]
pub(super) struct Ear {
    /// It hears all that comes from now on.
    pub(super) open: AtomicBool,
    pub(super) used: AtomicBool,
}

impl Ears {
    pub(super) fn lock(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Arc<Ear>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an entry that is made now will hear if it is called.
    pub(super) fn hear(&self, name: &[u8]) -> bool {
        let ears = self.lock();
        let Some(ear) = ears.get(start_of(name)) else { return false };
        ear.used.store(true, Ordering::Relaxed);
        ear.open.load(Ordering::Acquire)
    }
}

/// What all names of a client's entries of a key begin with, as long as they are made on one lease.
pub(super) fn start_of(name: &[u8]) -> &[u8] {
    let directory = name.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let lease = name[directory..].iter().position(|byte| *byte == b'.').map_or(0, |at| at + 1);
    &name[..directory + lease]
}
