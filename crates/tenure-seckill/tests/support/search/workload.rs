//! The sales, their buyers, and an operator who closes and reopens some of them.
//!
//! Most buyers send one request at a time, and never use a key again after its rejection. Any order under such a key
//! then proves that the rejection was false.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tenure_lab::patience::HANG;
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Basket, Name, Order, Purchase, Sale, State, Terms};
use tenure_seckill::service::{Refusal, Service};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::deployment::{Deployment, NODES};
use super::history::History;
use crate::support::retries::{decided, retry_after};
use crate::support::{HOUR, basket, name, sale};

/// Every buyer's name starts with this, so that a fault can choose the messages that concern a buyer.
pub(super) const BUYER_PREFIX: &str = "buyer-";
/// Every idempotency key starts with this. Few messages other than the writes of orders contain a key.
pub(super) const KEY_PREFIX: &str = "key-";
const SALES: usize = 6;
const BUYERS_PER_SALE: usize = 10;
const ITEMS: [&str; 2] = ["cup", "tea"];
/// A buyer who is this much later than `Retry-After` has lost the reservation.
const LATENESS_MS: Range<u64> = 3500..5000;

pub(super) struct SalePlan {
    pub(super) id: Name,
    pub(super) items: &'static [&'static str],
    /// If winners pay, the sale sells out for good and becomes idle. Otherwise its units keep coming back.
    winners_pay: bool,
    is_interrupted: bool,
}

pub(super) struct Workload<'a> {
    deployment: &'a Deployment,
    history: &'a History,
    faults_ended: &'a CancellationToken,
    pub(super) sales: Vec<SalePlan>,
}

impl<'a> Workload<'a> {
    /// Creates the sales.
    pub(super) async fn create(
        deployment: &'a Deployment,
        history: &'a History,
        faults_ended: &'a CancellationToken,
        random: &mut StdRng,
    ) -> Workload<'a> {
        let mut sales = Vec::new();
        for number in 0..SALES {
            let id = format!("s{number}");
            let items = &ITEMS[..random.random_range(1..=ITEMS.len())];
            let stock: Vec<_> = items.iter().map(|item| (*item, random.random_range(1..=3))).collect();
            let terms = Sale { pay_within_ms: random.random_range(1000..1500), ..sale(&id) };
            let node = &deployment.nodes[number % NODES].service;
            decided(async || node.create(&terms, &basket(&stock)).await).await.unwrap();
            let winners_pay = random.random_bool(0.3);
            sales.push(SalePlan {
                id: terms.id,
                items,
                winners_pay,
                is_interrupted: random.random_bool(0.25),
            });
        }
        Workload { deployment, history, faults_ended, sales }
    }

    /// Returns when the faults have ended and each buyer has a final answer, or has waited for [`HANG`] since.
    pub(super) async fn run(&self, random: &mut StdRng) {
        let mut buyers = Vec::new();
        let mut operators = Vec::new();
        for sale in &self.sales {
            let mut actor = || Actor { workload: self, sale, random: StdRng::from_rng(random) };
            for number in 0..BUYERS_PER_SALE {
                buyers.push(actor().shop(name(&format!("{BUYER_PREFIX}{}-{number}", sale.id))));
            }
            if sale.is_interrupted {
                operators.push(actor().close_and_reopen());
            }
        }
        tokio::join!(join_all(buyers), join_all(operators));
    }
}

/// A buyer or an operator. Each has its own random numbers, so that its choices do not depend on the others' timing.
struct Actor<'a> {
    workload: &'a Workload<'a>,
    sale: &'a SalePlan,
    random: StdRng,
}

impl<'a> Actor<'a> {
    async fn shop(mut self, buyer: Name) {
        let double_clicks = self.random.random_bool(0.4);
        let mut with_order: Vec<Purchase> = Vec::new();
        let mut last_state = None;
        for number in 0.. {
            // A buyer who returns immediately competes for the units that she has just returned.
            let has_just_cancelled = last_state.take_if(|state| *state == State::Cancelled).is_some();
            let returns_immediately = has_just_cancelled && self.random.random_bool(0.5);
            self.pause(if returns_immediately { 0..20 } else { 50..900 }).await;
            if self.workload.faults_ended.is_cancelled() {
                return;
            }
            if let Some(old) = with_order.choose(&mut self.random)
                && (last_state == Some(State::Paid) || self.random.random_bool(0.3))
            {
                self.order(old, double_clicks).await;
                continue;
            }
            let request = name(&format!("{KEY_PREFIX}{number}"));
            let purchase =
                Purchase { sale: self.sale.id.clone(), buyer: buyer.clone(), request, basket: self.basket() };
            if let Some(order) = self.order(&purchase, double_clicks).await {
                if self.random.random_bool(0.3) {
                    self.order(&purchase, double_clicks).await;
                }
                last_state = self.pay_cancel_or_leave(&order).await;
                with_order.push(purchase);
            }
        }
    }

    fn basket(&mut self) -> Basket {
        let count = if self.random.random_bool(0.25) { self.sale.items.len() } else { 1 };
        let items = self.sale.items.sample(&mut self.random, count);
        let lines: Vec<_> =
            items.map(|item| (*item, *[1, 1, 1, 2, 3].choose(&mut self.random).unwrap())).collect();
        basket(&lines)
    }

    /// Repeats a request until its answer is final. The checker reports a buyer who gives up.
    async fn order(&mut self, purchase: &Purchase, double_clicks: bool) -> Option<Order> {
        let Workload { deployment, history, faults_ended, .. } = self.workload;
        let mut deadline = None;
        loop {
            let clicks = if double_clicks { 2 } else { 1 };
            let usual_node = self.node_number();
            let click = |_| {
                let node = if self.random.random_bool(0.5) { usual_node } else { self.node_number() };
                let max_delay_ms = if double_clicks { 60 } else { 10 };
                let delay = Duration::from_millis(self.random.random_range(0..max_delay_ms));
                async move {
                    sleep(delay).await;
                    history.buy(deployment, node, purchase).await
                }
            };
            let answers = join_all((0..clicks).map(click)).await;
            let Some(delay) = answers.iter().filter_map(|answer| retry_after(answer.as_ref().err()?)).max()
            else {
                return answers.into_iter().find_map(Result::ok);
            };
            if faults_ended.is_cancelled() && *deadline.get_or_insert(Instant::now() + HANG) < Instant::now()
            {
                return None;
            }
            sleep(delay).await;
            if self.random.random_bool(0.4) {
                self.pause(LATENESS_MS).await;
            }
        }
    }

    /// Returns the order's new state, if the buyer has learned it. An order whose change fails is left to expire.
    async fn pay_cancel_or_leave(&mut self, order: &Order) -> Option<State> {
        self.pause(0..200).await;
        let node = self.node();
        let (action, answer) = if self.sale.winners_pay {
            ("pays", node.pay(&order.number).await)
        } else if self.random.random_bool(0.8) {
            ("cancels", node.cancel(&order.number, &order.buyer).await)
        } else {
            self.pause(1000..2000).await;
            return None;
        };
        let state = answer.as_ref().map(|order| order.state).map_err(Refusal::code);
        self.workload.history.note(&order.buyer, format!("{action} {}: {state:?}", order.number));
        state.ok()
    }

    async fn close_and_reopen(mut self) {
        let id = &self.sale.id;
        let history = self.workload.history;
        while !self.workload.faults_ended.is_cancelled() {
            self.pause(500..3000).await;
            let closed = self.node().close(id).await;
            history.note(id, format!("the operator closes the sale: {:?}", closed.map(drop)));
            self.pause(200..1500).await;
            let reopened = self.node().change(id, &reopening()).await;
            history.note(id, format!("the operator reopens the sale: {:?}", reopened.map(drop)));
        }
    }

    fn node(&mut self) -> &'a Service {
        &self.workload.deployment.nodes[self.node_number()].service
    }

    fn node_number(&mut self) -> usize {
        let Workload { deployment, faults_ended, .. } = self.workload;
        self.random.random_range(if faults_ended.is_cancelled() {
            deployment.healthy_nodes()
        } else {
            0..NODES
        })
    }

    /// Sleeps for a random time, but not beyond the end of the faults.
    async fn pause(&mut self, millis: Range<u64>) {
        let duration = Duration::from_millis(self.random.random_range(millis));
        self.workload.faults_ended.run_until_cancelled(sleep(duration)).await;
    }
}

pub(super) fn reopening() -> Terms {
    Terms { closes_at: Some(now_ms() + HOUR), ..Terms::default() }
}
