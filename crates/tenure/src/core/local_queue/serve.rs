//! The operations that acquire and release the lock for a local queue.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::outage::acquire_through_outage;
use super::queue::{ActiveHold, LocalQueue};
use crate::base::error::{ErrorKind, Result};
use crate::base::guarantees::Ends;
use crate::base::time::DEFAULT_TIMEOUT;
use crate::contract::Released;
use crate::core::Core;
use crate::core::acquire::{Acquisition, Outcome};
use crate::core::hold::{Hold, LossCause};
use crate::core::operations::{Operation, pending_operation};
use crate::core::undo::undo_hold;
use crate::core::waiters::{Report, Waiters as _};

/// Creates an operation for a queue. If the operation panics, or its runtime shuts down, no task is left waiting for
/// it.
pub(super) fn queue_operation(
    core: &Core,
    queue: &Arc<LocalQueue>,
    work: impl Future<Output = ()> + Send + 'static,
) -> Operation {
    let unfinished = Unfinished(Some(queue.clone()));
    pending_operation(core, work.map(move |()| unfinished.finish()))
}

/// Tells a queue if its operation is dropped before it has finished.
struct Unfinished(Option<Arc<LocalQueue>>);

impl Unfinished {
    fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(queue) = &self.0 {
            queue.operation_was_dropped();
        }
    }
}

/// Acquires the lock for a queue's waiters, until one of them holds it or none is left. No other operation acquires for
/// a queue.
pub(super) async fn serve(core: Arc<Core>, queue: Arc<LocalQueue>) {
    while let Some((settings, wait_mode)) = queue.next_or_idle() {
        let acquisition = Acquisition {
            core: &core,
            key: &queue.id.key,
            mode: queue.id.mode,
            settings: &settings,
            wait_mode,
            waiters: &*queue,
            callers: Arc::<LocalQueue>::downgrade(&queue),
        };
        let outcome = match settings.outage_wait() {
            None => acquisition.run().await,
            Some(limit) => Box::pin(acquire_through_outage(&acquisition, limit)).await,
        };
        match outcome {
            Ok(Outcome::Held(hold)) => match queue.deliver_hold(&core, hold) {
                None => return,
                Some(unwanted) => {
                    let _ = release(&core, &unwanted).await;
                }
            },
            Ok(Outcome::Busy(blocker)) => queue.report(Report::Blocked { blocker, wait: None }),
            Ok(Outcome::Abandoned | Outcome::Retry) => {}
            Err(error) => queue.fail_all(&error),
        }
    }
}

/// Releases a hold. If the connection broke, this retries once. Any further retries run in the background.
async fn release(core: &Arc<Core>, hold: &Arc<Hold>) -> Result<Released> {
    let entry = hold.lock_entry();
    let began = core.background.now();
    let first_error = match core.engine.release(&entry).await {
        // A failure this fast indicates a broken connection rather than an unresponsive store.
        Err(error)
            if error.kind() == ErrorKind::Unavailable
                && hold.is_held()
                && core.background.now().since(began) < DEFAULT_TIMEOUT / 2 =>
        {
            error
        }
        Err(error) => {
            undo_hold(core, hold);
            return Err(error);
        }
        done => return done,
    };
    match core.engine.release(&entry).await {
        // The server that confirmed a lease keeps its lock while the lease is valid, so the first request released it.
        // A lock that ends with its connection may instead have ended long before that request.
        Ok(Released::WasLost)
            if first_error.may_have_taken_effect()
                && hold.is_held()
                && core.guarantees.ends != Ends::Connection
                && !core.store_events.has_server_changed(hold.confirmed_at()) =>
        {
            Ok(Released::Released)
        }
        Err(error) => {
            undo_hold(core, hold);
            Err(error)
        }
        done => done,
    }
}

/// Releases a hold, sends the outcome, and then serves the remaining waiters.
pub(super) async fn release_and_serve(
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
    held: ActiveHold,
    result: oneshot::Sender<Result<Released>>,
) {
    let answer = if result.is_closed() {
        // The lease was dropped, perhaps together with very many others.
        core.release_limit.run(held.hold.valid_until(), || release(&core, &held.hold)).await
    } else {
        release(&core, &held.hold).await
    };
    if answer.is_ok() && held.hold.loss() == Some(LossCause::Expired) {
        // An unanswered update may be an acquire request that is still in transit, so the release must be repeated.
        undo_hold(&core, &held.hold);
    }
    drop(held);
    // Update the phase first, because the notified task may acquire again immediately and should find the queue idle.
    let idle = queue.next_or_idle().is_none();
    let _ = result.send(answer);
    if !idle {
        // Boxed, so that the operation of a release stays small.
        Box::pin(serve(core, queue)).await;
    }
}
