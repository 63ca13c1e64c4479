//! The history of a run: its events in order, with times from a single clock.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tenure::engine::{Mode, Released};
use tenure::{Clock, Key, Moment, Owner};

use super::Annotation;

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

/// A request to renew a lock or to refresh a queue entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    pub(crate) owner: Owner,
    pub(crate) sent: Moment,
    /// When the client learned that the lock was renewed, if it did.
    pub(crate) confirmed: Option<Moment>,
}

/// Records a history while it happens. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder(Arc<Inner>);

/// Receives each event immediately.
type Sink = Box<dyn FnMut(&Event) + Send>;

/// What becomes of annotations.
enum Annotations {
    Kept(Vec<Annotation>),
    Sent(Box<dyn FnMut(&Annotation) + Send>),
}

struct Inner {
    clock: Arc<dyn Clock>,
    events: Mutex<(Vec<Event>, Option<Sink>)>,
    annotations: Mutex<Annotations>,
    /// `None` unless renewal requests are logged.
    renewals: Mutex<Option<Vec<Renewal>>>,
    /// When each client noticed a restarted or different server.
    noticed_server_changes: Mutex<Vec<(u32, Moment)>>,
    reports_permanent_errors: AtomicBool,
    last_id: AtomicU64,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder").field("clock", &self.clock).finish_non_exhaustive()
    }
}

/// The clock of the machine, which all its processes share.
#[derive(Clone, Copy, Debug)]
pub struct MachineClock;

impl Clock for MachineClock {
    fn now(&self) -> Moment {
        Moment::now()
    }
}

impl Recorder {
    /// A recorder that stamps events by a clock that all clients share.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Recorder {
        let annotations = Mutex::new(Annotations::Kept(Vec::new()));
        Recorder(Arc::new(Inner {
            clock,
            events: Mutex::default(),
            annotations,
            renewals: Mutex::default(),
            noticed_server_changes: Mutex::default(),
            reports_permanent_errors: AtomicBool::new(false),
            last_id: AtomicU64::new(0),
        }))
    }

    /// Creates a recorder for one of several processes, using the machine's clock. It passes each event to `sink`
    /// immediately and keeps nothing. Its IDs differ from those of processes with another `number`.
    #[must_use]
    pub fn of_process(number: u32, sink: impl FnMut(&Event) + Send + 'static) -> Recorder {
        let events = Mutex::new((Vec::new(), Some(Box::new(sink) as Sink)));
        let last_id = AtomicU64::new(u64::from(number) << 32);
        let annotations = Mutex::new(Annotations::Kept(Vec::new()));
        Recorder(Arc::new(Inner {
            clock: Arc::new(MachineClock),
            events,
            annotations,
            renewals: Mutex::default(),
            noticed_server_changes: Mutex::default(),
            reports_permanent_errors: AtomicBool::new(false),
            last_id,
        }))
    }

    /// Passes annotations to `sink` from now on, instead of keeping them. Call it before the first annotation.
    pub fn send_annotations_to(&self, sink: impl FnMut(&Annotation) + Send + 'static) {
        *self.0.annotations.lock().unwrap_or_else(PoisonError::into_inner) =
            Annotations::Sent(Box::new(sink));
    }

    /// Makes workers annotate each [permanent error](Annotation::PermanentError), which the history checker then rejects. Use it
    /// for a run in which the store is only ever unavailable.
    pub fn report_permanent_errors(&self) {
        self.0.reports_permanent_errors.store(true, Ordering::Relaxed);
    }

    pub(crate) fn reports_permanent_errors(&self) -> bool {
        self.0.reports_permanent_errors.load(Ordering::Relaxed)
    }

    /// Adds an annotation.
    pub fn annotate(&self, annotation: Annotation) {
        match &mut *self.0.annotations.lock().unwrap_or_else(PoisonError::into_inner) {
            Annotations::Kept(kept) => kept.push(annotation),
            Annotations::Sent(sink) => sink(&annotation),
        }
    }

    /// Returns the current time of the run's clock.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.0.clock.now()
    }

    /// Returns a new ID for an attempt or a lease.
    #[must_use]
    pub fn next_id(&self) -> u64 {
        self.0.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Adds an event that concerns a key.
    pub fn record(&self, client: u32, key: &Key, what: What) {
        self.push(client, Some(key.clone()), what);
    }

    /// Adds an event that concerns no key.
    pub fn record_plain(&self, client: u32, what: What) {
        self.push(client, None, what);
    }

    /// Adds the result of a query, dated when the query was sent: it may have been true from then on.
    pub fn record_since(&self, asked: Moment, client: u32, key: &Key, what: What) {
        let event = Event { at: asked, client, key: Some(key.clone()), what };
        let mut events = self.0.events.lock().unwrap_or_else(PoisonError::into_inner);
        let index = events.0.partition_point(|event| event.at <= asked);
        events.0.insert(index, event);
    }

    fn push(&self, client: u32, key: Option<Key>, what: What) {
        let mut events = self.0.events.lock().unwrap_or_else(PoisonError::into_inner);
        // Stamped under the lock, so that the order of events is the order of time.
        let event = Event { at: self.0.clock.now(), client, key, what };
        match &mut *events {
            (_, Some(sink)) => sink(&event),
            (events, None) => events.push(event),
        }
    }

    /// Returns the number of events so far.
    pub(crate) fn event_count(&self) -> usize {
        self.0.events.lock().unwrap_or_else(PoisonError::into_inner).0.len()
    }

    /// Logs renewal requests from now on. They have no events, because only their replies tell a client anything.
    pub(crate) fn log_renewals(&self) {
        *self.lock_renewals() = Some(Vec::new());
    }

    pub(super) fn lock_renewals(&self) -> MutexGuard<'_, Option<Vec<Renewal>>> {
        self.0.renewals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the logged renewal requests, in the order in which they were sent.
    pub(crate) fn renewals(&self) -> Vec<Renewal> {
        self.lock_renewals().clone().unwrap_or_default()
    }

    pub(crate) fn noticed_server_changes(&self) -> MutexGuard<'_, Vec<(u32, Moment)>> {
        self.0.noticed_server_changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns everything that has been recorded so far.
    #[must_use]
    pub fn history(&self) -> History {
        let events = self.0.events.lock().unwrap_or_else(PoisonError::into_inner).0.clone();
        let annotations = match &*self.0.annotations.lock().unwrap_or_else(PoisonError::into_inner) {
            Annotations::Kept(kept) => kept.clone(),
            Annotations::Sent(_) => Vec::new(),
        };
        History { events, annotations }
    }
}
