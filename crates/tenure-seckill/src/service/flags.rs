//! This node's flags, with which it rejects early and late buyers without a request to the cache.
//!
//! A flag says that the sale is closed, or that no order can get more than some number of units of an item. It is a
//! short lease from the cache: until it has expired, the cache delays every order that the flag would reject. Units
//! that come back are therefore assigned immediately, but sold only once no node has a flag against them.
//!
//! A flag never rejects a buyer who has an order or may write one, because a repeated request must get its order. So
//! the node keeps the names of those buyers, and each lease brings the new ones. No name is ever removed, because one
//! too many only sends its buyer to the cache.
//!
//! A lease cannot name a buyer who gets units after it was granted. A flag therefore also spares each buyer who has a
//! [`Pass`] on this node, so that a double click gets one answer.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use tokio::time::Instant;

use super::Service;
use super::cache_health::Reach;
use super::catalog::{Offer, SaleRuntime};
use super::epoch::{MAX_LEASE, Standing};
use super::read_mostly::ReadMostly;
use super::refusal::{Layer, Rejection};
use crate::cache::{CacheError, LeaseRequest, RejectionLease};
use crate::sale::{Line, Name, Purchase, Shortage};

/// A flag that is in use is renewed this many times in its lifetime, so that a slow reply leaves no gap.
const RENEWALS_PER_LIFETIME: u32 = 3;

/// The flags of one sale.
#[derive(Default)]
pub(super) struct Flags {
    state: ReadMostly<State>,
    /// Held while a long list of names is fetched, so that the flags of all items share that work.
    catching_up: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    closed: Slot,
    items: HashMap<Name, Slot, RandomState>,
    customers: HashSet<String, RandomState>,
    /// The number of passes of each buyer who has any.
    passes: HashMap<Name, usize, RandomState>,
    /// Up to where `customers` has the cache's log of names.
    position: String,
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
}

/// Stands for a request that no flag has rejected, until it has its answer.
pub(super) struct Pass {
    runtime: Arc<SaleRuntime>,
    buyer: Name,
}

impl Drop for Pass {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.runtime.flags.state.write().passes.entry(self.buyer.clone())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// A request for a lease that is about to be sent.
struct Renewal {
    item: Option<Name>,
    renew_at: Instant,
}

impl Slot {
    fn flag_at(&self, now: Instant) -> Option<&Flag> {
        self.flag.as_ref().filter(|flag| now < flag.expires)
    }

    fn is_due(&self, now: Instant) -> bool {
        self.renew_at.is_none_or(|due| now >= due)
    }
}

impl State {
    /// Returns the rejection of a request, with the slot of the flag behind it and that flag's item.
    fn rejection<'a>(
        &self,
        purchase: &'a Purchase,
        now: Instant,
    ) -> Option<(Rejection, &Slot, Option<&'a Name>)> {
        if self.customers.contains(purchase.buyer.as_str()) || self.passes.contains_key(&purchase.buyer) {
            return None;
        }
        if let Some(flag) = self.closed.flag_at(now) {
            return Some((Rejection::closed(Layer::Flag, Some(flag.hours)), &self.closed, None));
        }
        purchase.basket.lines().iter().find_map(|line| {
            let slot = self.items.get(&line.item)?;
            let flag = slot.flag_at(now).filter(|flag| flag.ceiling < i64::from(line.quantity))?;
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
        let slot = self.slot(item);
        if !slot.is_due(now) {
            return None;
        }
        let renew_at = now + lifetime;
        slot.renew_at = Some(renew_at);
        Some(Renewal { item: item.cloned(), renew_at })
    }
}

impl Flags {
    /// Returns the rejection of a request by a flag that needs no renewal yet.
    pub(super) fn fresh_rejection(&self, purchase: &Purchase) -> Option<Rejection> {
        let state = self.state.read();
        let now = Instant::now();
        let (rejection, slot, _) = state.rejection(purchase, now)?;
        (!slot.is_due(now)).then_some(rejection)
    }

    /// Drops all flags, so that the next buyers get the units that have come back instead of being rejected.
    pub(super) fn clear(&self) {
        let mut state = self.state.write();
        state.closed = Slot::default();
        state.items.clear();
    }

    /// Like [`clear`](Flags::clear), for the items of these lines.
    pub(super) fn clear_items(&self, lines: &[Line]) {
        let mut state = self.state.write();
        for line in lines {
            state.items.remove(&line.item);
        }
    }

    /// Stores the result of a renewal, unless its flag was cleared in the meantime.
    fn finish_renewal(&self, renewal: &Renewal, renewed: Slot) {
        let mut state = self.state.write();
        let slot = state.slot(renewal.item.as_ref());
        if slot.renew_at == Some(renewal.renew_at) {
            *slot = renewed;
        }
    }
}

impl Service {
    fn flag_lifetime(&self) -> Duration {
        self.0.layers.sold_out_for.min(MAX_LEASE)
    }

    /// Fails if a flag rejects the request, and keeps that flag alive.
    pub(super) fn pass_flags(&self, offer: &Arc<Offer>, purchase: &Purchase) -> Result<Pass, Rejection> {
        let mut state = offer.runtime.flags.state.write();
        // With an earlier time, a flag could reject a buyer whose pass has ended since that flag expired.
        let now = Instant::now();
        let Some((rejection, slot, item)) = state.rejection(purchase, now) else {
            *state.passes.entry(purchase.buyer.clone()).or_default() += 1;
            return Ok(Pass { runtime: offer.runtime.clone(), buyer: purchase.buyer.clone() });
        };
        if slot.is_due(now)
            && let Some(renewal) = state.begin_renewal(item, self.flag_lifetime())
        {
            drop(state);
            let service = self.clone();
            let offer = offer.clone();
            self.spawn(async move { service.renew_flag(&offer, renewal).await });
        }
        Err(rejection)
    }

    /// Sets a flag after the cache has rejected a request for an item, or, without one, because the sale is closed.
    pub(super) async fn raise_flag(&self, offer: &Offer, item: Option<&Name>) {
        // The cache grants whole milliseconds.
        if self.flag_lifetime() < Duration::from_millis(1) {
            return;
        }
        let renewal = offer.runtime.flags.state.write().begin_renewal(item, self.flag_lifetime());
        if let Some(renewal) = renewal {
            self.renew_flag(offer, renewal).await;
        }
    }

    /// After a failure, the next renewal is due when the flag would have expired.
    async fn renew_flag(&self, offer: &Offer, renewal: Renewal) {
        let flags = &offer.runtime.flags;
        let Ok(granted) = self.fetch_lease(offer, renewal.item.as_ref()).await else { return };
        // The cause of the flag has ended. A new one can be raised as soon as the cache rejects a request again.
        let Some((asked, lease)) = granted else { return flags.finish_renewal(&renewal, Slot::default()) };
        let mut expires = asked + lease.duration;
        if let Some(epoch) = lease.epoch {
            let Ok(Standing::Current { until }) = self.standing(offer, epoch, expires).await else { return };
            expires = expires.min(until);
        }
        let renewed = Slot {
            flag: Some(Flag { expires, ceiling: lease.ceiling, hours: lease.hours }),
            renew_at: Some(expires.min(asked + self.flag_lifetime() / RENEWALS_PER_LIFETIME)),
        };
        flags.finish_renewal(&renewal, renewed);
    }

    /// Fetches the new names of customers until the cache grants a lease. Returns it with the time of its request.
    async fn fetch_lease(
        &self,
        offer: &Offer,
        item: Option<&Name>,
    ) -> Result<Option<(Instant, RejectionLease)>, CacheError> {
        let Some(cache) = self.cache().filter(|_| self.cache_verdict() == Reach::Reachable) else {
            return Ok(None);
        };
        let flags = &offer.runtime.flags;
        let mut catching_up = None;
        loop {
            let position = flags.state.read().position.clone();
            let request = LeaseRequest { item, duration: self.flag_lifetime(), position: &position };
            let asked = Instant::now();
            let Some(mut lease) = cache.lease(&offer.sale.id, &request).await? else { return Ok(None) };
            {
                let mut state = flags.state.write();
                state.customers.extend(lease.new_customers.drain(..));
                state.position.clone_from(&lease.position);
            }
            if !lease.duration.is_zero() {
                return Ok(Some((asked, lease)));
            }
            if catching_up.is_none() {
                catching_up = Some(flags.catching_up.lock().await);
            }
        }
    }
}
