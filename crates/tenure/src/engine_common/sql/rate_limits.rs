//! Decides the queued names of rate limits in one transaction.
//!
//! A batch skips a name whose row is locked. One such name at a time waits for its row at the server, which gives it a
//! fair turn on a busy row. The others join later batches, so that no name waits behind the row of another.

use std::fmt;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::codec::{Columns, rate_replies};
use super::errors::{bad_reply, unavailable};
use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::request_slots::RequestSlots;
use crate::contract::{RateReply, RateRequest};
use crate::engine_common::batch::{OptionalRoutine, optional};
use crate::engine_common::rate_queue::{MIN_BACKLOG_TIME, RateQueue};

/// This is below the number of connections, so that locks keep one.
const MAX_CALLS: usize = 2;
const MAX_BATCH_NAMES: usize = 128;
/// A name fails once its row has been locked for this long, and in this many attempts. The time alone could have passed
/// in the queue.
const ROW_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_ATTEMPTS: u32 = 10;
/// The longest delay before a skipped name joins another batch. It grows by a millisecond with each attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a client with a single connection only polls a locked row. Waiting for the row would take a second
/// connection, which an ordinary collision does not justify.
const ONE_CONNECTION_POLL_TIME: Duration = Duration::from_millis(250);

/// The routines of a database.
pub(crate) trait RateRoutines: Sync {
    type Row: Columns + Send;

    /// Calls `tenure_rate_limit`, which waits for the row. It returns a row for each take.
    fn decide_one(&self, request: &RateRequest) -> impl Future<Output = Result<Vec<Self::Row>>> + Send;

    /// Like [`decide_one`](RateRoutines::decide_one), for a row that is locked. Returns `None` if it could wait only on
    /// a connection that renewals or other names need.
    fn wait_for_row(
        &self,
        request: &RateRequest,
    ) -> impl Future<Output = Result<Option<Vec<Self::Row>>>> + Send;

    /// Calls `tenure_rate_batch`. For each request, it returns a row with 1 and then those of the takes, or only a row
    /// with 0 if it has skipped the request.
    fn decide_batch(&self, requests: &[RateRequest]) -> impl Future<Output = Result<Vec<Self::Row>>> + Send;
}

/// What a batch has done with a request.
#[derive(Clone)]
enum Outcome {
    Decided(Vec<RateReply>),
    RowLocked,
    /// The routine is unusable, or one of the names may have made the database reject the batch.
    Rejected,
}

pub(crate) struct RateLimits {
    batches: RateQueue<Outcome>,
    /// For the requests of rejected batches.
    singles: RateQueue<Vec<RateReply>>,
    row_waits: Semaphore,
    /// How long a row must have been locked before its name waits for it.
    poll_time: Duration,
    /// Limits the three kinds of call together.
    calls: RequestSlots,
    batch_routine: OptionalRoutine,
    background: Background,
}

impl fmt::Debug for RateLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimits").finish_non_exhaustive()
    }
}

impl RateLimits {
    /// On a single connection, a renewal waits for at most one batch.
    pub(crate) fn new(has_one_connection: bool, background: &Background) -> RateLimits {
        let calls = if has_one_connection { 1 } else { MAX_CALLS };
        RateLimits {
            batches: RateQueue::new(calls, MAX_BATCH_NAMES, background),
            singles: RateQueue::new(MAX_CALLS, 1, background),
            row_waits: Semaphore::new(1),
            poll_time: if has_one_connection { ONE_CONNECTION_POLL_TIME } else { Duration::ZERO },
            calls: RequestSlots::new(MAX_CALLS, background),
            batch_routine: OptionalRoutine::new(background),
            background: background.clone(),
        }
    }

    pub(crate) async fn decide(
        &self,
        database: &impl RateRoutines,
        request: &RateRequest,
    ) -> Result<Vec<RateReply>> {
        request.check()?;
        let background = &self.background;
        let mut first_skip = None;
        for attempt in 1.. {
            match self.batches.run(request, |requests| self.send_batch(database, requests)).await? {
                Outcome::Decided(replies) => return Ok(replies),
                Outcome::Rejected => {
                    return self.singles.run_alone(request, || self.send_one(database, request)).await;
                }
                Outcome::RowLocked => {}
            }
            let locked_for = background.now().since(*first_skip.get_or_insert(background.now()));
            if attempt >= MIN_ATTEMPTS && locked_for >= ROW_TIMEOUT {
                break;
            }
            if locked_for >= self.poll_time
                && let Ok(_permit) = self.row_waits.try_acquire()
                && request.demand.is_confirmed()
                && let Some(rows) = self.calls.run(database.wait_for_row(request)).await?
            {
                return rate_replies(&rows);
            }
            if locked_for >= MIN_BACKLOG_TIME {
                request.demand.passed_over();
            }
            let delay = MAX_RETRY_DELAY.min(Duration::from_millis(attempt.into()));
            background.sleep_until(background.now() + background.jitter(delay / 2..delay)).await;
        }
        Err(row_locked())
    }

    async fn send_one(&self, database: &impl RateRoutines, request: &RateRequest) -> Result<Vec<RateReply>> {
        rate_replies(&self.calls.run(database.decide_one(request)).await?)
    }

    async fn send_batch(
        &self,
        database: &impl RateRoutines,
        requests: Vec<RateRequest>,
    ) -> Result<Vec<Outcome>> {
        // The box keeps the futures of waiting requests small.
        let call = Box::pin(async { optional(self.calls.run(database.decide_batch(&requests)).await) });
        match self.batch_routine.call(call).await {
            Ok(Some(rows)) => outcomes(&rows, &requests),
            Err(error) if error.is_unavailable() || error.may_have_taken_effect() => Err(error),
            Ok(None) | Err(_) => Ok(vec![Outcome::Rejected; requests.len()]),
        }
    }
}

fn outcomes(mut rows: &[impl Columns], requests: &[RateRequest]) -> Result<Vec<Outcome>> {
    let mut next = |count| rows.split_off(..count).ok_or_else(|| bad_reply("too few decisions"));
    let read = |request: &RateRequest| match next(1)?[0].number(0)? {
        Some(0) => Ok(Outcome::RowLocked),
        _ => rate_replies(next(request.takes.len())?).map(Outcome::Decided),
    };
    requests.iter().map(read).collect()
}

fn row_locked() -> Error {
    unavailable("another transaction has locked the rate limit's row or its table")
        .advice("nothing was changed; try again, and look for open transactions")
        .contended()
}
