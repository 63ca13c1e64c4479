//! Rate limits. They use the wall clock, so that a daily limit survives a reboot.

use rusqlite::{OptionalExtension as _, Row};

use super::Transaction;
use super::rows::number;
use crate::contract::{RateReply, RateRequest};
use crate::engine::sqlite::clock::wall_micros;
use crate::engine::sqlite::failure::Step;
use crate::engine_common::rate::RateState;

/// Each new name removes this many idle ones, so that they do not accumulate.
const REMOVALS_PER_NEW_NAME: i64 = 2;

impl Transaction<'_> {
    pub(in crate::engine::sqlite) fn rate_limit(&mut self, request: &RateRequest) -> Step<Vec<RateReply>> {
        let name = request.name.as_str();
        if request.reset {
            self.run("DELETE FROM rates WHERE name = ?1", [name])?;
        }
        let read = |row: &Row<'_>| {
            Ok(RateState { at: row.get(0)?, used: row.get(1)?, carry: row.get(2)?, empty: row.get(3)? })
        };
        let stored =
            self.one("SELECT at, used, carry, empty FROM rates WHERE name = ?1", [name], read).optional()?;
        let mut state = stored.unwrap_or_default();
        let now = number(wall_micros());
        let replies: Vec<RateReply> = request.takes.iter().map(|take| state.take(take, now)).collect();
        if replies.iter().any(|reply| reply.is_granted) {
            let row = (name, state.at, state.used, state.carry, state.empty);
            self.run("INSERT OR REPLACE INTO rates VALUES (?1, ?2, ?3, ?4, ?5)", row)?;
        }
        if stored.is_none() {
            self.remove_idle_rates(REMOVALS_PER_NEW_NAME)?;
        }
        Ok(replies)
    }

    /// Returns the number of removed names.
    pub(super) fn remove_idle_rates(&mut self, limit: i64) -> Step<u64> {
        let sql = "DELETE FROM rates WHERE name IN (SELECT name FROM rates WHERE empty <= ?1 LIMIT ?2)";
        Ok(self.run(sql, [number(wall_micros()), limit])? as u64)
    }
}
