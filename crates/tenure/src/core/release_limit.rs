//! Limits the releases in flight for which no caller waits.
//!
//! Dropping a collection of leases, or closing the client, starts all releases at the same moment. They would exceed
//! the engine's limit on outstanding requests or its request timeout, and so would every acquire request behind them.
//! The releases beyond the limit therefore form a backlog, which is served in order.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;

use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::time::Moment;
use crate::contract::Released;

/// The slower stores execute about 10,000 releases per second, so these take a fraction of the request timeout.
const MAX_BACKGROUND_RELEASES: usize = 4096;

pub(crate) struct ReleaseLimit {
    slots: Semaphore,
    released_from_backlog: AtomicU64,
    background: Background,
}

impl ReleaseLimit {
    pub(super) fn new(background: &Background) -> ReleaseLimit {
        ReleaseLimit {
            slots: Semaphore::new(MAX_BACKGROUND_RELEASES),
            released_from_backlog: AtomicU64::new(0),
            background: background.clone(),
        }
    }

    /// Runs a release when its turn has come. Call it on the client's runtimes only.
    ///
    /// The wait ends at `deadline` in any case. That bounds the backlog of a program that keeps dropping leases faster
    /// than they are released.
    pub(super) async fn run<F: Future<Output = Result<Released>>>(
        &self,
        deadline: Moment,
        release: impl FnOnce() -> F,
    ) -> Result<Released> {
        if let Ok(_slot) = self.slots.try_acquire() {
            return release().await;
        }
        // `Background::sleep_until` would wake every task of the backlog once per second.
        let max_wait = deadline.since(self.background.now());
        // Boxed, so that the operation of a release stays small.
        let _slot = Box::pin(tokio::time::timeout(max_wait, self.slots.acquire())).await;
        let outcome = release().await?;
        self.released_from_backlog.fetch_add(1, Ordering::Relaxed);
        Ok(outcome)
    }

    /// Returns how many releases have succeeded after waiting in the backlog.
    pub(crate) fn released_from_backlog(&self) -> u64 {
        self.released_from_backlog.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize};
    use std::time::Duration;

    use async_trait::async_trait;

    use super::*;
    use crate::contract::{
        AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Page, Record, RenewRequest,
        Renewed, View,
    };
    use crate::engine::memory::Memory;
    use crate::{Error, ErrorKind, Guarantees, Key, Lease, Tenure};

    const MAX_OUTSTANDING: usize = MAX_BACKGROUND_RELEASES + 100;
    /// Releasing these takes three rounds, which is longer than the timeout of `close`.
    const LEASES: usize = MAX_BACKGROUND_RELEASES * 2 + 1;
    const RELEASE_TIME: Duration = Duration::from_millis(1900);

    /// A slow connection that rejects requests while too many releases are outstanding.
    #[derive(Debug)]
    struct Narrow {
        store: Memory,
        outstanding: AtomicUsize,
        released: AtomicUsize,
        has_rejected: AtomicBool,
        is_down: AtomicBool,
    }

    impl Narrow {
        fn admit(&self) -> Result<()> {
            if self.outstanding.load(Ordering::SeqCst) < MAX_OUTSTANDING {
                return Ok(());
            }
            self.has_rejected.store(true, Ordering::SeqCst);
            Err(Error::new(ErrorKind::Full, "too many outstanding requests"))
        }

        fn assert_all_released(&self) {
            assert_eq!(self.released.load(Ordering::SeqCst), LEASES);
            assert!(!self.has_rejected.load(Ordering::SeqCst));
        }
    }

    #[async_trait]
    impl Engine for Narrow {
        fn guarantees(&self) -> Guarantees {
            self.store.guarantees()
        }

        async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
            self.admit()?;
            self.store.acquire(request).await
        }

        async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
            self.store.renew(request).await
        }

        async fn release(&self, entry: &LockEntry) -> Result<Released> {
            self.admit()?;
            self.outstanding.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(RELEASE_TIME).await;
            self.outstanding.fetch_sub(1, Ordering::SeqCst);
            if self.is_down.load(Ordering::SeqCst) {
                return Err(Error::new(ErrorKind::Unavailable, "no reply").maybe());
            }
            let outcome = self.store.release(entry).await?;
            self.released.fetch_add(usize::from(outcome == Released::Released), Ordering::SeqCst);
            Ok(outcome)
        }

        async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
            self.store.write_record(entry, record).await
        }

        async fn inspect(&self, key: &Key) -> Result<View> {
            self.store.inspect(key).await
        }

        async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
            self.store.list(starts_with, after).await
        }

        fn subscribe(&self, listener: EventListener) {
            self.store.subscribe(listener);
        }
    }

    async fn client_with_leases() -> (Tenure, Arc<Narrow>, Vec<Lease>) {
        let background = Background::on_this_runtime(1);
        let connection = Arc::new(Narrow {
            store: Memory::new(&background),
            outstanding: AtomicUsize::new(0),
            released: AtomicUsize::new(0),
            has_rejected: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
        });
        let tenure = Tenure::with_background(connection.clone(), background);
        let mut leases = Vec::new();
        for number in 0..LEASES {
            leases.push(tenure.mutex(number.to_string()).acquire().await.unwrap());
        }
        (tenure, connection, leases)
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_many_leases_releases_all_and_fails_no_acquire() {
        let (tenure, connection, leases) = client_with_leases().await;
        drop(leases);
        tokio::time::sleep(RELEASE_TIME / 2).await;
        let _other = tenure.mutex("other").acquire().await.unwrap();
        tokio::time::sleep(RELEASE_TIME * 3).await;
        connection.assert_all_released();
    }

    #[tokio::test(start_paused = true)]
    async fn close_waits_while_a_backlog_is_being_released() {
        let (tenure, connection, _leases) = client_with_leases().await;
        tenure.close().await.unwrap();
        connection.assert_all_released();
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_failing_releases_does_not_prolong_close() {
        let (tenure, connection, _leases) = client_with_leases().await;
        connection.is_down.store(true, Ordering::SeqCst);
        let closed = tokio::time::timeout(Duration::from_secs(6), tenure.close()).await;
        assert_eq!(closed.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
