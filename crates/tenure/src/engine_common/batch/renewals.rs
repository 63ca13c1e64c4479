//! Sends renewals and queue refreshes, and retries those whose row was locked (R27 in `DESIGN.md`).
//!
//! A batch of renewals skips a locked row, so that one key delays no other. Acquire requests queue for their row, so on
//! a busy key it is hardly ever free. A skipped renewal is therefore sent again alone, and joins that queue.
//!
//! The replies for several keys are returned together, so such a call cannot wait for a retry. It marks the skipped
//! keys instead, and the renewer's next attempt has a separate call for each of them. That call begins with the batch
//! too, so a row that has become free never waits for the turn of a blocked one.
//!
//! The mutex is never held across an `await`.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::refresher::{Method, Refresher};
use super::{Database, OptionalRoutine, RenewReply, are_queue_entries, optional};
use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::LockEntry;
use crate::contract::interest::{AttemptKind, Interest};
use crate::engine_common::renewal::group_of;

/// The maximum number of keys that are marked as skipped. More would not get their turn within a TTL.
const MAX_SKIPPED_KEYS: usize = 64;

/// The renewals of one client.
pub(super) struct Renewals {
    database: Arc<dyn Database>,
    background: Background,
    // Each kind of renewal has its own timeout, so the kinds are merged separately.
    refreshes: Arc<Refresher>,
    extensions: Arc<Refresher>,
    first_attempts: Arc<Refresher>,
    second_attempts: Arc<Refresher>,
    // The retries of locks have their own turn, so that the client's waiters cannot cost it a lease.
    lock_retries: Arc<Refresher>,
    queue_entry_retries: Arc<Refresher>,
    retry_routine: OptionalRoutine,
    /// The keys whose renewal was skipped, each until one TTL later.
    skipped_keys: Mutex<HashMap<Key, Moment>>,
}

impl Renewals {
    /// The retry of a queue entry needs one of the `solo_permits`, like an acquire request that waits for its row.
    pub(super) fn new(
        database: &Arc<dyn Database>,
        solo_permits: Arc<Semaphore>,
        background: &Background,
    ) -> Renewals {
        let refresher = |method| Refresher::new(method, database.clone(), background);
        Renewals {
            database: database.clone(),
            background: background.clone(),
            refreshes: Arc::new(refresher(Method::Renew)),
            extensions: Arc::new(refresher(Method::Renew)),
            first_attempts: Arc::new(refresher(Method::Renew)),
            second_attempts: Arc::new(refresher(Method::Renew)),
            lock_retries: Arc::new(refresher(Method::RenewAlone)),
            queue_entry_retries: Arc::new(refresher(Method::RenewAlone).sharing(solo_permits)),
            retry_routine: OptionalRoutine::new(background),
            skipped_keys: Mutex::default(),
        }
    }

    /// Returns the renewal group of a key. All keys that were not skipped share one.
    pub(super) fn group_of(&self, key: &Key) -> u64 {
        let skipped_until = self.skipped_keys.lock().get(key).copied();
        if skipped_until.is_some_and(|until| self.background.now() < until) { group_of(key) } else { 0 }
    }

    /// Renews locks or refreshes queue entries. Returns one reply per entry, in order.
    pub(super) async fn renew(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let mut replies = self.send_in_batch(entries).await?;
        let is_skipped = |reply: &RenewReply| matches!(reply, RenewReply::Unclear);
        let skipped = entries.iter().zip(&replies).filter(|(_, reply)| is_skipped(reply));
        let skipped: Vec<LockEntry> = skipped.map(|(entry, _)| entry.clone()).collect();
        let Some(first) = skipped.first() else { return Ok(replies) };
        self.mark(&skipped);
        if entries.iter().all(|entry| entry.key == first.key)
            && let Some(retried) = self.retry_alone(&skipped).await?
        {
            for (reply, retried) in replies.iter_mut().filter(|reply| is_skipped(reply)).zip(retried) {
                *reply = retried;
            }
        }
        Ok(replies)
    }

    async fn send_in_batch(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let refresher = match Interest::current().kind() {
            None if are_queue_entries(entries) => &self.refreshes,
            _ if self.database.capacity().is_pipelined => return self.database.renew(entries).await,
            None => &self.extensions,
            Some(AttemptKind::First) => &self.first_attempts,
            Some(AttemptKind::Second) => &self.second_attempts,
        };
        refresher.refresh(entries).await
    }

    fn mark(&self, skipped: &[LockEntry]) {
        let now = self.background.now();
        let mut keys = self.skipped_keys.lock();
        keys.retain(|_, until| now < *until);
        for entry in skipped {
            if keys.len() < MAX_SKIPPED_KEYS || keys.contains_key(&entry.key) {
                keys.insert(entry.key.clone(), now + entry.term);
            }
        }
    }

    /// Renews entries of one key in a call that waits for their row. Returns `None` if that has had no effect.
    async fn retry_alone(&self, entries: &[LockEntry]) -> Result<Option<Vec<RenewReply>>> {
        let retries = if are_queue_entries(entries) { &self.queue_entry_retries } else { &self.lock_retries };
        // Other keys wait for the turn, so the call has the ordinary timeout, however long its lease could wait.
        let retry = Interest::default().scope(async { optional(retries.refresh(entries).await) });
        // The store has just answered the batch, so no failure of this call is evidence of an outage.
        match self.retry_routine.call(retry).await {
            Err(error) if error.may_have_taken_effect() => Err(error.contended()),
            replies => Ok(replies.unwrap_or_default()),
        }
    }
}
