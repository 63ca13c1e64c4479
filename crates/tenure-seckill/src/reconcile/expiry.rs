//! Expires the orders that were not paid in time. A stuck item or order is skipped, so that it delays no other.

use futures_util::{StreamExt, stream};
use metrics::gauge;
use rand::seq::SliceRandom;

use super::RepairError;
use crate::database::Items;
use crate::sale::Name;
use crate::service::Service;

const MAX_EXPIRIES_PER_SALE: i64 = 200;
/// The reconciler shares the spare connections with the operator.
const CONCURRENT_EXPIRIES: usize = 2;

/// A failure does not skip the other orders. Returns the first error. Sets `has_more` if this round has made progress
/// in a sale that may have further overdue orders.
pub(super) async fn expire_overdue_orders(service: &Service, has_more: &mut bool) -> Result<(), RepairError> {
    let mut result = Ok(());
    let overdue = service.database().overdue_items().await?;
    // The gauge comes first, because it matters most while a round is slow.
    let oldest_ms =
        if overdue.is_empty() { None } else { service.database().overdue_ages().await?.into_values().max() };
    gauge!("seckill_overdue_seconds").set((oldest_ms.unwrap_or(0) / 1000) as f64);
    for (sale, items) in &overdue {
        result = result.and(expire_in_sale(service, sale, items, has_more).await);
    }
    result
}

async fn expire_in_sale(
    service: &Service,
    sale: &Name,
    items: &Items,
    has_more: &mut bool,
) -> Result<(), RepairError> {
    let database = service.database();
    let stuck = database.stuck_items(sale, items).await?;
    if !stuck.is_empty() {
        tracing::warn!(%sale, items = ?stuck, "orders cannot expire while another transaction locks their stock rows");
    }
    let mut overdue = database.overdue_in_sale(sale, &stuck, MAX_EXPIRIES_PER_SALE).await?;
    // The other nodes have the same list, and would otherwise compete for each order.
    overdue.shuffle(&mut rand::rng());
    let is_full = i64::try_from(overdue.len()) == Ok(MAX_EXPIRIES_PER_SALE);
    let expire = |number: String| async move {
        if database.is_order_locked(&number).await? {
            return Ok(false);
        }
        service.expire(&number).await?;
        Ok(true)
    };
    let results: Vec<_> =
        stream::iter(overdue).map(expire).buffer_unordered(CONCURRENT_EXPIRIES).collect().await;
    *has_more |= is_full && results.iter().any(|expired| matches!(expired, Ok(true)));
    results.into_iter().try_for_each(|expired| expired.map(drop))
}
