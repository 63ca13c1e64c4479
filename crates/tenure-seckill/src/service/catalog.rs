//! This node's copy of each sale's terms and items, so that buyers cause at most one query per sale and second.
//!
//! A copy older than a second is refreshed in the background. A request waits only if the copy is older than it can
//! accept. Waiting requests share one query and continue in their order of arrival. If the query fails, the old copy
//! stays in use.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;

use super::activity::{Activity, ActivityReport};
use super::cache_load::FailedStore;
use super::epoch::EpochView;
use super::flags::Flags;
use super::intake::Intake;
use super::read_mostly::ReadMostly;
use super::stock_copy::StockCopy;
use super::{Refusal, Service};
use crate::database::DatabaseError;
use crate::sale::{Name, Sale};

/// The greatest age of a copy on which an answer to a buyer may rest. Older copies are also refreshed.
pub(super) const FRESH: Duration = Duration::from_secs(1);
/// The greatest age of a copy that may let an order pass on to the cache and the database.
pub(super) const USABLE: Duration = Duration::from_secs(5);
/// Past this many entries, the names of sales that do not exist are forgotten.
const MAX_ENTRIES: usize = 10_000;

/// The terms and items of a sale.
pub(super) struct Offer {
    pub(super) sale: Sale,
    pub(super) items: HashSet<String, RandomState>,
    pub(super) runtime: Arc<SaleRuntime>,
}

/// The state of a sale on this node that outlives a refresh.
#[derive(Default)]
pub(super) struct SaleRuntime {
    pub(super) activity: Activity,
    pub(super) flags: Flags,
    pub(super) epoch: EpochView,
    pub(super) intake: Intake,
    pub(super) stock: StockCopy,
    /// When this node last finished loading the sale into the cache, and whether that has succeeded. It is locked
    /// during a load.
    pub(super) last_cache_load: tokio::sync::Mutex<Option<(tokio::time::Instant, Result<(), FailedStore>)>>,
    /// When this node last finished loading the names of the sale's customers. It is locked during a load.
    pub(super) last_customers_load: tokio::sync::Mutex<Option<tokio::time::Instant>>,
}

#[derive(Default)]
pub(super) struct Catalog(ReadMostly<HashMap<Name, Arc<Entry>, RandomState>>);

#[derive(Default)]
struct Entry {
    state: ReadMostly<EntryState>,
    /// Held during a query.
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct EntryState {
    listing: Listing,
    /// When the last query ended. It is `None` if this node has changed the sale since that query began.
    checked: Option<Instant>,
    invalidations: u64,
}

#[derive(Clone, Default)]
enum Listing {
    /// No query has succeeded yet.
    #[default]
    Unread,
    Absent,
    Present(Arc<Offer>),
}

impl Entry {
    fn listing(&self) -> (Listing, Option<Instant>) {
        let state = self.state.read();
        (state.listing.clone(), state.checked)
    }

    fn offer(&self) -> Option<Arc<Offer>> {
        match &self.state.read().listing {
            Listing::Present(offer) => Some(offer.clone()),
            Listing::Unread | Listing::Absent => None,
        }
    }
}

impl Catalog {
    fn entry(&self, id: &Name) -> Arc<Entry> {
        if let Some(entry) = self.0.read().get(id) {
            return entry.clone();
        }
        let mut entries = self.0.write();
        if entries.len() >= MAX_ENTRIES && entries.len().is_multiple_of(MAX_ENTRIES) {
            entries.retain(|_, entry| entry.offer().is_some());
        }
        entries.entry(id.clone()).or_default().clone()
    }

    /// Makes the next request read the sale again, because this node has changed it.
    pub(super) fn invalidate(&self, id: &Name) {
        let entry = self.entry(id);
        let mut state = entry.state.write();
        state.checked = None;
        state.invalidations += 1;
    }

    pub(super) fn remove(&self, id: &Name) {
        self.0.write().remove(id);
    }

    /// Reads the copy of a sale if it is fresh. `read` must not use the catalog.
    pub(super) fn with_fresh<T>(&self, id: &Name, read: impl FnOnce(&Offer) -> Option<T>) -> Option<T> {
        let entries = self.0.read();
        let state = entries.get(id)?.state.read();
        match &state.listing {
            Listing::Present(offer) if Instant::now() < state.checked? + FRESH => read(offer),
            _ => None,
        }
    }

    /// Returns the copy of a sale whatever its age, without a query.
    pub(super) fn peek(&self, id: &Name) -> Option<Arc<Offer>> {
        self.0.read().get(id)?.offer()
    }
}

impl Service {
    /// Returns a copy of a sale that is at most `max_age` old, or an older one if the database fails.
    pub(super) async fn current_offer(&self, id: &Name, max_age: Duration) -> Result<Arc<Offer>, Refusal> {
        let entry = self.0.catalog.entry(id);
        let (listing, checked) = entry.listing();
        let age = checked.map_or(Duration::MAX, |checked| checked.elapsed());
        match listing {
            Listing::Present(offer) if age < max_age => {
                if age > FRESH {
                    self.refresh_in_background(id, entry);
                }
                Ok(offer)
            }
            Listing::Absent if age < FRESH && !self.cache_knows(id).await => Err(Refusal::Unknown),
            _ => Box::pin(self.await_refresh(id, &entry)).await,
        }
    }

    /// Whether another node has created the sale a moment ago.
    async fn cache_knows(&self, id: &Name) -> bool {
        let Some(cache) = self.usable_cache() else { return false };
        matches!(cache.filled(id).await, Ok(Some(_)))
    }

    fn refresh_in_background(&self, id: &Name, entry: Arc<Entry>) {
        let Ok(refreshing) = entry.refreshing.clone().try_lock_owned() else { return };
        let service = self.clone();
        let id = id.clone();
        self.spawn(async move {
            service.refresh(&id, &entry).await;
            drop(refreshing);
        });
    }

    async fn await_refresh(&self, id: &Name, entry: &Entry) -> Result<Arc<Offer>, Refusal> {
        let arrived = Instant::now();
        let _refreshing = entry.refreshing.lock().await;
        if entry.listing().1.is_none_or(|checked| checked < arrived) {
            self.refresh(id, entry).await;
        }
        match entry.listing().0 {
            Listing::Present(offer) => Ok(offer),
            Listing::Absent => Err(Refusal::Unknown),
            Listing::Unread => Err(Refusal::outcome_unknown()),
        }
    }

    async fn refresh(&self, id: &Name, entry: &Entry) {
        let invalidations = entry.state.read().invalidations;
        let previous = entry.offer();
        let query = async {
            let sale = self.database().sale(id).await?;
            Ok::<_, DatabaseError>((sale, self.database().available(id).await?))
        };
        // Anybody can ask for new names, so those queries count against the buyers' connections.
        let result = match &previous {
            Some(_) => query.await.map_err(Refusal::from),
            None => self.with_buyer_connection(query).await,
        };
        let mut state = entry.state.write();
        match result {
            Ok((sale, available)) => {
                let runtime = previous.map(|offer| offer.runtime.clone()).unwrap_or_default();
                state.listing = Listing::Present(Arc::new(Offer {
                    sale,
                    items: available.into_keys().collect(),
                    runtime,
                }));
            }
            Err(Refusal::Unknown) => state.listing = Listing::Absent,
            Err(_) if previous.is_some() => {}
            Err(_) => state.listing = Listing::Unread,
        }
        if state.invalidations == invalidations {
            state.checked = Some(Instant::now());
        }
    }

    /// Returns the terms of a sale as they were at most a second ago.
    pub(crate) async fn recent_terms(&self, id: &Name) -> Result<Sale, Refusal> {
        Ok(self.current_offer(id, FRESH).await?.sale.clone())
    }

    /// Returns this node's activity for each sale that it knows.
    pub(crate) fn activity_reports(&self) -> BTreeMap<Name, ActivityReport> {
        let offers: Vec<Arc<Offer>> =
            self.0.catalog.0.read().values().filter_map(|entry| entry.offer()).collect();
        offers.iter().map(|offer| (offer.sale.id.clone(), offer.runtime.activity.report())).collect()
    }
}
