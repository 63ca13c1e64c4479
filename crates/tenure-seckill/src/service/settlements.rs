//! The work that follows a committed order: ending its reservation, and releasing its buyer's lock.
//!
//! No buyer waits for either. They are collected for a moment, because each call would otherwise delay the next orders,
//! and on etcd cost a disk flush.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::Lease;
use tenure::internals::unpoisoned::Mutex;
use tokio::sync::RwLock;
use tokio::time::sleep;

use super::Service;
use super::cache_updates::log_cache_failure;
use crate::cache::Open;
use crate::sale::Purchase;

const DELAY: Duration = Duration::from_millis(50);

pub(super) enum Settlement {
    Reservation(Arc<Purchase>),
    Lock(Lease),
}

#[derive(Default)]
pub(super) struct Settlements {
    /// A task has been spawned to flush these.
    pending: Mutex<Vec<Settlement>>,
    /// Each flush holds this for reading.
    flushing: RwLock<()>,
}

impl Service {
    pub(super) fn settle_later(&self, settlement: Settlement) {
        let mut pending = self.0.settlements.pending.lock();
        pending.push(settlement);
        if pending.len() == 1 {
            let service = self.clone();
            self.spawn(async move {
                sleep(DELAY).await;
                service.flush_settlements().await;
            });
        }
    }

    /// Waits until the cache has been told of every order that this node has confirmed so far.
    pub(super) async fn wait_for_settlements(&self) {
        self.flush_settlements().await;
        drop(self.0.settlements.flushing.write().await);
    }

    async fn flush_settlements(&self) {
        let _flushing = self.0.settlements.flushing.read().await;
        let pending = std::mem::take(&mut *self.0.settlements.pending.lock());
        let mut purchases = Vec::new();
        for settlement in pending {
            match settlement {
                Settlement::Reservation(purchase) => purchases.push(purchase),
                // The release continues in the background.
                Settlement::Lock(lease) => drop(lease),
            }
        }
        let Some(cache) = self.usable_cache() else { return };
        let settle = async |purchase: Arc<Purchase>| {
            log_cache_failure(cache.settle(&purchase.sale, &Open::by(&purchase)).await)
        };
        join_all(purchases.into_iter().map(settle)).await;
    }
}
