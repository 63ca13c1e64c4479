//! Messages that are held back on chosen connections, and delivered when the test says so.
//!
//! A stall first *chooses* connections by their requests. It then *holds* everything that travels in its direction on
//! them, including the sender's closing of the connection. Once it is *released*, the messages arrive in order. The
//! proxy's thread and the test share one `Progress` behind a watch channel; no lock is held across an await.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Direction;

/// Holds back one direction of some connections, as a paused server or a slow network does. See
/// [`Proxy::stall`](super::Proxy::stall). Clones refer to the same stall.
#[derive(Clone, Debug)]
pub struct Stall {
    direction: Direction,
    progress: Arc<watch::Sender<Progress>>,
}

/// What became of the messages that a [`Stall`] held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// How long the first message was held.
    pub held_for: Duration,
    /// How many messages were passed on. The others were dropped because their receiver had closed the connection.
    pub sent: usize,
    /// How many of the late requests the server replied to.
    pub answered: usize,
}

#[derive(Debug, Default)]
struct Progress {
    has_stopped_choosing: bool,
    has_chosen: bool,
    is_released: bool,
    first_held: Option<Instant>,
    /// Messages that have been neither passed on nor dropped.
    pending: usize,
    sent: usize,
    answered: usize,
}

impl Stall {
    /// Creates a stall of the messages that travel in one direction.
    pub fn new(direction: Direction) -> Stall {
        Stall { direction, progress: Arc::default() }
    }

    /// Chooses no further connections. Those already chosen stay stalled.
    pub fn stop_choosing(&self) {
        self.progress.send_modify(|progress| progress.has_stopped_choosing = true);
    }

    /// Whether a connection has been chosen.
    #[must_use]
    pub fn has_chosen(&self) -> bool {
        self.progress.borrow().has_chosen
    }

    /// How long ago the first message was held; `None` if there was none.
    #[must_use]
    pub fn held_for(&self) -> Option<Duration> {
        self.progress.borrow().first_held.map(|first_held| first_held.elapsed())
    }

    /// Ends the stall, and waits until every held message has been passed on or dropped. Returns `None` if nothing was
    /// held.
    ///
    /// # Cancel safety
    /// The delivery continues if the future is dropped.
    pub async fn deliver(&self) -> Option<Delivery> {
        let held_for = self.held_for();
        self.progress.send_modify(|progress| progress.is_released = true);
        let mut receiver = self.progress.subscribe();
        let progress = receiver.wait_for(|progress| progress.pending == 0).await.ok()?;
        Some(Delivery { held_for: held_for?, sent: progress.sent, answered: progress.answered })
    }

    pub(super) fn is_choosing(&self) -> bool {
        let progress = self.progress.borrow();
        !progress.has_stopped_choosing && !progress.is_released
    }

    pub(super) fn is_released(&self) -> bool {
        self.progress.borrow().is_released
    }

    /// Whether a message has been neither passed on nor dropped.
    pub(super) fn is_holding(&self) -> bool {
        self.progress.borrow().pending > 0
    }

    /// Notes that a connection has been chosen.
    pub fn mark_chosen(&self) {
        self.progress.send_modify(|progress| progress.has_chosen = true);
    }

    /// Holds a message of a chosen connection, unless it travels the other way or the stall has ended.
    pub fn hold(&self, direction: Direction) -> Option<Held> {
        let is_held = self.progress.send_if_modified(|progress| {
            if direction != self.direction || progress.is_released {
                return false;
            }
            progress.first_held.get_or_insert_with(Instant::now);
            progress.pending += 1;
            true
        });
        is_held.then(|| Held(self.progress.clone()))
    }
}

/// Accompanies a held message. [`Stall::deliver`] waits until all of these are dropped.
#[derive(Debug)]
pub struct Held(Arc<watch::Sender<Progress>>);

impl Held {
    /// Waits until the stall ends.
    pub async fn released(&self) {
        // The wait cannot fail, because `self` keeps the sender alive.
        let _ = self.0.subscribe().wait_for(|progress| progress.is_released).await;
    }

    /// Counts the message as passed on.
    pub fn mark_sent(&self) {
        self.0.send_modify(|progress| progress.sent += 1);
    }

    /// Counts the message as answered.
    pub fn mark_answered(&self) {
        self.0.send_modify(|progress| progress.answered += 1);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.send_modify(|progress| progress.pending -= 1);
    }
}
