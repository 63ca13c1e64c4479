//! Compares every answer with the final database.

use tenure_seckill::database::Database;
use tenure_seckill::sale::{Order, Purchase};
use tenure_seckill::service::Refusal;

use super::history::{Call, History};
use super::workload::SalePlan;
use crate::support::retries::is_final;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The audit found a violation.
    Unsound,
    /// An answer named an order that is not the one in the database.
    WrongOrder,
    /// A key has an order, although each of its requests was told that it had created none.
    UnexplainedOrder,
    /// A key was rejected after a request with that key had got an order.
    WinnerRejected,
    /// A key was rejected, although an earlier request with an unknown outcome had created an order, or did so later.
    OrderDespiteRejection,
    /// A valid request got an answer such as `key-reused` or `unknown`.
    UnexpectedAnswer,
    /// A buyer was still told to retry long after the faults had ended.
    NoFinalAnswer,
    /// The repeat of a key that has an order reserved units.
    RepeatReserves,
    /// A new buyer was rejected although the stock sufficed, and only repeats were running.
    StockNotOnSale,
    CacheNeverAgrees,
    OrderNeverExpires,
}

pub(super) struct Finding {
    pub(super) kind: Kind,
    pub(super) details: String,
}

impl Finding {
    /// Creates a finding about one idempotency key, with its buyer's history.
    pub(super) fn about(history: &History, purchase: &Purchase, kind: Kind, what: &str) -> Finding {
        Finding {
            kind,
            details: format!(
                "{} of {} {what}:{}",
                purchase.request,
                purchase.buyer,
                history.of_buyer(purchase)
            ),
        }
    }
}

pub(super) async fn check(db: &Database, history: &History, sales: &[SalePlan]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for SalePlan { id, .. } in sales {
        for violation in db.audit(id).await.unwrap() {
            findings.push(Finding { kind: Kind::Unsound, details: format!("{id}: {violation:?}") });
        }
        let orders = db.orders(id, None, "", i64::from(i32::MAX)).await.unwrap();
        for calls in history.calls_by_key(id) {
            let purchase = &calls[0].purchase;
            let mut order = None;
            if orders.iter().any(|order| order.buyer == purchase.buyer) {
                order = db.order_of(id, &purchase.buyer, &purchase.request).await.unwrap();
            }
            if let Some(kind) = check_key(&calls, order.as_ref(), &orders) {
                let what = match &order {
                    Some(order) => {
                        format!("has {} from {} ms", order.number, history.offset(drawn_at(order)))
                    }
                    None => "has no order".to_owned(),
                };
                findings.push(Finding::about(history, purchase, kind, &what));
            }
        }
    }
    findings
}

/// Judges the calls of one key, given its order and all orders of the sale.
fn check_key(calls: &[Call], order: Option<&Order>, orders: &[Order]) -> Option<Kind> {
    if let Some(kind) = calls.iter().find_map(|call| check_answer(call, order, orders)) {
        return Some(kind);
    }
    if calls.last().is_some_and(|call| !is_final(&call.answer)) {
        return Some(Kind::NoFinalAnswer);
    }
    let order = order?;
    let creators: Vec<&Call> = calls.iter().filter(|call| may_have_created(call, order)).collect();
    if creators.is_empty() {
        return Some(Kind::UnexplainedOrder);
    }
    for rejection in
        calls.iter().filter(|call| matches!(call.answer, Err(Refusal::SoldOut | Refusal::Closed)))
    {
        if calls.iter().any(|call| call.answer.is_ok() && call.answered < rejection.sent) {
            return Some(Kind::WinnerRejected);
        }
        if !creators.iter().any(|creator| may_create_despite(creator, rejection, order)) {
            return Some(Kind::OrderDespiteRejection);
        }
    }
    None
}

fn check_answer(call: &Call, order: Option<&Order>, orders: &[Order]) -> Option<Kind> {
    let purchase = &call.purchase;
    let is_true = match &call.answer {
        Ok(named) => order.is_some_and(|order| {
            order.number == named.number
                && order.lines == named.lines
                && order.lines == purchase.basket.lines()
        }),
        Err(Refusal::AlreadyBought(Some(number))) => {
            order.is_none_or(|order| order.number != *number)
                && orders.iter().any(|other| other.number == *number && other.buyer == purchase.buyer)
        }
        Err(Refusal::AlreadyBought(None) | Refusal::SoldOut | Refusal::Closed) => true,
        answer => return is_final(answer).then_some(Kind::UnexpectedAnswer),
    };
    (!is_true).then_some(Kind::WrongOrder)
}

/// A number is drawn after its request was sent. A later request that got the order has therefore only found it.
fn may_have_created(call: &Call, order: &Order) -> bool {
    matches!(call.answer, Ok(_) | Err(Refusal::Busy(_))) && call.sent <= drawn_at(order)
}

/// Whether the rejection was true if `creator` created the order.
fn may_create_despite(creator: &Call, rejection: &Call, order: &Order) -> bool {
    // A node knows its own unanswered requests.
    let was_known = creator.answered < rejection.sent
        || (creator.node == rejection.node && creator.sent < rejection.sent);
    // A concurrent request with an unknown outcome may not have reserved anything yet, unless its number was drawn.
    !was_known && (creator.answer.is_ok() || rejection.sent <= drawn_at(order))
}

fn drawn_at(order: &Order) -> i64 {
    order.created_at().expect("the number of an order must contain its time")
}
