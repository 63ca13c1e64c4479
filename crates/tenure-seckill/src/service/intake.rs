//! Lets orders that arrive densely start together, so that they share their round trips to all three stores.
//!
//! Most of an order's cost is per batch. If each stage sent as soon as it was free, a steady stream of orders would
//! pass all of them one by one. An order that finds its sale idle does not wait.
//!
//! The groups reach the cache one after another, so no order passes one that waits for a load or a reconnection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared, join_all};
use tenure::internals::unpoisoned::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::catalog::Offer;
use super::flags::Pass;
use super::purchase::Outcome;
use super::refusal::Layer;
use super::{Refusal, Service};
use crate::database::Bought;
use crate::sale::{Name, Purchase};

/// How long the first order of a group waits for others, while earlier orders are in flight. Between these bounds it
/// waits half as long as the last group took, so a node that is short of CPU time forms fewer batches.
const MIN_WINDOW: Duration = Duration::from_millis(4);
const MAX_WINDOW: Duration = Duration::from_millis(16);

/// The orders of one sale on this node.
#[derive(Default)]
pub(super) struct Intake {
    state: Mutex<State>,
    cache_queue: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    /// In order of arrival. A task has been spawned to start them.
    waiting: Vec<Arrival>,
    groups_in_flight: usize,
    last_group_took: Duration,
    /// The latest request of each buyer who has one waiting or in flight.
    unanswered: HashMap<Name, (Arc<Purchase>, WeakShared<Reply>)>,
}

type Reply = oneshot::Receiver<Outcome>;

/// The next group waits until every order of this one has dropped its copy.
#[derive(Clone, Default)]
pub(super) struct Precedence {
    _place: Option<Arc<OwnedMutexGuard<()>>>,
}

struct Arrival {
    purchase: Arc<Purchase>,
    pass: Pass,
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
            self.offer.runtime.intake.state.lock().waiting.clear();
        }
    }
}

impl Intake {
    /// Returns the reply to an identical request that is still unanswered.
    fn reply_to(&self, purchase: &Purchase) -> Option<Shared<Reply>> {
        let state = self.state.lock();
        let (earlier, reply) = state.unanswered.get(&purchase.buyer)?;
        (earlier.request == purchase.request && earlier.basket == purchase.basket).then(|| reply.upgrade())?
    }

    fn forget(&self, purchase: &Arc<Purchase>) {
        let mut state = self.state.lock();
        if state.unanswered.get(&purchase.buyer).is_some_and(|(latest, _)| Arc::ptr_eq(latest, purchase)) {
            state.unanswered.remove(&purchase.buyer);
        }
    }
}

impl Service {
    /// Returns the outcome of an order, which continues even if its buyer disconnects.
    ///
    /// A double click shares the outcome of the first click, instead of waiting for that one's lock. It does not share
    /// a final rejection, which may have been decided before it was sent.
    pub(super) async fn submit_order(&self, offer: &Arc<Offer>, purchase: Purchase, pass: Pass) -> Outcome {
        if let Some(reply) = offer.runtime.intake.reply_to(&purchase) {
            match reply.await {
                Ok(Ok(Bought::New(order) | Bought::Before(order))) => {
                    return self.recorded(Some(offer), Ok(Bought::Before(order)));
                }
                Ok(Err(rejection)) if rejection.refusal.is_transient() => {
                    return self.recorded(Some(offer), Err(rejection));
                }
                _ => {}
            }
        }
        let outcome = self.start_order(offer, Arc::new(purchase), pass).await;
        outcome.unwrap_or_else(|_| Err(Layer::Database.rejects(Refusal::outcome_unknown())))
    }

    /// Starts an order on the service's runtime.
    fn start_order(&self, offer: &Arc<Offer>, purchase: Arc<Purchase>, pass: Pass) -> Shared<Reply> {
        let (reply, receiver) = oneshot::channel();
        let receiver = receiver.shared();
        let mut state = offer.runtime.intake.state.lock();
        if let Some(receiver) = receiver.downgrade() {
            state.unanswered.insert(purchase.buyer.clone(), (purchase.clone(), receiver));
        }
        state.waiting.push(Arrival { purchase, pass, at: Instant::now(), reply });
        if state.waiting.len() == 1 {
            let window = (state.groups_in_flight > 0)
                .then(|| (state.last_group_took / 2).clamp(MIN_WINDOW, MAX_WINDOW));
            drop(state);
            self.spawn(self.clone().run_group(NextGroup { offer: offer.clone(), is_taken: false }, window));
        }
        receiver
    }

    async fn run_group(self, mut next: NextGroup, window: Option<Duration>) {
        if let Some(window) = window {
            sleep(window).await;
        }
        let offer = &next.offer;
        let intake = &offer.runtime.intake;
        // A group that hangs on a store loses its precedence, so that the timeouts of the groups do not add up.
        let place = timeout(self.max_queue_wait(), intake.cache_queue.clone().lock_owned()).await;
        let precedence = Precedence { _place: place.ok().map(Arc::new) };
        next.is_taken = true;
        let group = {
            let mut state = intake.state.lock();
            state.groups_in_flight += 1;
            std::mem::take(&mut state.waiting)
        };
        let run = async |Arrival { purchase, pass, at, reply }, precedence| {
            let outcome = Box::pin(self.decide(offer, &purchase, precedence)).await;
            if matches!(outcome, Ok(Bought::New(_))) {
                offer.runtime.stock.invalidate();
            }
            offer.runtime.activity.record_progress(&purchase.basket, &outcome);
            self.record(Some(offer), at.elapsed(), &outcome);
            intake.forget(&purchase);
            drop(pass);
            // Sending fails only if the buyer has disconnected.
            let _ = reply.send(outcome);
        };
        // One task keeps the orders in their order of arrival, which the scheduler would not do for several.
        let orders = join_all(group.into_iter().map(|arrival| run(arrival, precedence.clone())));
        drop(precedence);
        let start = Instant::now();
        orders.await;
        let mut state = intake.state.lock();
        state.groups_in_flight -= 1;
        state.last_group_took = start.elapsed();
    }
}
