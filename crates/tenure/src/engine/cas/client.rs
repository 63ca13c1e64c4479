//! Runs the [rules](super::rules) against a store: it reads, writes, and retries after a rejection.
//!
//! # Invariants
//!
//! - A call succeeds only through one of its own writes: the store has answered `Done`, or a read shows that write.
//!   The write of an earlier call does not count, because the caller measures validity from the start of this one.
//! - Any other reply needs a read during the call.
//! - A decision and the registration of its write happen under one lock of the cell's knowledge. A release therefore
//!   either sees that an acquire request may land, or prevents it.
//!
//! # Lock order
//!
//! The map of cells is locked before a cell's knowledge. Neither is held across an await.

use std::sync::Arc;
use std::time::Duration;

use super::body::{Body, WriteId};
use super::cells::{KnownCell, KnownCells};
use super::clock::ClockReading;
use super::knowledge::{Knowledge, Snapshot, Standing};
use super::names::cell_name;
use super::options::Options;
use super::renewals::RenewalSlots;
use super::rules::{Rules, Step};
use super::store::{CellStore, NativeHolder, Profile, Shown, Write, Written};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::base::request_slots::RequestSlots;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::StoreEvent;
use crate::contract::demand::Demand;
use crate::contract::interest::{AttemptKind, Interest, not_needed};
use crate::engine_common::events::EventSender;

/// The maximum number of concurrent requests in [`Lane::Others`].
const MAX_CONCURRENT_REQUESTS: usize = 64;
/// How long a write waits for the client's previous write of the cell, which may be stuck on a dead connection.
const MAX_TURN_WAIT: Duration = Duration::from_secs(1);
/// The range of the random delay after a rejection grows by this much with each further rejection.
const JITTER_STEP: Duration = Duration::from_millis(20);
/// The number of writes that a call may send even after its timeout. The first may have named an outdated version.
const MIN_WRITES: usize = 2;

/// Which limit on concurrency applies to a request. A renewal already has one of the [`RenewalSlots`].
#[derive(Clone, Copy)]
pub(super) enum Lane<'a> {
    Renewals,
    Others,
    /// Like `Others`, for an acquire that has written nothing. It ends at its turn if its callers have all left.
    Unwritten(&'a Demand),
}

impl Lane<'_> {
    fn after_write(self) -> Self {
        if matches!(self, Lane::Unwritten(_)) { Lane::Others } else { self }
    }
}

/// One call that may change a cell.
pub(super) struct Call<'a> {
    pub(super) cell: &'a KnownCell,
    /// The key, with the client's prefix.
    pub(super) key: &'a str,
    pub(super) lane: Lane<'a>,
    /// The call starts with a write if the store's clock was read this recently, and otherwise with a read.
    pub(super) max_clock_age: Duration,
    /// The owner, if this is an acquire request.
    pub(super) acquirer: Option<Owner>,
}

/// A write that a call has decided on.
struct Proposal<T> {
    write: Write,
    body: Box<Body>,
    native_holder: Option<NativeHolder>,
    creation_deadline: Option<Moment>,
    reply: T,
}

/// A write of this call whose outcome a read must decide. Even a rejected write may have been executed.
struct Rejected<T> {
    id: WriteId,
    /// The sequence number that the write would have stored.
    seq: u64,
    reply: T,
}

enum Next<T> {
    Reply(T),
    Read,
    Write(Box<Proposal<T>>),
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) store: Box<dyn CellStore>,
    pub(super) profile: Profile,
    pub(super) options: Options,
    pub(super) background: Background,
    pub(super) events: EventSender,
    cells: Mutex<KnownCells>,
    pub(super) renewal_slots: RenewalSlots,
    other_slots: RequestSlots,
}

impl Client {
    pub(super) fn new(store: Box<dyn CellStore>, options: Options, background: &Background) -> Client {
        Client {
            profile: store.profile(),
            store,
            options,
            background: background.clone(),
            events: EventSender::default(),
            cells: Mutex::default(),
            renewal_slots: RenewalSlots::new(background),
            other_slots: RequestSlots::new(MAX_CONCURRENT_REQUESTS, background),
        }
    }

    pub(super) fn cell(&self, name: String) -> Arc<KnownCell> {
        self.cells.lock().get(name, self.background.now())
    }

    pub(super) fn cell_of(&self, key: &Key) -> Arc<KnownCell> {
        self.cell(cell_name(&self.full_key(key)))
    }

    /// Returns a key with the client's prefix.
    pub(super) fn full_key(&self, key: &Key) -> String {
        format!("{}{}", self.options.prefix, key.as_str())
    }

    /// Sends one request within the limits on concurrency and time. `on_timeout` describes an unanswered request.
    pub(super) async fn request<T>(
        &self,
        lane: Lane<'_>,
        request: impl Future<Output = Result<T>>,
        on_timeout: fn(Error) -> Error,
    ) -> Result<T> {
        let timeout = self.options.timeout;
        let interest = Interest::current();
        let request = async {
            interest.timeout(timeout, request).await.unwrap_or_else(|| Err(on_timeout(no_reply(timeout))))
        };
        match lane {
            Lane::Renewals if interest.is_withdrawn() => Err(not_needed()),
            Lane::Renewals => request.await,
            Lane::Others => self.other_slots.run(request).await,
            Lane::Unwritten(demand) => self.other_slots.run_if(|| demand.confirm(), request).await,
        }
    }

    /// Reads a cell into the client's knowledge.
    pub(super) async fn read(&self, cell: &KnownCell, lane: Lane<'_>) -> Result<()> {
        let generation = cell.knowledge().generation();
        // The wait for a slot must not count toward the deadline of a create.
        let read = async {
            let sent = self.background.now();
            Ok((sent, self.store.read(&cell.name).await?))
        };
        let (sent, reading) = self.request(lane, read, |error| error).await.map_err(Error::surely)?;
        let clock = ClockReading { time: reading.time, sent, received: self.background.now() };
        let snapshot = match reading.cell {
            None => Snapshot::default(),
            Some(found) => Snapshot {
                version: Some(found.version),
                body: found.body.as_deref().map(Body::decode).transpose()?,
                native_holder: found.native_holder,
                // A date in the future would raise the key's tokens for good.
                created_at: found.created_at.map(|created_at| created_at.min(reading.time)),
            },
        };
        cell.knowledge().on_read(snapshot, clock, generation);
        Ok(())
    }

    /// Returns the rules for a cell that has been read.
    pub(super) fn rules<'a>(&'a self, key: &'a str, knowledge: &'a Knowledge) -> Result<Rules<'a>> {
        if let Some(body) = &knowledge.snapshot().body {
            body.check_key(key)?;
        }
        let clock = knowledge.clock().expect("the cell has been read");
        Ok(Rules {
            key,
            knowledge,
            profile: &self.profile,
            skew: self.options.skew,
            now: clock.at(self.background.now(), self.background.since_1970(), self.profile.tick),
            write: WriteId(self.background.owner()),
        })
    }

    /// Applies a rule until it replies, or until one of its writes is known to have been executed.
    ///
    /// # Errors
    /// `Unavailable` if writes are still rejected at the timeout. The error is marked as contended if other writes
    /// were executed in the meantime.
    pub(super) async fn run<T>(
        &self,
        call: &Call<'_>,
        rule: impl Fn(&Rules<'_>) -> Result<Step<T>>,
    ) -> Result<T> {
        let mut rejected = Vec::new();
        let result = self.run_attempts(call, rule, &mut rejected).await;
        let may_have_written = match call.acquirer {
            // The undo of an acquire request is a write itself, so it must not be asked for without need.
            Some(owner) => call.cell.knowledge().may_have_entry(owner),
            None => true,
        };
        result.map_err(|error| if !rejected.is_empty() && may_have_written { error.maybe() } else { error })
    }

    async fn run_attempts<T>(
        &self,
        call: &Call<'_>,
        rule: impl Fn(&Rules<'_>) -> Result<Step<T>>,
        rejected: &mut Vec<Rejected<T>>,
    ) -> Result<T> {
        let began = self.background.now();
        let clock = call.cell.knowledge().clock();
        let mut must_read = clock.is_none_or(|clock| began.since(clock.sent) >= call.max_clock_age);
        // An unanswered write has probably changed the version, and a rejected write costs the store more than a read.
        must_read |= matches!(call.lane, Lane::Renewals) && call.cell.knowledge().has_unanswered_write;
        // The write ahead of a second attempt is overdue already.
        let is_second_attempt = Interest::current().kind() == Some(AttemptKind::Second);
        let max_turn_wait = if is_second_attempt { Duration::ZERO } else { MAX_TURN_WAIT };
        let mut has_read = false;
        loop {
            let lane = if rejected.is_empty() { call.lane } else { call.lane.after_write() };
            if must_read {
                self.read(call.cell, lane).await?;
                // A store that answers reads but rejects every write makes no progress.
                if !has_read && let Some(owner) = call.acquirer {
                    self.events.send(StoreEvent::StepAnswered(owner));
                }
                has_read = true;
            }
            must_read = true;
            let turn = tokio::time::timeout(max_turn_wait, call.cell.write_turn.lock()).await;
            let is_late = self.background.now().since(began) >= self.options.timeout;
            let proposal = match self.next(call, &rule, rejected, has_read, is_late)? {
                Next::Reply(reply) => return Ok(reply),
                Next::Read => continue,
                Next::Write(proposal) => *proposal,
            };
            let (id, seq) = (proposal.body.write, proposal.body.seq);
            let (reply, pause) = self.write(call, lane, proposal, rejected.is_empty()).await?;
            drop(turn);
            let Some(pause) = pause else { return Ok(reply) };
            let pause = pause.min(self.options.timeout) + self.jitter(rejected.len());
            rejected.push(Rejected { id, seq, reply });
            self.background.sleep_until(self.background.now() + pause).await;
        }
    }

    /// Decides what a call does next, from what the client knows now.
    fn next<T>(
        &self,
        call: &Call<'_>,
        rule: &impl Fn(&Rules<'_>) -> Result<Step<T>>,
        rejected: &mut Vec<Rejected<T>>,
        has_read: bool,
        is_late: bool,
    ) -> Result<Next<T>> {
        let mut knowledge = call.cell.knowledge();
        let known = knowledge.snapshot();
        let is_shown = |write: &Rejected<T>| known.body.as_ref().is_some_and(|body| body.shows(write.id));
        if let Some(index) = rejected.iter().rposition(is_shown) {
            call.succeed(&mut knowledge);
            return Ok(Next::Reply(rejected.swap_remove(index).reply));
        }
        let (body, shown, reply) = match self.rules(call.key, &knowledge).and_then(|rules| rule(&rules)) {
            Ok(Step::Write { body, shown, reply }) => (body, shown, reply),
            _ if !has_read => return Ok(Next::Read),
            Ok(Step::Reply(reply)) => return Ok(Next::Reply(reply)),
            Err(error) => return Err(error),
        };
        if is_late && rejected.len() >= MIN_WRITES {
            let is_contended = rejected.last().is_some_and(|last| last.seq != body.seq);
            return Err(still_rejected(self.options.timeout, is_contended));
        }
        // An overdue create could grant nothing.
        let creation_deadline = knowledge.creation_deadline();
        if creation_deadline.is_some_and(|deadline| self.background.now() > deadline) {
            return if is_late && has_read { Err(no_reply(self.options.timeout)) } else { Ok(Next::Read) };
        }
        let native_holder = match &shown {
            _ if !self.profile.shows_holder => None,
            Shown::Unchanged => known.native_holder.clone(),
            Shown::Free => None,
            Shown::Held { identity, ttl, .. } => Some(NativeHolder::new(identity.clone(), Vec::new(), *ttl)),
        };
        let write = Write {
            name: call.cell.name.clone(),
            expected: known.version.clone(),
            body: body.encode()?,
            shown,
        };
        if let Some(owner) = call.acquirer {
            knowledge.set_may_land(owner, true);
            // A holder that needs a new grant has lost its lock. If the reply is lost, its renewals must not adopt the
            // new entry, because it would go on with an outdated token.
            if body.entry(owner).is_some_and(|entry| entry.heartbeat == body.write) {
                knowledge.change_standing(owner, Standing::Holding, Standing::Lost);
            }
        }
        Ok(Next::Write(Box::new(Proposal { write, body, native_holder, creation_deadline, reply })))
    }

    /// Sends a write. Returns its reply, together with a pause if a read must decide the outcome.
    async fn write<T>(
        &self,
        call: &Call<'_>,
        lane: Lane<'_>,
        proposal: Proposal<T>,
        is_first: bool,
    ) -> Result<(T, Option<Duration>)> {
        let Proposal { write, body, native_holder, creation_deadline, reply } = proposal;
        let sent = self.background.now();
        call.cell.knowledge().has_unanswered_write = true;
        let written = self.request(lane, self.store.write(&write), Error::maybe).await;
        let received = self.background.now();
        let mut knowledge = call.cell.knowledge();
        knowledge.has_unanswered_write = written.as_ref().is_err_and(Error::may_have_taken_effect);
        match written {
            // The next write needs the time at which a late create arrived, and only a read reports that.
            Ok(Written::Done { .. }) if creation_deadline.is_some_and(|deadline| received > deadline) => {
                Ok((reply, Some(Duration::ZERO)))
            }
            Ok(Written::Done { version, time }) => {
                let snapshot =
                    Snapshot { version: Some(version), body: Some(*body), native_holder, created_at: None };
                knowledge.on_written(
                    snapshot,
                    received,
                    time.map(|time| ClockReading { time, sent, received }),
                );
                call.succeed(&mut knowledge);
                Ok((reply, None))
            }
            Ok(Written::Rejected { pause }) => {
                knowledge.on_rejected(write.expected.as_ref());
                Ok((reply, Some(pause)))
            }
            Err(error) => {
                if let Some(owner) = call.acquirer.filter(|_| is_first && !error.may_have_taken_effect()) {
                    knowledge.set_may_land(owner, false);
                }
                Err(error)
            }
        }
    }

    /// Returns the delay that keeps competing writers from colliding again. The first retry has none.
    fn jitter(&self, earlier_rejections: usize) -> Duration {
        match u32::try_from(earlier_rejections).unwrap_or(u32::MAX).min(25) {
            0 => Duration::ZERO,
            steps => self.background.jitter(Duration::ZERO..JITTER_STEP * steps),
        }
    }
}

impl Call<'_> {
    /// Records a grant under the same lock as the state that shows it, so that no later deletion can go unnoticed.
    fn succeed(&self, knowledge: &mut Knowledge) {
        if let Some(owner) = self.acquirer {
            knowledge.change_standing(owner, Standing::Acquiring, Standing::Holding);
            knowledge.change_standing(owner, Standing::Lost, Standing::Holding);
        }
    }
}

pub(super) fn no_reply(timeout: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the store did not reply within {timeout:?}"))
}

fn still_rejected(timeout: Duration, is_contended: bool) -> Error {
    if is_contended {
        let what = format!("other clients kept writing the key for {timeout:?}");
        return Error::new(ErrorKind::Unavailable, what).contended();
    }
    let what = format!("the store rejected every write for {timeout:?}, although the key did not change");
    Error::new(ErrorKind::Unavailable, what).advice("check whether the store is throttling this client")
}
