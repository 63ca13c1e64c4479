//! The callers of a rate limit, and the request that some of them share.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::contract::{RateReply, RateRequest, RateTake};

/// Orders the waiters by arrival.
pub(super) type Ticket = u64;

/// Units that the store has granted for a certain time.
#[derive(Clone, Copy)]
pub(super) struct Reservation {
    pub(super) take: RateTake,
    /// By the store's clock, the grant falls due between these two moments.
    pub(super) earliest: Moment,
    pub(super) due: Moment,
}

pub(super) struct Try {
    pub(super) take: RateTake,
    pub(super) reply: oneshot::Sender<Result<RateReply>>,
}

pub(super) struct Waiter {
    pub(super) take: RateTake,
    pub(super) arrived: Moment,
    pub(super) deadline: Option<Moment>,
    /// The store reserves at most a day ahead, so a waiter whose units are further away asks again at this time.
    pub(super) not_before: Moment,
    /// `None` means that the units cannot be had by the deadline.
    pub(super) reply: oneshot::Sender<Result<Option<Reservation>>>,
}

impl Waiter {
    pub(super) fn patience(&self, now: Moment) -> Duration {
        self.deadline.map_or(Duration::MAX, |deadline| deadline.since(now))
    }

    pub(super) fn can_use(&self, Reservation { take, due, .. }: &Reservation) -> bool {
        let has_same_settings = (self.take.interval, self.take.burst) == (take.interval, take.burst);
        has_same_settings
            && self.take.cost <= take.cost
            && self.deadline.is_none_or(|deadline| *due <= deadline)
    }
}

/// What the engine has last reported about a request. An engine without a queue reports nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Submitted,
    PassedOver,
    Withdrawn,
    Sent(Moment),
}

/// The callers that share one request, in the order in which the store serves them.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) resets: Vec<oneshot::Sender<Result<()>>>,
    pub(super) tries: Vec<Try>,
    pub(super) waiters: Vec<(Ticket, Waiter)>,
    /// The waiters before this ticket reserve. The others ask only for units that are free.
    pub(super) reserving_end: Ticket,
    pub(super) stage: Stage,
    pub(super) was_rebuilt: bool,
}

impl Batch {
    pub(super) fn drop_cancelled(&mut self) {
        self.resets.retain(|reply| !reply.is_closed());
        self.tries.retain(|call| !call.reply.is_closed());
        self.waiters.retain(|(_, waiter)| !waiter.reply.is_closed());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.resets.is_empty() && self.tries.is_empty() && self.waiters.is_empty()
    }

    pub(super) fn request(&self, name: &Key, now: Moment) -> RateRequest {
        let take_of = |(ticket, waiter): &(Ticket, Waiter)| {
            let max_delay = if *ticket < self.reserving_end { RateTake::MAX_DELAY } else { Duration::ZERO };
            RateTake { max_delay: waiter.patience(now).min(max_delay), ..waiter.take }
        };
        let takes = self.tries.iter().map(|call| call.take).chain(self.waiters.iter().map(take_of));
        RateRequest { reset: !self.resets.is_empty(), ..RateRequest::new(name.clone(), takes.collect()) }
    }

    pub(super) fn fail(self, error: &Error) {
        // A caller that has gone away needs no reply, here and below.
        for reply in self.resets {
            let _ = reply.send(Err(error.clone()));
        }
        for Try { reply, .. } in self.tries {
            let _ = reply.send(Err(error.clone()));
        }
        for (_, Waiter { reply, .. }) in self.waiters {
            let _ = reply.send(Err(error.clone()));
        }
    }
}
