//! The leases that the clients of one case hold, and the history of what they did with them.
//!
//! The scenario and its waiting tasks share one mutex, which is never held across an await. It is taken before the
//! recorder's.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tenure::engine::{Mode, Owner};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Begun, Error, Key, Lease, Lock, Once, Run};
use tenure_lab::judge::{Annotation, Attempt, LeaseId, Outcome, Recorder, What};
use tokio::time::sleep;

/// The part that a client plays. Its number appears in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The client whose message is late.
    Subject = 0,
    /// Competes with the subject as the scenario says.
    Rival = 1,
    /// Tries every key after the delivery, and inspects the store at the end.
    Witness = 2,
}

pub(super) struct Ledger {
    pub(super) recorder: Recorder,
    entries: Mutex<Vec<Entry>>,
}

struct Entry {
    role: Role,
    attempt: Attempt,
    id: LeaseId,
    guard: Guard,
}

enum Guard {
    Lock(Arc<Lease>),
    Run(Box<Run>),
}

impl Guard {
    fn lease(&self) -> &Lease {
        match self {
            Guard::Lock(lease) => lease,
            Guard::Run(run) => run.lease(),
        }
    }
}

impl Ledger {
    pub(super) fn new(recorder: Recorder) -> Ledger {
        Ledger { recorder, entries: Mutex::default() }
    }

    /// Waits up to `wait` for a lock, and keeps the lease. Every outcome is legal.
    pub(super) async fn acquire(&self, role: Role, lock: &Lock, wait: Duration) {
        let key = lock.key().expect("the scenario's keys are valid");
        let attempt = self.begin_attempt(role, key, lock.mode());
        match lock.acquire_within(wait).await {
            Ok(lease) => {
                self.add(role, attempt, Guard::Lock(Arc::new(lease)));
                // On a paused clock, a lease that is released immediately lasts no time, and so overlaps with no other.
                sleep(Duration::from_millis(1)).await;
            }
            Err(error) => self.record(role, key, What::AcquireEnds { attempt, outcome: outcome(&error) }),
        }
    }

    /// Starts the job for a tick, and keeps the run if there is one. Failed runs are retried.
    pub(super) async fn begin_run(&self, role: Role, key: &Key, job: Once, tick: u64, wait: Duration) {
        let attempt = self.begin_attempt(role, key, Mode::Exclusive);
        self.recorder.annotate(Annotation::Job { attempt, tick, retry_failed: true });
        let outcome = match job.tick(tick.to_string()).retry_failed(true).begin_within(wait).await {
            Ok(Begun::Now(run)) => return self.add(role, attempt, Guard::Run(Box::new(run))),
            Ok(Begun::Already(_)) => Outcome::Busy,
            Err(error) => outcome(&error),
        };
        self.record(role, key, What::AcquireEnds { attempt, outcome });
    }

    /// The owner of the client's lease on a key, if it has one.
    pub(super) fn owner(&self, role: Role, key: &Key) -> Option<Owner> {
        self.lock().iter().find(|entry| entry.is(role, key)).map(|entry| entry.guard.lease().owner())
    }

    /// Extends the client's lock on a key, if it has one.
    pub(super) async fn extend(&self, role: Role, key: &Key, ttl: Duration) {
        let lease = self.lock().iter().find_map(|entry| match &entry.guard {
            Guard::Lock(lease) if entry.is(role, key) => Some(lease.clone()),
            _ => None,
        });
        if let Some(lease) = lease {
            // Whatever the outcome, the history gets the validity that the lease states in the end.
            let _ = lease.extend(ttl).await;
        }
    }

    /// Releases the client's lock on a key, or ends its run as a success. Does nothing if it has neither.
    pub(super) async fn release(&self, role: Role, key: &Key) {
        let Some(Entry { attempt, id, guard, .. }) = self.remove(role, key) else { return };
        let answer = match guard {
            Guard::Lock(lease) => {
                let lease = Arc::into_inner(lease).expect("the scenario extends and releases in turn");
                lease.release().await.ok()
            }
            Guard::Run(run) => {
                let answer = run.succeed().await.ok();
                if answer.is_some() {
                    self.recorder.annotate(Annotation::JobSucceeded { attempt });
                }
                answer
            }
        };
        self.record(role, key, What::ReleaseEnds { lease: id, answer });
    }

    fn begin_attempt(&self, role: Role, key: &Key, mode: Mode) -> Attempt {
        let attempt = self.recorder.next_id();
        self.record(role, key, What::AcquireBegins { attempt, mode });
        attempt
    }

    fn add(&self, role: Role, attempt: Attempt, guard: Guard) {
        let mut entries = self.lock();
        // The leases are asked now, and not watched by tasks: a task that runs late would make a lost lease look valid.
        for entry in entries.iter().filter(|entry| !entry.guard.lease().is_held()) {
            self.record(entry.role, entry.guard.lease().key(), What::ToldLost { lease: entry.id });
        }
        let id = self.recorder.next_id();
        let lease = guard.lease();
        let acquired = What::Acquired {
            attempt,
            lease: id,
            owner: lease.owner(),
            token: lease.token().get(),
            valid_until: lease.valid_until(),
        };
        self.record(role, lease.key(), acquired);
        entries.push(Entry { role, attempt, id, guard });
    }

    fn remove(&self, role: Role, key: &Key) -> Option<Entry> {
        let mut entries = self.lock();
        let index = entries.iter().position(|entry| entry.is(role, key))?;
        let entry = entries.remove(index);
        self.record(
            role,
            key,
            What::Stated { lease: entry.id, valid_until: entry.guard.lease().valid_until() },
        );
        self.record(role, key, What::ReleaseBegins { lease: entry.id });
        Some(entry)
    }

    fn record(&self, role: Role, key: &Key, what: What) {
        self.recorder.record(role as u32, key, what);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.entries.lock()
    }
}

impl Entry {
    fn is(&self, role: Role, key: &Key) -> bool {
        self.role == role && self.guard.lease().key() == key
    }
}

fn outcome(error: &Error) -> Outcome {
    if error.may_have_taken_effect() {
        Outcome::Unknown(error.to_string())
    } else if error.is_timed_out() {
        Outcome::TimedOut
    } else {
        Outcome::Failed(error.to_string())
    }
}
