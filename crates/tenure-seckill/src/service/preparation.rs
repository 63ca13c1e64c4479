//! Prepares a node for a sale that is about to open, because its first orders are its winners.
//!
//! Redis, the lock store and PostgreSQL get a request like an order's, for a sale that cannot exist. Nothing depends on
//! the result, so the orders report any failure.

use std::time::Duration;

use tokio::time::Instant;

use super::Service;
use super::database::Opening;
use crate::now_ms;
use crate::sale::{Basket, Line, Name, Purchase, Sale};

/// How long before its opening a sale is prepared. It spans several rounds of the reconciler.
const LEAD_MS: u64 = 2000;
/// How long after the opening a prepared connection waits for the first order.
const FIRST_ORDER_WITHIN: Duration = Duration::from_secs(1);
/// Preparing many sales that open together would delay their buyers.
const MAX_SALES: usize = 4;
/// No sale can have this name, because it is not valid in a path.
const NO_SALE: &str = "#rehearsal";

impl Service {
    /// Starts to prepare those of `sales` that are about to open.
    pub(crate) fn prepare_openings(&self, sales: &[Sale]) {
        let upcoming = sales.iter().filter_map(|sale| {
            let remaining_ms = u64::try_from(sale.opens_at - now_ms()).ok().filter(|ms| *ms <= LEAD_MS)?;
            Some((sale.id.clone(), Instant::now() + Duration::from_millis(remaining_ms)))
        });
        for (sale, opens_at) in upcoming.take(MAX_SALES) {
            let service = self.clone();
            self.spawn(async move { service.prepare(&sale, opens_at).await });
        }
    }

    async fn prepare(&self, sale: &Name, opens_at: Instant) {
        let Ok(offer) = self.current_offer(sale, Duration::ZERO).await else { return };
        let Some(rehearsal) = rehearsal_for(sale) else { return };
        self.prepare_writer(
            sale,
            Opening {
                items: offer.items.iter().cloned().collect(),
                rehearsal: rehearsal.clone(),
                wait_until: opens_at + FIRST_ORDER_WITHIN,
            },
        );
        if let Some(cache) = self.usable_cache().filter(|cache| cache.has_epochs()) {
            let _ = cache.take(&rehearsal).await;
            self.raise_flag(&offer, None).await;
        }
        if let Some(turns) = &self.0.layers.turns {
            let _ = turns.take(&rehearsal).await;
        }
    }
}

/// Returns a request that can get no order.
fn rehearsal_for(sale: &Name) -> Option<Purchase> {
    let basket = Basket::try_from(vec![Line { item: sale.clone(), quantity: 1 }]).ok()?;
    Some(Purchase { sale: NO_SALE.parse().ok()?, buyer: sale.clone(), request: sale.clone(), basket })
}
