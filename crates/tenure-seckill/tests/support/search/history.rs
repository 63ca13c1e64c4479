//! Records the requests and answers of a run, and the events that help to explain them.
//!
//! All times are milliseconds since 1970 by this machine's clock, which also stamps the numbers of orders.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tenure_seckill::now_ms;
use tenure_seckill::sale::{Name, Order, Purchase};
use tenure_seckill::service::Refusal;

use super::deployment::Deployment;
use crate::support::LOCALHOST;

/// The most lines of a buyer's history that a finding shows.
const MAX_SHOWN_LINES: usize = 60;

/// One request for an order.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) purchase: Purchase,
    pub(super) node: usize,
    pub(super) sent: i64,
    pub(super) answered: i64,
    pub(super) answer: Result<Order, Refusal>,
}

struct Event {
    at: i64,
    /// The buyer or the sale that the event concerns.
    subject: Name,
    text: String,
}

pub(super) struct History {
    start: i64,
    calls: RefCell<Vec<Call>>,
    events: RefCell<Vec<Event>>,
}

impl History {
    pub(super) fn new() -> History {
        History { start: now_ms(), calls: RefCell::default(), events: RefCell::default() }
    }

    /// Sends a request to a node, and records it with its answer.
    pub(super) async fn buy(
        &self,
        deployment: &Deployment,
        node: usize,
        purchase: &Purchase,
    ) -> Result<Order, Refusal> {
        let sent = now_ms();
        let answer = deployment.nodes[node].service.buy(purchase.clone(), LOCALHOST).await;
        let call =
            Call { purchase: purchase.clone(), node, sent, answered: now_ms(), answer: answer.clone() };
        self.calls.borrow_mut().push(call);
        answer
    }

    pub(super) fn note(&self, subject: &Name, text: String) {
        self.events.borrow_mut().push(Event { at: now_ms(), subject: subject.clone(), text });
    }

    /// Returns the calls for each idempotency key in a sale, in the order of their answers.
    pub(super) fn calls_by_key(&self, sale: &Name) -> Vec<Vec<Call>> {
        let mut by_key: BTreeMap<(Name, Name), Vec<Call>> = BTreeMap::new();
        for call in self.calls.borrow().iter().filter(|call| call.purchase.sale == *sale) {
            by_key
                .entry((call.purchase.buyer.clone(), call.purchase.request.clone()))
                .or_default()
                .push(call.clone());
        }
        by_key.into_values().collect()
    }

    /// Converts a time to milliseconds since the start of the run.
    pub(super) fn offset(&self, time: i64) -> i64 {
        time - self.start
    }

    /// Lists the calls and events of a request's buyer, and the events of its sale.
    pub(super) fn of_buyer(&self, purchase: &Purchase) -> String {
        let mut lines = Vec::new();
        for call in self.calls.borrow().iter().filter(|call| call.purchase.buyer == purchase.buyer) {
            let answer = match &call.answer {
                Ok(order) => format!("{} {:?}", order.number, order.state),
                Err(refusal) => refusal.code().to_owned(),
            };
            let Call { purchase, node, .. } = call;
            let answered = self.offset(call.answered);
            lines.push((call.sent, format!("{} on node {node}: {answer} at {answered}", purchase.request)));
        }
        let events = self.events.borrow();
        let related =
            events.iter().filter(|event| event.subject == purchase.buyer || event.subject == purchase.sale);
        lines.extend(related.map(|event| (event.at, event.text.clone())));
        lines.sort_by_key(|(at, _)| *at);
        lines
            .iter()
            .take(MAX_SHOWN_LINES)
            .map(|(at, text)| format!("\n    {:6} ms  {text}", self.offset(*at)))
            .collect()
    }

    /// Counts the answers by their code, which shows whether the run has tested anything.
    pub(super) fn summary(&self) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for call in self.calls.borrow().iter() {
            *counts.entry(call.answer.as_ref().map_or_else(Refusal::code, |_| "order")).or_default() += 1;
        }
        format!("{counts:?} in {} ms", self.offset(now_ms()))
    }
}
