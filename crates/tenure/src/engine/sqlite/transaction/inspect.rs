//! Reads the state of a key, and lists the keys that are held.

use std::time::Duration;

use rusqlite::OptionalExtension;

use super::rows::{count, duration, entry, id, keys};
use super::{ClientId, Transaction};
use crate::base::key::{Key, Owner};
use crate::contract::{Cursor, Holder, Page, Record, View, Wake};
use crate::engine::sqlite::clock::wall_micros;
use crate::engine::sqlite::failure::Step;
use crate::engine_common::requests::Waiters;

/// The number of keys in one page of a listing.
pub(super) const PAGE_SIZE: usize = 1000;

impl Transaction<'_> {
    /// Reads the state of a key. It changes nothing, and does not even remove expired rows.
    pub(in crate::engine::sqlite) fn view(&mut self, key: &Key, waiters: Waiters) -> Step<View> {
        let key = key.as_str();
        let sql = "SELECT owner, mode, take, total, client, until, host, raw, since, value FROM holds WHERE key = ?1";
        let mut holds = self.all(sql, [key], |row| {
            let held = entry(row)?;
            let holder = Holder {
                owner: Some(held.owner),
                mode: held.mode,
                remaining: duration(held.until - self.now),
                raw: Some(count(row, 7)?),
                host: Some(held.host),
                since_unix_ms: Some(count(row, 8)?),
                value: row.get(9)?,
            };
            Ok((held.client, holder))
        })?;
        holds.retain(|(client, holder)| !holder.remaining.is_zero() && !self.is_dead(*client));
        let holders = holds.into_iter().map(|(_, holder)| holder).collect();
        let sql = "SELECT owner FROM places WHERE key = ?1 AND deadline > ?2 ORDER BY seq";
        let waiters = match waiters {
            Waiters::Listed => self.all(sql, (key, self.now), |row| id(row, 0).map(Owner::from_id))?,
            Waiters::Omitted => Vec::new(),
        };
        let age = |stored: u64| Duration::from_micros(wall_micros().saturating_sub(stored));
        let sql = "SELECT record, stored FROM notes WHERE key = ?1";
        let note = self.one(sql, [key], |row| Ok((Record(row.get(0)?), age(count(row, 1)?)))).optional()?;
        let physical = ["holds", "places", "notes"].map(|table| format!("{table}: {key}")).to_vec();
        Ok(View { holders, waiters, record: note, physical, wake: Wake::never() })
    }

    pub(in crate::engine::sqlite) fn list(
        &mut self,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Step<Page> {
        let after = after.map(|cursor| cursor.0.as_str());
        // Rows are read lazily along the primary key, so the scan stops when the page is full.
        let sql = "SELECT key, until, client FROM holds WHERE key >= ?1 ORDER BY key";
        let mut statement = self.database.connection.prepare_cached(sql)?;
        let mut rows = statement.query([after.unwrap_or_default().max(starts_with)])?;
        let mut names: Vec<String> = Vec::new();
        while let Some(row) = rows.next()? {
            let name: String = row.get(0)?;
            let until: i64 = row.get(1)?;
            if !name.starts_with(starts_with) {
                break;
            }
            if names.last().map(String::as_str).or(after) == Some(&name) {
                continue;
            }
            if names.len() == PAGE_SIZE {
                return Ok(Page { next: names.last().cloned().map(Cursor), keys: keys(names) });
            }
            if until > self.now && !self.is_dead(ClientId(id(row, 2)?)) {
                names.push(name);
            }
        }
        Ok(Page { keys: keys(names), next: None })
    }
}
