//! The state machine of a lock: from what the client knows, it decides on a reply or on the next write. It does no I/O.
//!
//! # Expiry
//!
//! The store expires nothing. A lock ends with a conditional write that removes its entry, which one of two tests must
//! allow:
//!
//! - *Watched*: this client has seen the same heartbeat for its TTL, counted from the first reply that showed it. The
//!   holder counts from before it sent that heartbeat, so its lease has ended by then.
//! - *Dated*: the store's time is past the entry's `until` by more than `skew`. This frees a dead holder's lock for a
//!   client that has not been watching.
//!
//! # Invariants
//!
//! - A grant, a renewal and a run record each need a write. Only rejections are decided by a read.
//! - A renewal never shortens what remains of the previous heartbeat, on which the holder may still rely.
//! - An entry counts for its owner only while the store's own field names it. Otherwise another program may take the
//!   lock. It blocks other Tenure clients regardless, because its owner may not have noticed yet.

use std::time::Duration;

use super::body::{Body, Entry, StoredRecord, WriteId, to_micros};
use super::clock::Now;
use super::knowledge::{Knowledge, Standing};
use super::options::DEFAULT_SKEW;
use super::store::{NativeHolder, Profile, Shown};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Owner, Token};
use crate::base::time::Moment;
use crate::contract::update::not_held;
use crate::contract::{AcquireRequest, Grant, Holder, LockEntry, Mode, Record, Released};

/// How long a cell must have been unused before it is pruned, in addition to the head start of its tokens.
const MIN_IDLE: Duration = Duration::from_secs(60);

/// What a request does next.
pub(super) enum Step<T> {
    /// The request ends. The reply counts only if the request has read the cell.
    Reply(T),
    /// The request replaces the known state with `body`, and ends with `reply` if the store executes that write.
    Write { body: Box<Body>, shown: Shown, reply: T },
}

/// The reply to an acquire request.
pub(super) enum Acquired {
    Granted(Grant),
    /// The grant also creates the cell. Its token is safe only if the write is confirmed by this moment.
    Created(Grant, Moment),
    /// Another holder has the key, for at most `remaining` unless it renews.
    Busy {
        holder: Option<String>,
        remaining: Duration,
    },
}

/// Everything on which a decision depends.
pub(super) struct Rules<'a> {
    /// The key, with the client's prefix.
    pub(super) key: &'a str,
    pub(super) knowledge: &'a Knowledge,
    pub(super) profile: &'a Profile,
    pub(super) skew: Option<Duration>,
    pub(super) now: Now,
    /// The ID of the write, if the decision is to write.
    pub(super) write: WriteId,
}

impl Rules<'_> {
    pub(super) fn acquire(&self, request: &AcquireRequest, host: &str) -> Result<Step<Acquired>> {
        if self.knowledge.standing(request.owner).is_none_or(|standing| standing == Standing::Abandoned) {
            return Err(Error::new(ErrorKind::Lost, "the owner was released before it acquired the lock"));
        }
        if let Some(held) = self.held_by(request.owner) {
            return self.update_entry(request, held, Acquired::Granted);
        }
        if let Some(busy) = self.blocker(request.owner) {
            return Ok(Step::Reply(busy));
        }
        let mut body = self.next_body();
        let token = self.issue_token(&mut body)?;
        let entry = Entry {
            owner: request.owner,
            mode: request.mode,
            token,
            host: host.to_owned(),
            since: self.now.estimate,
            value: request.value.clone(),
            heartbeat: self.write,
            ttl: request.ttl,
            until: self.now.latest + request.ttl,
        };
        let shown = self.shown(&entry);
        body.holders = vec![entry];
        let grant = Grant::new(token, request.ttl);
        let reply = match self.knowledge.creation_deadline() {
            Some(deadline) => Acquired::Created(grant, deadline),
            None => Acquired::Granted(grant),
        };
        Ok(Step::Write { body, shown, reply })
    }

    /// Replies with the holder's new grant, or with `None` if the lock is lost.
    pub(super) fn update_lock(&self, request: &AcquireRequest) -> Result<Step<Option<Grant>>> {
        match self.held_by(request.owner) {
            Some(held) => self.update_entry(request, held, Some),
            None => Ok(Step::Reply(None)),
        }
    }

    /// Changes the value and the token of a held lock, but not its heartbeat.
    fn update_entry<T>(
        &self,
        request: &AcquireRequest,
        held: &Entry,
        reply: fn(Grant) -> T,
    ) -> Result<Step<T>> {
        let mut body = self.next_body();
        let token = self.issue_token(&mut body)?;
        replace_entry(&mut body, Entry { token, value: request.value.clone(), ..held.clone() });
        let grant = Grant::found(token, self.remaining(held));
        Ok(Step::Write { body, shown: Shown::Unchanged, reply: reply(grant) })
    }

    /// Replies with the granted TTL, or with `None` if the lock is lost.
    pub(super) fn renew(&self, lock_entry: &LockEntry) -> Step<Option<Duration>> {
        let Some(held) = self.held_by(lock_entry.owner) else { return Step::Reply(None) };
        let ttl = lock_entry.term.max(self.remaining(held));
        let entry = Entry { heartbeat: self.write, ttl, until: self.now.latest + ttl, ..held.clone() };
        let shown = self.shown(&entry);
        let mut body = self.next_body();
        replace_entry(&mut body, entry);
        Step::Write { body, shown, reply: Some(ttl) }
    }

    /// Removes an owner's entry. The cell stays, because it has the last token and the run record.
    ///
    /// `needs_proof` says that the known state may be stale, so that it does not prove the entry's absence.
    pub(super) fn release(&self, owner: Owner, needs_proof: bool) -> Step<Released> {
        let entry = self.body().and_then(|body| body.entry(owner));
        // Without an entry, the write only changes the version, so that an acquire request in transit can never land.
        if entry.is_none() && !self.knowledge.may_land(owner) && !needs_proof {
            return Step::Reply(Released::WasLost);
        }
        let shown =
            if entry.is_some_and(|entry| self.is_shown(entry)) { Shown::Free } else { Shown::Unchanged };
        let reply = if self.held_by(owner).is_some() { Released::Released } else { Released::WasLost };
        let mut body = self.next_body();
        body.holders.retain(|entry| entry.owner != owner);
        body.release = Some(self.write);
        Step::Write { body, shown, reply }
    }

    pub(super) fn store_record(&self, owner: Owner, record: &Record) -> Step<Result<()>> {
        if self.held_by(owner).is_none() {
            return Step::Reply(Err(not_held()));
        }
        if self.record().is_some_and(|(stored, _)| record.is_older_than(&stored)) {
            return Step::Reply(Ok(()));
        }
        let mut body = self.next_body();
        body.record =
            Some(StoredRecord { data: record.0.clone(), write: self.write, written_at: self.now.estimate });
        Step::Write { body, shown: Shown::Unchanged, reply: Ok(()) }
    }

    /// Returns the holders whose locks this client could not yet take over.
    pub(super) fn holders(&self) -> Vec<Holder> {
        let of_entry = |entry: &Entry| Holder {
            owner: Some(entry.owner),
            mode: entry.mode,
            remaining: self.remaining(entry).min(entry.until.saturating_sub(self.now.estimate)),
            raw: Some(entry.token),
            host: Some(entry.host.clone()),
            since_unix_ms: u64::try_from(entry.since.as_millis()).ok(),
            value: entry.value.clone(),
        };
        let of_foreign = |(holder, remaining): (&NativeHolder, Duration)| {
            let by_date = self.native_until(holder).map(|until| until.saturating_sub(self.now.estimate));
            Holder {
                owner: None,
                mode: Mode::Exclusive,
                remaining: remaining.min(by_date.unwrap_or(remaining)),
                raw: None,
                host: None,
                since_unix_ms: None,
                value: holder.identity.clone().into_bytes(),
            }
        };
        // Another program's holder comes first, because it has displaced any entry.
        self.foreign_holder().map(of_foreign).into_iter().chain(self.live_entries().map(of_entry)).collect()
    }

    /// Returns the run record and its age.
    pub(super) fn record(&self) -> Option<(Record, Duration)> {
        let record = self.body()?.record.as_ref()?;
        Some((Record(record.data.clone()), self.now.estimate.saturating_sub(record.written_at)))
    }

    /// Returns whether the cell has a run record that has expired, and no holder that may still be running that job.
    pub(super) fn has_expired_record(&self) -> bool {
        self.holders().is_empty() && self.record().is_some_and(|(record, age)| record.is_expired(age))
    }

    /// Removes an expired run record, and replies whether there was one.
    pub(super) fn remove_expired_record(&self) -> Step<bool> {
        if !self.has_expired_record() {
            return Step::Reply(false);
        }
        let mut body = self.next_body();
        body.record = None;
        Step::Write { body, shown: Shown::Unchanged, reply: true }
    }

    /// Returns whether the cell can be deleted without losing a lock or a run record, and without lowering a token.
    pub(super) fn is_unused(&self, idle: Duration) -> bool {
        let Some(body) = self.body() else { return false };
        let age = self.now.earliest.saturating_sub(body.written_at);
        age >= idle.max(MIN_IDLE + token_head_start(self.profile))
            && body.last < to_micros(self.now.earliest)
            && self.holders().is_empty()
            && self.record().is_none_or(|(record, age)| record.is_expired(age))
    }

    fn body(&self) -> Option<&Body> {
        self.knowledge.snapshot().body.as_ref()
    }

    /// Returns the known body as the next write would store it without any other change.
    fn next_body(&self) -> Box<Body> {
        let new = || Body::new(self.key, self.write, initial_token(self.now, self.profile));
        let mut body = self.body().cloned().unwrap_or_else(new);
        // The create may have been in transit during an earlier life of the cell, so the head start must count from
        // its arrival.
        if body.seq == 1
            && let Some(created_at) = self.knowledge.snapshot().created_at
        {
            body.last = body.last.max(to_micros(created_at + token_head_start(self.profile)));
        }
        body.seq += 1;
        body.write = self.write;
        body.written_at = self.now.estimate;
        Box::new(body)
    }

    /// Tokens follow the store's clock, so that they also grow after a deletion or a restored backup.
    fn issue_token(&self, body: &mut Body) -> Result<u64> {
        body.last = body.last.saturating_add(1).max(to_micros(self.now.earliest));
        if body.last >= Token::RAW_END - 1 {
            let what = "the store's clock is too far in the future for a fencing token";
            return Err(Error::new(ErrorKind::Internal, what).advice("correct the store's clock"));
        }
        Ok(body.last)
    }

    fn shown(&self, entry: &Entry) -> Shown {
        Shown::Held { identity: entry.identity(), ttl: entry.ttl, now: self.now.estimate }
    }

    /// Returns the owner's entry if it counts for that owner.
    fn held_by(&self, owner: Owner) -> Option<&Entry> {
        let is_lost = self.knowledge.standing(owner) == Some(Standing::Lost);
        self.live_entries().find(|entry| entry.owner == owner && !is_lost && self.is_shown(entry))
    }

    fn is_shown(&self, entry: &Entry) -> bool {
        let native_holder = self.knowledge.snapshot().native_holder.as_ref();
        !self.profile.shows_holder || native_holder.is_some_and(|holder| holder.identity == entry.identity())
    }

    /// Returns the busy reply for an owner, if another holder blocks it.
    fn blocker(&self, owner: Owner) -> Option<Acquired> {
        let foreign = self.foreign_holder().map(|(holder, remaining)| (holder.identity.as_str(), remaining));
        let blocks = |entry: &&Entry| {
            entry.owner != owner && self.knowledge.standing(entry.owner) != Some(Standing::Abandoned)
        };
        let entries =
            self.live_entries().filter(blocks).map(|entry| (entry.host.as_str(), self.remaining(entry)));
        let (holder, remaining) =
            foreign.into_iter().chain(entries).max_by_key(|(_, remaining)| *remaining)?;
        Some(Acquired::Busy { holder: Some(holder.to_owned()), remaining })
    }

    fn live_entries(&self) -> impl Iterator<Item = &Entry> {
        let entries = self.body().into_iter().flat_map(|body| &body.holders);
        entries.filter(|entry| !self.remaining(entry).is_zero())
    }

    /// Returns how long it takes until this client may remove an entry.
    fn remaining(&self, entry: &Entry) -> Duration {
        let seen_at = self.knowledge.seen_at(entry.heartbeat).unwrap_or(self.now.local);
        let watched = entry.ttl.saturating_sub(self.now.local.since(seen_at));
        watched.min(self.dated(Some(entry.until)))
    }

    /// Returns the holder that another program has written, and how long it blocks, unless it has expired.
    fn foreign_holder(&self) -> Option<(&NativeHolder, Duration)> {
        let holder = self.knowledge.snapshot().native_holder.as_ref()?;
        let mut entries = self.body().into_iter().flat_map(|body| &body.holders);
        if entries.any(|entry| entry.identity() == holder.identity) {
            return None;
        }
        let watched = holder.ttl.saturating_sub(self.now.local.since(self.knowledge.native_seen_at()));
        let remaining = watched.min(self.dated(self.native_until(holder)));
        (!remaining.is_zero()).then_some((holder, remaining))
    }

    fn native_until(&self, holder: &NativeHolder) -> Option<Duration> {
        Some(holder.renewed_at?.saturating_add(self.profile.tick).saturating_add(holder.ttl))
    }

    /// Returns how long it takes until the store's clock proves that `until` has passed.
    fn dated(&self, until: Option<Duration>) -> Duration {
        match until.zip(self.skew) {
            Some((until, skew)) => until.saturating_add(skew).saturating_sub(self.now.earliest),
            None => Duration::MAX,
        }
    }
}

/// Returns how far another clock of the store can be ahead of a reported time.
fn token_head_start(profile: &Profile) -> Duration {
    profile.tick + DEFAULT_SKEW
}

/// Returns the token after which a new cell starts. The cell may have existed before, with tokens from a faster clock.
fn initial_token(now: Now, profile: &Profile) -> u64 {
    // A slow read and a fast wall clock must not use up the minute in which the store's clock has to catch up.
    let time = now.estimate.min(now.earliest + profile.tick);
    // Where a rollback to the first body looks like a late create, the earlier tokens may have had a head start too.
    let head_starts = if profile.dates_latest_write { 2 } else { 1 };
    to_micros(time + token_head_start(profile) * head_starts)
}

fn replace_entry(body: &mut Body, entry: Entry) {
    body.holders.retain(|other| other.owner != entry.owner);
    body.holders.push(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_wall_clock_adds_only_a_tick_to_the_head_start() {
        let seconds = Duration::from_secs;
        let latest = seconds(140);
        let now = Now { local: Moment::default(), earliest: seconds(100), latest, estimate: latest };
        for (dates_latest_write, head_start) in [(false, 11), (true, 22)] {
            let profile = Profile { dates_latest_write, ..Profile::new("store", seconds(5), seconds(1)) };
            assert_eq!(initial_token(now, &profile), to_micros(seconds(100 + 1 + head_start)));
        }
    }
}
