//! Merges the renewals and queue refreshes of one client that become due while a call is in flight.
//!
//! In SQL, a refresh locks its key's row until it commits. On etcd, it reads the key's whole queue. Each of a client's
//! permit requests and election candidates has a queue entry, and their refreshes are due at different times. With a
//! call for each, hundreds of them would keep the row locked, and no release would get through.
//!
//! Refreshes therefore share the next call. They wait for a quarter of the queue refresh interval, so that an
//! unanswered call costs no waiter its position. In SQL, the last call's latency is added to that wait. Repeated
//! refreshes would otherwise queue up on a slow connection, and keep other calls from it. Polls are merged in the same
//! way.
//!
//! In SQL, the renewals of leases are merged too, because a connection serves one call at a time. The slower the store
//! is, the fewer calls it then gets. They wait for as long as their leases do, which send second attempts meanwhile.
//!
//! Retries that wait for a row share a call only with those of the same key. They are never sent without a turn,
//! because the turns limit the connections that wait.
//!
//! No mutex is held across an `await`. Dropping a future does not withdraw what it has queued.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use super::batcher::row_locked;
use super::{Database, RenewReply, are_queue_entries};
use crate::base::background::Background;
use crate::base::error::{Error, Result, closed};
use crate::base::time::{Moment, refresh_interval};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::{Interest, not_needed};
use crate::contract::{LockEntry, MAX_RENEWAL_BATCH};

/// The method of the [`Database`] that a refresher calls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Renew,
    RenewAlone,
    Poll,
}

/// Sends one kind of renewal to a database.
pub(super) struct Refresher {
    method: Method,
    database: Arc<dyn Database>,
    background: Background,
    waiting: Mutex<VecDeque<Pending>>,
    next_number: AtomicU64,
    /// How long the last answered call for queue entries took. It stays zero if calls are pipelined.
    latency: Mutex<Duration>,
    /// A call in flight holds one of these permits.
    turns: Arc<Semaphore>,
}

/// The refreshes of one caller.
struct Pending {
    number: u64,
    lock_entries: Vec<LockEntry>,
    interest: Interest,
    queued: Moment,
    reply_to: oneshot::Sender<Result<Vec<RenewReply>>>,
}

impl Refresher {
    pub(super) fn new(method: Method, database: Arc<dyn Database>, background: &Background) -> Refresher {
        let background = background.clone();
        Refresher {
            method,
            database,
            background,
            waiting: Mutex::default(),
            next_number: AtomicU64::new(0),
            latency: Mutex::default(),
            turns: Arc::new(Semaphore::new(1)),
        }
    }

    /// Makes the calls take turns with the other users of `turns`.
    pub(super) fn sharing(self, turns: Arc<Semaphore>) -> Refresher {
        Refresher { turns, ..self }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Pending>> {
        self.waiting.lock()
    }

    async fn call(&self, lock_entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let sent = self.background.now();
        let replies = match self.method {
            Method::Renew => self.database.renew(lock_entries).await?,
            Method::RenewAlone => self.database.renew_alone(lock_entries).await?,
            Method::Poll => self.database.poll(lock_entries).await?,
        };
        if are_queue_entries(lock_entries) && !self.database.capacity().is_pipelined {
            *self.latency.lock() = self.background.now().since(sent);
        }
        Ok(replies)
    }

    /// Renews locks or refreshes queue entries. Returns one reply per entry, in order.
    pub(super) async fn refresh(self: &Arc<Self>, lock_entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        if let Ok(_turn) = self.turns.try_acquire() {
            return self.call(lock_entries).await;
        }
        let (reply_to, replies) = oneshot::channel();
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let interest = Interest::current();
        self.lock().push_back(Pending {
            number,
            lock_entries: lock_entries.to_vec(),
            interest: interest.clone(),
            queued: self.background.now(),
            reply_to,
        });
        let interval =
            lock_entries.iter().map(|lock_entry| refresh_interval(lock_entry.term)).min().unwrap_or_default();
        let max_wait =
            if self.method == Method::RenewAlone { interval } else { interval / 4 + *self.latency.lock() };
        self.background.renewals().spawn(self.clone().send(number, max_wait, interest));
        replies.await.unwrap_or_else(|_| Err(closed().maybe()))
    }

    /// Sends the refreshes with this number along with others, unless an earlier call has taken them.
    async fn send(self: Arc<Self>, number: u64, max_wait: Duration, interest: Interest) {
        let turn = interest.timeout(max_wait, self.turns.acquire()).await;
        if interest.is_withdrawn() {
            // The leases have been renewed by another attempt, or have ended.
            return self.fail(number, not_needed());
        }
        if turn.is_none() && self.method == Method::RenewAlone {
            return self.fail(number, row_locked());
        }
        let batch = self.take_batch(number);
        if batch.is_empty() {
            return;
        }
        let lock_entries: Vec<LockEntry> =
            batch.iter().flat_map(|pending| pending.lock_entries.iter().cloned()).collect();
        let interest = Interest::union(batch.iter().map(|pending| &pending.interest));
        let sent = self.background.now();
        let mut replies = interest.scope(self.call(&lock_entries)).await.map(Vec::into_iter);
        for Pending { lock_entries, interest, queued, reply_to, .. } in batch {
            // The renewer counts a TTL from before the wait for this call, but the store cannot have started it
            // earlier.
            let waited = if interest.kind().is_some() { sent.since(queued) } else { Duration::ZERO };
            let add_wait = |reply| match reply {
                RenewReply::Holds { ttl, raw } => RenewReply::Holds { ttl: ttl + waited, raw },
                reply => reply,
            };
            let own = match &mut replies {
                Ok(replies) => Ok(replies.take(lock_entries.len()).map(add_wait).collect()),
                Err(error) => Err(error.clone()),
            };
            // The caller may have been cancelled.
            let _ = reply_to.send(own);
        }
    }

    /// Fails the refreshes with this number, unless a call has taken them.
    fn fail(&self, number: u64, error: Error) {
        if let Some(pending) = take(&mut self.lock(), number) {
            let _ = pending.reply_to.send(Err(error));
        }
    }

    /// Takes the refreshes with this number, if they are still waiting, and the oldest others that fit into the call.
    /// An owner may appear in a call only once.
    fn take_batch(&self, number: u64) -> Vec<Pending> {
        let mut waiting = self.lock();
        let Some(first) = take(&mut waiting, number) else { return Vec::new() };
        let mut owners: HashSet<_> = first.lock_entries.iter().map(|lock_entry| lock_entry.owner).collect();
        let only_key = first
            .lock_entries
            .first()
            .filter(|_| self.method == Method::RenewAlone)
            .map(|lock_entry| &lock_entry.key);
        let only_key = only_key.cloned();
        let mut batch = vec![first];
        let mut index = 0;
        while let Some(next) = waiting.get(index) {
            if only_key
                .as_ref()
                .is_some_and(|key| next.lock_entries.iter().any(|lock_entry| lock_entry.key != *key))
            {
                index += 1;
            } else if next.lock_entries.iter().all(|lock_entry| owners.insert(lock_entry.owner))
                && owners.len() <= MAX_RENEWAL_BATCH
            {
                batch.extend(waiting.remove(index));
            } else {
                break;
            }
        }
        batch
    }
}

fn take(waiting: &mut VecDeque<Pending>, number: u64) -> Option<Pending> {
    waiting.remove(waiting.iter().position(|pending| pending.number == number)?)
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use futures_util::future::join_all;

    use super::*;
    use crate::base::guarantees::Guarantees;
    use crate::base::key::{Key, Owner};
    use crate::contract::{AcquireRequest, Cursor, EventListener, Mode, Page, Record};
    use crate::engine_common::batch::{Blocker, Capacity, Reply, Request, Snapshot};

    const CALL_TIME: Duration = Duration::from_millis(5);
    /// A call with this owner is never answered.
    const UNANSWERED: u128 = 0;
    /// A call with this owner takes longer than the queue refresh interval.
    const SLOW: u128 = u128::MAX;
    const SLOW_CALL_TIME: Duration = Duration::from_millis(1500);

    /// Records the size of each call, and names each entry's owner in its reply.
    #[derive(Debug, Default)]
    struct Calls(Mutex<Vec<usize>>);

    #[async_trait]
    impl Database for Calls {
        async fn renew(&self, lock_entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
            self.0.lock().push(lock_entries.len());
            if lock_entries.iter().any(|lock_entry| lock_entry.owner == Owner::from_id(UNANSWERED)) {
                std::future::pending::<()>().await;
            }
            let is_slow = lock_entries.iter().any(|lock_entry| lock_entry.owner == Owner::from_id(SLOW));
            tokio::time::sleep(if is_slow { SLOW_CALL_TIME } else { CALL_TIME }).await;
            let blocker = |lock_entry: &LockEntry| Blocker {
                holder: Some(lock_entry.owner.to_string()),
                ..Blocker::default()
            };
            Ok(lock_entries.iter().map(blocker).map(RenewReply::Waits).collect())
        }

        async fn update_lock(&self, _: &AcquireRequest) -> Result<Option<Reply>> {
            unreachable!()
        }

        fn subscribe(&self, _: EventListener) {}

        fn guarantees(&self) -> Guarantees {
            unreachable!()
        }

        fn capacity(&self) -> Capacity {
            Capacity {
                timeout: Duration::MAX,
                batches: 1,
                queries: 1,
                is_pipelined: false,
                requests: 1,
                min_concurrent_requests: 1,
                of_a_key: 1,
                ends_with_an_acquire: false,
            }
        }

        async fn execute(&self, _: &[Request], _: bool) -> Result<Vec<Reply>> {
            unreachable!()
        }

        async fn write_record(&self, _: &LockEntry, _: &Record) -> Result<bool> {
            unreachable!()
        }

        async fn inspect(&self, _: &Key) -> Result<Snapshot> {
            unreachable!()
        }

        async fn list(&self, _: &str, _: Option<&Cursor>) -> Result<Page> {
            unreachable!()
        }

        async fn time(&self) -> Result<Duration> {
            unreachable!()
        }
    }

    fn refresher() -> (Arc<Refresher>, Arc<Calls>) {
        let calls = Arc::new(Calls::default());
        (Arc::new(Refresher::new(Method::Renew, calls.clone(), &Background::on_this_runtime(1))), calls)
    }

    /// Refreshes one entry, and checks that the reply is its own.
    async fn refresh(refresher: &Arc<Refresher>, id: u128) {
        let owner = Owner::from_id(id);
        let key = Key::new("k").unwrap();
        let lock_entry =
            LockEntry { key, owner, mode: Mode::Exclusive, term: Duration::from_secs(30), raw: None };
        let replies = refresher.refresh(&[lock_entry]).await.unwrap();
        let [RenewReply::Waits(blocker)] = &replies[..] else { panic!("{replies:?}") };
        assert_eq!(blocker.holder, Some(owner.to_string()));
    }

    #[tokio::test(start_paused = true)]
    async fn refreshes_behind_a_call_share_the_next_ones() {
        let (refresher, calls) = refresher();
        join_all((1..=300).map(|id| refresh(&refresher, id))).await;
        assert_eq!(*calls.0.lock(), [1, MAX_RENEWAL_BATCH, 299 - MAX_RENEWAL_BATCH]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_appears_once_in_a_call() {
        let (refresher, calls) = refresher();
        join_all([1, 2, 3, 2, 4].map(|id| refresh(&refresher, id))).await;
        assert_eq!(*calls.0.lock(), [1, 2, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_refresh_waits_for_a_call_that_is_as_slow_as_the_last() {
        let (refresher, _) = refresher();
        refresh(&refresher, SLOW).await;
        let began = tokio::time::Instant::now();
        tokio::join!(refresh(&refresher, SLOW), refresh(&refresher, SLOW));
        assert_eq!(began.elapsed(), SLOW_CALL_TIME * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn refreshes_overtake_an_unanswered_call_and_still_share_calls() {
        let (refresher, calls) = refresher();
        let refresher = &refresher;
        let one_per_millisecond = (1..=1000_u32).map(|id| async move {
            tokio::time::sleep(Duration::from_millis(id.into())).await;
            refresh(refresher, id.into()).await;
        });
        tokio::select! {
            biased;
            () = refresh(refresher, UNANSWERED) => unreachable!(),
            _ = join_all(one_per_millisecond) => {}
            () = tokio::time::sleep(Duration::from_millis(1500)) => panic!("a refresh is still waiting"),
        }
        let calls = calls.0.lock();
        assert!(calls.len() <= 6, "{calls:?}");
    }
}
