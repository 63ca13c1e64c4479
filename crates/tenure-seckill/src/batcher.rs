//! Collects the concurrent requests of each sale into batches, in order of arrival and without a timer.
//!
//! A sale is either idle or has one queue and one worker task. The request that finds the sale idle starts the
//! worker, so a lone request never waits for others. Requests that arrive while a batch is in flight form the next
//! batch. The worker removes the queue, under the same mutex, when it finds the queue empty.
//!
//! A caller that is cancelled leaves its job in the queue, and the worker skips it. A job that is already in flight
//! may still take effect. If the worker is dropped, the callers of all remaining jobs receive `None`.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::unpoisoned::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::sale::Name;

type Queues<Request, Reply> = Arc<Mutex<HashMap<Name, Waiting<Request, Reply>>>>;

struct Waiting<Request, Reply> {
    jobs: VecDeque<Job<Request, Reply>>,
    arrival: Arc<Notify>,
}

/// A request, and the channel for its reply.
pub(crate) struct Job<Request, Reply> {
    pub(crate) request: Request,
    reply: oneshot::Sender<Reply>,
}

impl<Request, Reply> Job<Request, Reply> {
    pub(crate) fn new(request: Request) -> (Self, oneshot::Receiver<Reply>) {
        let (reply, receiver) = oneshot::channel();
        (Job { request, reply }, receiver)
    }

    /// Whether the caller still waits for the reply.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.reply.is_closed()
    }

    pub(crate) fn finish(self, reply: Reply) {
        // Sending fails only if the caller was cancelled.
        let _ = self.reply.send(reply);
    }
}

/// The queues of all sales for one kind of request.
pub(crate) struct Batcher<Request, Reply> {
    queues: Queues<Request, Reply>,
}

impl<Request, Reply> Default for Batcher<Request, Reply> {
    fn default() -> Self {
        Batcher { queues: Arc::default() }
    }
}

impl<Request, Reply> Batcher<Request, Reply> {
    /// Queues a request and waits for its reply. If the sale is idle, spawns the future that `worker` returns.
    pub(crate) async fn submit<Worker>(
        &self,
        sale: &Name,
        request: Request,
        worker: impl FnOnce(Queue<Request, Reply>) -> Worker,
    ) -> Option<Reply>
    where
        Worker: Future<Output = ()> + Send + 'static,
    {
        let (job, reply) = Job::new(request);
        if let Some(new_queue) = self.push(sale, Some(job)) {
            tokio::spawn(worker(new_queue));
        }
        reply.await.ok()
    }

    /// Returns an empty queue for a new worker, if the sale is idle.
    pub(crate) fn open_queue(&self, sale: &Name) -> Option<Queue<Request, Reply>> {
        self.push(sale, None)
    }

    fn push(&self, sale: &Name, job: Option<Job<Request, Reply>>) -> Option<Queue<Request, Reply>> {
        let mut queues = self.queues.lock();
        if let Some(waiting) = queues.get_mut(sale) {
            if let Some(job) = job {
                waiting.jobs.push_back(job);
                waiting.arrival.notify_waiters();
            }
            return None;
        }
        let arrival = Arc::new(Notify::new());
        queues.insert(sale.clone(), Waiting { jobs: VecDeque::from_iter(job), arrival: arrival.clone() });
        Some(Queue { sale: sale.clone(), queues: self.queues.clone(), arrival, is_removed: false })
    }
}

/// A worker's exclusive access to the queue of one sale.
pub(crate) struct Queue<Request, Reply> {
    sale: Name,
    queues: Queues<Request, Reply>,
    arrival: Arc<Notify>,
    /// Once this is set, an entry under the sale's name belongs to a later worker.
    is_removed: bool,
}

impl<Request, Reply> Queue<Request, Reply> {
    pub(crate) fn sale(&self) -> &Name {
        &self.sale
    }

    /// Keeps the worker alive while the queue is empty, for at most `limit`. Returns whether a job has arrived.
    pub(crate) async fn linger(&self, limit: Duration) -> bool {
        let arrival = self.arrival.notified();
        let is_empty = self.queues.lock().get(&self.sale).is_none_or(|waiting| waiting.jobs.is_empty());
        !is_empty || timeout(limit, arrival).await.is_ok()
    }

    /// Takes the oldest jobs until their weights reach `limit`. Returns `None` when the worker must end.
    pub(crate) fn next_batch(
        &mut self,
        limit: usize,
        weight: impl Fn(&Request) -> usize,
    ) -> Option<Vec<Job<Request, Reply>>> {
        if self.is_removed {
            return None;
        }
        let mut queues = self.queues.lock();
        let jobs = &mut queues.get_mut(&self.sale)?.jobs;
        let mut batch = Vec::new();
        let mut total = 0;
        while total < limit
            && let Some(job) = jobs.pop_front()
        {
            if job.is_awaited() {
                total += weight(&job.request);
                batch.push(job);
            }
        }
        if batch.is_empty() {
            queues.remove(&self.sale);
            self.is_removed = true;
            return None;
        }
        Some(batch)
    }
}

impl<Request, Reply> Drop for Queue<Request, Reply> {
    fn drop(&mut self) {
        if !self.is_removed {
            self.queues.lock().remove(&self.sale);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    /// Answers each request with its whole batch.
    async fn echo(mut queue: Queue<u8, Vec<u8>>) {
        while let Some(batch) = queue.next_batch(3, |_| 1) {
            let requests: Vec<u8> = batch.iter().map(|job| job.request).collect();
            for job in batch {
                job.finish(requests.clone());
            }
            queue.linger(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batches_keep_the_order_skip_cancelled_requests_and_wait_for_no_timer() {
        let batcher = Batcher::default();
        let sale: Name = "s".parse().unwrap();
        let start = tokio::time::Instant::now();
        assert_eq!(batcher.submit(&sale, 1, echo).await, Some(vec![1]));
        assert_eq!(batcher.submit(&sale, 2, echo).now_or_never(), None);
        let replies = join_all((3..=6).map(|request| batcher.submit(&sale, request, echo))).await;
        assert_eq!(replies[2..], [Some(vec![3, 4, 5]), Some(vec![6])]);
        assert!(start.elapsed().is_zero());
    }

    #[tokio::test]
    async fn a_worker_that_ends_early_does_not_block_its_sale() {
        let batcher = Batcher::default();
        let sale: Name = "s".parse().unwrap();
        assert_eq!(batcher.submit(&sale, 1, async |queue| drop(queue)).await, None);
        assert_eq!(batcher.submit(&sale, 2, echo).await, Some(vec![2]));
    }
}
