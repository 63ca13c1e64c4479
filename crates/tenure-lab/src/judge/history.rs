//! The history of a run: its events in order, with times from a single clock.

use std::fmt;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner, Released};

use super::Annotation;

mod recorder;

pub use self::recorder::Renewal;
pub use self::recorder::{MachineClock, Recorder};

/// Identifies one attempt to acquire.
pub type Attempt = u64;
/// Identifies one lease.
pub type LeaseId = u64;

/// An event in a history.
#[derive(Clone, Debug)]
pub struct Event {
    /// The time of the event, by a clock that all clients of the run share.
    pub at: Moment,
    /// The client that observed the event.
    pub client: u32,
    /// The key that the event concerns, if any.
    pub key: Option<Key>,
    /// The kind of event, with its details.
    pub what: What,
}

/// The outcome of an attempt that produced no lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The key was held, and the attempt did not wait.
    Busy,
    /// The lock was not granted before the wait's timeout.
    TimedOut,
    /// The task was cancelled.
    Cancelled,
    /// The attempt failed, and certainly had no effect.
    Failed(String),
    /// The attempt failed, but may have taken effect. The checker never assumes that it did not.
    Unknown(String),
}

/// The kinds of events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// A task starts to acquire the key.
    AcquireBegins {
        /// This attempt.
        attempt: Attempt,
        /// The requested mode.
        mode: Mode,
    },
    /// A holder starts to change its mode without releasing the lock. From this moment, the new lease counts instead of
    /// the old one.
    ConversionBegins {
        /// This attempt.
        attempt: Attempt,
        /// The holder's current lease.
        lease: LeaseId,
        /// The requested mode.
        mode: Mode,
    },
    /// The attempt ended in a lease.
    Acquired {
        /// The attempt.
        attempt: Attempt,
        /// The lease.
        lease: LeaseId,
        /// The acquisition to which the lease belongs.
        owner: Owner,
        /// The fencing token.
        token: u64,
        /// The end of the lease's stated validity.
        valid_until: Moment,
    },
    /// The attempt ended without a lease.
    AcquireEnds {
        /// The attempt.
        attempt: Attempt,
        /// The outcome.
        outcome: Outcome,
    },
    /// A lease states its validity, which grows with renewals.
    Stated {
        /// The lease.
        lease: LeaseId,
        /// The end of the lease's stated validity.
        valid_until: Moment,
    },
    /// The holder was notified that the lease is lost.
    ToldLost {
        /// The lease.
        lease: LeaseId,
    },
    /// The holder releases the lease; from here on it no longer counts.
    ReleaseBegins {
        /// The lease.
        lease: LeaseId,
    },
    /// The release has ended.
    ReleaseEnds {
        /// The lease.
        lease: LeaseId,
        /// The reply, or `None` if the outcome is unknown.
        answer: Option<Released>,
    },
    /// The holder reads the protected register, which must reject older holders from then on.
    Enters {
        /// The holder's lease.
        lease: LeaseId,
        /// The holder's fencing token.
        token: u64,
    },
    /// The register replied.
    Entered {
        /// The holder's lease.
        lease: LeaseId,
        /// The register's value, or `None` if the token was rejected.
        value: Option<u64>,
    },
    /// The holder writes to the register.
    Writes {
        /// The holder's lease.
        lease: LeaseId,
        /// The holder's fencing token.
        token: u64,
        /// The value to write.
        value: u64,
    },
    /// The register replied.
    Written {
        /// The holder's lease.
        lease: LeaseId,
        /// Whether it was accepted.
        accepted: bool,
    },
    /// The register that the key protects saw a write.
    Wrote {
        /// The writer's lease.
        lease: LeaseId,
        /// The writer's fencing token.
        token: u64,
        /// Whether it was accepted.
        accepted: bool,
    },

    /// A client sends an acquire request to the engine.
    ClaimBegins {
        /// The acquisition.
        owner: Owner,
        /// The requested mode.
        mode: Mode,
    },
    /// An acquire request failed, but may have taken effect.
    ClaimUnknown {
        /// The acquisition.
        owner: Owner,
        /// When it was sent.
        sent: Moment,
    },
    /// A client learns that an acquisition holds the key: by a reply, a notification or a refresh.
    Granted {
        /// The acquisition.
        owner: Owner,
    },
    /// A client learns that an acquisition is queued.
    Queued {
        /// The acquisition.
        owner: Owner,
        /// When the request that got this reply was sent.
        sent: Moment,
    },
    /// A client learns that an acquisition neither holds nor is queued.
    Gone {
        /// The acquisition.
        owner: Owner,
    },
    /// A client stops listening for an acquisition's wakeup.
    StoppedListening {
        /// The acquisition.
        owner: Owner,
    },
    /// A waiter was woken without being given the key.
    Woken {
        /// The acquisition.
        owner: Owner,
    },
    /// A client sends a release to the engine.
    GiveBegins {
        /// The acquisition.
        owner: Owner,
    },
    /// The engine answered a release.
    Given {
        /// The acquisition.
        owner: Owner,
        /// When the release was sent.
        sent: Moment,
        /// The reply.
        answer: Released,
    },

    /// An independent inspection of the store shows the key's holders.
    Seen {
        /// The acquisitions.
        holders: Vec<Owner>,
    },
    /// The client died, or was partitioned permanently.
    Died,
    /// The client's process is paused from here on, and can report nothing.
    StandsStill,
    /// The process resumes.
    GoesOn,
    /// A fault was injected or healed. The text is for display only.
    Fault(String),
    /// No fault is active from this moment on, and the effects of earlier faults have ended.
    Calm,
    /// The store's content at the end of the run, after all clients have left and every TTL has passed.
    End {
        /// The number of holders.
        holders: usize,
        /// The number of queue entries.
        waiters: usize,
        /// The number of wakeups that still have a listener.
        listeners: usize,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} client {} ", self.at, self.client)?;
        if let Some(key) = &self.key {
            write!(f, "{key:?} ")?;
        }
        write!(f, "{:?}", self.what)
    }
}

/// All events of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: Vec<Event>,
    annotations: Vec<Annotation>,
}

impl History {
    /// Creates a history from events, which must be in chronological order.
    #[must_use]
    pub fn new(events: Vec<Event>) -> History {
        History { events, annotations: Vec::new() }
    }

    /// Adds annotations.
    #[must_use]
    pub fn annotated(mut self, annotations: impl IntoIterator<Item = Annotation>) -> History {
        self.annotations.extend(annotations);
        self
    }

    /// The facts that accompany the events, in no particular order.
    #[must_use]
    pub fn annotations(&self) -> &[Annotation] {
        &self.annotations
    }

    /// The events, in order.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }
}
