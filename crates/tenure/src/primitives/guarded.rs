//! Running work under leases that are already held. Every form of `run` and `spawn_blocking` reports a loss by the same
//! rule.
//!
//! The work's result is returned only if no lease is known to be lost when the work ends. Otherwise the call fails with
//! `Lost`, which may have taken effect unless the work never started.

use std::pin::Pin;

use futures_util::future::select_all;

use crate::base::error::{Error, ErrorKind, Result};
use crate::core::hold::LossCause;
use crate::primitives::lease::Lease;
use crate::primitives::nesting;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lease";

/// Runs `work`, and cancels it if one of the leases is lost.
///
/// The work is boxed, because each async layer would store it again, and nested runs would multiply its size.
pub(super) async fn run<T>(leases: &[Lease], work: Pin<Box<impl Future<Output = T>>>) -> Result<T> {
    const OPERATION: &str = "run";
    // The guards are declared first, so that they outlive the work and its destructors. A single lease needs no
    // allocation.
    let first_guard = leases.first().map(Lease::guard_work);
    let other_guards: Vec<_> = leases.iter().skip(1).map(Lease::guard_work).collect();
    check_before_work(leases, OPERATION)?;
    let result = tokio::select! {
        biased;
        (lease, cause) = first_loss(leases) => {
            // The work has been dropped, so a closing client need not wait for the log.
            drop((first_guard, other_guards));
            // The renewer logs the loss too, but outside the caller's span.
            tracing::info!(target: LOG_TARGET, key = %lease.key(), %cause, "the work was cancelled");
            return Err(lost(lease, cause, OPERATION).maybe().advice("the work was stopped"));
        }
        result = nesting::under(leases, work) => result,
    };
    // The last step of the work may have outlasted the lease without yielding.
    check_after_work(leases, OPERATION)?;
    Ok(result)
}

/// Runs `work` on this thread, unless one of the leases is lost. The caller must already guard the leases.
pub(super) fn run_blocking<T>(
    leases: &[Lease],
    operation: &'static str,
    work: impl FnOnce() -> T,
) -> Result<T> {
    check_before_work(leases, operation)?;
    let result = nesting::blocking_under(leases, work);
    check_after_work(leases, operation)?;
    Ok(result)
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

fn check_after_work(leases: &[Lease], operation: &'static str) -> Result<()> {
    let Some((lease, cause)) = known_loss(leases) else { return Ok(()) };
    // The result may be an error that the caller will never see.
    tracing::warn!(target: LOG_TARGET, key = %lease.key(), %cause, "the work ended after its lease was lost, so its result is discarded");
    let advice = match cause {
        // A closing client keeps the lock for its work.
        LossCause::Closed => "the work ran to its end",
        LossCause::Taken | LossCause::Expired => {
            "the work ran to its end, and may have overlapped with another holder's"
        }
    };
    Err(lost(lease, cause, operation).maybe().advice(advice))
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
