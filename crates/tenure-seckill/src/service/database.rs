//! The queues through which buyers' requests reach the database, each with a bounded number of connections.

use std::sync::Arc;
use std::time::Duration;

use metrics::histogram;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::{Refusal, Service};
use crate::batcher::{Batcher, Queue};
use crate::database::{BuyerOrders, Items, OrderOutcome, OrderRequest, SaleWriter};
use crate::sale::{Name, Purchase};

/// The connections for all requests of buyers other than new orders.
const BUYER_CONNECTIONS: usize = 4;
/// The limit on order lines for a sale's first batch.
const INITIAL_BATCH_LINES: usize = 64;
/// Larger batches are no faster per order.
const MAX_BATCH_LINES: usize = 256;
/// How long an idle sale keeps its connection. Another one may first have to prepare and plan the write.
const KEEP_CONNECTION_FOR: Duration = Duration::from_millis(200);
/// How long an idle sale remembers its stock rows, and which of them are stuck.
const KEEP_WRITER_FOR: Duration = Duration::from_secs(10);

type Lookup = Result<Arc<BuyerOrders>, Refusal>;

/// What the writer of a sale needs to be ready at the opening.
pub(super) struct Opening {
    pub(super) items: Items,
    /// A request for a sale that cannot exist.
    pub(super) rehearsal: Purchase,
    /// Until when the writer keeps its connection without an order.
    pub(super) wait_until: Instant,
}

pub(super) struct DatabaseQueues {
    writes: Batcher<OrderRequest, OrderOutcome>,
    write_connections: Semaphore,
    lookups: Batcher<Name, Lookup>,
    buyer_connections: Semaphore,
}

impl DatabaseQueues {
    pub(super) fn new(writers: usize) -> DatabaseQueues {
        DatabaseQueues {
            writes: Batcher::default(),
            write_connections: Semaphore::new(writers),
            lookups: Batcher::default(),
            buyer_connections: Semaphore::new(BUYER_CONNECTIONS),
        }
    }
}

impl Service {
    /// Writes an order in its sale's next batch. Returns `None` if the outcome is unknown.
    pub(super) async fn write_in_batch(&self, request: OrderRequest) -> Option<OrderOutcome> {
        let purchase = request.purchase.clone();
        self.0
            .queues
            .writes
            .submit(&purchase.sale, request, |queue| self.clone().write_batches(queue, None))
            .await
    }

    /// Starts the writer of a sale before its first order, unless it is running.
    pub(super) fn prepare_writer(&self, sale: &Name, opening: Opening) {
        if let Some(queue) = self.0.queues.writes.open_queue(sale) {
            tokio::spawn(self.clone().write_batches(queue, Some(opening)));
        }
    }

    async fn write_batches(self, mut queue: Queue<OrderRequest, OrderOutcome>, mut opening: Option<Opening>) {
        let connections = &self.0.queues.write_connections;
        let mut limit = INITIAL_BATCH_LINES;
        let mut writer = SaleWriter::default();
        while let Ok(permit) = connections.acquire().await {
            if let Some(Opening { items, rehearsal, wait_until }) = opening.take() {
                if let Err(error) = writer.prepare(self.database(), queue.sale(), &items, &rehearsal).await {
                    tracing::debug!(%error, sale = %queue.sale(), "the first orders will be slower");
                }
                while Instant::now() < wait_until && connections.available_permits() > 0 {
                    if queue.linger(KEEP_CONNECTION_FOR).await {
                        break;
                    }
                }
            }
            // The sale keeps its permit and its connection while it is busy and no other sale needs them.
            loop {
                let weight = |request: &OrderRequest| request.purchase.basket.lines().len();
                let Some(batch) = queue.next_batch(limit, weight) else { return };
                let lines = batch.iter().map(|job| weight(&job.request)).sum();
                histogram!("seckill_batch_orders").record(batch.len() as f64);
                let duration = self.database().write_batch(queue.sale(), batch, &mut writer).await;
                limit = next_batch_limit(limit, lines, duration, self.database().operation_timeout());
                if connections.available_permits() == 0 || !queue.linger(KEEP_CONNECTION_FOR).await {
                    break;
                }
            }
            writer.release_connection();
            drop(permit);
            queue.linger(KEEP_WRITER_FOR).await;
        }
    }

    /// Reads the orders that a request's buyer has in its sale. Concurrent calls share one query.
    pub(super) async fn existing_orders(&self, purchase: &Purchase) -> Lookup {
        let lookups = &self.0.queues.lookups;
        let lookup = lookups
            .submit(&purchase.sale, purchase.buyer.clone(), |queue| self.clone().look_up_batches(queue));
        let reply = timeout(self.0.layers.patience, lookup).await;
        reply.ok().flatten().unwrap_or_else(|| Err(Refusal::outcome_unknown()))
    }

    async fn look_up_batches(self, mut queue: Queue<Name, Lookup>) {
        while let Some(batch) = queue.next_batch(MAX_BATCH_LINES, |_| 1) {
            let buyers: Vec<&Name> = batch.iter().map(|job| &job.request).collect();
            let orders =
                self.with_buyer_connection(self.database().orders_of_buyers(queue.sale(), &buyers)).await;
            let orders = orders.map(Arc::new);
            for job in batch {
                // A failed lookup leaves open whether the request has an order. Each buyer gets another retry delay.
                job.finish(orders.clone().map_err(|_| Refusal::outcome_unknown()));
            }
        }
    }

    /// Runs a buyer's operation on one of the connections that buyers share. Calls must not be nested.
    pub(crate) async fn with_buyer_connection<T, E: Into<Refusal>>(
        &self,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Refusal> {
        let connection = timeout(self.max_queue_wait(), self.0.queues.buyer_connections.acquire()).await;
        let Ok(Ok(_connection)) = connection else { return Err(Refusal::overloaded()) };
        operation.await.map_err(Into::into)
    }
}

/// Returns the limit after a batch of `lines` has taken `duration`.
///
/// A slow commit calls for larger batches, so only a timeout lowers the limit. The limit grows to what would take three
/// quarters of the timeout even if all time were spent on the rows.
fn next_batch_limit(limit: usize, lines: usize, duration: Duration, timeout: Duration) -> usize {
    if duration >= timeout {
        return lines.div_ceil(2).min(limit);
    }
    let fitting = lines as u128 * (timeout * 3 / 4).as_micros() / duration.as_micros().max(1);
    usize::try_from(fitting).unwrap_or(usize::MAX).max(lines + 1).clamp(limit, MAX_BATCH_LINES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_stays_within_its_bounds_after_a_basket_that_exceeds_it() {
        let timeout = Duration::from_secs(3);
        assert_eq!(next_batch_limit(64, 1000, timeout, timeout), 64);
        assert_eq!(next_batch_limit(64, 1000, timeout / 2, timeout), MAX_BATCH_LINES);
        assert_eq!(next_batch_limit(1, 1, timeout, timeout), 1);
    }
}
