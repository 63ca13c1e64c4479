//! Checks each sale after the faults: the cache agrees again, repeats reserve nothing, and every unit sells.

use std::time::Instant;

use futures_util::future::join_all;
use tenure_lab::patience::{HANG, pause};
use tenure_seckill::sale::{Name, Purchase, State};
use tokio::time::sleep;

use super::checker::{Finding, Kind};
use super::deployment::{Deployment, HEALTHY_NODE};
use super::history::History;
use super::workload::{BUYER_PREFIX, SalePlan, reopening};
use crate::support::retries::{PROPAGATION, decided};
use crate::support::{basket, name};

pub(super) async fn check(deployment: &Deployment, history: &History, sales: &[SalePlan]) -> Vec<Finding> {
    let check_sale = async |sale: &SalePlan| {
        let recovery = Recovery { deployment, history, sale: &sale.id };
        recovery.until_idle().await?;
        recovery.check_repeats().await
    };
    join_all(sales.iter().map(check_sale)).await.into_iter().filter_map(Result::err).collect()
}

struct Recovery<'a> {
    deployment: &'a Deployment,
    history: &'a History,
    sale: &'a Name,
}

impl Recovery<'_> {
    /// Waits until the sale is open, has no unpaid order, and is right in the cache. No buyer sends a request
    /// meanwhile, so the reconciler must get there alone.
    async fn until_idle(&self) -> Result<(), Finding> {
        let Recovery { deployment, sale, .. } = self;
        let node = &deployment.nodes[HEALTHY_NODE].service;
        let cache = node.cache().unwrap();
        // The operator's last reopening may have failed, or a late closing may have undone it.
        let mut terms = deployment.db.sale(sale).await.unwrap();
        if terms.closes_at <= tenure_seckill::now_ms() {
            terms = decided(async || node.change(sale, &reopening()).await).await.unwrap();
        }
        let start = Instant::now();
        loop {
            let unpaid = deployment.db.orders(sale, Some(State::Reserved), "", 1).await.unwrap();
            let hours = cache.hours(sale).await.ok().flatten();
            if unpaid.is_empty()
                && hours == Some((terms.opens_at, terms.closes_at))
                && node.cache_agrees(sale).await == Ok(Some(true))
            {
                return Ok(());
            }
            if start.elapsed() > HANG {
                let known = cache.known(sale).await;
                let inventory = deployment.db.inventory(sale).await;
                let kind = if unpaid.is_empty() { Kind::CacheNeverAgrees } else { Kind::OrderNeverExpires };
                let details = format!(
                    "{terms:?} has {inventory:?} and {unpaid:?}; the cache has {known:?} and {hours:?}"
                );
                return Err(Finding { kind, details });
            }
            sleep(pause(start)).await;
        }
    }

    /// Repeats every key that has an order, while the cache is watched and a new buyer orders all that is in stock.
    async fn check_repeats(&self) -> Result<(), Finding> {
        let Recovery { deployment, history, sale } = self;
        let keys = history.calls_by_key(sale);
        let with_order = keys.iter().filter_map(|calls| calls.iter().find(|call| call.answer.is_ok()));
        let repeats: Vec<&Purchase> = with_order.map(|call| &call.purchase).collect();
        sleep(PROPAGATION).await;
        let repeat_all = async || {
            for (node, purchase) in deployment.healthy_nodes().cycle().zip(&repeats) {
                // The checker judges the answer.
                let _ = history.buy(deployment, node, purchase).await;
            }
        };
        tokio::select! {
            () = repeat_all() => {}
            finding = self.watch_reservations(&repeats) => return Err(finding),
        }
        tokio::join!(repeat_all(), self.order_all_stock()).1
    }

    /// Returns when one of the requests has a reservation.
    async fn watch_reservations(&self, repeats: &[&Purchase]) -> Finding {
        let cache = self.deployment.nodes[HEALTHY_NODE].service.cache().unwrap();
        loop {
            for open in cache.known(self.sale).await.ok().flatten().unwrap_or_default().open {
                if let Some(purchase) = repeats
                    .iter()
                    .find(|purchase| purchase.buyer == open.buyer && purchase.request == open.request)
                {
                    return Finding::about(
                        self.history,
                        purchase,
                        Kind::RepeatReserves,
                        "has an order and a reservation",
                    );
                }
            }
            tokio::task::yield_now().await;
        }
    }

    async fn order_all_stock(&self) -> Result<(), Finding> {
        let Recovery { deployment, history, sale } = *self;
        let stock = deployment.db.available(sale).await.unwrap();
        let in_stock = stock.iter().filter(|(_, units)| **units > 0);
        let lines: Vec<_> =
            in_stock.map(|(item, units)| (item.as_str(), u32::try_from(*units).unwrap())).collect();
        if lines.is_empty() {
            return Ok(());
        }
        let buyer = name(&format!("{BUYER_PREFIX}{sale}-last"));
        let purchase = Purchase { sale: sale.clone(), buyer, request: name("key-0"), basket: basket(&lines) };
        let Err(refusal) = decided(async || history.buy(deployment, HEALTHY_NODE, &purchase).await).await
        else {
            return Ok(());
        };
        Err(Finding::about(
            history,
            &purchase,
            Kind::StockNotOnSale,
            &format!("did not get {lines:?}: {refusal}"),
        ))
    }
}
