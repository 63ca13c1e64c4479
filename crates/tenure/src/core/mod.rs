//! The engine-independent core below every primitive. An acquire passes through these modules in order:
//!
//! 1. [`local_queue`]: the task joins the client's other tasks that want the same key in the same mode.
//! 2. [`acquire`]: an operation of that queue requests the key from the engine, and waits in the store's queue if
//!    necessary. It knows the tasks only as [`waiters`]. [`handoff`] decides when a lock from that queue is delivered.
//! 3. [`hold`]: the grant becomes a hold, which leases refer to. One task's use of a hold is a turn, and passing the
//!    hold to the next task is a local handoff.
//! 4. [`renewer`]: the hold is renewed until it is released, and its loss is reported.
//!
//! [`operations`] completes requests whose caller has gone away, [`releases`] tracks the releases in flight, and
//! [`undo`] retries those that failed. [`release_limit`] keeps a mass of releases from flooding the engine.
//! [`queue_entry`] connects a waiting acquisition to the renewer. [`work`] keeps a lock until the work under it has
//! ended, and [`store_events`] remembers failed connections and changes of server. Every request passes through
//! [`engine`]. [`rate`] serves rate limits, which hold no lock.
//!
//! Labels such as R3 refer to the rules in `DESIGN.md`.

pub(crate) mod acquire;
mod arrivals;
mod engine;
mod handoff;
pub(crate) mod hold;
pub(crate) mod local_queue;
pub(crate) mod operations;
mod pause;
mod queue_entry;
pub(crate) mod rate;
mod release_limit;
mod releases;
pub(crate) mod renewer;
mod store_events;
mod undo;
mod waiters;
pub(crate) mod work;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use self::engine::EngineHandle;
use self::hold::LossCause;
use self::local_queue::LocalQueues;
use self::rate::RateLimits;
use self::release_limit::ReleaseLimit;
use self::releases::Releases;
use self::renewer::Renewer;
use self::store_events::StoreEvents;
use self::undo::ReleaseTime;
use self::work::RunningWork;
use crate::base::background::Background;
use crate::base::error::{Error, Result, closed};
use crate::base::guarantees::Guarantees;
use crate::base::observe::{ClassMeters, DEFAULT_CLASS};
use crate::base::request_slots::RequestSlots;
use crate::base::shutdown::runtime_shut_down;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Engine, EventListener, StoreEvent};
use crate::policy::PolicyStates;

/// A map for the path of every acquire and release, where the default hasher took a tenth of all instructions. Each map
/// has a random seed, and holds only the keys that are in use.
type FastMap<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// How many pages of listings a client reads concurrently. Each page may scan much of the store.
const MAX_CONCURRENT_LISTINGS: usize = 2;

/// The state that all handles of a client share.
pub(crate) struct Core {
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) background: Background,
    pub(crate) renewer: Arc<Renewer>,
    pub(crate) guarantees: Guarantees,
    /// The releases in flight. A single attempt waits for them before it sends its request.
    pub(crate) releases: Arc<Releases>,
    /// The releases that are retried in the background. The store may be down, so a single attempt waits for them only
    /// if it finds the key busy.
    undos: Arc<Releases>,
    pub(crate) release_limit: Arc<ReleaseLimit>,
    pub(crate) listings: RequestSlots,
    /// A client prunes one batch at a time, because concurrent batches would compete for the same rows.
    pub(crate) pruning: RequestSlots,
    pub(crate) default_ttl: Duration,
    /// Whether even a fresh handoff gets its full TTL before it is delivered.
    pub(crate) extends_every_handoff: AtomicBool,
    /// The end of the restart wait on the client's first server. See [`start_of_limit`](Core::start_of_limit).
    limits_count_from: AtomicU64,
    queues: LocalQueues,
    rate_limits: RateLimits,
    pub(crate) policy_states: PolicyStates,
    pub(crate) running_work: RunningWork,
    store_events: Arc<StoreEvents>,
    default_meters: Arc<ClassMeters>,
    meters: Mutex<HashMap<&'static str, Arc<ClassMeters>>>,
    closed: AtomicBool,
    closing: Notify,
}

impl Core {
    pub(crate) fn new(engine: Arc<dyn Engine>, background: Background, default_ttl: Duration) -> Arc<Core> {
        let guarantees = engine.guarantees();
        let engine = Arc::new(EngineHandle::new(engine, &background));
        let renewer = Renewer::start(engine.clone(), &background);
        let store_events = Arc::default();
        engine.plain.subscribe(listener(&renewer, &store_events, &background));
        Arc::new(Core {
            renewer,
            store_events,
            releases: Arc::default(),
            undos: Arc::default(),
            release_limit: Arc::new(ReleaseLimit::new(&background)),
            listings: RequestSlots::new(MAX_CONCURRENT_LISTINGS, &background),
            pruning: RequestSlots::new(1, &background),
            rate_limits: RateLimits::new(),
            default_meters: Arc::new(ClassMeters::new(guarantees.engine, DEFAULT_CLASS)),
            engine,
            background,
            guarantees,
            default_ttl,
            extends_every_handoff: AtomicBool::new(false),
            limits_count_from: AtomicU64::new(0),
            queues: LocalQueues::default(),
            policy_states: PolicyStates::default(),
            running_work: RunningWork::default(),
            meters: Mutex::default(),
            closed: AtomicBool::new(false),
            closing: Notify::new(),
        })
    }

    /// Returns from when the limit of a wait counts that has begun at `began`. Programs often start together with their
    /// store, so the time in which the client's first server grants no lock does not count.
    pub(crate) fn start_of_limit(&self, began: Moment) -> Moment {
        began.max(Moment::from_nanos(self.limits_count_from.load(Ordering::Acquire)))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Resolves when the client has been closed.
    pub(crate) async fn closed(&self) {
        // A `Notified` receives `notify_waiters` from its creation on, so no close falls between it and the check.
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Fails if the client has been closed, or has no runtime for its requests any more.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_closed() || !self.background.can_run_requests() {
            return Err(self.closed_error());
        }
        Ok(())
    }

    /// Returns the error for a call that the client can no longer serve, or whose operation was dropped.
    pub(crate) fn closed_error(&self) -> Error {
        // A runtime drops its tasks in any order, so an operation can end before the shutdown has been noticed.
        if !self.is_closed() && self.background.callers_runtime().is_some() {
            runtime_shut_down()
        } else {
            closed()
        }
    }

    /// Fails all waiting tasks with `Closed`, marks all holds as lost, and releases those that no
    /// [running work](work) uses. Returns whether a lock was held.
    pub(crate) fn close(self: &Arc<Self>) -> bool {
        self.closed.store(true, Ordering::Release);
        self.closing.notify_waiters();
        self.rate_limits.close();
        let mut queues: Vec<_> = self.queues.lock().values().filter_map(Weak::upgrade).collect();
        // A fixed order keeps simulations deterministic.
        queues.sort_by(|one, other| one.id.cmp(&other.id));
        let mut had_lock = false;
        for queue in queues {
            for hold in queue.close(self) {
                had_lock |= !hold.degraded;
                hold.lose(LossCause::Closed);
                if !self.running_work.defer_release(&queue, &hold) {
                    queue.hold_lost(self, &hold, ReleaseTime::Now);
                }
            }
        }
        had_lock
    }

    pub(crate) fn meters(&self, class: &'static str) -> Arc<ClassMeters> {
        if class == DEFAULT_CLASS {
            return self.default_meters.clone();
        }
        let mut meters = self.meters.lock();
        meters
            .entry(class)
            .or_insert_with(|| Arc::new(ClassMeters::new(self.guarantees.engine, class)))
            .clone()
    }
}

/// Returns the listener through which an engine reaches the core. The engine owns it, so it must not keep the renewer
/// alive, which owns the engine.
fn listener(
    renewer: &Arc<Renewer>,
    store_events: &Arc<StoreEvents>,
    background: &Background,
) -> EventListener {
    let renewer = Arc::downgrade(renewer);
    let store_events = store_events.clone();
    let background = background.clone();
    let on_event = {
        let renewer = renewer.clone();
        move |event| match (event, renewer.upgrade()) {
            (StoreEvent::LossHint(owner), Some(renewer)) => renewer.handle_loss_hint(owner),
            (StoreEvent::LocksMayBeLost, Some(renewer)) => renewer.recheck_all(),
            (event, _) => store_events.record(event, background.now()),
        }
    };
    let has_leases = move || renewer.upgrade().is_some_and(|renewer| renewer.has_holds());
    EventListener::new(on_event).with_leases(has_leases)
}
