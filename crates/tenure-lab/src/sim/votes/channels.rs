//! The pub/sub channels of a simulated server, on which releases are announced as the engine's script does.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Holder, Page};
use tenure::internals::redlock::{Bid, Held, Listener, Notice, Release, Removal, Silence, Voter, Votes};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Key, Result};
use tokio::time::Instant;

/// Adds release hints to a simulated [`voter`](super::voter).
#[derive(Debug)]
pub struct Channels {
    voter: Arc<dyn Voter>,
    /// The listeners of each key, by the number of their client.
    listeners: Mutex<BTreeMap<Key, BTreeMap<u64, Listener>>>,
    /// The period and the expiry of each key's reservation.
    reservations: Mutex<BTreeMap<Key, (Duration, Instant)>>,
    clients: AtomicU64,
}

impl Channels {
    /// Wraps a voter that all clients share.
    #[must_use]
    pub fn new(voter: Arc<dyn Voter>) -> Arc<Channels> {
        Arc::new(Channels {
            voter,
            listeners: Mutex::default(),
            reservations: Mutex::default(),
            clients: AtomicU64::new(0),
        })
    }

    /// Returns the voter as one more client sees it.
    #[must_use]
    pub fn connect(self: &Arc<Self>) -> Arc<dyn Voter> {
        Arc::new(Client { server: self.clone(), number: self.clients.fetch_add(1, Ordering::Relaxed) })
    }

    /// Returns the number of subscriptions.
    #[must_use]
    pub fn subscriptions(&self) -> usize {
        self.lock().values().map(BTreeMap::len).sum()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, BTreeMap<u64, Listener>>> {
        self.listeners.lock()
    }

    /// Announces a release, and returns the number of its listeners and the reserved period.
    fn announce(&self, release: &Release) -> (usize, Duration) {
        let key = &release.held.key;
        let listeners = self.lock().get(key).cloned().unwrap_or_default();
        let ballot = release.last;
        let waiters = listeners.len();
        let reservation = if waiters > 0 { self.reservations.lock().remove(key) } else { None };
        let period = reservation.filter(|(_, expiry)| *expiry > Instant::now()).map(|(period, _)| period);
        for listener in listeners.values() {
            listener.notify(match period {
                Some(period) => Notice::Reserved { ballot, waiters, period },
                None => Notice::Released { ballot, waiters },
            });
        }
        (waiters, period.unwrap_or_default())
    }
}

#[derive(Debug)]
struct Client {
    server: Arc<Channels>,
    number: u64,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Voter for Client {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.server.voter.bid(bids).await
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        self.server.voter.renew(holds).await
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        self.server.voter.release(releases).await
    }

    async fn release_and_announce(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        let mut removals = Vec::new();
        for (release, existed) in releases.iter().zip(self.release(releases).await?) {
            let is_announced =
                release.held.ballot.is_none() && self.inspect(&release.held.key).await?.is_none();
            let mut removal = Removal::new(existed == Some(true), 0);
            if is_announced {
                (removal.waiters, removal.reserved) = self.server.announce(release);
            }
            removals.push(existed.and(Some(removal)));
        }
        Ok(removals)
    }

    fn announces(&self) -> bool {
        true
    }

    fn subscribe(&self, key: &Key, listener: Listener) {
        let waiters = {
            let mut all = self.server.lock();
            let listeners = all.entry(key.clone()).or_default();
            listeners.insert(self.number, listener.clone());
            listeners.len()
        };
        listener.notify(Notice::Subscribed { waiters });
    }

    fn unsubscribe(&self, key: &Key) {
        if let Some(listeners) = self.server.lock().get_mut(key) {
            listeners.remove(&self.number);
        }
    }

    async fn reserve(&self, key: &Key, period: Duration, ttl: Duration) -> Result<()> {
        let now = Instant::now();
        let mut reservations = self.server.reservations.lock();
        if reservations.get(key).is_none_or(|(stored, expiry)| *stored <= period || *expiry <= now) {
            reservations.insert(key.clone(), (period, now + ttl));
        }
        Ok(())
    }

    fn voting_since(&self) -> tenure::engine::Moment {
        self.server.voter.voting_since()
    }

    async fn silent(&self) -> Result<Option<Silence>> {
        self.server.voter.silent().await
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        self.server.voter.forgot(mark, age).await
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        self.server.voter.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        self.server.voter.list(starts_with, after).await
    }
}
