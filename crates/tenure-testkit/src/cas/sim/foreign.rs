//! A candidate that behaves like client-go's leader election. It knows only the store's own field for the holder.

use std::sync::Arc;
use std::time::Duration;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner};
use tenure_lab::judge::What;
use tokio::time::{Instant, sleep};

use super::actors::RUN_TIME;
use super::world::World;
use crate::cas::LeaseStore;

const TTL: Duration = Duration::from_secs(6);
/// How long the candidate relies on one renewal.
const VALIDITY: Duration = Duration::from_secs(5);
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Campaigns, leads for a while, and then releases or dies, until the run ends.
pub(super) async fn compete(world: Arc<World>, leases: LeaseStore, key: &'static str) {
    let key = Key::new(key).expect("the key is valid");
    while world.elapsed() < RUN_TIME {
        sleep(world.duration(TTL..TTL * 5)).await;
        let number = world.next_client();
        let candidate =
            Candidate { world: &world, leases: &leases, key: &key, number, identity: format!("go_{number}") };
        candidate.campaign().await;
        candidate.lead().await;
    }
}

struct Candidate<'a> {
    world: &'a World,
    leases: &'a LeaseStore,
    key: &'a Key,
    number: u32,
    identity: String,
}

impl Candidate<'_> {
    /// Takes the key once it is free, or once its holder has been unchanged for the TTL that it states.
    async fn campaign(&self) {
        let mut observed = None;
        let mut observed_at = Instant::now();
        loop {
            let holder = self.leases.get(self.key.as_str()).and_then(|cell| cell.native_holder);
            if holder != observed {
                observed = holder;
                observed_at = Instant::now();
            }
            if observed.as_ref().is_none_or(|holder| observed_at.elapsed() >= holder.ttl) {
                return self.write(Some((&self.identity, TTL)));
            }
            sleep(RETRY_PERIOD).await;
        }
    }

    async fn lead(&self) {
        let attempt = self.world.recorder.next_id();
        let lease = self.world.recorder.next_id();
        let owner = Owner::from_id(lease.into());
        self.record(What::AcquireBegins { attempt, mode: Mode::Exclusive });
        // Token 0 stands for a lease without a fencing token.
        self.record(What::Acquired { attempt, lease, owner, token: 0, valid_until: self.valid_until() });
        for _ in 0..self.world.choose(&[0, 2, 8]) {
            sleep(RETRY_PERIOD).await;
            self.write(Some((&self.identity, TTL)));
            self.record(What::Stated { lease, valid_until: self.valid_until() });
        }
        if self.world.choose(&[true, false]) {
            self.world.recorder.record_plain(self.number, What::Died);
        } else {
            self.record(What::ReleaseBegins { lease });
            self.write(None);
        }
    }

    fn valid_until(&self) -> Moment {
        self.world.recorder.now() + VALIDITY
    }

    /// Reads and writes without an await in between, so the condition always holds.
    fn write(&self, holder: Option<(&str, Duration)>) {
        let version = self.leases.get(self.key.as_str()).map(|cell| cell.version);
        assert!(self.leases.put_holder(self.key.as_str(), version.as_ref(), holder));
    }

    fn record(&self, what: What) {
        self.world.recorder.record(self.number, self.key, what);
    }
}
