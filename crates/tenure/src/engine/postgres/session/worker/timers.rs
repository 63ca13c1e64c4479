//! Everything that a worker does on a timer: expiring locks, polling for the first waiter, detecting overdue
//! replies and sending heartbeats.

use std::time::Duration;

use super::Worker;
use super::renewals::Expiry;
use crate::base::error::Result;
use crate::base::time::Moment;
use crate::engine::postgres::session::backend::Session;
use crate::engine_common::sql::errors::unavailable;

/// How much a session's idle timeout exceeds the longest TTL that was used in it.
const IDLE_TIMEOUT_MARGIN: Duration = Duration::from_secs(2);
/// The timer interval of a session that is asleep and needs no heartbeats.
const ASLEEP_TIMER: Duration = Duration::from_secs(3600);

impl Worker {
    /// Returns when the next heartbeat, request timeout or lock check is due.
    pub(super) fn next_check(&self) -> Moment {
        let heartbeat = self.last_sent + if self.is_asleep { ASLEEP_TIMER } else { self.idle_timeout / 3 };
        let request_timeout = match self.sent.front() {
            Some(sent) if !self.is_stalled() => Some(*sent + self.shared.options.timeout),
            _ => None,
        };
        let lock_check = self.timers.first().map(|(at, _)| *at);
        [request_timeout, lock_check].into_iter().flatten().fold(heartbeat, Moment::min)
    }

    /// Handles everything that is due. Fails if a reply is overdue and no lease depends on the session.
    pub(super) fn on_timer(&mut self) -> Result<()> {
        let now = self.now();
        if self.sent.front().is_some_and(|sent| *sent + self.shared.options.timeout <= now) {
            if !self.has_holders() {
                return Err(unavailable("the session did not reply in time and was abandoned"));
            }
            self.set_stalled(true);
        }
        while let Some(&(at, lock)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, lock));
            self.check_lock(lock, now);
        }
        if !self.is_asleep && self.last_sent + self.idle_timeout / 3 <= now {
            self.heartbeat();
        }
        Ok(())
    }

    /// Returns whether the session holds a lock, or has a request in flight that may acquire one.
    pub(super) fn may_hold_locks(&self) -> bool {
        self.locks.values().any(|entry| entry.taker.is_some())
    }

    /// Sends a heartbeat, or disables the idle timeout if no lock is held.
    fn heartbeat(&mut self) {
        if self.may_hold_locks() {
            return self.send_renewal(Vec::new(), Expiry::Skip);
        }
        self.is_asleep = true;
        self.send(Session::disable_idle_timeout, |_, reply| reply);
    }

    /// Releases the lock if it has expired, lets the first waiter retry if that is due, and schedules the next check.
    fn check_lock(&mut self, lock: i64, now: Moment) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        entry.scheduled_check = None;
        if let Some(owner) = entry.held.as_ref().filter(|held| held.until <= now).map(|held| held.owner) {
            self.release(lock, owner, None);
        }
        if let Some(owner) = self.locks.get_mut(&lock).and_then(|entry| entry.take_due_retry(now)) {
            self.retry_acquire(lock, owner);
        }
        self.schedule_check(lock);
    }

    /// Schedules the next check of a lock, or forgets the lock if it is unused.
    pub(super) fn schedule_check(&mut self, lock: i64) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let scheduled_check = entry.scheduled_check;
        let next = entry.next_check();
        if entry.is_empty() {
            self.locks.remove(&lock);
        } else if scheduled_check.is_some_and(|at| next.is_none_or(|next| at <= next)) {
            // The existing check is early enough, and it will schedule the next one.
            return;
        } else {
            entry.scheduled_check = next;
            self.timers.extend(next.map(|next| (next, lock)));
        }
        if let Some(scheduled_check) = scheduled_check {
            self.timers.remove(&(scheduled_check, lock));
        }
    }

    /// Ensures that the session's idle timeout is enabled and exceeds `ttl`. Call it before requesting that TTL.
    pub(super) fn extend_idle_timeout(&mut self, ttl: Duration) {
        if ttl + IDLE_TIMEOUT_MARGIN <= self.idle_timeout && !self.is_asleep {
            return;
        }
        self.idle_timeout = self.idle_timeout.max(ttl + IDLE_TIMEOUT_MARGIN);
        self.is_asleep = false;
        let idle_timeout = self.idle_timeout;
        self.send(|session| session.set_idle_timeout(idle_timeout), |_, reply| reply);
    }
}
