//! Decides whether a shared cache knows every buyer who has an order or may still get one.
//!
//! Only then is its rejection final. Two things hide buyers from it: it can lose its data, and a node that cannot
//! reach it writes orders without it. The database keeps an *epoch* for each sale against both.
//!
//! - Every write carries the epoch in which it was admitted, and the database rejects it in any later one.
//! - Whoever loads the cache first opens a new epoch, and only then reads the buyers. The load is therefore complete.
//! - A node announces in the database that it *bypasses* the cache. For the rest of that epoch, the database decides
//!   every request that the cache rejects. A new epoch is opened once no node renews the announcement.
//! - A node checks in the database that the cache has the current epoch, and that nobody bypasses it. It may rely on
//!   that for [`MAX_LEASE`]. So a bypass, and a cache that has lost its leases, wait that long before their first
//!   order.

use std::collections::HashMap;
use std::time::Duration;

use tenure::internals::unpoisoned::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::catalog::Offer;
use super::{Refusal, Service};
use crate::database::{DatabaseError, Epoch};
use crate::sale::Name;

/// The longest that a node rejects buyers without asking the stores again. It must be the same in all versions.
pub(crate) const MAX_LEASE: Duration = Duration::from_millis(500);
/// How long an announcement of a bypass keeps other nodes from opening a new epoch.
const BYPASS_DURATION: Duration = Duration::from_secs(3);
/// The shortest time that the node that has opened an epoch gets to load it.
pub(crate) const MIN_LOAD_ALLOWANCE: Duration = Duration::from_secs(3);

/// How the epoch of a cache relates to that of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The cache's rejections are final until then.
    Current { until: Instant },
    /// A node writes orders without the cache.
    Bypassed,
    /// A node is about to load a newer epoch.
    Loading,
    /// The cache needs a new epoch.
    Outdated,
}

impl Standing {
    /// `asked` is when the query for `stored` was sent.
    fn of(cached: i64, stored: Option<Epoch>, asked: Instant, load_allowance: Duration) -> Standing {
        let Some(stored) = stored else { return Standing::Outdated };
        match stored.bypass {
            Some(remaining) if !remaining.is_zero() => Standing::Bypassed,
            None if stored.number == cached => Standing::Current { until: asked + MAX_LEASE },
            None if stored.age < load_allowance => Standing::Loading,
            _ => Standing::Outdated,
        }
    }
}

/// Why a request is written without a reservation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Bypass {
    /// This node has no cache, or cannot reach it.
    Own,
    /// The cache has rejected the request while another bypass lasts, which this request must not prolong.
    Joined,
}

/// This node's knowledge of a sale's epoch.
#[derive(Default)]
pub(super) struct EpochView {
    state: Mutex<State>,
    /// Held during a query, which the waiting requests share.
    querying: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    reading: Option<Reading>,
    last_failure: Option<Instant>,
    /// The last epoch in which this node has seen a bypass, and from when no node relies on the cache in it.
    bypass: Option<(i64, Instant)>,
    /// How long this node's last load of a new epoch took.
    load_duration: Duration,
}

#[derive(Clone, Copy)]
struct Reading {
    asked: Instant,
    epoch: Option<Epoch>,
}

impl EpochView {
    /// Makes the next request read the epoch again.
    pub(super) fn invalidate(&self) {
        self.state.lock().reading = None;
    }

    pub(super) fn record_load(&self, duration: Duration) {
        self.state.lock().load_duration = duration;
    }

    /// Returns how long the node that has opened an epoch may take to load it. Nodes that all reacted sooner would keep
    /// replacing each other's epochs.
    fn load_allowance(&self) -> Duration {
        MIN_LOAD_ALLOWANCE.max(self.state.lock().load_duration * 2)
    }

    fn bypass_start(&self, epoch: i64) -> Instant {
        let mut state = self.state.lock();
        let seen = state.bypass.filter(|(number, _)| *number == epoch);
        state.bypass.insert(seen.unwrap_or((epoch, Instant::now() + MAX_LEASE))).1
    }
}

/// The latest epoch of each sale that this node has opened, or has seen in its cache. It is 0 if the node has only
/// tried to open one.
#[derive(Default)]
pub(crate) struct SeenEpochs(Mutex<HashMap<Name, i64>>);

impl SeenEpochs {
    pub(crate) fn record(&self, sale: &Name, epoch: i64) {
        let mut epochs = self.0.lock();
        let seen = epochs.entry(sale.clone()).or_default();
        *seen = epoch.max(*seen);
    }

    pub(crate) fn latest(&self, sale: &Name) -> Option<i64> {
        self.0.lock().get(sale).copied()
    }

    pub(crate) fn forget(&self, sale: &Name) {
        self.0.lock().remove(sale);
    }
}

impl Service {
    pub(crate) fn seen_epochs(&self) -> &SeenEpochs {
        &self.0.seen_epochs
    }

    /// Returns the standing of a cache whose answer this node wants to rely on at the time `needed`.
    pub(super) async fn standing(
        &self,
        offer: &Offer,
        cached: i64,
        needed: Instant,
    ) -> Result<Standing, Refusal> {
        let allowance = offer.runtime.epoch.load_allowance();
        let standing = |reading: &Reading| Standing::of(cached, reading.epoch, reading.asked, allowance);
        let arrived = Instant::now();
        let is_usable = |reading: &Reading| match standing(reading) {
            Standing::Current { .. } | Standing::Bypassed => needed < reading.asked + MAX_LEASE,
            Standing::Loading | Standing::Outdated => reading.asked >= arrived,
        };
        Ok(standing(&self.read_epoch(offer, is_usable, Bypass::Joined).await?))
    }

    /// Whether the database has a newer epoch than the cache, and the node that opened it has failed to load it.
    pub(super) async fn is_left_behind(&self, offer: &Offer, cached: i64) -> bool {
        let is_usable = |reading: &Reading| reading.asked.elapsed() < MAX_LEASE;
        let Ok(reading) = self.read_epoch(offer, is_usable, Bypass::Joined).await else { return false };
        let allowance = offer.runtime.epoch.load_allowance();
        reading.epoch.is_some_and(|stored| stored.number != cached && stored.age >= allowance)
    }

    /// Whether a cache in the epoch `cached` needs a new one.
    pub(crate) fn is_outdated(&self, sale: &Name, cached: i64, stored: Option<Epoch>) -> bool {
        Standing::of(cached, stored, Instant::now(), self.load_allowance(sale)) == Standing::Outdated
    }

    pub(super) fn load_allowance(&self, sale: &Name) -> Duration {
        self.0.catalog.peek(sale).map_or(MIN_LOAD_ALLOWANCE, |offer| offer.runtime.epoch.load_allowance())
    }

    /// Waits until an order may be written without a reservation. Returns the epoch for that write.
    pub(super) async fn bypass_cache(&self, offer: &Offer, bypass: Bypass) -> Result<i64, Refusal> {
        let is_usable = |reading: &Reading| {
            reading.asked.elapsed() < MAX_LEASE
                && !reading.epoch.is_some_and(|epoch| must_announce(epoch, bypass))
        };
        match self.read_epoch(offer, is_usable, bypass).await?.epoch {
            // No node relies on a shared cache, and the first epoch will reject this write if it is still in flight.
            None => Ok(0),
            Some(Epoch { number, bypass: Some(_), .. }) => {
                let start = offer.runtime.epoch.bypass_start(number);
                if start > Instant::now() {
                    sleep_until(start).await;
                }
                Ok(number)
            }
            // A new epoch has just ended the bypass.
            Some(_) => Err(Refusal::unavailable()),
        }
    }

    /// Returns the last reading if it is usable, and otherwise a new one.
    async fn read_epoch(
        &self,
        offer: &Offer,
        is_usable: impl Fn(&Reading) -> bool,
        bypass: Bypass,
    ) -> Result<Reading, Refusal> {
        let view = &offer.runtime.epoch;
        let last_reading = || view.state.lock().reading.filter(&is_usable);
        if let Some(reading) = last_reading() {
            return Ok(reading);
        }
        let arrived = Instant::now();
        let _querying =
            timeout(self.max_queue_wait(), view.querying.lock()).await.map_err(|_| Refusal::unavailable())?;
        if let Some(reading) = last_reading() {
            return Ok(reading);
        }
        if view.state.lock().last_failure.is_some_and(|failed| failed > arrived) {
            return Err(Refusal::unavailable());
        }
        let result = self.query_epoch(offer, bypass).await;
        let mut state = view.state.lock();
        match result {
            Ok(reading) => Ok(*state.reading.insert(reading)),
            Err(error) => {
                tracing::warn!(%error, sale = %offer.sale.id, "buyers are told to retry, because the epoch is unknown");
                state.last_failure = Some(Instant::now());
                Err(Refusal::unavailable())
            }
        }
    }

    async fn query_epoch(&self, offer: &Offer, bypass: Bypass) -> Result<Reading, DatabaseError> {
        let sale = &offer.sale.id;
        let asked = Instant::now();
        let mut epoch = self.database().epoch(sale).await?;
        if epoch.is_some_and(|epoch| must_announce(epoch, bypass)) {
            self.database().announce_bypass(sale, BYPASS_DURATION).await?;
            epoch = self.database().epoch(sale).await?;
        }
        Ok(Reading { asked, epoch })
    }
}

fn must_announce(epoch: Epoch, bypass: Bypass) -> bool {
    bypass == Bypass::Own && epoch.bypass.is_none_or(|remaining| remaining < BYPASS_DURATION / 2)
}
