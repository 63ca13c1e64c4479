//! Lets orders that arrive densely start together, so that they share their round trips to all three stores.
//!
//! Most of an order's cost is per batch. If each stage sent as soon as it was free, a steady stream of orders would
//! pass all of them one by one. An order that finds its sale idle does not wait.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::unpoisoned::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Service;
use super::catalog::Offer;
use super::purchase::Outcome;
use crate::sale::Wish;

/// How long the first order of a group waits for others, while earlier orders are in flight.
const WINDOW: Duration = Duration::from_millis(4);

/// The orders of one sale on this node.
#[derive(Default)]
pub(super) struct Intake(Mutex<State>);

#[derive(Default)]
struct State {
    /// In order of arrival. A task has been spawned to start them.
    waiting: Vec<Arrival>,
    groups_in_flight: usize,
}

struct Arrival {
    wish: Wish,
    at: Instant,
    reply: oneshot::Sender<Outcome>,
}

/// The duty to start the waiting orders. If its task is dropped with its runtime, they fail, so that the next order
/// spawns a new task.
struct NextGroup {
    offer: Arc<Offer>,
    is_taken: bool,
}

impl Drop for NextGroup {
    fn drop(&mut self) {
        if !self.is_taken {
            self.offer.runtime.intake.0.lock().waiting.clear();
        }
    }
}

impl Service {
    /// Starts an order on the service's runtime, where it continues even if its buyer disconnects.
    pub(super) fn start_order(&self, offer: &Arc<Offer>, wish: Wish) -> oneshot::Receiver<Outcome> {
        let (reply, receiver) = oneshot::channel();
        let mut state = offer.runtime.intake.0.lock();
        state.waiting.push(Arrival { wish, at: Instant::now(), reply });
        if state.waiting.len() == 1 {
            let is_busy = state.groups_in_flight > 0;
            drop(state);
            self.spawn(self.clone().run_group(NextGroup { offer: offer.clone(), is_taken: false }, is_busy));
        }
        receiver
    }

    async fn run_group(self, mut next: NextGroup, is_busy: bool) {
        if is_busy {
            sleep(WINDOW).await;
        }
        next.is_taken = true;
        let offer = &next.offer;
        let intake = &offer.runtime.intake.0;
        let group = {
            let mut state = intake.lock();
            state.groups_in_flight += 1;
            std::mem::take(&mut state.waiting)
        };
        let run = async |Arrival { wish, at, reply }| {
            let wish = Arc::new(wish);
            let outcome = Box::pin(self.decide(offer, &wish)).await;
            self.record(Some(offer), at.elapsed(), &outcome);
            // Sending fails only if the buyer has disconnected.
            let _ = reply.send(outcome);
        };
        // One task keeps the orders in their order of arrival, which the scheduler would not do for several.
        join_all(group.into_iter().map(run)).await;
        intake.lock().groups_in_flight -= 1;
    }
}
