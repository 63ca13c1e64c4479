//! Polls futures and conditions.

use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use tenure_lab::patience::pause;

/// Polls a future once, and returns whether it is ready.
pub(crate) async fn poll_once<F: Future + ?Sized>(mut future: Pin<&mut F>) -> bool {
    std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_ready())).await
}

/// Polls until the result equals `wanted`.
pub(crate) async fn eventually<T, F>(limit: Duration, what: &str, wanted: T, mut poll: impl FnMut() -> F)
where
    T: PartialEq + Debug,
    F: Future<Output = T>,
{
    let start = Instant::now();
    loop {
        let reply = poll().await;
        if reply == wanted {
            return;
        }
        assert!(start.elapsed() < limit, "{what}: still {reply:?} after {limit:?}, not {wanted:?}");
        tokio::time::sleep(pause(start)).await;
    }
}

/// Gives a request that has been started the time to reach the store.
pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_millis(60)).await;
}
