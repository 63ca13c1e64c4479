//! A worker that acquires a lock, writes to the protected resource and releases the lock. It records its observations
//! for the [history checker](crate::judge).

mod jobs;
mod pace;

use std::io;
use std::time::Duration;

use rand::RngExt;
use tenure::engine::Mode;
use tenure::{Error, ErrorKind, Key, Lease, Lock};

pub use self::jobs::FailedRuns;
pub use self::pace::Pace;
use crate::judge::{Annotation, Attempt, LeaseId, Outcome, Recorder, What};
use crate::register::{Counter, Register};

/// The delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The share of leases that are extended. Some stores recreate the lock for that, and no waiter may be admitted
/// meanwhile.
const EXTENDED_SHARE: f64 = 0.1;
/// The maximum time for which a worker holds a lease.
const MAX_WORK_TIME: Duration = Duration::from_millis(6);
/// How often a holder looks for a renewal to record. It is a tenth of the shortest TTL.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The resource that a lock protects.
#[derive(Clone, Debug)]
pub enum Protected {
    /// A resource that rejects a stale holder.
    Fenced(Register),
    /// A resource that accepts every write, as most do.
    Plain(Counter),
}

impl Protected {
    /// Increments the resource with a pause between the read and the write. Without a fence, a concurrent
    /// update is lost.
    ///
    /// A paused process can keep the file locked. So the worker waits for the file on another thread, and still notices
    /// a lost lease meanwhile.
    async fn increment(
        &self,
        lease: LeaseId,
        token: u64,
        record: impl Fn(What) + Clone + Send + 'static,
    ) -> io::Result<()> {
        let wrote = {
            let record = record.clone();
            move |accepted| record(What::Wrote { lease, token, accepted })
        };
        match self {
            Protected::Fenced(register) => {
                record(What::Enters { lease, token });
                let value = on_blocking_thread(register, move |register| register.enter(token)).await?;
                record(What::Entered { lease, value });
                let Some(value) = value else {
                    wrote(false);
                    return Ok(());
                };
                pause().await;
                let value = value + 1;
                record(What::Writes { lease, token, value });
                let accepted =
                    on_blocking_thread(register, move |register| register.write_and(token, value, wrote))
                        .await?;
                record(What::Written { lease, accepted });
            }
            Protected::Plain(counter) => {
                let value = counter.read()?;
                pause().await;
                counter.write(value + 1)?;
                wrote(true);
            }
        }
        Ok(())
    }
}

async fn on_blocking_thread<T: Send + 'static>(
    register: &Register,
    step: impl FnOnce(&Register) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let register = register.clone();
    tokio::task::spawn_blocking(move || step(&register)).await?
}

async fn pause() {
    let max_micros = u64::try_from(MAX_WORK_TIME.as_micros()).unwrap_or(u64::MAX);
    let micros = rand::rng().random_range(0..max_micros);
    tokio::time::sleep(Duration::from_micros(micros)).await;
}

/// Returns the longest TTL to which a worker extends a lease with the TTL `ttl`.
#[must_use]
pub fn longest_term(ttl: Duration) -> Duration {
    ttl * 3 / 2
}

/// One of the clients in a run.
#[derive(Clone, Debug)]
pub struct Worker {
    /// The client's number in the history.
    pub client: u32,
    /// The TTL to which the worker extends some of its leases.
    pub longest_term: Duration,
    /// The recorder for the worker's events.
    pub recorder: Recorder,
}

impl Worker {
    /// Repeatedly acquires a lock, updates the resource and releases the lock, until the run is over. `lock` returns
    /// the lock for each round, and must always use the same key.
    ///
    /// # Errors
    /// If the key is invalid, or the resource cannot be read or written.
    pub async fn work(
        &self,
        pace: Pace,
        lock: impl Fn() -> Lock,
        protected: &Protected,
        is_over: impl Fn() -> bool,
    ) -> io::Result<()> {
        let key = lock().key().map_err(io::Error::other)?.clone();
        while !is_over() {
            let lock = lock();
            let attempt = self.recorder.next_id();
            let mode = lock.mode();
            self.record(&key, What::AcquireBegins { attempt, mode });
            match pace.acquire(&lock, self.longest_term).await {
                Ok(Ok(lease)) => self.hold(&key, attempt, pace, lease, protected).await?,
                Ok(Err(outcome)) => self.record(&key, What::AcquireEnds { attempt, outcome }),
                Err(error) => {
                    self.record_error(&key, attempt, &error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    async fn hold(
        &self,
        key: &Key,
        attempt: u64,
        pace: Pace,
        lease: Lease,
        protected: &Protected,
    ) -> io::Result<()> {
        let id = self.record_grant(key, attempt, &lease);
        let token = lease.token().get();
        // The worker writes without checking that it still holds the key, like a process that paused at the wrong
        // moment.
        let record = {
            let worker = self.clone();
            let key = key.clone();
            move |what| worker.record(&key, what)
        };
        let work = async {
            if rand::rng().random_bool(EXTENDED_SHARE) && lease.extend(self.longest_term).await.is_ok() {
                self.record(key, What::Stated { lease: id, valid_until: lease.valid_until() });
            }
            pace.linger(self.longest_term).await;
            match lease.mode() {
                Mode::Exclusive => protected.increment(id, token, record).await,
                // These holders legitimately overlap, so their writes would fence each other out.
                Mode::Shared | Mode::Permits { .. } => {
                    pause().await;
                    Ok(())
                }
            }
        };
        {
            let mut work = std::pin::pin!(self.record_renewals_during(key, id, &lease, work));
            tokio::select! {
                biased;
                _ = lease.lost() => {
                    self.record(key, What::ToldLost { lease: id });
                    work.await?;
                }
                done = &mut work => done?,
            }
        }
        self.record(key, What::Stated { lease: id, valid_until: lease.valid_until() });
        self.record(key, What::ReleaseBegins { lease: id });
        let answer = lease.release().await.ok();
        self.record(key, What::ReleaseEnds { lease: id, answer });
        Ok(())
    }

    /// Runs `work`, and records the validity of the lease as it grows. Otherwise a worker that is killed after a
    /// renewal would seem to have missed the loss of its lease.
    async fn record_renewals_during<T>(
        &self,
        key: &Key,
        id: LeaseId,
        lease: &Lease,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        // A renewal may already have followed the recorded grant.
        let mut recorded = None;
        loop {
            if let Ok(output) = tokio::time::timeout(RENEWAL_POLL_INTERVAL, &mut work).await {
                return output;
            }
            let valid_until = lease.valid_until();
            if recorded.is_none_or(|recorded| valid_until > recorded) {
                self.record(key, What::Stated { lease: id, valid_until });
                recorded = Some(valid_until);
            }
        }
    }

    fn record_grant(&self, key: &Key, attempt: Attempt, lease: &Lease) -> LeaseId {
        let id = self.recorder.next_id();
        let owner = lease.owner();
        let token = lease.token().get();
        self.record(
            key,
            What::Acquired { attempt, lease: id, owner, token, valid_until: lease.valid_until() },
        );
        id
    }

    fn record_error(&self, key: &Key, attempt: Attempt, error: &Error) {
        self.record(key, What::AcquireEnds { attempt, outcome: outcome(error) });
        let is_outage =
            matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::TimedOut | ErrorKind::Lost);
        if !is_outage && self.recorder.reports_permanent_errors() {
            self.recorder.annotate(Annotation::PermanentError { attempt });
        }
    }

    fn record(&self, key: &Key, what: What) {
        self.recorder.record(self.client, key, what);
    }
}

fn outcome(error: &Error) -> Outcome {
    let what = error.to_string();
    if error.may_have_taken_effect() { Outcome::Unknown(what) } else { Outcome::Failed(what) }
}
