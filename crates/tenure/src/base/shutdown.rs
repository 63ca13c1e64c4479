//! Notices when a runtime that the client does not own shuts down.
//!
//! Tokio drops a runtime's tasks before it stops the timers. A task that only waits to be dropped therefore raises the
//! signal while the timers can still be polled, which panics afterwards.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::error::{Error, ErrorKind};

/// Watches a runtime until it is dropped.
pub(crate) struct ShutdownWatch {
    signal: Arc<Signal>,
    task: AbortHandle,
}

#[derive(Default)]
struct Signal {
    is_raised: AtomicBool,
    raised: Notify,
}

struct RaiseOnDrop(Arc<Signal>);

impl ShutdownWatch {
    pub(crate) fn new(runtime: &Handle) -> ShutdownWatch {
        let signal = Arc::<Signal>::default();
        let guard = RaiseOnDrop(signal.clone());
        let task = runtime.spawn(async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        });
        ShutdownWatch { signal, task: task.abort_handle() }
    }

    pub(crate) fn has_shut_down(&self) -> bool {
        self.signal.is_raised.load(Ordering::Acquire)
    }

    /// Resolves when the runtime has shut down.
    pub(crate) async fn shut_down(&self) {
        // A `Notified` receives `notify_waiters` from its creation on, so no signal falls between it and the check.
        let raised = pin!(self.signal.raised.notified());
        if !self.has_shut_down() {
            raised.await;
        }
    }
}

impl Drop for ShutdownWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Drop for RaiseOnDrop {
    fn drop(&mut self) {
        self.0.is_raised.store(true, Ordering::Release);
        self.0.raised.notify_waiters();
    }
}

/// Returns the error of every call on a client whose request runtime has shut down.
pub(crate) fn runtime_shut_down() -> Error {
    Error::new(ErrorKind::Closed, "the runtime that was given to `current_runtime` has shut down")
        .advice("connect on a runtime that outlives the client, or without `current_runtime`")
}
