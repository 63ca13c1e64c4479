//! The reconciler: expires unpaid orders, releases abandoned reservations, repairs the cache, and deletes old events.
//!
//! Every node does this for its whole shop. Every step checks for concurrent changes, so several reconcilers only
//! duplicate work. An elected one could keep its leadership without being able to work.

mod expiry;
mod repair;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use self::repair::{Comparison, Observation, SaleRepair};
use crate::cache::CacheError;
use crate::database::DatabaseError;
use crate::now_ms;
use crate::sale::{Name, Sale};
use crate::service::{Refusal, Service};
use crate::turns::Locks;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Every so many rounds compare the buyers' names. That needs large replies and rarely finds a difference.
const ROUNDS_PER_NAME_COMPARISON: u64 = 20;
/// Only those rounds visit a sale that is further than this from being open, unless its terms have changed. The margin
/// covers this node's clock, and the reservations that outlast the close.
const DORMANT_MARGIN_MS: i64 = 90_000;
/// The most steps in which one round deletes old events.
const MAX_PRUNE_STEPS: u32 = 5;
/// After repairing a sale, the reconciler leaves it alone for this many times as long, up to `MAX_REST`. A sale with
/// very many reservations is expensive to check, and it has them because the servers are overloaded.
const REST_FACTOR: u32 = 20;
const MAX_REST: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error("an overdue order could not be expired: {0}")]
    Expiry(#[from] Refusal),
}

/// Reconciles twice a second, and watches this node's connection to the cache. Never returns.
///
/// The lock store is not used.
pub async fn run(service: Service, _locks: Locks) {
    tokio::join!(reconcile_forever(&service), service.watch_cache());
}

async fn reconcile_forever(service: &Service) {
    let mut reconciler =
        Reconciler { has_later_rounds: true, ..Reconciler::new(service, service.abandoned_after()) };
    for round in (0..ROUNDS_PER_NAME_COMPARISON).cycle() {
        let is_due = round == 0;
        if let Err(error) =
            reconciler.run_round(if is_due { Comparison::Names } else { Comparison::Counts }).await
        {
            tracing::warn!(%error, "the reconciler failed, and will try again");
        }
        if !std::mem::take(&mut reconciler.has_more_to_expire) {
            sleep(ROUND_INTERVAL).await;
        }
    }
}

/// Runs one round. Reservations older than `abandoned` are ended. With `names`, the buyers' names are compared with the
/// database, and otherwise only their number. It is safe to run on several nodes concurrently.
///
/// # Errors
/// If the database or the cache fails.
pub async fn once(service: &Service, abandoned: Duration, names: bool) -> Result<(), String> {
    let comparison = if names { Comparison::Names } else { Comparison::Counts };
    Reconciler::new(service, abandoned).run_round(comparison).await.map_err(|error| error.to_string())
}

struct Reconciler<'a> {
    service: &'a Service,
    abandoned_after: Duration,
    has_later_rounds: bool,
    /// The orders of a sale are created together, so they also expire together.
    has_more_to_expire: bool,
    visits: HashMap<Name, Visit>,
}

/// The last check of a sale.
struct Visit {
    terms: Sale,
    has_failed: bool,
    observation: Option<Observation>,
    rest_until: Instant,
    known_since: Instant,
}

impl Visit {
    fn is_due_again(&self, sale: &Sale, comparison: Comparison, now: Instant) -> bool {
        let awake =
            sale.opens_at.saturating_sub(DORMANT_MARGIN_MS)..sale.closes_at.saturating_add(DORMANT_MARGIN_MS);
        self.terms != *sale
            || (now >= self.rest_until
                && (self.has_failed || comparison == Comparison::Names || awake.contains(&now_ms())))
    }
}

impl<'a> Reconciler<'a> {
    fn new(service: &'a Service, abandoned_after: Duration) -> Reconciler<'a> {
        Reconciler {
            service,
            abandoned_after,
            has_later_rounds: false,
            has_more_to_expire: false,
            visits: HashMap::new(),
        }
    }

    /// A failure of one step does not skip the others. Returns the first error.
    async fn run_round(&mut self, comparison: Comparison) -> Result<(), RepairError> {
        let mut result = expiry::expire_overdue_orders(self.service, &mut self.has_more_to_expire).await;
        if comparison == Comparison::Names {
            result = result.and(self.prune_events().await);
        }
        let Some(cache) = self.service.cache() else { return result };
        if !self.has_later_rounds {
            // Nothing else may be probing, and a demoted primary would answer the reads below.
            cache.ping().await?;
        } else if self.service.usable_cache().is_none() {
            return result;
        }
        let sales = self.service.database().sales().await?;
        if self.has_later_rounds {
            self.service.prepare_openings(&sales);
        }
        let mut last_visits = std::mem::take(&mut self.visits);
        for sale in sales {
            let start = Instant::now();
            let visit = match last_visits.remove(&sale.id) {
                Some(visit) if !visit.is_due_again(&sale, comparison, start) => visit,
                last_visit => {
                    let known_since = last_visit.as_ref().map_or(start, |visit| visit.known_since);
                    let repair = SaleRepair {
                        service: self.service,
                        cache,
                        sale: &sale,
                        abandoned_after: self.abandoned_after,
                        comparison,
                        has_later_rounds: self.has_later_rounds,
                        known_for: start - known_since,
                        previous: last_visit.and_then(|visit| visit.observation),
                    };
                    let repaired = repair.run().await;
                    let has_failed = repaired.is_err();
                    let observation = match repaired {
                        Ok(observation) => observation,
                        // The sale has been removed since this round began.
                        Err(RepairError::Database(DatabaseError::Unknown)) => None,
                        // An outage of the cache would cost one timeout for each sale.
                        Err(error @ RepairError::Cache(_)) => return result.and(Err(error)),
                        Err(error) => {
                            result = result.and(Err(error));
                            None
                        }
                    };
                    Visit {
                        terms: sale.clone(),
                        has_failed,
                        observation,
                        known_since,
                        rest_until: start + (start.elapsed() * REST_FACTOR).min(MAX_REST),
                    }
                }
            };
            self.visits.insert(sale.id, visit);
        }
        for removed in last_visits.keys() {
            self.service.seen_epochs().forget(removed);
        }
        result
    }

    async fn prune_events(&self) -> Result<(), RepairError> {
        for _ in 0..MAX_PRUNE_STEPS {
            if !self.service.database().prune_events().await? {
                break;
            }
        }
        Ok(())
    }
}
