//! The runtimes, clock and random numbers of a client.
//!
//! # Threads
//!
//! | Constructor | Requests run on | Renewals run on |
//! | --- | --- | --- |
//! | [`Background::threads`] | The thread `tenure-requests` | The thread `tenure-renewals` |
//! | [`Background::current_runtime`] | The caller's runtime | The thread `tenure-renewals` |
//! | [`Background::on_this_runtime`] | The caller's runtime | The caller's runtime |
//!
//! With a thread for requests, neither a blocked task nor the end of the caller's runtime can drop a request in flight
//! (cancel safety, R3). With a thread for renewals, a stuck request cannot starve them (renewal, R2).
//!
//! # Shutdown
//!
//! Work that must not be lost, such as a release, holds an [`Owed`] guard. When the last handle of a client is dropped,
//! [`Background::drain_blocking`] waits a bounded time for those guards. [`Background::stop`] then ends the threads,
//! which drops the remaining tasks. Stopping is final, and a thread never waits for its own end.
//!
//! # Lock order
//!
//! `drain_blocking` holds the list of threads while it locks the mutex of the pending count. No other locks are nested.

#![allow(clippy::disallowed_methods, reason = "this module provides time and random numbers to all others")]

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Weak, mpsc};
use std::time::Duration;

use rand::rngs::{SmallRng, SysRng};
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

use super::error::{Error, ErrorKind, Result};
use super::key::Owner;
use super::shutdown::ShutdownWatch;
use super::time::{Moment, since_1970};
use super::unpoisoned::Mutex;

/// The number of threads of a client that does not use the caller's runtime.
const OWN_THREADS: usize = 2;

/// How long to wait for a thread to end. The thread only has to finish the poll in progress.
const STOP_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of log events that may wait for the request runtime. Further ones are dropped.
const MAX_QUEUED_EVENTS: usize = 10_000;

thread_local! {
    /// Set only on a renewal thread, to the client that owns it.
    static RENEWS_FOR: RefCell<Weak<Inner>> = const { RefCell::new(Weak::new()) };
}

/// `rand::make_rng` can use the thread's generator, which repeats its parent's numbers after a fork.
pub(crate) fn seeded_by_the_system() -> SmallRng {
    SmallRng::try_from_rng(&mut SysRng).expect("the operating system provides random numbers")
}

/// Runs `log` here, or on the request runtime if this is a renewal thread. The program's subscriber may block, and that
/// thread must keep renewing leases and reporting losses.
pub fn log_off_renewal_thread(log: impl FnOnce() + Send + 'static) {
    let Ok(Some(client)) = RENEWS_FOR.try_with(|client| client.borrow().upgrade()) else { return log() };
    if let Ok(slot) = client.event_slots.clone().try_acquire_owned() {
        Background(client).spawn(async move {
            log();
            drop(slot);
        });
    }
}

/// A monotonic clock that keeps running while the machine is suspended.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the current time.
    fn now(&self) -> Moment;

    /// Returns the time since the Unix epoch. The default, which suits simulations, takes the clock's origin as the
    /// epoch.
    fn since_1970(&self) -> Duration {
        Duration::from_nanos(self.now().as_nanos())
    }
}

/// The machine's own clocks.
#[derive(Clone, Copy, Debug)]
struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Moment {
        Moment::now()
    }

    fn since_1970(&self) -> Duration {
        since_1970()
    }
}

/// The clock of a Tokio runtime, which tests may pause.
#[derive(Debug)]
struct RuntimeClock(tokio::time::Instant);

impl Clock for RuntimeClock {
    fn now(&self) -> Moment {
        Moment::from_nanos(0) + self.0.elapsed()
    }
}

/// The runtimes, clock and random numbers of one client. It is cheap to clone.
///
/// [`connect`](crate::connect()) creates one itself. Create one explicitly to open an engine with options, to write an
/// engine, or to run a client in a simulation.
#[doc(alias("Runtime", "Executor"))]
#[derive(Clone)]
pub struct Background(Arc<Inner>);

struct Inner {
    requests: Handle,
    renewals: Handle,
    /// Set if the request runtime can shut down while renewals continue.
    callers_runtime: Option<Arc<ShutdownWatch>>,
    /// Whether the renewal runtime replaces the request runtime after its shutdown.
    has_fallback: AtomicBool,
    clock: Arc<dyn Clock>,
    random: Mutex<SmallRng>,
    pending: Pending,
    event_slots: Arc<Semaphore>,
    threads: Mutex<Vec<Thread>>,
}

/// One of the client's own threads.
struct Thread {
    id: std::thread::ThreadId,
    /// Dropping this sender ends the thread.
    stop: oneshot::Sender<()>,
    /// Disconnects once the thread has dropped all its tasks.
    ended: mpsc::Receiver<()>,
}

impl fmt::Debug for Background {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Background({} pending)", self.0.pending.count())
    }
}

impl Background {
    /// Starts two threads and uses the machine's clock. This is a client's default.
    ///
    /// # Errors
    /// `Internal` if the threads cannot be started.
    pub fn threads() -> Result<Background> {
        let (requests, stop_requests) = start_thread("tenure-requests")?;
        let (renewals, stop_renewals) = start_thread("tenure-renewals")?;
        let random = seeded_by_the_system();
        let threads = vec![stop_requests, stop_renewals];
        Ok(Background::new(requests, renewals, Arc::new(BootClock), random, threads))
    }

    /// Like [`threads`](Background::threads), but runs requests on the caller's Tokio runtime. Only renewals have a
    /// dedicated thread.
    ///
    /// On a current-thread runtime, this saves two thread switches per request. In return, requests stall while that
    /// runtime is blocked. After it has shut down, calls fail with `Closed`, and locks are no longer released.
    ///
    /// # Errors
    /// `Internal` outside a Tokio runtime, or if the thread cannot be started.
    pub fn current_runtime() -> Result<Background> {
        let requests = Handle::try_current().map_err(|error| {
            Error::new(ErrorKind::Internal, "the call must be made inside a Tokio runtime")
                .source_error(error)
        })?;
        let (renewals, stop) = start_thread("tenure-renewals")?;
        Ok(Background::new(requests, renewals, Arc::new(BootClock), seeded_by_the_system(), vec![stop]))
    }

    /// Uses the current Tokio runtime, its clock, and seeded random numbers. This is meant for simulations.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    #[must_use]
    pub fn on_this_runtime(seed: u64) -> Background {
        let clock = Arc::new(RuntimeClock(tokio::time::Instant::now()));
        Background::on_this_runtime_with(seed, clock)
    }

    /// Like [`on_this_runtime`](Background::on_this_runtime), with the given clock, which the clients of one simulation
    /// share.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    #[must_use]
    pub fn on_this_runtime_with(seed: u64, clock: Arc<dyn Clock>) -> Background {
        let here = Handle::current();
        Background::new(here.clone(), here, clock, SmallRng::seed_from_u64(seed), Vec::new())
    }

    /// Uses the current Tokio runtime and its clock, for the retry delays of callers that have no client.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    #[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
    pub(crate) fn for_pauses() -> Background {
        let clock = Arc::new(RuntimeClock(tokio::time::Instant::now()));
        let here = Handle::current();
        Background::new(here.clone(), here, clock, seeded_by_the_system(), Vec::new())
    }

    fn new(
        requests: Handle,
        renewals: Handle,
        clock: Arc<dyn Clock>,
        random: SmallRng,
        threads: Vec<Thread>,
    ) -> Background {
        let has_only_a_renewal_thread = threads.len() == 1;
        let callers_runtime = has_only_a_renewal_thread.then(|| Arc::new(ShutdownWatch::new(&requests)));
        let has_renewal_thread = !threads.is_empty();
        let background = Background(Arc::new(Inner {
            requests,
            renewals,
            callers_runtime,
            has_fallback: AtomicBool::new(false),
            clock,
            random: Mutex::new(random),
            pending: Pending::default(),
            event_slots: Arc::new(Semaphore::new(MAX_QUEUED_EVENTS)),
            threads: Mutex::new(threads),
        }));
        if has_renewal_thread {
            let client = background.clone();
            // This is the first task of that thread.
            background.renewals().spawn(async move { client.mark_renewal_thread() });
        }
        background
    }

    /// Tells [`log_off_renewal_thread`] that the client's renewals depend on the current thread.
    pub(crate) fn mark_renewal_thread(&self) {
        RENEWS_FOR.set(Arc::downgrade(&self.0));
    }

    /// Returns the current time by the client's clock.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.0.clock.now()
    }

    /// Converts a moment to an `Instant`. A moment in the past becomes now.
    pub(crate) fn instant(&self, moment: Moment) -> std::time::Instant {
        // tokio's `Instant` can be paused, like the client's clock.
        (tokio::time::Instant::now() + moment.since(self.now())).into_std()
    }

    /// Returns the time since the Unix epoch by the client's clock.
    pub(crate) fn since_1970(&self) -> Duration {
        self.0.clock.since_1970()
    }

    /// Returns the runtime for requests. Engines run their connections on it.
    #[must_use]
    pub fn requests(&self) -> &Handle {
        if self.uses_fallback() { &self.0.renewals } else { &self.0.requests }
    }

    /// Returns the runtime for renewals. Engines run their connection for renewals on it.
    #[must_use]
    pub fn renewals(&self) -> &Handle {
        &self.0.renewals
    }

    /// Returns whether `thread` may run this client's tasks. The threads of the caller's runtime are unknown.
    pub(crate) fn may_run_on(&self, thread: std::thread::ThreadId) -> bool {
        // A task must not wait for this lock, because `drain_blocking` holds it while it waits for the tasks.
        let Some(own) = self.0.threads.try_lock() else { return false };
        own.len() < OWN_THREADS || own.iter().any(|own| own.id == thread)
    }

    /// Returns the watch of the request runtime, if that runtime can shut down while the client is in use.
    pub(crate) fn callers_runtime(&self) -> Option<&Arc<ShutdownWatch>> {
        self.0.callers_runtime.as_ref()
    }

    pub(crate) fn has_request_runtime_shut_down(&self) -> bool {
        self.callers_runtime().is_some_and(|runtime| runtime.has_shut_down())
    }

    /// Lets requests continue on the renewal runtime after a shutdown. That suits only an engine without connections.
    pub(crate) fn enable_fallback(&self) {
        self.0.has_fallback.store(true, Ordering::Release);
    }

    pub(crate) fn has_fallback(&self) -> bool {
        self.0.has_fallback.load(Ordering::Acquire)
    }

    pub(crate) fn uses_fallback(&self) -> bool {
        self.has_request_runtime_shut_down() && self.has_fallback()
    }

    pub(crate) fn can_run_requests(&self) -> bool {
        !self.has_request_runtime_shut_down() || self.has_fallback()
    }

    /// Resolves when the request runtime has shut down, if it is the caller's.
    pub(crate) async fn request_runtime_shut_down(&self) {
        match self.callers_runtime() {
            Some(runtime) => runtime.shut_down().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a new random owner ID.
    #[must_use]
    pub fn owner(&self) -> Owner {
        Owner::from_id(self.lock_random().random())
    }

    /// Returns a random duration from `range`, for jitter.
    #[must_use]
    pub fn jitter(&self, range: std::ops::Range<Duration>) -> Duration {
        self.lock_random().random_range(range)
    }

    fn lock_random(&self) -> std::sync::MutexGuard<'_, SmallRng> {
        self.0.random.lock()
    }

    /// Runs work to completion, independently of the caller. Dropping the last handle waits briefly for it.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let owed = self.owe();
        self.requests().spawn(async move {
            work.await;
            drop(owed);
        });
    }

    /// Counts work as pending until the returned guard is dropped.
    pub(crate) fn owe(&self) -> Owed {
        self.0.pending.count.fetch_add(1, Ordering::SeqCst);
        Owed(self.clone())
    }

    /// Sleeps until a moment of the client's clock. Call it on the client's runtimes only.
    ///
    /// The runtime's timers stop while the machine is suspended, but the clock does not. So this method checks the
    /// clock at least once a second.
    pub async fn sleep_until(&self, moment: Moment) {
        loop {
            let remaining = moment.since(self.now());
            if remaining.is_zero() {
                return;
            }
            tokio::time::sleep(remaining.min(Duration::from_secs(1))).await;
        }
    }

    /// Blocks until no work is pending or `timeout` has passed. Returns false only if it timed out.
    pub(crate) fn drain_blocking(&self, timeout: Duration) -> bool {
        let threads = self.0.threads.lock();
        // In a simulation, and when requests run on the caller's current-thread runtime, the pending work needs the
        // thread that would wait for it.
        let would_block_the_work = threads.len() < OWN_THREADS
            && Handle::try_current().is_ok_and(|here| here.runtime_flavor() == RuntimeFlavor::CurrentThread);
        threads.is_empty() || would_block_the_work || self.0.pending.wait(timeout)
    }

    /// Returns whether no work is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.0.pending.count() == 0
    }

    /// Ends the threads and drops pending work. Waits briefly for that, so that an engine can clean up in its `Drop`
    /// before the program exits.
    pub(crate) fn stop(&self) {
        let threads = std::mem::take(&mut *self.0.threads.lock());
        let here = std::thread::current().id();
        let mut ending = Vec::new();
        for Thread { id, stop, ended } in threads {
            drop(stop);
            // A task on one of these threads may be the one that drops the last handle.
            if id != here {
                ending.push(ended);
            }
        }
        for ended in ending {
            let _ = ended.recv_timeout(STOP_TIMEOUT);
        }
    }
}

fn start_thread(name: &str) -> Result<(Handle, Thread)> {
    let failed = |error: std::io::Error| {
        Error::new(ErrorKind::Internal, "a background thread could not be started").source_error(error)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let handle = runtime.handle().clone();
    let (stop, stopped) = oneshot::channel::<()>();
    let (ends, ended) = mpsc::channel::<()>();
    let thread = std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            // This returns when `stop` is dropped. Dropping the runtime then drops the remaining tasks.
            let _ = runtime.block_on(stopped);
            drop(runtime);
            drop(ends);
        })
        .map_err(failed)?;
    Ok((handle, Thread { id: thread.thread().id(), stop, ended }))
}

/// Counts the work that should finish before the last handle of the client is dropped.
#[derive(Default)]
struct Pending {
    count: AtomicUsize,
    /// Whether a thread is waiting. If not, finishing work, which is frequent, costs no system call.
    has_waiter: AtomicBool,
    waiting: Mutex<()>,
    changed: Condvar,
}

/// Counts as pending work until dropped.
pub(crate) struct Owed(Background);

impl Pending {
    fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    fn wait(&self, timeout: Duration) -> bool {
        // The flag is set before the count is read, and `Owed::drop` decrements the count before it reads the flag. So
        // at least one side sees the other, and no wakeup is lost.
        self.has_waiter.store(true, Ordering::SeqCst);
        let guard = self.waiting.lock();
        let result = self.changed.wait_timeout_while(guard, timeout, |()| self.count() > 0);
        result.map(|(_, wait)| !wait.timed_out()).unwrap_or(false)
    }
}

impl Drop for Owed {
    fn drop(&mut self) {
        let pending = &self.0.0.pending;
        if pending.count.fetch_sub(1, Ordering::SeqCst) == 1 && pending.has_waiter.load(Ordering::SeqCst) {
            let _guard = pending.waiting.lock();
            pending.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_bounded_number_of_events_waits_for_a_blocked_request_thread() {
        let background = Background::on_this_runtime(1);
        background.mark_renewal_thread();
        for _ in 0..2 {
            let (log, logged) = mpsc::channel();
            for log in vec![log; MAX_QUEUED_EVENTS + 1] {
                log_off_renewal_thread(move || log.send(()).unwrap());
            }
            while !background.is_idle() {
                tokio::task::yield_now().await;
            }
            assert_eq!(logged.try_iter().count(), MAX_QUEUED_EVENTS);
        }
    }
}
