//! The clock of one client, and the pauses of its process.
//!
//! All clients share a runtime, so the library's tasks cannot be stopped for one of them. Instead, a paused client's
//! clock stands still and then jumps, the workload's tasks are not polled, and the network holds the client's messages.
//! As after the suspension of a machine, the clock is then ahead of the client's timers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::ready;
use std::time::Duration;

use tenure::engine::{Clock, Moment};
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::sim::SimClock;
use tokio::time::{Instant, sleep};

/// How far readings may move a clock ahead of virtual time. The drift allowance of a lease covers this.
const MAX_LEAD: Duration = Duration::from_millis(2);

/// The clock of a client.
#[derive(Debug)]
pub(super) struct ClientClock {
    virtual_time: Arc<SimClock>,
    /// How far each reading advances the clock. The SQL engines gather a batch by spinning until the clock has moved.
    step: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_reading: Moment,
    paused_until: Option<Instant>,
}

impl State {
    fn paused_until(&self) -> Option<Instant> {
        self.paused_until.filter(|until| Instant::now() < *until)
    }
}

impl Clock for ClientClock {
    fn now(&self) -> Moment {
        let now = self.virtual_time.now();
        let mut state = self.state.lock();
        let next = (state.last_reading + self.step).min(now + MAX_LEAD);
        state.last_reading = if state.paused_until().is_some() { next } else { next.max(now) };
        state.last_reading
    }
}

impl ClientClock {
    pub(super) fn new(virtual_time: Arc<SimClock>, step: Duration) -> Arc<ClientClock> {
        Arc::new(ClientClock { virtual_time, step, state: Mutex::default() })
    }

    pub(super) fn pause_until(&self, until: Instant) {
        let mut state = self.state.lock();
        state.last_reading = state.last_reading.max(self.virtual_time.now());
        state.paused_until = Some(until);
    }

    /// Returns the end of the current pause, if there is one.
    pub(super) fn paused_until(&self) -> Option<Instant> {
        self.state.lock().paused_until()
    }

    /// Runs `work`, but does not poll it while the client is paused.
    pub(super) async fn unless_paused<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut resumed = pin!(sleep(Duration::ZERO));
        poll_fn(|cx| {
            if let Some(until) = self.paused_until() {
                resumed.as_mut().reset(until);
                ready!(resumed.as_mut().poll(cx));
            }
            work.as_mut().poll(cx)
        })
        .await
    }
}
