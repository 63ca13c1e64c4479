//! Adds, refreshes, counts and removes the queue entries of a key.

use std::time::Duration;

use rusqlite::OptionalExtension;

use super::rows::{Sql, duration, entry, length, mode_numbers, nanos, owner_bytes};
use super::{Entry, Transaction};
use crate::base::key::{Key, Owner};
use crate::base::time::refresh_interval;
use crate::contract::AcquireRequest;
use crate::engine::sqlite::MAX_QUEUE_LENGTH;
use crate::engine::sqlite::failure::Step;
use crate::engine_common::queue_limit::queue_full;

/// The queue position up to which the waiters ahead are counted exactly.
const MAX_COUNTED_WAITERS: i64 = 32;

impl Transaction<'_> {
    /// Refreshes the owner's queue entry, or adds one if the request joins the queue. Returns the number of waiters
    /// ahead.
    pub(super) fn wait(&mut self, request: &AcquireRequest, has_queue: bool) -> Step<Option<usize>> {
        let key = &request.key;
        let owner = request.owner;
        if has_queue && let Some(seq) = self.refresh_waiter(key, owner, request.ttl)? {
            let sql = "UPDATE places SET value = ?3 WHERE owner = ?2 AND key = ?1";
            self.run(sql, (key.as_str(), owner_bytes(owner), &request.value))?;
            return Ok(Some(self.ahead(key, seq)?));
        }
        request.join.then(|| self.join(request)).transpose()
    }

    fn join(&mut self, request: &AcquireRequest) -> Step<usize> {
        let key = &request.key;
        let owner = request.owner;
        if self.is_full(key)? {
            return Err(queue_full(MAX_QUEUE_LENGTH).into());
        }
        let (_, last) = self.queue(key)?;
        // An expired entry of this owner would violate the unique index.
        self.remove_waiter(key, owner)?;
        let (mode, take, total) = mode_numbers(request.mode);
        let row = (
            key.as_str(),
            last + 1,
            owner_bytes(owner),
            mode,
            take,
            total,
            self.me.id.0.to_be_bytes(),
            nanos(request.ttl),
            self.deadline(request.ttl),
            &self.me.host,
            &request.value,
        );
        self.run("INSERT INTO places VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)", row)?;
        Ok(self.ahead(key, last + 1)?)
    }

    fn is_full(&self, key: &Key) -> Sql<bool> {
        let (first, last) = self.queue(key)?;
        if -first > self.now {
            return Ok(true);
        }
        // This is an upper bound, because waiters may have left in between.
        if usize::try_from(last - first + 1).is_ok_and(|length| length < MAX_QUEUE_LENGTH) {
            return Ok(false);
        }
        self.purge_waiters(key)?;
        let sql = "SELECT count(*), min(deadline) FROM places WHERE key = ?1";
        let (waiters, first_expiry): (usize, Option<i64>) =
            self.one(sql, [key.as_str()], |row| Ok((length(row)?, row.get(1)?)))?;
        let full_until = first_expiry.filter(|_| waiters >= MAX_QUEUE_LENGTH);
        self.set_full_until(key, full_until)?;
        Ok(full_until.is_some())
    }

    /// Records until when a queue is full, so that further requests need not count it. `None` removes the record. The
    /// negated time replaces the sequence number of the first entry, which keeps the order and is deleted with it.
    pub(super) fn set_full_until(&self, key: &Key, full_until: Option<i64>) -> Sql<usize> {
        let sql = "UPDATE places
             SET seq = coalesce(-?2, (SELECT seq - 1 FROM places WHERE key = ?1 ORDER BY seq LIMIT 1 OFFSET 1), 0)
             WHERE key = ?1 AND seq = (SELECT min(seq) FROM places WHERE key = ?1) AND (?2 IS NOT NULL OR seq < 0)";
        self.run(sql, (key.as_str(), full_until))
    }

    /// Returns the expiry of a queue entry that is refreshed now.
    fn deadline(&self, ttl: Duration) -> i64 {
        self.after(refresh_interval(ttl) * 3)
    }

    /// Returns the first waiter, with the TTL and the value that it requested.
    pub(super) fn head(&self, key: &Key) -> Sql<Option<(Entry, Duration, Vec<u8>)>> {
        let sql = "SELECT owner, mode, take, total, client, deadline, host, term, value FROM places
             WHERE key = ?1 ORDER BY seq LIMIT 1";
        self.one(sql, [key.as_str()], |row| Ok((entry(row)?, duration(row.get(7)?), row.get(8)?))).optional()
    }

    /// Returns the first and the last sequence number of a queue, or two zeros if it is empty.
    fn queue(&self, key: &Key) -> Sql<(i64, i64)> {
        let sql = "SELECT ifnull((SELECT min(seq) FROM places WHERE key = ?1), 0),
                    ifnull((SELECT max(seq) FROM places WHERE key = ?1), 0)";
        self.one(sql, [key.as_str()], |row| row.try_into())
    }

    /// Returns the number of unexpired entries ahead of `seq`. Every waiter asks for it repeatedly, so beyond
    /// [`MAX_COUNTED_WAITERS`] entries the result is an upper bound.
    pub(super) fn ahead(&self, key: &Key, seq: i64) -> Sql<usize> {
        let sql = "SELECT count(*), count(*) FILTER (WHERE deadline > ?3)
             FROM (SELECT deadline FROM places WHERE key = ?1 AND seq < ?2 LIMIT ?4)";
        let values = (key.as_str(), seq, self.now, MAX_COUNTED_WAITERS + 1);
        let (entries, unexpired): (i64, i64) = self.one(sql, values, |row| row.try_into())?;
        let ahead = if entries <= MAX_COUNTED_WAITERS { unexpired } else { seq - self.queue(key)?.0 };
        Ok(usize::try_from(ahead).unwrap_or(MAX_QUEUE_LENGTH).min(MAX_QUEUE_LENGTH))
    }

    /// Refreshes an unexpired queue entry, and returns its sequence number.
    pub(super) fn refresh_waiter(&self, key: &Key, owner: Owner, ttl: Duration) -> Sql<Option<i64>> {
        let sql =
            "UPDATE places SET deadline = ?4 WHERE owner = ?2 AND key = ?1 AND deadline > ?3 RETURNING seq";
        self.integer(sql, (key.as_str(), owner_bytes(owner), self.now, self.deadline(ttl)))
    }

    /// Removes a queue entry, and returns its expiry.
    pub(super) fn remove_waiter(&self, key: &Key, owner: Owner) -> Sql<Option<i64>> {
        let sql = "DELETE FROM places WHERE owner = ?2 AND key = ?1 RETURNING deadline";
        self.integer(sql, (key.as_str(), owner_bytes(owner)))
    }

    /// Removes the expired queue entries of a key.
    pub(super) fn purge_waiters(&self, key: &Key) -> Sql<usize> {
        self.run("DELETE FROM places WHERE key = ?1 AND deadline <= ?2", (key.as_str(), self.now))
    }
}
