//! Single messages that are held back, and delivered one by one in the order that the test chooses.
//!
//! A trap is *set* until it is stopped. Each message that it has caught has a dedicated [`Stall`], and stays held until
//! it is delivered or its connection ends.
//!
//! The proxy's thread takes the lock of [`Traps`], and then that of one trap at a time. It calls a trap's closure with
//! only the first, so a closure may inspect other traps, but must not set one. No lock is held across an await.

use std::sync::{Arc, MutexGuard};

use tenure::internals::unpoisoned::Mutex;

use super::stall::Held;
use super::{Direction, Message, Protocol, Stall};

/// What a message is to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request of the client.
    Request,
    /// The reply to a request.
    Reply,
    /// A notification or a watch event.
    Push,
}

/// Holds the messages that its closure chooses. See [`Proxy::trap`](super::Proxy::trap). Clones refer to the same trap.
#[derive(Clone, Debug, Default)]
pub struct Trap(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    is_stopped: bool,
    caught: Vec<Caught>,
}

/// A message that a trap has caught.
#[derive(Clone, Debug)]
pub struct Caught {
    /// What the message is.
    pub kind: Kind,
    /// The number of its connection.
    pub connection: u64,
    stall: Stall,
}

impl Trap {
    /// Returns the messages that have been caught so far, in order, including those that were delivered.
    #[must_use]
    pub fn caught(&self) -> Vec<Caught> {
        self.lock().caught.clone()
    }

    /// Returns the first message that was caught.
    #[must_use]
    pub fn first(&self) -> Option<Caught> {
        self.lock().caught.first().cloned()
    }

    /// Catches no further messages. Those already caught stay held.
    pub fn stop(&self) {
        self.lock().is_stopped = true;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn catch(&self, kind: Kind, message: &Message<'_>) -> Option<Held> {
        let mut state = self.lock();
        // The test may have stopped the trap while its closure ran, and would then never deliver this message.
        if state.is_stopped {
            return None;
        }
        let stall = Stall::new(message.direction);
        let held = stall.hold(message.direction);
        state.caught.push(Caught { kind, connection: message.connection, stall });
        held
    }
}

impl Caught {
    /// Returns whether the message has been neither passed on nor dropped with its connection.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.stall.is_holding()
    }

    /// Returns whether `later` travels behind this message, so that it cannot arrive first.
    #[must_use]
    pub fn blocks(&self, later: &Message<'_>) -> bool {
        self.connection == later.connection
            && (self.kind == Kind::Request) == (later.direction == Direction::Request)
    }

    /// Lets the message pass, and waits until it has. That includes the wait for any held message ahead of it. For a
    /// request, it also waits up to a second for the server's reply to reach the proxy.
    ///
    /// # Cancel safety
    /// The delivery continues if the future is dropped.
    pub async fn deliver(&self) {
        self.stall.deliver().await;
    }
}

type Choose = Box<dyn FnMut(Kind, &Message<'_>) -> bool + Send>;

/// The traps of a proxy that are still set, oldest first.
#[derive(Default)]
pub(super) struct Traps(Mutex<Vec<(Trap, Choose)>>);

impl Traps {
    pub(super) fn set(&self, choose: Choose) -> Trap {
        let trap = Trap::default();
        self.lock().push((trap.clone(), choose));
        trap
    }

    pub(super) fn catch(&self, protocol: &dyn Protocol, message: &Message<'_>) -> Option<Held> {
        let mut traps = self.lock();
        traps.retain(|(trap, _)| !trap.lock().is_stopped);
        if traps.is_empty() {
            return None;
        }
        let kind = match message.direction {
            Direction::Request => protocol.is_request(message.bytes).then_some(Kind::Request)?,
            Direction::Reply => protocol.kind_of_reply(message.bytes)?,
        };
        traps
            .iter_mut()
            .find_map(|(trap, choose)| choose(kind, message).then(|| trap.catch(kind, message))?)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Trap, Choose)>> {
        self.0.lock()
    }
}
