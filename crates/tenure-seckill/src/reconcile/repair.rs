//! Brings the cache of one sale in line with the database.
//!
//! The cache is right if each count equals the database's stock minus the units of the reservations that have no order.
//! A quiet sale without reservations is compared as a whole and loaded again. Otherwise only the counts of idle items
//! are corrected. A wrong count matters when it reaches zero, and from then on its item is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use metrics::counter;
use uuid::Uuid;

use super::RepairError;
use crate::cache::{self, Cache, Correction, Known, Open, Reservation, Snapshot, Stock};
use crate::database::Items;
use crate::millis;
use crate::sale::{Name, Sale};
use crate::service::{LoadReason, MIN_LOAD_ALLOWANCE, Service};

/// The most reservations that are ended together, with one entry in the ledger.
const RESERVATIONS_PER_STEP: usize = 500;
/// The width of the ledger's column `reason`.
const MAX_REASON_CHARS: usize = 200;

/// How closely the buyers in the cache are compared with those in the database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Comparison {
    Counts,
    Names,
}

/// What a check of a sale saw.
pub(super) struct Observation {
    stock: Stock,
    /// The closest comparison that was made since the cache last changed.
    compared: Option<Comparison>,
}

pub(super) struct SaleRepair<'a> {
    pub(super) service: &'a Service,
    pub(super) cache: &'a dyn Cache,
    pub(super) sale: &'a Sale,
    pub(super) abandoned_after: Duration,
    pub(super) comparison: Comparison,
    pub(super) has_later_rounds: bool,
    /// For how long the reconciler has known of the sale.
    pub(super) known_for: Duration,
    /// The last check, which shows what has been idle since.
    pub(super) previous: Option<Observation>,
}

impl SaleRepair<'_> {
    pub(super) async fn run(&self) -> Result<Option<Observation>, RepairError> {
        let id = &self.sale.id;
        let Some(mut snapshot) = self.cache.snapshot(id).await? else {
            // A second load of a new sale would reject its first orders.
            self.service.wait_for_creations().await;
            // Another node may be loading the sale. Each further epoch would reject the orders of the previous one.
            let can_wait = self.has_later_rounds && self.cache.has_epochs();
            if can_wait && !self.should_replace_epoch(None).await? {
                return Ok(None);
            }
            if self.cache.filled(id).await?.is_none() {
                self.rebuild(None).await?;
            }
            return Ok(None);
        };
        if self.cache.hours(id).await?.is_some_and(|hours| hours != (self.sale.opens_at, self.sale.closes_at))
        {
            self.service.copy_hours(self.cache, id).await?;
        }
        if let Some(epoch) = snapshot.stock.epoch
            && self.should_replace_epoch(Some(epoch)).await?
        {
            // One stuck item prevents a new epoch, but must not keep the other items' reservations from ending.
            if let Err(error) = self.rebuild(Some(epoch)).await {
                tracing::warn!(%error, sale = %id, "the cache could not get a new epoch");
            }
            let Some(after) = self.cache.snapshot(id).await? else { return Ok(None) };
            snapshot = after;
        }
        let is_abandoned =
            |reservation: &&Reservation| reservation.open.age_ms >= millis(self.abandoned_after);
        let abandoned: Vec<&Reservation> = snapshot.reservations.iter().filter(is_abandoned).collect();
        if !abandoned.is_empty() {
            for step in self.settled(abandoned).await?.chunks(RESERVATIONS_PER_STEP) {
                self.end_abandoned(step).await?;
            }
            let Some(after) = self.cache.snapshot(id).await? else { return Ok(None) };
            snapshot = after;
        }
        let stock = snapshot.stock.clone();
        let is_quiet = self.previous.as_ref().is_none_or(|previous| {
            (previous.stock.changes, previous.stock.buyers) == (stock.changes, stock.buyers)
        });
        if !is_quiet || !snapshot.reservations.is_empty() {
            self.correct_idle_items(&snapshot).await?;
            return Ok(Some(Observation { stock, compared: None }));
        }
        // A comparison of the buyers reads all orders, so it is not repeated while neither side changes.
        let mut compared = self.previous.as_ref().and_then(|previous| previous.compared);
        if compared < Some(self.comparison) || self.service.database().available(id).await? != stock.available
        {
            self.compare_whole_sale(snapshot.into()).await?;
            compared = Some(self.comparison);
        }
        Ok(Some(Observation { stock, compared }))
    }

    /// An epoch that this node has never seen may be in use in another cache, so only a buyer's request replaces it.
    /// The exception is a missing sale that an earlier round has seen, or that this node has tried to load. The node
    /// that opened the epoch may have failed before it loaded the cache.
    async fn should_replace_epoch(&self, cached: Option<i64>) -> Result<bool, RepairError> {
        let id = &self.sale.id;
        let seen = self.service.seen_epochs();
        if let Some(cached) = cached {
            seen.record(id, cached);
        }
        let stored = self.service.database().epoch(id).await?;
        let is_entitled = match stored {
            // A single round is an operator's request for a repair.
            _ if !self.has_later_rounds => true,
            Some(stored) => seen.latest(id).is_some_and(|latest| cached.is_none() || stored.number <= latest),
            // The node that creates a sale opens its first epoch.
            None => self.known_for >= MIN_LOAD_ALLOWANCE,
        };
        Ok(is_entitled && self.service.is_outdated(id, cached.unwrap_or(0), stored))
    }

    /// Returns the reservations for which no write can commit any more. Their deadlines have passed, but a write that
    /// met its deadline holds its stock rows until its commit has ended.
    async fn settled<'r>(&self, abandoned: Vec<&'r Reservation>) -> Result<Vec<&'r Open>, RepairError> {
        let lines = abandoned.iter().flat_map(|reservation| &reservation.lines);
        let items: Items = lines.map(|line| line.item.to_string()).collect();
        let stuck = self.service.database().stuck_items(&self.sale.id, &items).await?;
        let is_settled = |reservation: &&Reservation| {
            reservation.lines.iter().all(|line| !stuck.contains(line.item.as_str()))
        };
        Ok(abandoned.into_iter().filter(is_settled).map(|reservation| &reservation.open).collect())
    }

    /// Settles the reservations that have an order, and releases the others.
    async fn end_abandoned(&self, abandoned: &[&Open]) -> Result<(), RepairError> {
        let id = &self.sale.id;
        let buyers: Vec<&Name> = abandoned.iter().map(|open| &open.buyer).collect();
        let orders = self.service.database().orders_of_buyers(id, &buyers).await?;
        // The cache must not forget a buyer who has an order, even one that has ended.
        let customers: Vec<String> =
            buyers.iter().filter(|buyer| orders.has_any(buyer)).map(ToString::to_string).collect();
        if !customers.is_empty() {
            self.cache.add_former_buyers(id, &customers).await?;
        }
        let mut endings = Vec::new();
        for open in abandoned {
            let has_order = orders.has_deducted(&open.buyer, &open.request);
            endings.push(async move {
                if has_order {
                    self.cache.settle(id, open).await.map(|()| false)
                } else {
                    self.cache.undo(id, open).await
                }
            });
        }
        let were_released = try_join_all(endings).await?;
        let released = buyers.iter().zip(were_released).filter(|(_, was_released)| *was_released);
        let released: Vec<&str> = released.map(|(buyer, _)| buyer.as_str()).collect();
        if !released.is_empty() {
            let reason =
                format!("released {} abandoned reservations: {}", released.len(), released.join(", "));
            self.record("RECONCILE", released.len(), &reason).await?;
        }
        Ok(())
    }

    async fn compare_whole_sale(&self, known: Known) -> Result<(), RepairError> {
        let database = self.service.database();
        let id = &self.sale.id;
        let mut agrees = known.agrees(&database.tally(id).await?);
        if agrees && self.comparison == Comparison::Names {
            agrees = cache::agrees(self.cache, database, id).await? != Some(false);
        }
        if agrees { Ok(()) } else { self.replace_counts(known).await }
    }

    /// Loads the counts from the database, unless the cache has changed since `known` was read.
    async fn replace_counts(&self, known: Known) -> Result<(), RepairError> {
        let reason = LoadReason::WrongCounts { changes: known.changes };
        match self.service.load_cache(self.cache, &self.sale.id, reason).await? {
            Some(inventory) => self.record_new_counts("ADJUST", &known.available, &inventory.available).await,
            None => Ok(()),
        }
    }

    /// Gives the cache a newer epoch than `epoch`, and the sale if it lacks that.
    async fn rebuild(&self, epoch: Option<i64>) -> Result<(), RepairError> {
        match self.service.load_cache(self.cache, &self.sale.id, LoadReason::MissedOrders { epoch }).await? {
            Some(inventory) => {
                self.record_new_counts("REBUILD", &BTreeMap::new(), &inventory.available).await
            }
            None => Ok(()),
        }
    }

    async fn correct_idle_items(&self, snapshot: &Snapshot) -> Result<(), RepairError> {
        let id = &self.sale.id;
        let count_in = |stock: &Stock, item: &str| stock.available.get(item).copied().unwrap_or(0);
        let mut correct = self.service.database().available(id).await?;
        correct.retain(|item, _| {
            self.previous
                .as_ref()
                .is_none_or(|previous| count_in(&previous.stock, item) == count_in(&snapshot.stock, item))
        });
        let stored = correct.clone();
        self.subtract_reservations_without_order(&mut correct, &snapshot.reservations).await?;
        correct.retain(|item, units| *units != count_in(&snapshot.stock, item));
        if correct.is_empty() {
            return Ok(());
        }
        // An order that committed between the two reads above would be missing from both.
        let stored_now = self.service.database().available(id).await?;
        correct.retain(|item, _| stored_now.get(item) == stored.get(item));
        let seen: BTreeMap<String, i64> =
            correct.keys().map(|item| (item.clone(), count_in(&snapshot.stock, item))).collect();
        let correction = |(item, units): (&String, &i64)| Correction {
            item: item.clone(),
            seen: seen[item],
            correct: *units,
        };
        let corrections: Vec<Correction> = correct.iter().map(correction).collect();
        if corrections.iter().any(|correction| correction.correct < correction.seen) {
            self.service.load_customers(self.cache, id).await?;
        }
        if self.cache.correct(id, snapshot.stock.generation, &corrections).await? {
            self.record_new_counts("ADJUST", &seen, &correct).await?;
        }
        Ok(())
    }

    async fn subtract_reservations_without_order(
        &self,
        counts: &mut BTreeMap<String, i64>,
        reservations: &[Reservation],
    ) -> Result<(), RepairError> {
        let is_relevant = |reservation: &&Reservation| {
            reservation.lines.iter().any(|line| counts.contains_key(line.item.as_str()))
        };
        let relevant: Vec<&Reservation> = reservations.iter().filter(is_relevant).collect();
        let buyers: BTreeSet<&Name> = relevant.iter().map(|reservation| &reservation.open.buyer).collect();
        let orders = self.service.database().orders_of_buyers(&self.sale.id, &Vec::from_iter(buyers)).await?;
        for Reservation { open, lines } in relevant {
            if orders.has_deducted(&open.buyer, &open.request) {
                continue;
            }
            for line in lines {
                if let Some(count) = counts.get_mut(line.item.as_str()) {
                    *count -= i64::from(line.quantity);
                }
            }
        }
        Ok(())
    }

    async fn record_new_counts(
        &self,
        kind: &'static str,
        before: &BTreeMap<String, i64>,
        after: &BTreeMap<String, i64>,
    ) -> Result<(), RepairError> {
        self.record(kind, 1, &format!("{} became {}", cache::words(before), cache::words(after))).await
    }

    /// Clears the flags after a repair, and records it in the metrics, the log and the ledger.
    async fn record(&self, kind: &'static str, repairs: usize, reason: &str) -> Result<(), RepairError> {
        let sale = &self.sale.id;
        self.service.clear_flags(sale);
        counter!("seckill_repairs_total", "kind" => kind).increment(repairs as u64);
        let reason: String = reason.chars().filter(char::is_ascii).take(MAX_REASON_CHARS).collect();
        tracing::info!(%sale, kind, reason, "the cache was repaired");
        Ok(self.service.database().repaired(sale, &Uuid::now_v7().to_string(), kind, &reason).await?)
    }
}
