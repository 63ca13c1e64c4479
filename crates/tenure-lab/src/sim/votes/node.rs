//! An in-memory Redlock server, which follows the engine's Lua scripts step by step.
//!
//! A server is down, quarantined or voting. It is quarantined after it may have lost data, until the locks
//! that it granted earlier have expired. Times are microseconds on the server's own clock.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::MutexGuard;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Holder, Mode, Owner, Page};
use tenure::internals::redlock::{AHEAD, Bid, Held, Release, Silence, Vote, Voter, Votes, silence};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Key, Result};
use tokio::time::Instant;

use super::Wrong;

/// The time at which a run begins, in microseconds since the Unix epoch.
const EPOCH: u64 = 1_700_000_000_000_000;

/// The effect of a crash on a server's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The server restarts with all its data.
    Kept,
    /// The server restarts from an old snapshot.
    Stale,
    /// The server restarts without data.
    Wiped,
    /// The server is flushed, and does not restart.
    Flushed,
    /// An empty server with a long uptime takes the server's place.
    Replaced,
}

/// A simulated Redlock server.
pub struct Node(Mutex<State>);

pub(super) struct State {
    clock_origin: Instant,
    /// The rate of the server's clock, in thousandths.
    rate: u64,
    max_ttl: Duration,
    /// How long the server keeps the last ballot of a key.
    ballot_retention: Duration,
    wrong: Option<Wrong>,
    /// How far the server's clock is ahead.
    pub(super) ahead: u64,
    /// The server's time when the state was locked.
    now: u64,
    pub(super) down: bool,
    data: Data,
    /// The data that [`Crash::Stale`] restores.
    snapshot: Data,
    /// The time at which the server started.
    started_at: u64,
    /// Whether `INFO` would show that the server has lost data since its start.
    has_lost_data: bool,
    /// The marker that identifies this incarnation of the server. It is the time of its first request.
    mark: Option<u64>,
    /// The server rejects ballots up to and including this one.
    ballot_floor: u64,
    /// The server does not vote before this time.
    quarantine_end: u64,
    /// The owners whose final release this server has executed, each with its key and last ballot. None of them may
    /// be granted a lock again.
    released: BTreeMap<Owner, (Key, u64)>,
}

#[derive(Clone, Default)]
struct Data {
    locks: BTreeMap<Key, Lock>,
    /// The highest ballot of each key, and the time at which that entry expires.
    last: BTreeMap<Key, (u64, u64)>,
}

#[derive(Clone, Copy)]
struct Lock {
    owner: Owner,
    ballot: u64,
    expires_at: u64,
}

impl Node {
    pub(super) fn new(
        ahead: Duration,
        rate: u64,
        max_ttl: Duration,
        ballot_retention: Duration,
        wrong: Option<Wrong>,
    ) -> Node {
        Node(Mutex::new(State {
            clock_origin: Instant::now(),
            rate,
            max_ttl,
            ballot_retention,
            wrong,
            ahead: micros(ahead),
            now: 0,
            down: false,
            data: Data::default(),
            snapshot: Data::default(),
            started_at: EPOCH,
            has_lost_data: false,
            mark: Some(0),
            ballot_floor: 0,
            quarantine_end: 0,
            released: BTreeMap::new(),
        }))
    }

    /// Crashes the server, and brings it back immediately.
    pub fn crash(&self, crash: Crash) {
        self.state().start(crash);
    }

    /// Returns whether the server has released an owner, and must therefore never grant it a lock again.
    pub fn has_released(&self, owner: Owner) -> bool {
        self.state().released.contains_key(&owner)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        state.now = EPOCH + state.ahead + micros(state.clock_origin.elapsed()) / 1000 * state.rate;
        state
    }

    /// Returns the state for a request, or an error if the server is down. The first request after a start
    /// begins the quarantine.
    fn begin_request(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        if state.down {
            return Err(Error::new(ErrorKind::Unavailable, "the server is down"));
        }
        if state.mark.is_none() {
            let silence = match state.wrong {
                Some(Wrong::NoSilence) => Duration::ZERO,
                Some(Wrong::ShortSilence) => state.max_ttl / 8,
                _ => silence(state.max_ttl),
            };
            state.mark = Some(state.now);
            state.ballot_floor = state.after(AHEAD);
            state.quarantine_end = state.after(silence);
        }
        Ok(state)
    }
}

impl State {
    fn has_mistake(&self, wrong: Wrong) -> bool {
        self.wrong == Some(wrong)
    }

    /// Returns the server's time after `span` has passed.
    fn after(&self, span: Duration) -> u64 {
        self.now + micros(span)
    }

    /// Takes the snapshot that a later crash may restore.
    pub(super) fn take_snapshot(&mut self) {
        self.snapshot = self.data.clone();
    }

    /// Turns this into a server with the uptime `span` that has not yet received a request.
    pub(super) fn reset_uptime(&mut self, span: Duration) {
        self.started_at = self.now - micros(span);
        self.has_lost_data = false;
        self.mark = None;
    }

    /// Brings the server back as a new incarnation, which may have lost locks that it granted.
    pub(super) fn start(&mut self, crash: Crash) {
        match crash {
            Crash::Kept => {}
            Crash::Stale => self.data = self.snapshot.clone(),
            Crash::Wiped | Crash::Flushed | Crash::Replaced => self.data = Data::default(),
        }
        match crash {
            Crash::Flushed => {
                self.has_lost_data = true;
                self.mark = None;
            }
            Crash::Replaced => self.reset_uptime(Duration::from_secs(3600)),
            _ => self.reset_uptime(Duration::ZERO),
        }
        self.forget_lost_releases();
        self.down = false;
    }

    /// Forgets the releases whose record was lost, unless the new floor covers their ballot. The protocol lets such a
    /// server accept the delayed bid, which grants no lease.
    fn forget_lost_releases(&mut self) {
        let floor = self.after(AHEAD);
        let mut released = std::mem::take(&mut self.released);
        released.retain(|_, (key, ballot)| *ballot <= self.recorded_ballot(key).max(floor));
        self.released = released;
    }

    /// The lock of a key, unless it has expired.
    fn lock_of(&self, key: &Key) -> Option<Lock> {
        self.data.locks.get(key).copied().filter(|lock| lock.expires_at > self.now)
    }

    /// The holder of a key on this server.
    pub(super) fn holder(&self, key: &Key) -> Option<Owner> {
        let votes = !self.down && self.mark.is_some() && self.now >= self.quarantine_end;
        self.lock_of(key).filter(|_| votes).map(|lock| lock.owner)
    }

    /// Returns the number of unexpired locks.
    pub(super) fn lock_count(&self) -> usize {
        self.data.locks.values().filter(|lock| lock.expires_at > self.now).count()
    }

    /// Returns an upper bound of the ballots that were accepted for a key, including those whose entries have
    /// expired or were lost.
    fn last_ballot(&self, key: &Key) -> u64 {
        self.recorded_ballot(key).max(self.ballot_floor)
    }

    /// Like `last_ballot`, but without the floor, which falls if the quarantine is shortened.
    fn recorded_ballot(&self, key: &Key) -> u64 {
        let known = self
            .data
            .last
            .get(key)
            .filter(|(_, expires_at)| *expires_at > self.now)
            .map_or(0, |(last, _)| *last);
        known.max(self.after(AHEAD) - micros(self.ballot_retention))
    }

    fn vote(&mut self, bid: &Bid) -> Vote {
        if self.now < self.quarantine_end {
            return Vote::Silent { remaining: Duration::from_micros(self.quarantine_end - self.now) };
        }
        let held = self.lock_of(&bid.key);
        match held {
            Some(other) if other.owner != bid.owner => {
                return Vote::Held {
                    remaining: Duration::from_micros(other.expires_at - self.now),
                    holder: None,
                };
            }
            Some(own) if own.ballot == bid.ballot => return Vote::Yes,
            None if bid.again => return Vote::Held { remaining: Duration::ZERO, holder: None },
            _ => {}
        }
        let last = self.last_ballot(&bid.key);
        if bid.ballot < last || (bid.ballot == last && !self.has_mistake(Wrong::SameBallotTwice)) {
            return Vote::Old { last };
        }
        if bid.ballot > self.after(AHEAD) {
            return Vote::Far;
        }
        let expires_at = held.filter(|_| bid.again).map_or(self.after(bid.ttl), |own| own.expires_at);
        self.data.locks.insert(bid.key.clone(), Lock { owner: bid.owner, ballot: bid.ballot, expires_at });
        if !self.has_mistake(Wrong::BallotForgotten) {
            self.data.last.insert(bid.key.clone(), (bid.ballot, self.after(self.ballot_retention)));
        }
        Vote::Yes
    }

    fn renew(&mut self, held: &Held) -> Option<Duration> {
        let ballot = held.ballot.unwrap_or(0);
        let expires_at = self.after(held.ttl);
        let current = self.lock_of(&held.key);
        if self.has_mistake(Wrong::RenewalOverwrites)
            || (current.is_none() && self.has_mistake(Wrong::RenewalRecreates))
        {
            self.data.locks.insert(held.key.clone(), Lock { owner: held.owner, ballot, expires_at });
            return Some(held.ttl);
        }
        let lock = current.filter(|lock| lock.owner == held.owner && lock.ballot >= ballot)?;
        let expires_at = lock.expires_at.max(expires_at);
        self.data.locks.insert(held.key.clone(), Lock { expires_at, ..lock });
        Some(Duration::from_micros(expires_at - self.now))
    }

    fn release(&mut self, held: &Held, last: u64) -> bool {
        let is_own = |lock: Lock| {
            lock.owner == held.owner
                && (held.ballot.is_none_or(|ballot| lock.ballot <= ballot)
                    || self.has_mistake(Wrong::ReleaseOfLaterBids))
        };
        let removes_lock = self
            .lock_of(&held.key)
            .is_some_and(|lock| is_own(lock) || self.has_mistake(Wrong::ReleaseOfAnybody));
        if removes_lock {
            self.data.locks.remove(&held.key);
        }
        if held.ballot.is_none() {
            self.released.insert(held.owner, (held.key.clone(), last));
        }
        let max_lead = if held.ballot.is_some() { AHEAD } else { AHEAD * 2 };
        if self.has_mistake(Wrong::ReleaseForgets) {
            self.data.last.remove(&held.key);
        } else if last <= self.after(max_lead)
            && last > self.recorded_ballot(&held.key)
            && !self.has_mistake(Wrong::ReleaseRaisesNothing)
        {
            self.data.last.insert(held.key.clone(), (last, self.after(self.ballot_retention)));
        }
        removes_lock
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({} ahead)", self.state().ahead)
    }
}

#[async_trait]
impl Voter for Node {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        let mut state = self.begin_request()?;
        Ok(Votes { clock: state.now, says: bids.iter().map(|bid| state.vote(bid)).collect() })
    }

    async fn renew(&self, locks: &[Held]) -> Result<Vec<Option<Duration>>> {
        let mut state = self.begin_request()?;
        if state.now < state.quarantine_end {
            return Err(Error::new(ErrorKind::Unavailable, "the server is quarantined"));
        }
        Ok(locks.iter().map(|held| state.renew(held)).collect())
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        let mut state = self.begin_request()?;
        Ok(releases.iter().map(|release| Some(state.release(&release.held, release.last))).collect())
    }

    async fn silent(&self) -> Result<Option<Silence>> {
        let state = self.begin_request()?;
        let mark = state.mark.unwrap_or_default().to_be_bytes().to_vec();
        let remembers = (!state.has_lost_data || state.has_mistake(Wrong::LossUnseen))
            .then(|| Duration::from_micros(state.now - state.started_at));
        Ok((state.now < state.quarantine_end).then_some(Silence { mark, remembers }))
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let mut state = self.begin_request()?;
        if state.mark.is_none_or(|own| own.to_be_bytes() != mark) {
            return Ok(());
        }
        if let Some(latest_grant) = state.now.checked_sub(micros(age)) {
            let max_lead = 2 * micros(AHEAD);
            let quarantine = micros(silence(state.max_ttl));
            let max_replaced_ballot = state.after(AHEAD).saturating_sub(quarantine / 2);
            state.ballot_floor = state.ballot_floor.min(max_replaced_ballot.max(latest_grant + max_lead));
            state.quarantine_end = state.quarantine_end.min(latest_grant + quarantine.max(max_lead));
        } else {
            state.ballot_floor = 0;
            state.quarantine_end = 0;
        }
        Ok(())
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        let state = self.begin_request()?;
        Ok(state.lock_of(key).map(|lock| {
            let remaining = Duration::from_micros(lock.expires_at - state.now);
            let mut holder = Holder::new(Some(lock.owner), Mode::Exclusive, remaining);
            holder.raw = Some(lock.ballot);
            holder
        }))
    }

    async fn list(&self, starts_with: &str, _: Option<&str>) -> Result<Page> {
        let state = self.begin_request()?;
        let keys = state.data.locks.keys().filter(|key| key.as_str().starts_with(starts_with));
        let mut page = Page::default();
        page.keys.extend(keys.cloned());
        Ok(page)
    }
}

pub(super) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}
