//! Applies faults to requests and replies.
//!
//! A request's faults are drawn when it is sent, so they depend only on the seed and on the order of calls.
//! Partitions and pauses apply when a message arrives. One mutex protects the state, and is never held across
//! an `await`.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Result};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Faults;

/// The faulty network between one client and one server.
pub struct Connection(Mutex<State>);

pub(super) struct State {
    pub(super) faults: Faults,
    random: StdRng,
    /// The end of the current partition, during which messages are lost.
    partitioned_until: Option<Instant>,
    /// The end of the current pause, during which messages are delayed.
    paused_until: Option<Instant>,
    dead: bool,
}

/// The faults of one request, which are drawn when it is sent.
struct Plan {
    request_delay: Duration,
    reply_delay: Duration,
    lost_request: bool,
    lost_reply: bool,
    /// When the caller gets an error with an unknown outcome.
    limit: Duration,
    /// Whether a duplicate arrives immediately after the request.
    is_duplicated: bool,
    /// The delay after which a late duplicate arrives, if there is one.
    late_duplicate: Option<Duration>,
}

/// Which copies of a request the network may make.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Copies {
    /// Only a duplicate that immediately follows the original. An acquire request is undone after its
    /// timeout, so no duplicate may arrive later than that.
    Immediate,
    /// A duplicate may also arrive much later.
    Late,
}

impl Connection {
    pub(super) fn new(faults: Faults, seed: u64) -> Arc<Connection> {
        let random = StdRng::seed_from_u64(seed);
        let state = State { faults, random, partitioned_until: None, paused_until: None, dead: false };
        Arc::new(Connection(Mutex::new(state)))
    }

    pub(crate) fn calm(&self) {
        let mut state = self.lock();
        state.faults = Faults { limit: state.faults.limit, ..Faults::none() };
        state.partitioned_until = None;
        state.paused_until = None;
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.lock().faults.limit = timeout;
    }

    pub(crate) fn cut_off(&self, span: Duration) {
        self.lock().partitioned_until = Some(Instant::now() + span);
    }

    pub(crate) fn hold_up(&self, span: Duration) {
        self.lock().paused_until = Some(Instant::now() + span);
    }

    pub(crate) fn die(&self) {
        self.lock().dead = true;
    }

    /// Sends a request and returns the reply, or an error after the timeout. The request runs in a separate
    /// task, so dropping the future does not cancel it.
    pub(super) async fn send<T, F>(
        self: &Arc<Self>,
        copies: Copies,
        work: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let plan = self.plan();
        let deadline = Instant::now() + plan.limit;
        let connection = self.clone();
        let request = tokio::spawn(async move {
            sleep(plan.request_delay).await;
            connection.wait_until_resumed().await;
            if plan.lost_request || connection.is_partitioned() {
                return None;
            }
            let reply = work().await;
            if plan.is_duplicated {
                drop(work().await);
            }
            if let Some(delay) = plan.late_duplicate.filter(|_| copies == Copies::Late) {
                tokio::spawn(async move {
                    sleep(delay).await;
                    drop(work().await);
                });
            }
            sleep(plan.reply_delay).await;
            connection.wait_until_resumed().await;
            (!plan.lost_reply && !connection.is_partitioned()).then_some(reply)
        });
        match timeout_at(deadline, request).await {
            Ok(Ok(Some(reply))) => Ok(reply),
            Ok(Err(failed)) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
            _ => {
                sleep_until(deadline).await;
                Err(Error::new(ErrorKind::Unavailable, "no reply arrived within the timeout").maybe())
            }
        }
    }

    /// Waits until the connection is not paused.
    pub(super) async fn wait_until_resumed(&self) {
        loop {
            let until = self.lock().paused_until.filter(|until| Instant::now() < *until);
            let Some(until) = until else { return };
            sleep_until(until).await;
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns whether messages are currently lost.
    pub(super) fn is_partitioned(&self) -> bool {
        let state = self.lock();
        state.dead || state.partitioned_until.is_some_and(|until| Instant::now() < until)
    }

    fn plan(&self) -> Plan {
        let mut state = self.lock();
        let faults = state.faults.clone();
        let limit = faults.limit;
        let request_delay = state.delay();
        let reply_delay = state.delay();
        let cut = state.chance(faults.cut);
        let early = state.draw_duration(limit / 20);
        Plan {
            request_delay,
            reply_delay,
            lost_request: state.chance(faults.lost_request),
            lost_reply: state.chance(faults.lost_reply),
            limit: if cut { early } else { limit },
            is_duplicated: state.chance(faults.duplicate),
            late_duplicate: state.chance(faults.duplicate).then(|| state.draw_duration(limit)),
        }
    }
}

impl State {
    pub(super) fn chance(&mut self, thousandths: u32) -> bool {
        // Draw even if the probability is zero, so that disabling one fault does not shift the others.
        self.random.random_range(0..1000) < thousandths
    }

    pub(super) fn draw_duration(&mut self, max: Duration) -> Duration {
        let max = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.random.random_range(0..=max))
    }

    pub(super) fn delay(&mut self) -> Duration {
        let slow = self.faults.slow;
        let max = if self.chance(slow) { self.faults.limit / 2 } else { self.faults.delay };
        self.draw_duration(max)
    }
}
