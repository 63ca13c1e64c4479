//! Injects network faults between a Redlock client and one of its servers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Holder, Page};
use tenure::internals::redlock::{Bid, Held, Listener, Release, Removal, Silence, Voter, Votes};
use tenure::{Key, Result};
use tokio::time::sleep;

use super::Faults;
use super::connection::{Connection, Copies};
use super::wakeup::WakeFault;

/// A Redlock voter behind a faulty connection. Each client has its own connection to each voter.
#[derive(Clone)]
pub struct ChaosVoter {
    inner: Arc<dyn Voter>,
    pub(crate) connection: Arc<Connection>,
}

impl ChaosVoter {
    /// Wraps one client's connection to a voter.
    #[must_use]
    pub fn new(inner: Arc<dyn Voter>, faults: Faults, seed: u64) -> ChaosVoter {
        ChaosVoter { inner, connection: Connection::new(faults, seed) }
    }

    /// As [`Chaos::calm`](super::Chaos::calm).
    pub fn calm(&self) {
        self.connection.calm();
    }

    /// As [`Chaos::cut_off`](super::Chaos::cut_off).
    pub fn cut_off(&self, span: Duration) {
        self.connection.cut_off(span);
    }

    /// Delays all messages for a while, as a paused process does.
    pub fn hold_up(&self, span: Duration) {
        self.connection.hold_up(span);
    }

    /// As [`Chaos::die`](super::Chaos::die).
    pub fn die(&self) {
        self.connection.die();
    }

    async fn send<A, F>(&self, request: A, work: fn(Arc<dyn Voter>, A) -> F) -> Result<F::Output>
    where
        A: Clone + Send + Sync + 'static,
        F: Future<Output: Send> + Send + 'static,
    {
        let inner = self.inner.clone();
        // Any request may be duplicated much later, because a server accepts each ballot only once.
        self.connection.send(Copies::Late, move || work(inner.clone(), request.clone())).await
    }
}

impl fmt::Debug for ChaosVoter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChaosVoter({:?})", self.inner)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Voter for ChaosVoter {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.send(bids.to_vec(), |voter, bids| async move { voter.bid(&bids).await }).await?
    }

    async fn renew(&self, locks: &[Held]) -> Result<Vec<Option<Duration>>> {
        self.send(locks.to_vec(), |voter, locks| async move { voter.renew(&locks).await }).await?
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        self.send(releases.to_vec(), |voter, releases| async move { voter.release(&releases).await }).await?
    }

    async fn release_and_announce(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        self.send(
            releases.to_vec(),
            |voter, releases| async move { voter.release_and_announce(&releases).await },
        )
        .await?
    }

    fn announces(&self) -> bool {
        self.inner.announces()
    }

    /// Subscribes immediately. The notices are delayed, reordered or lost.
    fn subscribe(&self, key: &Key, listener: Listener) {
        let connection = self.connection.clone();
        let runtime = tokio::runtime::Handle::current();
        let through_faults = Listener::new(move |notice| {
            let delay = match connection.draw_wake_fault() {
                WakeFault::Timely => connection.lock().delay(),
                WakeFault::Late(span) => span,
                WakeFault::Lost | WakeFault::Unsubscribed(_) => return,
            };
            let connection = connection.clone();
            let listener = listener.clone();
            runtime.spawn(async move {
                sleep(delay).await;
                connection.wait_until_resumed().await;
                if !connection.is_partitioned() {
                    listener.notify(notice);
                }
            });
        });
        self.inner.subscribe(key, through_faults);
    }

    fn unsubscribe(&self, key: &Key) {
        self.inner.unsubscribe(key);
    }

    async fn reserve(&self, key: &Key, period: Duration, ttl: Duration) -> Result<()> {
        let request = (key.clone(), period, ttl);
        self.send(request, |voter, (key, period, ttl)| async move { voter.reserve(&key, period, ttl).await })
            .await?
    }

    fn voting_since(&self) -> tenure::engine::Moment {
        self.inner.voting_since()
    }

    async fn silent(&self) -> Result<Option<Silence>> {
        self.send((), |voter, ()| async move { voter.silent().await }).await?
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let request = (mark.to_vec(), age);
        self.send(request, |voter, (mark, age)| async move { voter.forgot(&mark, age).await }).await?
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        self.send(key.clone(), |voter, key| async move { voter.inspect(&key).await }).await?
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        let request = (starts_with.to_owned(), after.map(str::to_owned));
        self.send(request, |voter, (start, after)| async move { voter.list(&start, after.as_deref()).await })
            .await?
    }
}
