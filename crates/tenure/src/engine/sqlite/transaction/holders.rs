//! Answers questions about the holders of a key without reading all of them, because there may be thousands.
//!
//! # Invariants
//!
//! - A key has one exclusive holder, or only shared holders, or only permit holders with the same total. Any holder
//!   therefore stands for the mode of all.
//! - A key's row in `permit_sums` is either missing or exact. Every statement that changes the permits in `holds` must
//!   adjust or delete it.

use rusqlite::OptionalExtension;

use super::rows::{Sql, entry, id, number, owner_bytes, permits_of};
use super::{ClientId, Entry, Transaction};
use crate::base::key::{Key, Owner};
use crate::contract::Mode;
use crate::engine_common::admission;

/// The number of holders that are read. Of two, at least one is not the owner of the request.
const SAMPLE_SIZE: usize = 2;

/// A summary of the holders of a key.
pub(super) struct Holders {
    /// The [`SAMPLE_SIZE`] holders that expire first, in that order.
    earliest: Vec<Entry>,
    /// The permits of all holders.
    permits: i64,
}

impl Holders {
    pub(super) fn earliest(&self) -> &[Entry] {
        &self.earliest
    }

    /// Returns all holders, unless the key may have more than were read.
    fn all(&self) -> Option<&[Entry]> {
        (self.earliest.len() < SAMPLE_SIZE).then_some(&self.earliest)
    }

    pub(super) fn add(&mut self, held: Entry) {
        self.permits += permits_of(held.mode);
        self.earliest.push(held);
        self.earliest.sort_by_key(|held| held.until);
        self.earliest.truncate(SAMPLE_SIZE);
    }

    /// Returns whether `mode` fits alongside the holders other than `replaced`.
    pub(super) fn have_room_for(&self, mode: Mode, replaced: Option<&Entry>) -> bool {
        let other = self.earliest.iter().find(|held| replaced.is_none_or(|own| own.owner != held.owner));
        let permits = self.permits - replaced.map_or(0, |own| permits_of(own.mode));
        let combined = other.map(|held| match held.mode {
            Mode::Permits { of, .. } => {
                Mode::Permits { take: u32::try_from(permits).unwrap_or(u32::MAX), of }
            }
            lock @ (Mode::Exclusive | Mode::Shared) => lock,
        });
        admission::fits(combined, mode)
    }
}

impl Transaction<'_> {
    /// Removes the expired holders of a key, and summarizes the others.
    pub(super) fn live_holders(&self, key: &Key) -> Sql<Holders> {
        let mut earliest = self.earliest_holders(key)?;
        while let Some(expired) = earliest.first().filter(|held| held.until <= self.now) {
            self.remove_hold(key, expired)?;
            earliest = self.earliest_holders(key)?;
        }
        let mut permits = earliest.iter().map(|held| permits_of(held.mode)).sum();
        if permits > 0 && earliest.len() == SAMPLE_SIZE {
            permits = self.sum_permits(key)?;
        }
        Ok(Holders { earliest, permits })
    }

    fn earliest_holders(&self, key: &Key) -> Sql<Vec<Entry>> {
        let params = (key.as_str(), number(SAMPLE_SIZE as u64));
        let sql = "SELECT owner, mode, take, total, client, until, host FROM holds WHERE key = ?1 LIMIT ?2";
        let sample = self.all(sql, params, entry)?;
        // The indexes omit exclusive locks, which then cost no further writes.
        if sample.len() < SAMPLE_SIZE || sample.iter().any(|held| held.mode == Mode::Exclusive) {
            return Ok(sample);
        }
        let sql =
            "SELECT owner, mode, take, total, client, until, host FROM holds INDEXED BY shared_by_expiry
             WHERE key = ?1 AND mode <> 0 ORDER BY until LIMIT ?2";
        self.all(sql, params, entry)
    }

    /// Returns the stored sum of a semaphore that has holders. If it is missing, counts and stores it.
    fn sum_permits(&self, key: &Key) -> Sql<i64> {
        let key = key.as_str();
        if let Some(sum) = self.integer("SELECT taken FROM permit_sums WHERE key = ?1", [key])? {
            return Ok(sum);
        }
        let sum = self.one("SELECT sum(take) FROM holds WHERE key = ?1", [key], |row| row.get(0))?;
        self.run("INSERT INTO permit_sums VALUES (?1, ?2)", (key, sum))?;
        Ok(sum)
    }

    /// Adds `change` to the stored sum, if there is one. The sum is deleted with the last permit.
    pub(super) fn adjust_sum(&self, key: &Key, change: i64) -> Sql<()> {
        let sql = "UPDATE permit_sums SET taken = taken + ?2 WHERE key = ?1";
        if change != 0 && self.run(sql, (key.as_str(), change))? > 0 && change < 0 {
            self.run("DELETE FROM permit_sums WHERE key = ?1 AND taken = 0", [key.as_str()])?;
        }
        Ok(())
    }

    /// Returns an owner's lock, if it is one of the `holders`.
    pub(super) fn hold_of(&self, key: &Key, holders: &Holders, owner: Owner) -> Sql<Option<Entry>> {
        match holders.all() {
            Some(all) => Ok(all.iter().find(|held| held.owner == owner).cloned()),
            None => self.read_hold(key, owner),
        }
    }

    /// Returns an owner's lock, even if it has expired.
    pub(super) fn read_hold(&self, key: &Key, owner: Owner) -> Sql<Option<Entry>> {
        let sql =
            "SELECT owner, mode, take, total, client, until, host FROM holds WHERE key = ?1 AND owner = ?2";
        self.one(sql, (key.as_str(), owner_bytes(owner)), entry).optional()
    }

    /// Returns up to `limit` distinct clients of the `holders`, in order. It reads one row per client.
    pub(super) fn clients_of(&self, key: &Key, holders: &Holders, limit: usize) -> Sql<Vec<ClientId>> {
        if let Some(all) = holders.all() {
            return Ok(all.iter().map(|held| held.client).collect());
        }
        let sql = "SELECT client FROM holds INDEXED BY shared_by_client
             WHERE key = ?1 AND mode <> 0 AND client > ifnull(?2, x'') ORDER BY client LIMIT 1";
        let mut clients: Vec<ClientId> = Vec::new();
        while clients.len() < limit {
            let after = clients.last().map(|client| client.0.to_be_bytes());
            let Some(next) = self.one(sql, (key.as_str(), after), |row| id(row, 0)).optional()? else {
                break;
            };
            clients.push(ClientId(next));
        }
        Ok(clients)
    }

    pub(super) fn remove_hold(&self, key: &Key, held: &Entry) -> Sql<()> {
        self.run("DELETE FROM holds WHERE key = ?1 AND owner = ?2", (key.as_str(), owner_bytes(held.owner)))?;
        self.adjust_sum(key, -permits_of(held.mode))
    }

    /// Removes all locks of a client.
    pub(super) fn remove_holds_of(&self, client: ClientId) -> Sql<()> {
        let id = [client.0.to_be_bytes()];
        let sql =
            "DELETE FROM permit_sums WHERE key IN (SELECT key FROM holds WHERE client = ?1 AND mode <> 0)";
        self.run(sql, id)?;
        self.run("DELETE FROM holds WHERE client = ?1", id)?;
        Ok(())
    }
}
