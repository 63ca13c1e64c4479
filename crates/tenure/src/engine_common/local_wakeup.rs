//! The wakeup of a waiter on the memory and SQLite engines, which pass a handoff through a channel in this process.
//!
//! The engine may send the grant from any thread. A grant is never lost when the waiter is cancelled: either sending it
//! fails, or it is passed to `on_drop`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use crate::contract::{Grant, Wake, Woken};

/// Returns a wakeup that resolves when `receiver` gets a grant. If the wakeup is dropped while it is still waiting, it
/// calls `on_drop` with any grant that has arrived, and `on_drop` must release that grant.
pub(crate) fn wake(
    receiver: oneshot::Receiver<Grant>,
    on_drop: impl Fn(Option<Grant>) + Send + Unpin + 'static,
) -> Wake {
    Wake::new(HandOver { receiver: Some(receiver), on_drop })
}

struct HandOver<F: Fn(Option<Grant>)> {
    /// This is `None` after the channel has delivered a grant or was closed.
    receiver: Option<oneshot::Receiver<Grant>>,
    on_drop: F,
}

impl<F: Fn(Option<Grant>) + Unpin> Future for HandOver<F> {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        let Some(receiver) = self.receiver.as_mut() else { return Poll::Pending };
        let received = ready!(Pin::new(receiver).poll(cx));
        self.receiver = None;
        match received {
            Ok(grant) => Poll::Ready(Woken::Granted(grant)),
            // The queue entry was removed without a handoff. As with a server, only a queue refresh reports that.
            Err(_) => Poll::Pending,
        }
    }
}

impl<F: Fn(Option<Grant>)> Drop for HandOver<F> {
    fn drop(&mut self) {
        let Some(mut receiver) = self.receiver.take() else { return };
        // Close the channel first, so that no grant can arrive after the check. A later handoff skips this waiter.
        receiver.close();
        (self.on_drop)(receiver.try_recv().ok());
    }
}
