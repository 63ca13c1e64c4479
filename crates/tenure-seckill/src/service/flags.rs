//! This node's flags, with which it rejects early and late buyers without a request to the cache.
//!
//! A flag says that the sale is closed, or that no order can get more than some number of units of an item. It is a
//! short lease from the cache: until it has expired, the cache reserves nothing that the flag would reject. Units that
//! come back and earlier opening hours therefore take effect only once no node has a flag against them.
//!
//! A flag never rejects a buyer who has a reservation or an order, because a repeated request must get its order. So
//! it holds the names of those buyers. The lease keeps that set complete.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tenure::unpoisoned::Mutex;
use tokio::time::Instant;

use super::Service;
use super::catalog::Offer;
use super::epoch::{MAX_LEASE, Standing};
use super::refusal::{Layer, Rejection};
use crate::cache::LeaseRequest;
use crate::sale::{Name, Shortage, Wish};

/// A sale with more buyers than this gets no flag, because fetching their names would block the cache.
const MAX_CUSTOMERS: usize = 100_000;
/// Fewer names than this can be fetched at any time.
const NAMES_PER_PAUSE: usize = 1000;
/// The shortest pause between two fetches, for each full `NAMES_PER_PAUSE` names.
const FETCH_PAUSE: Duration = Duration::from_millis(50);
/// A flag that is in use is renewed this many times in its lifetime, so that a slow reply leaves no gap.
const RENEWALS_PER_LIFETIME: u32 = 3;

/// The flags of one sale.
#[derive(Default)]
pub(super) struct Flags(Mutex<State>);

#[derive(Default)]
struct State {
    closed: Slot,
    items: HashMap<Name, Slot>,
    /// The earliest time of the next large fetch of names.
    next_fetch: Option<Instant>,
}

#[derive(Default)]
struct Slot {
    flag: Option<Flag>,
    /// When the next request for a lease is due. It also identifies the request in flight.
    renew_at: Option<Instant>,
}

struct Flag {
    expires: Instant,
    ceiling: i64,
    hours: (i64, i64),
    customers: Arc<Customers>,
}

struct Customers {
    names: HashSet<String>,
    version: String,
}

/// A request for a lease that is about to be sent.
struct Renewal {
    item: Option<Name>,
    renew_at: Instant,
    customers: Option<Arc<Customers>>,
    max_names: usize,
}

impl Slot {
    fn flag_against(&self, buyer: &Name, now: Instant) -> Option<&Flag> {
        self.flag.as_ref().filter(|flag| now < flag.expires && !flag.customers.names.contains(buyer.as_str()))
    }

    fn is_due(&self, now: Instant) -> bool {
        self.renew_at.is_none_or(|due| now >= due)
    }
}

impl State {
    /// Returns the rejection of a request, with the slot of the flag behind it and that flag's item.
    fn rejection<'a>(&self, wish: &'a Wish, now: Instant) -> Option<(Rejection, &Slot, Option<&'a Name>)> {
        if let Some(flag) = self.closed.flag_against(&wish.buyer, now) {
            return Some((Rejection::closed(Layer::Flag, Some(flag.hours)), &self.closed, None));
        }
        wish.basket.lines().iter().find_map(|line| {
            let slot = self.items.get(&line.item)?;
            let flag =
                slot.flag_against(&wish.buyer, now).filter(|flag| flag.ceiling < i64::from(line.quantity))?;
            let shortage = Shortage { item: line.item.clone(), available: flag.ceiling };
            Some((Rejection::sold_out(Layer::Flag, Some(shortage)), slot, Some(&line.item)))
        })
    }

    fn slot(&mut self, item: Option<&Name>) -> &mut Slot {
        match item {
            Some(item) => self.items.entry(item.clone()).or_default(),
            None => &mut self.closed,
        }
    }

    /// Returns `None` if the flag is fresh, or another request is renewing it.
    fn begin_renewal(&mut self, item: Option<&Name>, lifetime: Duration) -> Option<Renewal> {
        let now = Instant::now();
        let may_fetch = self.next_fetch.is_none_or(|earliest| now >= earliest);
        let slot = self.slot(item);
        if !slot.is_due(now) {
            return None;
        }
        let renew_at = now + lifetime;
        slot.renew_at = Some(renew_at);
        Some(Renewal {
            item: item.cloned(),
            renew_at,
            customers: slot.flag.as_ref().map(|flag| flag.customers.clone()),
            max_names: if may_fetch { MAX_CUSTOMERS } else { NAMES_PER_PAUSE },
        })
    }
}

impl Flags {
    /// Drops all flags, so that the next buyers wait for the units that have come back instead of being rejected.
    pub(super) fn clear(&self) {
        let mut state = self.0.lock();
        state.closed = Slot::default();
        state.items.clear();
    }

    fn store_customers(&self, names: HashSet<String>, version: String) -> Arc<Customers> {
        let pauses = u32::try_from(names.len() / NAMES_PER_PAUSE).unwrap_or(u32::MAX);
        self.0.lock().next_fetch = Some(Instant::now() + FETCH_PAUSE * pauses);
        Arc::new(Customers { names, version })
    }
}

impl Service {
    fn flag_lifetime(&self) -> Duration {
        self.0.layers.sold_out_for.min(MAX_LEASE)
    }

    /// Returns the rejection of a request by a flag, and keeps that flag alive.
    pub(super) fn reject_by_flag(&self, offer: &Arc<Offer>, wish: &Wish) -> Option<Rejection> {
        let now = Instant::now();
        let mut state = offer.runtime.flags.0.lock();
        let (rejection, slot, item) = state.rejection(wish, now)?;
        if slot.is_due(now)
            && let Some(renewal) = state.begin_renewal(item, self.flag_lifetime())
        {
            drop(state);
            let service = self.clone();
            let offer = offer.clone();
            self.spawn(async move { service.renew_flag(&offer, renewal).await });
        }
        Some(rejection)
    }

    /// Sets a flag after the cache has rejected a request for an item, or, without one, because the sale is closed.
    pub(super) async fn raise_flag(&self, offer: &Offer, item: Option<&Name>) {
        if self.flag_lifetime().is_zero() {
            return;
        }
        let renewal = offer.runtime.flags.0.lock().begin_renewal(item, self.flag_lifetime());
        if let Some(renewal) = renewal {
            self.renew_flag(offer, renewal).await;
        }
    }

    async fn renew_flag(&self, offer: &Offer, renewal: Renewal) -> Option<()> {
        let flags = &offer.runtime.flags;
        let request = LeaseRequest {
            item: renewal.item.as_ref(),
            duration: self.flag_lifetime(),
            known_version: renewal.customers.as_ref().map_or("", |customers| &customers.version),
            max_names: renewal.max_names,
        };
        let asked = Instant::now();
        let lease = self.cache()?.lease(&offer.sale.id, &request).await.ok()??;
        let customers = match lease.customers {
            Some(names) => flags.store_customers(names, lease.version),
            None => renewal.customers?,
        };
        let mut expires = asked + lease.duration;
        if let Some(epoch) = lease.epoch {
            let Ok(Standing::Current { until }) = self.standing(offer, epoch, expires).await else {
                return None;
            };
            expires = expires.min(until);
        }
        let mut state = flags.0.lock();
        let slot = state.slot(renewal.item.as_ref());
        // The flags may have been cleared in the meantime.
        if slot.renew_at == Some(renewal.renew_at) {
            slot.renew_at = Some(expires.min(asked + self.flag_lifetime() / RENEWALS_PER_LIFETIME));
            slot.flag = Some(Flag { expires, ceiling: lease.ceiling, hours: lease.hours, customers });
        }
        Some(())
    }
}
