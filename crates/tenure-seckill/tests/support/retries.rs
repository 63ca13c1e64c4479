//! Helpers for tests in which a request may time out, because of a fault or because the timeouts are short.

use std::time::Duration;

use tenure_seckill::database::{Database, Guard};
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Order, Purchase};
use tenure_seckill::service::{Refusal, Service};
use tenure_seckill::turns::Locks;
use tokio_util::task::AbortOnDropHandle;

use super::{LOCALHOST, until};

/// How long a returned unit or an earlier opening may take to be on sale on every node, plus a margin.
pub(crate) const PROPAGATION: Duration = Duration::from_millis(600);

/// Returns the `Retry-After` of a 429 or 503, or `None` if the refusal is final.
pub(crate) fn retry_after(refusal: &Refusal) -> Option<Duration> {
    match refusal {
        Refusal::TooOften(delay)
        | Refusal::Overloaded(delay)
        | Refusal::Away(delay)
        | Refusal::Busy(delay) => Some(Duration::from_secs(delay.as_secs() + 1)),
        _ => None,
    }
}

pub(crate) fn is_final<T>(answer: &Result<T, Refusal>) -> bool {
    answer.as_ref().err().and_then(retry_after).is_none()
}

/// Repeats a call until its answer is final, without waiting for `Retry-After`.
pub(crate) async fn decided<T>(mut call: impl AsyncFnMut() -> Result<T, Refusal>) -> Result<T, Refusal> {
    let mut answer = Err(Refusal::Unknown);
    until("the answer is final", async || {
        answer = call().await;
        is_final(&answer)
    })
    .await;
    answer
}

pub(crate) async fn final_answer(node: &Service, purchase: &Purchase) -> Result<Order, Refusal> {
    decided(async || node.buy(purchase.clone(), LOCALHOST).await).await
}

/// Repeats a request until it gets an order, even after `sold-out` or `closed`.
pub(crate) async fn eventual_order(node: &Service, purchase: &Purchase) -> Order {
    let mut order = None;
    until(&format!("{} gets an order", purchase.buyer), async || {
        order = node.buy(purchase.clone(), LOCALHOST).await.ok();
        order.is_some()
    })
    .await;
    order.unwrap()
}

/// Opens a database whose timeout a busy machine may exceed while it connects.
pub(crate) async fn open_database(url: &str, guard: Guard, connections: u32) -> Database {
    let db = Database::later(url, guard, connections).unwrap();
    until("the database is prepared", async || db.prepare().await.is_ok()).await;
    db
}

/// Runs a node's reconciler until the handle is dropped.
pub(crate) async fn start_reconciler(node: &Service) -> AbortOnDropHandle<()> {
    let locks = Locks::connect("memory:").await.unwrap();
    AbortOnDropHandle::new(tokio::spawn(reconcile::run(node.clone(), locks)))
}
