//! Limits the concurrent requests of one kind (bounded requests, R23 in `DESIGN.md`).
//!
//! Further requests wait in order. Their wait has no timeout, because a long queue says nothing about the store. They
//! fail together in a [shared outage](super::shared_outage).
//!
//! The module needs no timer, so it works on any runtime. The mutex is never held across an `await`. Dropping a future
//! frees its slot or its position.

use std::sync::MutexGuard;

use tokio::sync::Semaphore;

use super::background::Background;
use super::error::{Error, ErrorKind, Result};
use super::shared_outage::Replies;
use super::unpoisoned::Mutex;

/// The maximum number of requests that wait or run.
pub(crate) const MAX_REQUESTS: usize = 100_000;

#[derive(Debug)]
pub(crate) struct RequestSlots {
    slots: Semaphore,
    positions: Semaphore,
    outcomes: Mutex<Outcomes>,
    background: Background,
}

#[derive(Debug, Default)]
struct Outcomes {
    replies: Replies,
    outages: u64,
    last_outage: Option<Error>,
}

impl RequestSlots {
    pub(crate) fn new(count: usize, background: &Background) -> RequestSlots {
        RequestSlots {
            slots: Semaphore::new(count),
            positions: Semaphore::new(MAX_REQUESTS),
            outcomes: Mutex::default(),
            background: background.clone(),
        }
    }

    fn outcomes(&self) -> MutexGuard<'_, Outcomes> {
        self.outcomes.lock()
    }

    /// Runs a request when its turn has come. It must send nothing before it is polled, and must have a timeout.
    pub(crate) fn run<T>(&self, request: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
        self.run_if(|| Ok(()), request)
    }

    /// Like [`run`](RequestSlots::run), but fails with the error of `is_needed` if the store has answered another
    /// request during the wait. That failure counts neither as a reply nor as an outage.
    pub(crate) async fn run_if<T>(
        &self,
        is_needed: impl FnOnce() -> Result<()>,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let _position = self.positions.try_acquire().map_err(|_| too_many_requests())?;
        let (earlier_outages, earlier_replies) = {
            let outcomes = self.outcomes();
            (outcomes.outages, outcomes.replies.count())
        };
        let _slot = self.slots.acquire().await;
        if self.outcomes().replies.count() > earlier_replies {
            is_needed()?;
        }
        let sent = match &*self.outcomes() {
            Outcomes { outages, last_outage: Some(error), .. } if *outages > earlier_outages => {
                return Err(error.clone());
            }
            outcomes => outcomes.replies.begin(self.background.now()),
        };
        let result = request.await;
        let mut outcomes = self.outcomes();
        if let Some(error) = outcomes.replies.finish(sent, &result, self.background.now()) {
            outcomes.outages += 1;
            outcomes.last_outage = Some(error);
        }
        result
    }
}

pub(crate) fn too_many_requests() -> Error {
    let what = format!("{MAX_REQUESTS} requests are already queued for the store");
    Error::new(ErrorKind::Full, what).advice("wait and try again")
}
