//! Renews the locks of a batch concurrently, each with its own write.
//!
//! Second attempts have only a few slots, so that they add little to the load of a store that is merely slow. A renewal
//! that no lease waits for any more is not sent.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::cells::KnownCell;
use super::client::{Client, Lane, no_reply};
use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::request_slots::RequestSlots;
use crate::base::time::DEFAULT_TIMEOUT;
use crate::contract::interest::{AttemptKind, Interest, not_needed};
use crate::contract::{LockEntry, Renewed};

const MAX_CONCURRENT_RENEWALS: usize = 64;
const MAX_CONCURRENT_SECOND_ATTEMPTS: usize = 8;
const MAX_CONCURRENT_EXTENSIONS: usize = 64;
/// How long a second attempt waits for its first read, unless the request timeout is shorter.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that a `CellStore` gets to replace its connections after an abandoned request.
const REPLACEMENT_TIME: Duration = Duration::from_millis(100);

/// The limits on concurrent renewals. They are separate from that of the other calls, which must not delay a renewal.
#[derive(Debug)]
pub(super) struct RenewalSlots {
    first_attempts: Semaphore,
    second_attempts: Semaphore,
    extensions: RequestSlots,
}

impl RenewalSlots {
    pub(super) fn new(background: &Background) -> RenewalSlots {
        RenewalSlots {
            first_attempts: Semaphore::new(MAX_CONCURRENT_RENEWALS),
            second_attempts: Semaphore::new(MAX_CONCURRENT_SECOND_ATTEMPTS),
            extensions: RequestSlots::new(MAX_CONCURRENT_EXTENSIONS, background),
        }
    }
}

impl Client {
    pub(super) async fn renew_batch(
        self: &Arc<Self>,
        lock_entries: Vec<LockEntry>,
        interest: Interest,
    ) -> Vec<Renewed> {
        // In a batch of several keys, a slow one must not delay the replies for the others. Its renewal continues.
        let shortest_ttl =
            lock_entries.iter().map(|lock_entry| lock_entry.term).min().filter(|_| lock_entries.len() > 1);
        let timeout = shortest_ttl.map_or(Duration::MAX, |ttl| (ttl / 3).min(self.options.timeout));
        let replies = lock_entries.into_iter().map(|lock_entry| {
            let client = self.clone();
            let renewal = interest.clone().scope(async move { client.renew_in_turn(&lock_entry).await });
            let task = super::join(self.background.renewals().spawn(renewal));
            async move {
                let outcome = tokio::time::timeout(timeout, task).await;
                match outcome.unwrap_or_else(|_| Err(no_reply(timeout).maybe())).flatten() {
                    Ok(Some(ttl)) => Renewed::Kept(ttl),
                    Ok(None) => Renewed::Lost,
                    Err(error) => Renewed::Unknown(error),
                }
            }
        });
        join_all(replies).await
    }

    /// Returns the granted TTL, or `None` if the lock is lost.
    async fn renew_in_turn(&self, lock_entry: &LockEntry) -> Result<Option<Duration>> {
        match Interest::current().kind() {
            Some(AttemptKind::First) => self.first_attempt(lock_entry).await,
            Some(AttemptKind::Second) => self.second_attempt(lock_entry).await,
            None => self.renewal_slots.extensions.run(self.renew(lock_entry)).await,
        }
    }

    async fn first_attempt(&self, lock_entry: &LockEntry) -> Result<Option<Duration>> {
        let cell = self.cell_of(&lock_entry.key);
        let mut queue_time = cell.renewal_queue_time.lock().await;
        let began = self.background.now();
        let _slot = while_needed(self.renewal_slots.first_attempts.acquire()).await?;
        *queue_time = self.background.now().since(began);
        drop(queue_time);
        // With a long request timeout, a hung request would otherwise keep its slot long after it was replaced.
        let timeout = self.options.timeout.min(DEFAULT_TIMEOUT);
        let outcome = Interest::current().timeout(timeout, self.renew(lock_entry)).await;
        outcome.unwrap_or_else(|| Err(no_reply(timeout).maybe()))
    }

    async fn second_attempt(&self, lock_entry: &LockEntry) -> Result<Option<Duration>> {
        let cell = self.cell_of(&lock_entry.key);
        let began = self.background.now();
        let turn = async {
            // The time for which the first attempt has waited for its slot says nothing about its connection.
            let queue_time = *cell.renewal_queue_time.lock().await;
            self.background.sleep_until(began + queue_time).await;
            self.renewal_slots.second_attempts.acquire().await
        };
        let _slot = while_needed(turn).await?;
        self.probe(&cell).await;
        self.renew(lock_entry).await
    }

    /// Reads a cell with a short timeout. The idle connections may be hung like that of the first attempt, and
    /// an abandoned request makes the `CellStore` close them.
    async fn probe(&self, cell: &KnownCell) {
        let timeout = PROBE_TIMEOUT.min(self.options.timeout);
        if tokio::time::timeout(timeout, self.read(cell, Lane::Renewals)).await.is_err() {
            tokio::time::sleep(REPLACEMENT_TIME).await;
        }
    }
}

/// Waits for `turn`, but only as long as a lease waits for the current renewal.
async fn while_needed<T>(turn: impl Future<Output = T>) -> Result<T> {
    Interest::current().timeout(Duration::ZERO, turn).await.ok_or_else(not_needed)
}
