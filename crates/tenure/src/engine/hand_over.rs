//! The wake of a waiter on a store in this process: memory, and SQLite.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use super::{Grant, Wake, Woken};

/// A wake that resolves with the hand-over. If it is dropped before, `on_drop` is called with any unread grant, which it must
/// release.
pub(super) fn wake(
    receiver: oneshot::Receiver<Grant>,
    on_drop: impl Fn(Option<Grant>) + Send + Unpin + 'static,
) -> Wake {
    Wake::new(HandOver { receiver: Some(receiver), on_drop })
}

struct HandOver<F: Fn(Option<Grant>)> {
    receiver: Option<oneshot::Receiver<Grant>>,
    on_drop: F,
}

impl<F: Fn(Option<Grant>) + Unpin> Future for HandOver<F> {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        let Some(receiver) = self.receiver.as_mut() else { return Poll::Pending };
        let received = ready!(Pin::new(receiver).poll(cx));
        self.receiver = None;
        // An error: the queue entry was removed without a hand-over. As on a server, only a refresh reports that.
        received.map_or(Poll::Pending, |grant| Poll::Ready(Woken::Granted(grant)))
    }
}

impl<F: Fn(Option<Grant>)> Drop for HandOver<F> {
    fn drop(&mut self) {
        let Some(mut receiver) = self.receiver.take() else { return };
        // Closed first: from here on a hand-over finds no receiver and skips the queue entry.
        receiver.close();
        (self.on_drop)(receiver.try_recv().ok());
    }
}
