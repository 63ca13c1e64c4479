//! Numbered permits: each holder gets a slot number that no concurrent holder has.

use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::contract::Mode;
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;
use crate::primitives::lock_set::{LockSet, no_reply};

/// The bounds of the backoff between two searches for a free slot.
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// The text around the slot number in the key of its lock. It must never change, because other versions derive the same
/// key.
const SLOT_PREFIX: &str = " (slot ";
const SLOT_SUFFIX: &str = ")";

impl Lock {
    /// Combines these permits with the lowest free slot number, from 0 to one less than the total. Use it to assign
    /// worker IDs or shards. [`LeaseSet::slot`](crate::LeaseSet::slot) returns the number.
    ///
    /// Each slot is a separate lock named `KEY (slot NUMBER)`. It is reassigned only when that lock is free, so a dead
    /// holder keeps its slot until its TTL expires. If either the permits or the slot is lost, the whole set is lost.
    ///
    /// Slots are tried in order, so slot 7 costs up to eight more requests than the permit alone. The tasks of one
    /// client try different slots concurrently, and send no request for a slot that their client holds.
    ///
    /// Acquiring fails if this lock is not for permits, or if the key is too long with the slot suffix.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// let tenure = tenure::connect("memory:").await?;
    /// let workers = tenure.semaphore("workers", 8).permits(1).numbered();
    ///
    /// let worker = workers.acquire().await?;
    /// let (number, lease) = worker.slot().expect("it is numbered");
    /// println!("worker {number} writes with token {}", lease.token());
    /// # assert_eq!(number, 0);
    /// # drop(worker); tenure.close().await }
    /// ```
    #[doc(alias("worker_id", "shard"))]
    #[must_use]
    pub fn numbered(self) -> LockSet {
        let validation = match self.mode() {
            Mode::Permits { of, .. } => {
                let longest = self.slot_lock(of.saturating_sub(1));
                longest
                    .key()
                    .map(|_| ())
                    .map_err(|error| error.advice("the slot suffix counts toward the length of the key"))
            }
            _ => Err(Error::new(ErrorKind::Invalid, "only the permits of a semaphore can be numbered")),
        };
        self.tenure().clone().lock_set([self]).with_slot(validation)
    }

    /// Returns the lock of one slot.
    fn slot_lock(&self, number: u32) -> Lock {
        let key =
            self.key().map(|key| format!("{key}{SLOT_PREFIX}{number}{SLOT_SUFFIX}")).unwrap_or_default();
        self.exclusive_for(&key).class("slot")
    }

    /// Acquires the lowest free slot, if there is one.
    pub(crate) async fn try_acquire_slot(&self) -> Result<Option<Lease>> {
        let Mode::Permits { of, .. } = self.mode() else { return Ok(None) };
        // Another task's try takes its slot or finds it held. Waiting for that would grant one slot per round trip.
        let mut postponed = Vec::new();
        for number in 0..of {
            let slot = self.slot_lock(number);
            let Some(_reservation) = self.tenure().tried_slots().reserve(slot.key()?) else {
                postponed.push(number);
                continue;
            };
            if let Some(lease) = slot.try_acquire().await? {
                return Ok(Some(lease));
            }
        }
        // That task may have been cancelled, or have released its slot already.
        for number in postponed {
            if let Some(lease) = self.slot_lock(number).try_acquire().await? {
                return Ok(Some(lease));
            }
        }
        Ok(None)
    }

    /// Like [`try_acquire_slot`](Lock::try_acquire_slot), but waits, at most for `wait` if it is given.
    ///
    /// A holder of a permit finds a free slot immediately, unless the permit came from a dead holder whose slot expires
    /// a little later.
    pub(crate) async fn acquire_slot(&self, wait: Option<Duration>) -> Result<Lease> {
        if wait.is_some_and(|wait| wait.is_zero()) {
            return self.try_acquire_slot().await?.ok_or_else(all_taken);
        }
        // Report that all slots are taken only after a complete pass has shown it.
        let mut obstacle = None;
        let searching = async {
            let mut backoff = MIN_BACKOFF;
            loop {
                obstacle = match self.try_acquire_slot().await {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => Some(all_taken()),
                    Err(error) if error.restart_wait().is_some() => Some(error),
                    Err(error) => return Err(error),
                };
                tokio::time::sleep(self.tenure().core().background.jitter(backoff / 2..backoff)).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        };
        let Some(wait) = wait else { return searching.await };
        let found = tokio::time::timeout(wait, searching).await;
        found.unwrap_or_else(|_| Err(obstacle.unwrap_or_else(|| no_reply(wait))))
    }
}

/// Returns the error for a holder of a permit that found no free slot.
pub(crate) fn all_taken() -> Error {
    Error::new(ErrorKind::TimedOut, "a permit is free, but its number is not yet available")
        .advice("the slot of a dead holder becomes free when its TTL expires")
}

/// Extracts the slot number from the key of a slot's lock.
pub(crate) fn slot_number(key: &Key) -> Option<u32> {
    key.as_str().strip_suffix(SLOT_SUFFIX)?.rsplit_once(SLOT_PREFIX)?.1.parse().ok()
}
