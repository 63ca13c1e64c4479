//! Stops a supervised program before its lock can pass to another client.
//!
//! # Threads
//!
//! All signals are sent by one thread, which does nothing else. It learns of renewals and losses from the library's
//! renewer, so neither a backlog of requests nor a client that does not read can delay a signal.
//!
//! # States
//!
//! | State | Event | Next state |
//! | --- | --- | --- |
//! | Watching | The lease expires within one grace period, is lost, or has reached its time limit. | Signalled |
//! | Signalled | The lease is about to expire, or the grace period after a loss or the time limit ends. | Killed |
//!
//! # Cancellation
//!
//! Dropping a [`Supervision`] ends it in any state. The process is signalled only under its mutex, and the drop takes
//! the process away, so no signal follows the reply to a release. No other lock is taken under that mutex.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use rustix::process::Signal;
use tenure::engine::Moment;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Lease, LeaseEnd, LeaseWatch, LossCause};
use tokio::runtime::{self, Handle};
use tokio::task::JoinHandle;
use tokio::time;

use super::keep::{CHECKS_PER_TTL, Loss};
use super::program::{Program, kill_margin};
use crate::platform::ProcessHandle;

/// How often a process that is being stopped is checked for its exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a kill waits if this process was paused past the expiry, so that a release that was sent meanwhile is read.
const READ_AFTER_PAUSE: Duration = Duration::from_millis(10);

/// The thread that sends the signals. It runs from the first supervised program until this process exits.
#[derive(Clone)]
pub(super) struct Watchdog(Handle);

impl Watchdog {
    /// Starts the thread, unless it is running.
    pub(super) fn start() -> io::Result<Watchdog> {
        static RUNNING: Mutex<Option<Watchdog>> = Mutex::new(None);
        let mut running = RUNNING.lock();
        if let Some(watchdog) = &*running {
            return Ok(watchdog.clone());
        }
        let runtime = runtime::Builder::new_current_thread().enable_time().build()?;
        let watchdog = Watchdog(runtime.handle().clone());
        let thread = std::thread::Builder::new().name("tenure-watchdog".to_owned());
        thread.spawn(move || runtime.block_on(pending::<()>()))?;
        Ok(running.insert(watchdog).clone())
    }
}

/// The process, until its supervision ends.
type Process = Arc<Mutex<Option<ProcessHandle>>>;

/// The supervision of one program under one grant.
pub(super) struct Supervision {
    process: Process,
    /// Ends when the process has been killed.
    task: JoinHandle<()>,
}

impl Supervision {
    /// Supervises a program under `leases`. It is also stopped at `held_until`, which is on the boot clock.
    pub(super) fn begin(program: Program, leases: &[Lease], held_until: Option<Moment>) -> Supervision {
        let Program { process, signal, ttl, grace, watchdog } = program;
        let process = Arc::new(Mutex::new(Some(process)));
        let mut deadlines = Deadlines {
            process: process.clone(),
            first_signal: Some(signal),
            ttl,
            grace,
            leases: leases.iter().map(Lease::watch).collect(),
            valid_until: Moment::default(),
            held_until,
        };
        deadlines.read_validity();
        Supervision { process, task: watchdog.0.spawn(deadlines.enforce()) }
    }

    /// After a loss, waits until the program has been killed, or has been spared because `released` has completed.
    pub(super) async fn until_killed_or(mut self, released: impl Future) {
        tokio::select! {
            _ = released => {}
            _ = &mut self.task => {}
        }
    }

    /// Waits until the program has exited.
    pub(super) async fn until_exit(self) {
        while !self.process.lock().as_ref().is_none_or(ProcessHandle::has_exited) {
            time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }
}

impl Drop for Supervision {
    fn drop(&mut self) {
        *self.process.lock() = None;
        self.task.abort();
    }
}

/// The watchdog's side of a supervision.
struct Deadlines {
    process: Process,
    /// The signal that precedes SIGKILL, until it has been sent.
    first_signal: Option<Signal>,
    ttl: Duration,
    grace: Duration,
    leases: Vec<LeaseWatch>,
    /// The last known end of validity, on the boot clock.
    valid_until: Moment,
    held_until: Option<Moment>,
}

impl Deadlines {
    async fn enforce(mut self) {
        if let Some(cause) = self.until_kill_deadline_or_loss().await {
            self.allow_for_grace(cause).await;
        }
        if Moment::now() > self.valid_until {
            time::sleep(READ_AFTER_PAUSE).await;
        }
        self.send(Signal::KILL);
    }

    /// Sends the first signal when it is due. Returns when SIGKILL is due, or earlier with the cause of a loss.
    async fn until_kill_deadline_or_loss(&mut self) -> Option<LossCause> {
        let mut ended = pin!(select_all(self.leases.iter().map(LeaseWatch::ended).map(Box::pin)));
        loop {
            let next_signal = if self.first_signal.is_some() { self.signal_at() } else { self.kill_at() };
            // The checks notice a suspension of the machine, during which the runtime's timers stand still.
            let next_check = next_signal.since(Moment::now()).min(self.ttl / CHECKS_PER_TTL);
            tokio::select! {
                biased;
                (end, ..) = &mut ended => return Some(match end {
                    LeaseEnd::Lost(cause) => cause,
                    // A release ends the supervision first, so this program has not asked for it.
                    _ => LossCause::Closed,
                }),
                () = time::sleep(next_check) => {}
            }
            // The time is read first, so that a renewal before it is never overlooked.
            let now = Moment::now();
            self.read_validity();
            if now >= self.kill_at() {
                return None;
            }
            if now >= self.signal_at() {
                self.signal_once();
            }
        }
    }

    /// Waits for as much of the grace period as a loss leaves. An ordinary expiry has already used it up.
    async fn allow_for_grace(&mut self, cause: LossCause) {
        let loss = Loss { cause, valid_until: self.valid_until, ttl: self.ttl };
        let grace = if cause == LossCause::Taken {
            self.grace
        } else if loss.validity_after_early_expiry().is_some() {
            self.grace.min(self.kill_at().since(Moment::now()))
        } else {
            return;
        };
        self.signal_once();
        let end_of_time_limit = self.held_until.map(|limit| (limit + self.grace).since(Moment::now()));
        time::sleep(grace.min(end_of_time_limit.unwrap_or(grace))).await;
    }

    /// Takes note of renewals. The remaining validity also suits the test store, whose clock has another origin. It
    /// drops to zero at a loss.
    fn read_validity(&mut self) {
        let now = Moment::now();
        let remaining = self.leases.iter().map(LeaseWatch::remaining).min().unwrap_or_default();
        if !remaining.is_zero() {
            self.valid_until = self.valid_until.max(now + remaining);
        }
    }

    fn signal_at(&self) -> Moment {
        let before_expiry = self.kill_at().min(self.valid_until - self.grace);
        self.held_until.map_or(before_expiry, |limit| limit.min(before_expiry))
    }

    fn kill_at(&self) -> Moment {
        let before_expiry = self.valid_until - kill_margin(self.ttl);
        self.held_until.map_or(before_expiry, |limit| (limit + self.grace).min(before_expiry))
    }

    fn signal_once(&mut self) {
        if let Some(signal) = self.first_signal.take() {
            self.send(signal);
        }
    }

    fn send(&self, signal: Signal) {
        if let Some(process) = &*self.process.lock() {
            process.signal(signal);
        }
    }
}
