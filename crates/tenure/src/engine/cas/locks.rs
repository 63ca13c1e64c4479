//! The calls that change a lock: acquire, update, renew, release, and storing a run record.

use std::time::Duration;

use super::cells::KnownCell;
use super::client::{Call, Client, Lane};
use super::knowledge::{Knowledge, Standing};
use super::rules::{Acquired, Rules};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process;
use crate::contract::{AcquireRequest, Answer, Busy, Grant, LockEntry, Record, Released, Wake};

/// The bounds of the random interval at which a waiter reads the cell.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(750);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(1250);
/// The maximum random delay after an expiry, which keeps the waiters from all writing at the same moment.
const MAX_TAKEOVER_JITTER: Duration = Duration::from_millis(100);

impl Client {
    /// Runs an acquire request that the caller has registered with the cell's knowledge.
    pub(super) async fn acquire(&self, cell: &KnownCell, request: &AcquireRequest) -> Result<Answer> {
        let key = self.full_key(&request.key);
        let owner = request.owner;
        // It always reads first. A write over a remembered version would cost a third round trip whenever another
        // client has used the key since, and a waiter must write nothing.
        let call = Call {
            cell,
            key: &key,
            lane: Lane::Unwritten(&request.demand),
            max_clock_age: Duration::ZERO,
            acquirer: Some(owner),
        };
        let host = process::label();
        let acquired = match self.events.step(owner, self.check_renewals(&call)).await {
            Ok(()) => self.run(&call, |rules| rules.acquire(request, &host)).await,
            Err(error) => Err(error),
        };
        let mut knowledge = cell.knowledge();
        let (holder, remaining) = match acquired {
            Ok(Acquired::Created(_, deadline)) if self.background.now() > deadline => {
                knowledge.change_standing(owner, Standing::Holding, Standing::Abandoned);
                let what = "the key's record was created too late for its first fencing token to be safe";
                return Err(Error::new(ErrorKind::Unavailable, what).maybe().inconclusive());
            }
            Ok(Acquired::Granted(grant) | Acquired::Created(grant, _)) => {
                knowledge.keep(owner, self.background.now() + grant.ttl);
                return Ok(Answer::Granted(grant));
            }
            Ok(Acquired::Busy { .. }) if knowledge.may_have_entry(owner) => {
                knowledge.change_standing(owner, Standing::Acquiring, Standing::Abandoned);
                let what = "the store rejected a write that it has executed or may still execute";
                return Err(Error::new(ErrorKind::Unavailable, what).maybe().inconclusive());
            }
            Ok(Acquired::Busy { holder, remaining }) => (holder, remaining),
            Err(error) if knowledge.may_have_entry(owner) => {
                knowledge.change_standing(owner, Standing::Acquiring, Standing::Abandoned);
                return Err(error);
            }
            Err(error) => {
                knowledge.forget_unless_granted(owner);
                return Err(error);
            }
        };
        knowledge.forget_unless_granted(owner);
        let takeover = remaining.saturating_add(self.background.jitter(Duration::ZERO..MAX_TAKEOVER_JITTER));
        let ask_within = self.poll_interval().min(takeover);
        Ok(Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder }))
    }

    /// Keeps work from starting under a lock that would be lost at its first renewal. The check precedes the read, so
    /// that a waiter also fails now, and not when it should take over.
    async fn check_renewals(&self, call: &Call<'_>) -> Result<()> {
        let Some(check) = self.store.renewal_check(&call.cell.name) else { return Ok(()) };
        self.request(call.lane, check, |error| error).await.map_err(Error::surely)
    }

    /// Returns the holder's new grant, or `None` if the lock is lost.
    pub(super) async fn update_lock(&self, request: &AcquireRequest) -> Result<Option<Grant>> {
        let key = self.full_key(&request.key);
        let cell = self.cell_of(&request.key);
        let call = holder_call(&cell, &key, &request.lock_entry(), Lane::Others);
        self.run(&call, |rules| rules.update_lock(request)).await
    }

    pub(super) fn poll_interval(&self) -> Duration {
        self.background.jitter(MIN_POLL_INTERVAL..MAX_POLL_INTERVAL)
    }

    /// Returns the granted TTL, or `None` if the lock is lost.
    pub(super) async fn renew(&self, entry: &LockEntry) -> Result<Option<Duration>> {
        let key = self.full_key(&entry.key);
        let cell = self.cell_of(&entry.key);
        let call = holder_call(&cell, &key, entry, Lane::Renewals);
        match self.run(&call, |rules| Ok(rules.renew(entry))).await {
            Ok(Some(ttl)) => {
                cell.knowledge().keep(entry.owner, self.background.now() + ttl);
                Ok(Some(ttl))
            }
            // Other data has replaced the lock.
            Err(error) if error.kind() == ErrorKind::NotALock => Ok(None),
            outcome => outcome,
        }
    }

    pub(super) async fn release(&self, cell: &KnownCell, entry: &LockEntry) -> Result<Released> {
        let key = self.full_key(&entry.key);
        let call = holder_call(cell, &key, entry, Lane::Others);
        let (had_entry, data_losses) = {
            let knowledge = cell.knowledge();
            (knowledge.may_have_entry(entry.owner), knowledge.data_losses())
        };
        // A throttled write and a stale read look like a deletion. If the release took their word for it, the entry
        // would block the key for its whole TTL, so only a write may end it then.
        let needs_proof = |knowledge: &Knowledge| had_entry && knowledge.data_losses() != data_losses;
        let rule = |rules: &Rules<'_>| Ok(rules.release(entry.owner, needs_proof(rules.knowledge)));
        let released = match self.run(&call, rule).await {
            Err(error) if error.kind() == ErrorKind::NotALock => Ok(Released::WasLost),
            released => released,
        };
        let mut knowledge = cell.knowledge();
        if released.is_ok() {
            knowledge.forget(entry.owner);
        } else {
            knowledge.change_standing(entry.owner, Standing::Holding, Standing::Abandoned);
            if needs_proof(&knowledge) {
                knowledge.require_proof(entry.owner);
            }
        }
        released
    }

    pub(super) async fn store_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let key = self.full_key(&entry.key);
        let cell = self.cell_of(&entry.key);
        let call = holder_call(&cell, &key, entry, Lane::Others);
        self.run(&call, |rules| Ok(rules.store_record(entry.owner, record))).await?
    }
}

/// Describes a holder's call. It normally takes one write, because the holder wrote the current version itself.
fn holder_call<'a>(cell: &'a KnownCell, key: &'a str, entry: &LockEntry, lane: Lane<'a>) -> Call<'a> {
    Call { cell, key, lane, max_clock_age: entry.term, acquirer: None }
}
