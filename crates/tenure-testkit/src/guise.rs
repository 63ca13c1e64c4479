//! Lock variants, represented by [`Guise`]: every primitive that can act as a mutex must pass the mutex's cases.
//!
//! The cases in [`GROUPS`] get their lock from the harness. For a variant, the harness returns a write lock, permits or
//! leadership instead of a mutex.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::Engine;
use tenure::{Guarantees, Key, Lock, Tenure};

use crate::harness::{Faults, Harness, Need, OldJob, Permission, RedisHarness};

/// The groups of cases that run with every lock variant.
pub const GROUPS: [&str; 4] = ["locks", "leases", "cancel", "waiters"];

/// A lock variant: a primitive that is used as a mutex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guise {
    /// The mutex itself.
    Mutex,
    /// A read-write lock without readers.
    Writer,
    /// A semaphore of one permit.
    OnePermit,
    /// A semaphore with five permits, where each holder takes all five.
    AllPermits,
    /// The leadership of an election.
    Leader,
}

impl Guise {
    /// All variants except the mutex itself.
    pub const OTHERS: [Guise; 4] = [Guise::Writer, Guise::OnePermit, Guise::AllPermits, Guise::Leader];

    /// Returns the variant's name in the names of tests.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Guise::Mutex => "mutex",
            Guise::Writer => "writer",
            Guise::OnePermit => "one_permit",
            Guise::AllPermits => "all_permits",
            Guise::Leader => "office",
        }
    }

    /// Returns what the variant requires of an engine.
    #[must_use]
    pub fn need(self) -> Option<Need> {
        matches!(self, Guise::OnePermit | Guise::AllPermits).then_some(Need::Permits)
    }

    /// Returns whether the tasks of one client share a grant by local handoff.
    #[must_use]
    pub fn takes_turns(self) -> bool {
        self != Guise::Leader
    }

    /// Returns this variant's lock for a key.
    #[must_use]
    pub fn lock(self, tenure: &Tenure, key: &str) -> Lock {
        match self {
            Guise::Mutex => tenure.mutex(key),
            Guise::Writer => tenure.rw_lock(key).write_lock(),
            Guise::OnePermit => tenure.semaphore(key, 1).permits(1),
            Guise::AllPermits => tenure.semaphore(key, 5).permits(5),
            Guise::Leader => tenure.election(key).lock().clone(),
        }
    }
}

/// Wraps a harness, and changes only its lock variant.
pub(crate) struct Disguised {
    pub(crate) inner: Box<dyn Harness>,
    pub(crate) guise: Guise,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Harness for Disguised {
    fn passed(&self) {
        self.inner.passed();
    }

    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn guarantees(&self) -> Guarantees {
        self.inner.guarantees()
    }

    fn guise(&self) -> Guise {
        self.guise
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        self.inner.engine().await
    }

    async fn tenure(&self) -> Tenure {
        self.inner.tenure().await
    }

    fn client_url(&self) -> Option<String> {
        self.inner.client_url()
    }

    async fn connect_to(&self, url: &str) -> tenure::Result<Tenure> {
        self.inner.connect_to(url).await
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        self.inner.renewal_permissions()
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        self.inner.truth(key).await
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        self.inner.remaining(key).await
    }

    async fn spread(&self, key: &Key) {
        self.inner.spread(key).await;
    }

    async fn evict(&self, key: &Key) {
        self.inner.evict(key).await;
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        self.inner.usurp(key, ttl).await;
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        self.inner.store_in_bulk(jobs)
    }

    async fn leftovers(&self) -> Vec<String> {
        self.inner.leftovers().await
    }

    fn log(&self) -> String {
        self.inner.log()
    }

    fn ttl(&self) -> Duration {
        self.inner.ttl()
    }

    fn faults(&self) -> Option<&dyn Faults> {
        self.inner.faults()
    }

    fn redis(&self) -> Option<&RedisHarness> {
        self.inner.redis()
    }

    fn is_cas(&self) -> bool {
        self.inner.is_cas()
    }
}
