//! Stores, lists and prunes run records.

use std::time::Duration;

use super::Transaction;
use super::inspect::PAGE_SIZE;
use super::rows::{count, keys, number, owner_bytes};
use crate::base::key::Key;
use crate::contract::{Cursor, LockEntry, PrunePage, Record, RecordPage};
use crate::engine::sqlite::clock::wall_micros;
use crate::engine::sqlite::failure::Step;
use crate::engine_common::requests::Waiters;

impl Transaction<'_> {
    pub(in crate::engine::sqlite) fn write_record(&mut self, entry: &LockEntry, record: &Record) -> Step<()> {
        let key = entry.key.as_str();
        let sql = "SELECT until FROM holds WHERE key = ?1 AND owner = ?2";
        if self.integer(sql, (key, owner_bytes(entry.owner)))?.is_none_or(|until| until <= self.now) {
            return Err(crate::contract::update::not_held().into());
        }
        let stored =
            self.all("SELECT record FROM notes WHERE key = ?1", [key], |row| Ok(Record(row.get(0)?)))?;
        if stored.iter().any(|stored| record.is_older_than(stored)) {
            return Ok(());
        }
        self.run(
            "INSERT OR REPLACE INTO notes VALUES (?1, ?2, ?3)",
            (key, &record.0, number(wall_micros())),
        )?;
        Ok(())
    }

    /// Reads one page of run records, and deletes those that have expired. Before that, deletes the idle rate limits.
    pub(in crate::engine::sqlite) fn prune(&mut self, after: Option<&Cursor>) -> Step<PrunePage> {
        let sql = "SELECT key, record, stored FROM notes WHERE key > ?1 ORDER BY key LIMIT ?2";
        let after = after.map(|cursor| cursor.0.as_str()).unwrap_or_default();
        let idle_rates = self.remove_idle_rates(number(PAGE_SIZE as u64))?;
        if idle_rates == PAGE_SIZE as u64 {
            return Ok(PrunePage { keys: idle_rates, records: 0, next: Some(Cursor(after.to_owned())) });
        }
        let now = wall_micros();
        let rows: Vec<(String, bool)> = self.all(sql, (after, number(PAGE_SIZE as u64)), |row| {
            let age = Duration::from_micros(now.saturating_sub(count(row, 2)?));
            Ok((row.get(0)?, Record(row.get(1)?).is_expired(age)))
        })?;
        let next = rows.get(PAGE_SIZE - 1).map(|(name, _)| Cursor(name.clone()));
        let mut records = 0;
        for key in keys(rows.into_iter().filter_map(|(name, is_expired)| is_expired.then_some(name))) {
            if self.view(&key, Waiters::Omitted)?.holders.is_empty() {
                self.run("DELETE FROM notes WHERE key = ?1", [key.as_str()])?;
                records += 1;
            }
        }
        Ok(PrunePage { keys: idle_rates, records, next })
    }

    /// Returns one page of run records.
    pub(in crate::engine::sqlite) fn list_records(
        &mut self,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Step<RecordPage> {
        let after = after.map(|cursor| cursor.0.as_str()).unwrap_or_default();
        let sql = "SELECT key, record, stored FROM notes WHERE key >= ?1 AND key <> ?2 ORDER BY key LIMIT ?3";
        let values = (after.max(starts_with), after, number(PAGE_SIZE as u64));
        let now = wall_micros();
        let mut rows: Vec<(String, Record, Duration)> = self.all(sql, values, |row| {
            Ok((row.get(0)?, Record(row.get(1)?), Duration::from_micros(now.saturating_sub(count(row, 2)?))))
        })?;
        rows.retain(|(name, ..)| name.starts_with(starts_with));
        let next = rows.get(PAGE_SIZE - 1).map(|(name, ..)| Cursor(name.clone()));
        let records =
            rows.into_iter().filter_map(|(name, record, age)| Some((Key::new(name).ok()?, record, age)));
        Ok(RecordPage { records: records.collect(), next })
    }
}
