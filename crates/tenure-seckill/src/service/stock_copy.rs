//! This node's copy of a sale's available units, for the crowd that polls them.
//!
//! A few reads per second get the current counts and refresh the copy. So a quiet sale is always exact, and a crowd
//! costs the stores no more than a few readers do. A change by this node invalidates the copy, so its clients read
//! their own writes.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tenure::internals::unpoisoned::Mutex;

use super::catalog::{Offer, USABLE};
use super::{Refusal, Service};
use crate::sale::Name;

/// The reads that get the current counts.
const EXACT_READS: Quota =
    Quota::per_second(NonZeroU32::new(20).unwrap()).allow_burst(NonZeroU32::new(50).unwrap());
const MAX_AGE: Duration = Duration::from_millis(200);

type Counts = Result<Arc<BTreeMap<String, i64>>, Refusal>;

pub(super) struct StockCopy {
    exact_reads: DefaultDirectRateLimiter,
    /// The last result, and when it was requested.
    last: Mutex<Option<(Instant, Counts)>>,
    changed: Mutex<Option<Instant>>,
    /// Held during a read, which the waiting requests share.
    reading: tokio::sync::Mutex<()>,
}

impl Default for StockCopy {
    fn default() -> StockCopy {
        StockCopy {
            exact_reads: RateLimiter::direct(EXACT_READS),
            last: Mutex::default(),
            changed: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
        }
    }
}

impl StockCopy {
    pub(super) fn invalidate(&self) {
        *self.changed.lock() = Some(Instant::now());
    }

    fn requested_after(&self, earliest: Instant) -> Option<Counts> {
        self.last.lock().as_ref().filter(|(asked, _)| *asked >= earliest).map(|(_, counts)| counts.clone())
    }
}

impl Service {
    /// Reads the available units on the service's runtime.
    pub(crate) async fn current_stock(&self, sale: &Name) -> Counts {
        let service = self.clone();
        let sale = sale.clone();
        let read = self.spawn(async move { service.available(&sale).await });
        read.await.unwrap_or_else(|_| Err(Refusal::unavailable())).map(Arc::new)
    }

    /// Like [`current_stock`](Service::current_stock), but the counts may be a moment old while many clients ask.
    pub(crate) async fn recent_stock(&self, sale: &Name) -> Counts {
        let offer = self.current_offer(sale, USABLE).await?;
        let copy = &offer.runtime.stock;
        let now = Instant::now();
        let earliest =
            if copy.exact_reads.check().is_ok() { now } else { now.checked_sub(MAX_AGE).unwrap_or(now) };
        let earliest = copy.changed.lock().map_or(earliest, |changed| changed.max(earliest));
        match copy.requested_after(earliest) {
            Some(counts) => counts,
            None => Box::pin(self.refresh_stock(&offer, earliest)).await,
        }
    }

    async fn refresh_stock(&self, offer: &Offer, earliest: Instant) -> Counts {
        let copy = &offer.runtime.stock;
        let _reading = copy.reading.lock().await;
        if let Some(counts) = copy.requested_after(earliest) {
            return counts;
        }
        let asked = Instant::now();
        let counts = self.current_stock(&offer.sale.id).await;
        *copy.last.lock() = Some((asked, counts.clone()));
        counts
    }
}
