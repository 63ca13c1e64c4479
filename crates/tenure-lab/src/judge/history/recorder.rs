//! Records the history of a run while it happens.
//!
//! All tasks and threads of a process share one [`Recorder`]. It either keeps the events, or passes each to a
//! sink so that they survive if the process is killed. An event gets its time under the mutex of the event
//! list, so the list is in chronological order.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard};

use tenure::Key;
use tenure::engine::{Clock, Moment, Owner};
use tenure::internals::unpoisoned::Mutex;

use super::{Event, History, What};
use crate::judge::Annotation;

/// A request to renew a lock or to refresh a queue entry.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    /// The owner of the lock or the queue entry.
    pub owner: Owner,
    /// When the request was sent.
    pub sent: Moment,
    /// When the client learned that the lock was renewed, if it did.
    pub confirmed: Option<Moment>,
}

/// Receives each event immediately.
type Sink = Box<dyn FnMut(&Event) + Send>;

/// The destination of annotations.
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
    discards: AtomicUsize,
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

/// Records a history while it happens. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder(Arc<Inner>);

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
            discards: AtomicUsize::new(0),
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
            discards: AtomicUsize::new(0),
            last_id,
        }))
    }

    /// Passes annotations to `sink` from now on, instead of keeping them. Call it before the first annotation.
    pub fn send_annotations_to(&self, sink: impl FnMut(&Annotation) + Send + 'static) {
        *self.0.annotations.lock() = Annotations::Sent(Box::new(sink));
    }

    /// Makes workers annotate each [permanent error](Annotation::PermanentError), which the history checker then
    /// rejects. Use it for a run in which the store is only ever unavailable.
    pub fn report_permanent_errors(&self) {
        self.0.reports_permanent_errors.store(true, Ordering::Relaxed);
    }

    pub(crate) fn reports_permanent_errors(&self) -> bool {
        self.0.reports_permanent_errors.load(Ordering::Relaxed)
    }

    /// Adds an annotation.
    pub fn annotate(&self, annotation: Annotation) {
        match &mut *self.0.annotations.lock() {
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
        let mut events = self.0.events.lock();
        let index = events.0.partition_point(|event| event.at <= asked);
        events.0.insert(index, event);
    }

    fn push(&self, client: u32, key: Option<Key>, what: What) {
        let mut events = self.0.events.lock();
        // Stamped under the lock, so that the order of events is the order of time.
        let event = Event { at: self.0.clock.now(), client, key, what };
        match &mut *events {
            (_, Some(sink)) => sink(&event),
            (events, None) => events.push(event),
        }
    }

    /// Returns the number of events so far.
    pub fn event_count(&self) -> usize {
        self.0.events.lock().0.len()
    }

    /// Logs renewal requests from now on. They have no events, because only their replies tell a client anything.
    pub fn log_renewals(&self) {
        *self.lock_renewals() = Some(Vec::new());
    }

    pub(in crate::judge) fn lock_renewals(&self) -> MutexGuard<'_, Option<Vec<Renewal>>> {
        self.0.renewals.lock()
    }

    /// Returns the logged renewal requests, in the order in which they were sent.
    pub fn renewals(&self) -> Vec<Renewal> {
        self.lock_renewals().clone().unwrap_or_default()
    }

    /// Returns which client noticed a change of its server, and when.
    pub fn noticed_server_changes(&self) -> MutexGuard<'_, Vec<(u32, Moment)>> {
        self.0.noticed_server_changes.lock()
    }

    pub(in crate::judge) fn count_discard(&self) {
        self.0.discards.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of acquire requests that the engines did not send, because their callers had left.
    #[must_use]
    pub fn discard_count(&self) -> usize {
        self.0.discards.load(Ordering::Relaxed)
    }

    /// Returns everything that has been recorded so far.
    #[must_use]
    pub fn history(&self) -> History {
        let events = self.0.events.lock().0.clone();
        let annotations = match &*self.0.annotations.lock() {
            Annotations::Kept(kept) => kept.clone(),
            Annotations::Sent(_) => Vec::new(),
        };
        History::new(events).annotated(annotations)
    }
}
