//! Running work under leases that are already held. Every form of `run` and `spawn_blocking` reports a loss by the same
//! rule.
//!
//! The work's result is returned only if no lease is known to be lost when the work ends. Otherwise the call fails with
//! `Lost`, which may have taken effect unless the work never started.

use std::pin::Pin;

use futures_util::future::select_all;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::core::hold::LossCause;
use crate::primitives::lease::Lease;
use crate::primitives::nesting;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lease";

/// Logs, when it is dropped, that a loss has cost a result. The renewer logs the loss too, but outside the caller's
/// span.
pub(super) enum LossEvent {
    Cancelled(Key, LossCause),
    /// The result may be an error that the caller will never see.
    Discarded(Key, LossCause),
}

impl Drop for LossEvent {
    fn drop(&mut self) {
        match self {
            LossEvent::Cancelled(key, cause) => {
                tracing::info!(target: LOG_TARGET, %key, %cause, "the work was cancelled");
            }
            LossEvent::Discarded(key, cause) => {
                tracing::warn!(target: LOG_TARGET, %key, %cause, "the work ended after its lease was lost, so its result is discarded");
            }
        }
    }
}

/// A caller that owns the leases keeps the event until it has dropped them, so that no release waits for the log.
pub(super) type Outcome<T> = (Result<T>, Option<LossEvent>);

/// Runs `work`, and cancels it if one of the leases is lost.
///
/// The work is boxed, because each async layer would store it again, and nested runs would multiply its size.
pub(super) async fn run<T>(leases: &[Lease], work: Pin<Box<impl Future<Output = T>>>) -> Outcome<T> {
    const OPERATION: &str = "run";
    // The guards are declared first, so that they outlive the work and its destructors. A single lease needs no
    // allocation.
    let _first_guard = leases.first().map(Lease::guard_work);
    let _other_guards: Vec<_> = leases.iter().skip(1).map(Lease::guard_work).collect();
    if let Err(error) = check_before_work(leases, OPERATION) {
        return (Err(error), None);
    }
    tokio::select! {
        biased;
        (lease, cause) = first_loss(leases) => {
            let error = lost(lease, cause, OPERATION).maybe().advice("the work was stopped");
            (Err(error), Some(LossEvent::Cancelled(lease.key().clone(), cause)))
        }
        // The last step of the work may have outlasted the lease without yielding.
        result = nesting::under(leases, work) => check_after_work(leases, OPERATION, result),
    }
}

/// Runs `work` on this thread, unless one of the leases is lost. The caller must already guard the leases.
pub(super) fn run_blocking<T>(
    leases: &[Lease],
    operation: &'static str,
    work: impl FnOnce() -> T,
) -> Outcome<T> {
    if let Err(error) = check_before_work(leases, operation) {
        return (Err(error), None);
    }
    check_after_work(leases, operation, nesting::blocking_under(leases, work))
}

/// Resolves when one of the leases is lost.
pub(super) async fn first_loss(leases: &[Lease]) -> (&Lease, LossCause) {
    let loss_of = async |lease| (lease, Lease::lost(lease).await);
    match leases {
        [] => std::future::pending().await,
        // The most common case needs no allocation.
        [lease] => loss_of(lease).await,
        _ => select_all(leases.iter().map(|lease| Box::pin(loss_of(lease)))).await.0,
    }
}

fn check_before_work(leases: &[Lease], operation: &'static str) -> Result<()> {
    let Some((lease, cause)) = known_loss(leases) else { return Ok(()) };
    Err(lost(lease, cause, operation).advice("the work was not started"))
}

fn check_after_work<T>(leases: &[Lease], operation: &'static str, result: T) -> Outcome<T> {
    let Some((lease, cause)) = known_loss(leases) else { return (Ok(result), None) };
    let advice = match cause {
        // A closing client keeps the lock for its work.
        LossCause::Closed => "the work ran to its end",
        LossCause::Taken | LossCause::Expired | LossCause::MaxHold | LossCause::Stopped => {
            "the work ran to its end, and may have overlapped with another holder's"
        }
    };
    let error = lost(lease, cause, operation).maybe().advice(advice);
    (Err(error), Some(LossEvent::Discarded(lease.key().clone(), cause)))
}

fn known_loss(leases: &[Lease]) -> Option<(&Lease, LossCause)> {
    leases.iter().find_map(|lease| Some((lease, lease.loss()?)))
}

fn lost(lease: &Lease, cause: LossCause, operation: &'static str) -> Error {
    let what = if cause == LossCause::Expired && lease.is_degraded() {
        "the time that the policy allows for running without the lock has passed".to_owned()
    } else {
        format!("the lease was lost: {cause}")
    };
    lease.with_context(operation, Error::new(ErrorKind::Lost, what))
}
