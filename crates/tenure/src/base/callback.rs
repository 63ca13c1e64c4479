//! Runs a program's callbacks so that a panic or a hang in one of them costs only one attempt to connect.
//!
//! Callbacks are needed on the client's own threads. A panic there would end a connection's only task, and a blocking
//! call would stop all renewals. Each call therefore gets a short-lived thread. That thread enters the runtime of the
//! task that waits for it, so the callback can use timers, sockets and `tokio::spawn`.
//!
//! Tokio's pool for blocking work does not fit, because a runtime waits for that pool when it shuts down.
//!
//! # Cancellation
//!
//! Dropping a call drops the callback's future at its next `await`. A callback that blocks keeps its thread until it
//! returns.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use super::callback_text::panicked;

/// The maximum number of unfinished calls of one callback. Further calls wait for one of them.
const MAX_CALLS: usize = 256;

/// The threads of one callback.
#[derive(Clone)]
pub(crate) struct Isolation(Arc<Semaphore>);

impl Isolation {
    pub(crate) fn new() -> Isolation {
        Isolation(Arc::new(Semaphore::new(MAX_CALLS)))
    }

    /// Calls `callback` and awaits its future, both on a new thread. An error completes a sentence whose subject is the
    /// callback, such as "panicked: …".
    pub(crate) async fn run<F>(
        &self,
        callback: impl FnOnce() -> F + Send + 'static,
    ) -> Result<F::Output, String>
    where
        F: Future<Output: Send + 'static>,
    {
        let permit = self.0.clone().acquire_owned().await;
        let runtime = Handle::current();
        let (mut sender, receiver) = oneshot::channel();
        let call = move || {
            let _permit = permit;
            let _entered = runtime.enter();
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                // This runs outside `block_on`, so a synchronous callback may use `block_on` itself.
                let future = callback();
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        () = sender.closed() => None,
                        output = future => Some(output),
                    }
                })
            }));
            if let Some(result) = outcome.map_err(|payload| panicked(&*payload)).transpose() {
                let _ = sender.send(result);
            }
        };
        let thread = std::thread::Builder::new().name("tenure-callback".to_owned());
        thread.spawn(call).map_err(|error| format!("could not be given a thread: {error}"))?;
        receiver.await.unwrap_or_else(|_| Err("ended without a result".to_owned()))
    }
}

/// Awaits a TLS handshake, and turns a panic into an error. A program's TLS configuration can contain its own code,
/// such as a certificate verifier.
#[cfg(feature = "_tls")]
pub(crate) async fn catch_tls_panic<T>(
    handshake: impl Future<Output = std::io::Result<T>>,
) -> std::io::Result<T> {
    let outcome = futures_util::FutureExt::catch_unwind(AssertUnwindSafe(handshake)).await;
    outcome.unwrap_or_else(|payload| {
        Err(std::io::Error::other(format!("the TLS configuration {}", panicked(&*payload))))
    })
}
