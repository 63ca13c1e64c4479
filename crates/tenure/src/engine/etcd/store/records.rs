//! Writing, reading and pruning the run records of run-once jobs. [`record`] defines their format.
//!
//! A record is written in a transaction that compares the create revision of the holder's entry. A write that arrives
//! after the lock has ended therefore changes nothing, even if a later holder has reused the entry's name. The
//! transaction also compares the revision of the record that it replaces, so a late write never replaces a newer one.
//!
//! A record that may expire is attached to an etcd lease of its own, which nobody renews. Each attempt to write gets a
//! new lease, so revoking the lease of a replaced record never deletes its successor.

use std::time::Duration;

use futures_util::future::join_all;

use super::inspect::{continues_after, cursor_at, name_of, next_name};
use super::{LOG_TARGET, Store};
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::contract::{Cursor, LockEntry, PrunePage, Record, RecordPage};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::{Compare, KeyValue, Op, RangeRequest, RevokeRequest, TxnRequest};
use crate::engine::etcd::leases::Lease;
use crate::engine::etcd::record::{self, DatedRecord};

/// The id that attaches a name to no lease.
const NO_LEASE: i64 = 0;
/// The longest TTL that etcd grants, in seconds.
const MAX_LEASE_SECONDS: u64 = 9_000_000_000;
/// The number of records in a page. The server counts all remaining records for each page, so small pages would keep it
/// busy.
const RECORDS_PER_PAGE: i64 = 1000;
/// The number of records that are pruned concurrently, so that their deletions share the server's disk writes.
const CONCURRENT_DELETIONS: usize = 16;

impl Store {
    pub(super) fn record_name(&self, key: &Key) -> String {
        record::name(&self.prefix, key)
    }

    /// Stores a record if the entry holds the lock, and returns whether it holds it.
    pub(super) async fn put_record(&self, entry: &LockEntry, record: &Record) -> Result<bool> {
        let own = self.entries.get(entry.owner);
        // Without a known create revision, the comparison would accept any entry with this name.
        let Some(own) = own.filter(|own| own.holds && own.create_revision != 0 && own.key == entry.key)
        else {
            return Ok(false);
        };
        let name = self.record_name(&entry.key);
        let read = RangeRequest::name(name.as_bytes());
        let mut last_revision = None;
        loop {
            let stored = self
                .requests
                .send(&read)
                .await
                .map_err(|failure| self.record_error(failure.without_effect()))?;
            let stored = stored.kvs.into_iter().next();
            let revision = stored.as_ref().map_or(0, |stored| stored.mod_revision);
            // The record has not changed, so the transaction has failed because the entry is gone.
            if last_revision.replace(revision) == Some(revision) {
                return Ok(false);
            }
            let replaced =
                stored.and_then(|stored| Some((DatedRecord::decode(&stored.value)?, stored.lease)));
            if replaced.as_ref().is_some_and(|(stored, _)| record.is_older_than(&stored.record)) {
                return Ok(true);
            }
            let lease = self.lease_for(record).await?;
            let dated = DatedRecord { date: self.clock.approximate().await, record: record.clone() };
            let is_holder = Compare::same_entry(&own.name, own.create_revision);
            let is_unchanged = Compare::last_written_at(name.as_bytes(), revision);
            let write = Op::put(name.as_bytes(), dated.encode(), lease);
            let txn = TxnRequest::conditional(vec![is_holder, is_unchanged], vec![write], Vec::new());
            if self.requests.send(&txn).await.map_err(|failure| self.record_error(failure))?.succeeded {
                self.revoke_unused(replaced.map_or(NO_LEASE, |(_, lease)| lease));
                return Ok(true);
            }
            self.revoke_unused(lease);
        }
    }

    /// Returns the id of a new lease that ends no sooner than the record expires.
    async fn lease_for(&self, record: &Record) -> Result<i64, Failure> {
        let seconds = record.ttl().map(|ttl| ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0)));
        match seconds {
            Some(seconds @ ..=MAX_LEASE_SECONDS) => {
                Ok(Lease::grant(seconds, &self.requests).await.map_err(Failure::without_effect)?.id)
            }
            _ => Ok(NO_LEASE),
        }
    }

    /// Revokes a lease that has no record any more. A frequent job would otherwise leave a lease behind for each run.
    ///
    /// The caller does not wait, because a slow reply must not delay or fail a write that has already succeeded.
    fn revoke_unused(&self, id: i64) {
        if id == NO_LEASE {
            return;
        }
        let connection = self.requests.clone();
        self.background.requests().spawn(async move {
            if let Err(failure) = connection.send(&RevokeRequest { id }).await {
                tracing::debug!(target: LOG_TARGET, error = %Error::from(failure), "an unused etcd lease is left to expire");
            }
        });
    }

    fn record_error(&self, failure: Failure) -> Error {
        if !failure.is_denied() {
            return failure.into();
        }
        Error::from(failure).advice(
            "grant the user's role read and write on the names that start with the URL's prefix and \
             \"tenure.run.\", or set prefix= in the URL to a prefix that the role may use",
        )
    }

    /// Returns the value under the name of a key's record, as it was at `revision`.
    pub(super) async fn read_record(&self, key: &Key, revision: i64) -> Result<Option<Vec<u8>>, Failure> {
        let range = RangeRequest { revision, ..RangeRequest::name(self.record_name(key).as_bytes()) };
        match self.requests.send(&range).await {
            Ok(found) => Ok(found.kvs.into_iter().next().map(|found| found.value)),
            // A role may cover only some keys below the prefix. Its user can inspect their locks, but cannot run jobs.
            Err(failure) if failure.is_denied() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the record in a stored value, and its age. A foreign value is passed on, so that a job rejects it.
    pub(super) async fn with_age(&self, value: Vec<u8>) -> (Record, Duration) {
        let Some(dated) = DatedRecord::decode(&value) else { return (Record(value), Duration::ZERO) };
        let now = if dated.date.is_some() { self.clock.approximate().await } else { None };
        let age = dated.age(now);
        (dated.record, age)
    }

    /// Returns the time by which a daily or periodic job with this key is judged.
    ///
    /// A client without a clock may have run the job by tick. The age of that record would stay zero, and the job would
    /// be skipped forever. Such a record therefore gets the current time, which is later than its true date.
    pub(in crate::engine::etcd) async fn time_for_job(&self, key: &Key) -> Result<Duration> {
        let name = self.record_name(key);
        let stored = match self.requests.send(&RangeRequest::name(name.as_bytes())).await {
            Err(failure) if failure.is_denied() => None,
            found => found.map_err(Failure::without_effect)?.kvs.into_iter().next(),
        };
        let now = self.clock.precise().await?;
        if let Some(KeyValue { value, mod_revision, .. }) = stored
            && let Some(DatedRecord { date: None, record }) = DatedRecord::decode(&value)
        {
            let dated = DatedRecord { date: self.clock.approximate().await, record };
            let update = Op::set_value(name.as_bytes(), dated.encode());
            let is_unchanged = Compare::last_written_at(name.as_bytes(), mod_revision);
            let txn = TxnRequest::conditional(vec![is_unchanged], vec![update], Vec::new());
            self.requests.send(&txn).await.map_err(|failure| self.record_error(failure.without_effect()))?;
        }
        Ok(now)
    }

    /// Reads the next page of the records whose keys start with a text.
    async fn record_page(
        &self,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Result<(Vec<KeyValue>, Option<Cursor>)> {
        let all = RangeRequest::directory(record::names_start_with(&self.prefix, starts_with).as_bytes());
        let key = after.map(name_of).transpose()?.unwrap_or_default().max(all.key.clone());
        let range = RangeRequest { key, limit: RECORDS_PER_PAGE, ..all };
        let page = self.requests.send(&range).await.map_err(|failure| self.record_error(failure))?;
        let next = continues_after(&page).map(|last| cursor_at(&next_name(last)));
        Ok((page.kvs, next))
    }

    pub(super) async fn list_record_page(
        &self,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Result<RecordPage> {
        let (stored, next) = self.record_page(starts_with, after).await?;
        let now = self.clock.approximate().await;
        let listed = |stored: &KeyValue| {
            let dated = DatedRecord::decode(&stored.value)?;
            let age = dated.age(now);
            Some((record::key_of(&self.prefix, &stored.key)?, dated.record, age))
        };
        Ok(RecordPage { records: stored.iter().filter_map(listed).collect(), next })
    }

    /// Deletes the expired records among the next page of them.
    pub(super) async fn prune_page(&self, after: Option<&Cursor>) -> Result<PrunePage> {
        let (stored, next) = self.record_page("", after).await?;
        let mut records = 0;
        for chunk in stored.chunks(CONCURRENT_DELETIONS) {
            for is_deleted in join_all(chunk.iter().map(|stored| self.prune_record(stored))).await {
                records += u64::from(is_deleted?);
            }
        }
        Ok(PrunePage { records, next, ..PrunePage::default() })
    }

    /// Deletes a record if it has expired and its job is not running. Returns whether it did.
    async fn prune_record(&self, stored: &KeyValue) -> Result<bool, Failure> {
        let key = record::key_of(&self.prefix, &stored.key);
        let (Some(key), Some(dated)) = (key, DatedRecord::decode(&stored.value)) else { return Ok(false) };
        if !dated.record.is_expired(dated.age(self.clock.approximate().await)) {
            return Ok(false);
        }
        // The queue is read after the record. A job that has ended or begun since then has changed the record.
        if !self.scan_queue(&key).await?.order.holders().is_empty() {
            return Ok(false);
        }
        let is_unchanged = Compare::last_written_at(&stored.key, stored.mod_revision);
        let txn = TxnRequest::conditional(vec![is_unchanged], vec![Op::delete(&stored.key)], Vec::new());
        Ok(self.requests.send(&txn).await?.succeeded)
    }
}
