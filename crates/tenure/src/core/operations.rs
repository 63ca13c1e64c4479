//! Operations: requests that run to completion even if no caller polls them any more (cancel safety, R3).

use std::panic::AssertUnwindSafe;
use std::pin::Pin;

use futures_util::FutureExt as _;

use super::Core;
use crate::base::background::{Background, Owed};

/// A unit of work, such as acquiring a lock for a queue or releasing a hold.
pub(crate) type Operation = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Creates an operation that counts as `pending` work until it ends. Closing or dropping the client waits for pending
/// work.
pub(super) fn pending_operation(pending: Owed, work: impl Future<Output = ()> + Send + 'static) -> Operation {
    // An async block would store `work` twice, and every acquire and release copies its operation.
    Box::pin(work.map(move |()| drop(pending)))
}

impl Core {
    /// Moves an operation to the request runtime.
    pub(crate) fn spawn_operation(&self, operation: Operation) {
        let unstarted = Unstarted { operation: Some(operation), background: self.background.clone() };
        self.background.requests().spawn(unstarted.run());
    }
}

/// An operation that the request runtime has not started yet.
///
/// If that runtime shuts down first, the operation runs on the renewal runtime instead, because the renewer must still
/// learn which holds have ended.
struct Unstarted {
    operation: Option<Operation>,
    background: Background,
}

impl Unstarted {
    async fn run(mut self) {
        let Some(operation) = self.operation.take() else { return };
        if AssertUnwindSafe(operation).catch_unwind().await.is_err() {
            tracing::error!("a background operation of the client panicked; please report this bug");
        }
    }
}

impl Drop for Unstarted {
    fn drop(&mut self) {
        if let Some(operation) = self.operation.take() {
            self.background.renewals().spawn(operation);
        }
    }
}
