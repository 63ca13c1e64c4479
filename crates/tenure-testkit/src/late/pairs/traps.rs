//! Catches the two messages of a case, and delivers them.

use std::collections::HashSet;
use std::time::Duration;

use tenure::Key;
use tenure_lab::proxy::{Caught, Kind, Message, Proxy, Trap};
use tokio::time::{sleep, timeout};

use super::case::{Case, Hold, Order, Target};

/// How long a delivery is awaited. It does not complete while the other message is ahead of it on its connection.
const DELIVERY_WAIT: Duration = Duration::from_millis(200);
/// Lets the client read one message before the next arrives on another connection.
const SPACING: Duration = Duration::from_millis(1);

/// The traps of a case.
pub(super) struct Traps {
    pub(super) first: Trap,
    pub(super) second: Trap,
}

impl Traps {
    pub(super) fn set(proxy: &Proxy, case: Case, key: &Key) -> Traps {
        let mut chooser = Chooser::new(case.first, key);
        let first = proxy.trap(move |kind, message| chooser.choose(kind, message));
        let mut chooser = Chooser::new(case.second, key);
        let earlier = first.clone();
        let second = proxy.trap(move |kind, message| {
            let can_be_second = |first: Caught| case.order == Order::InOrder || !first.blocks(message);
            earlier.first().is_some_and(can_be_second) && chooser.choose(kind, message)
        });
        Traps { first, second }
    }

    pub(super) fn are_both_holding(&self) -> bool {
        [&self.first, &self.second].iter().all(|trap| trap.first().is_some_and(|caught| caught.is_held()))
    }
}

/// Stops a trap and delivers its messages. The requests go first, so that a freeze also catches their replies, and the
/// client receives all replies in the order in which the server sent them.
pub(super) async fn deliver(trap: &Trap) {
    for request in trap.caught().iter().filter(|caught| caught.kind == Kind::Request) {
        pass(request).await;
    }
    trap.stop();
    for caught in trap.caught().iter().filter(|caught| caught.is_held()) {
        pass(caught).await;
    }
}

async fn pass(caught: &Caught) {
    // The delivery continues after the timeout.
    let _ = timeout(DELIVERY_WAIT, caught.deliver()).await;
    sleep(SPACING).await;
}

/// Recognizes the messages of one target.
struct Chooser {
    target: Target,
    key: String,
    /// How many messages of the target's kind there have been.
    seen: usize,
    /// The connections on which a freeze has caught a message.
    frozen: HashSet<u64>,
}

impl Chooser {
    fn new(target: Target, key: &Key) -> Chooser {
        Chooser { target, key: key.to_string(), seen: 0, frozen: HashSet::new() }
    }

    fn choose(&mut self, kind: Kind, message: &Message<'_>) -> bool {
        if !self.frozen.is_empty() {
            // Logins pass, or the client could not send its further requests before the delivery.
            if kind == Kind::Request && message.holds(&self.key) {
                self.frozen.insert(message.connection);
            }
            return self.frozen.contains(&message.connection);
        }
        let is_candidate = match self.target.hold {
            Hold::Request => kind == Kind::Request,
            Hold::Push => kind == Kind::Push,
            // The proxy does not know the request of a reply in every protocol.
            Hold::Reply | Hold::Freeze => {
                kind == Kind::Reply && (message.request.is_empty() || message.answers(&self.key))
            }
        };
        self.seen += usize::from(is_candidate);
        let is_chosen = is_candidate && self.seen == self.target.message + 1;
        if is_chosen && self.target.hold == Hold::Freeze {
            self.frozen.insert(message.connection);
        }
        is_chosen
    }
}
