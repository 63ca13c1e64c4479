//! The scripted scenario. Any step may fail or time out: the next one starts from whatever the clients hold.

use std::sync::Arc;
use std::time::Duration;

use tenure::{Key, Lock};
use tenure_lab::proxy::Delivery;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::case::{Call, Case, Hold, Step, Target, Write};
use super::ledger::{Ledger, Role};
use super::stage::Cast;
use super::{TIMEOUT, extended_ttl, ttl};

/// A waiter refreshes its queue entry within a second. This leaves time for one retry.
const PAST_A_REFRESH: Duration = Duration::from_millis(1500);
/// How long a waiter is given to join the queue. Some engines have no queue to observe.
const JOIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Longer than the pause before the client's first retry of a release.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
const PERMITS: u32 = 2;

/// The keys of one case.
pub(super) struct Keys {
    lock: Key,
    permits: Key,
    job: Key,
    /// The subject holds this lock throughout. That keeps alive what its locks share, such as an etcd lease or a
    /// ZooKeeper session, so an entry that the client has forgotten does not expire by itself.
    pub(super) bystander: Key,
}

impl Keys {
    pub(super) fn new(case_number: usize) -> Keys {
        let key = |name: &str| Key::new(format!("late-{case_number}-{name}")).expect("the key is valid");
        Keys { lock: key("lock"), permits: key("permits"), job: key("job"), bystander: key("bystander") }
    }

    fn contended(&self) -> [&Key; 3] {
        [&self.lock, &self.permits, &self.job]
    }
}

pub(super) struct Scenario<'a> {
    cast: &'a Cast,
    keys: Keys,
    ledger: Arc<Ledger>,
    ttl: Duration,
    extended_ttl: Duration,
    /// How long a client waits for a lock that the scenario has released. A release that failed costs a TTL.
    wait: Duration,
    /// What one step has started and a later one awaits: a wait for the lock, or the end of a run.
    pending: Option<JoinHandle<()>>,
}

impl<'a> Scenario<'a> {
    pub(super) fn new(cast: &'a Cast, keys: Keys) -> Scenario<'a> {
        let guarantees = cast.subject.guarantees();
        Scenario {
            cast,
            keys,
            ledger: Arc::new(Ledger::new(cast.recorder.clone())),
            ttl: ttl(guarantees),
            extended_ttl: extended_ttl(guarantees),
            wait: ttl(guarantees) * 2,
            pending: None,
        }
    }

    /// Plays a case, or without one a rehearsal in which nothing is held. Returns `None` unless a message was delivered
    /// late.
    pub(super) async fn play(mut self, case: Option<Case>) -> Option<Delivery> {
        let bystander = self.cast.subject.mutex(&self.keys.bystander).ttl(self.ttl);
        self.ledger.acquire(Role::Subject, &bystander, self.wait).await;
        let mut delivery = None;
        for step in Step::all(self.cast.subject.guarantees()) {
            self.cast.note(format!("step {step:?}"));
            self.cast.tap.enter(Some(step));
            self.perform(step).await;
            self.settle().await;
            let Some(case) = case else { continue };
            if step == case.target.write.step && !self.has_chosen() {
                break;
            }
            if step == case.deliver_after {
                delivery = self.deliver().await;
                self.try_locks(case.target).await;
            }
        }
        self.cast.tap.enter(None);
        self.release_everything().await;
        if self.cast.subject.guarantees().run_records {
            self.run_both_ticks(Role::Witness).await;
        }
        self.cast.record_leftovers(&self.keys.contended(), self.extended_ttl).await;
        self.ledger.release(Role::Subject, &self.keys.bystander).await;
        delivery
    }

    async fn perform(&mut self, step: Step) {
        let ledger = self.ledger.clone();
        match step {
            Step::Acquire | Step::AcquireAgain => self.acquire(Role::Subject, self.wait).await,
            Step::AwaitRenewal => {
                let renewal = Write { step, call: Call::Renew };
                poll_until(self.ttl, || self.cast.tap.counts().contains_key(&renewal)).await;
            }
            Step::Release | Step::ReleaseLast => ledger.release(Role::Subject, &self.keys.lock).await,
            Step::RivalAcquires | Step::RivalTakesOver => self.acquire(Role::Rival, self.wait).await,
            Step::GiveUp => {
                self.acquire(Role::Subject, PAST_A_REFRESH).await;
                // The subject gets the lock if the rival did not, or has lost it.
                ledger.release(Role::Subject, &self.keys.lock).await;
            }
            Step::RivalReleases => ledger.release(Role::Rival, &self.keys.lock).await,
            Step::Extend => ledger.extend(Role::Subject, &self.keys.lock, self.extended_ttl).await,
            Step::RivalQueues => self.start_waiting(Role::Rival).await,
            Step::HandOff => self.hand_off(Role::Subject).await,
            Step::Queue => self.start_waiting(Role::Subject).await,
            Step::AwaitRefresh => sleep(PAST_A_REFRESH).await,
            Step::Receive => self.hand_off(Role::Rival).await,
            Step::TakePermit => {
                ledger.acquire(Role::Rival, &self.permit(Role::Rival), self.wait).await;
                ledger.acquire(Role::Subject, &self.permit(Role::Subject), self.wait).await;
            }
            Step::ReturnPermit => ledger.release(Role::Subject, &self.keys.permits).await,
            Step::TakePermitAgain => {
                ledger.acquire(Role::Subject, &self.permit(Role::Subject), self.wait).await
            }
            Step::ReturnAllPermits => {
                ledger.release(Role::Subject, &self.keys.permits).await;
                ledger.release(Role::Rival, &self.keys.permits).await;
            }
            Step::BeginRun => self.begin_run(Role::Subject, 1).await,
            Step::RecordSuccess => self.record_success().await,
            Step::ReleaseRun => {
                self.cast.tap.open_gate();
                self.await_pending().await;
            }
            Step::RivalRuns => self.run_both_ticks(Role::Rival).await,
        }
    }

    fn lock(&self, role: Role) -> Lock {
        self.cast.client(role).mutex(&self.keys.lock).ttl(self.ttl)
    }

    fn permit(&self, role: Role) -> Lock {
        self.cast.client(role).semaphore(&self.keys.permits, PERMITS).permits(1).ttl(self.ttl)
    }

    async fn acquire(&self, role: Role, wait: Duration) {
        self.ledger.acquire(role, &self.lock(role), wait).await;
    }

    async fn start_waiting(&mut self, role: Role) {
        let lock = Arc::new(self.lock(role));
        let waiting_lock = lock.clone();
        let ledger = self.ledger.clone();
        let wait = self.wait;
        let waiter = tokio::spawn(async move { ledger.acquire(role, &waiting_lock, wait).await });
        poll_until(JOIN_TIMEOUT, || lock.ahead().is_some() || waiter.is_finished()).await;
        self.pending = Some(waiter);
    }

    async fn hand_off(&mut self, holder: Role) {
        self.ledger.release(holder, &self.keys.lock).await;
        self.await_pending().await;
    }

    async fn begin_run(&self, role: Role, tick: u64) {
        let job = self.cast.client(role).once(&self.keys.job).ttl(self.ttl);
        self.ledger.begin_run(role, &self.keys.job, job, tick, self.wait).await;
    }

    /// Ends the subject's run, but stops before the release.
    async fn record_success(&mut self) {
        let Some(owner) = self.ledger.owner(Role::Subject, &self.keys.job) else { return };
        self.cast.tap.close_gate(owner);
        let ledger = self.ledger.clone();
        let job = self.keys.job.clone();
        let ending = tokio::spawn(async move { ledger.release(Role::Subject, &job).await });
        poll_until(self.wait, || self.cast.tap.is_release_at_gate() || ending.is_finished()).await;
        self.pending = Some(ending);
    }

    async fn run_both_ticks(&self, role: Role) {
        for tick in [1, 2] {
            self.begin_run(role, tick).await;
            self.ledger.release(role, &self.keys.job).await;
        }
    }

    async fn await_pending(&mut self) {
        if let Some(task) = self.pending.take() {
            task.await.expect("the client does not panic");
        }
    }

    /// Waits for what the subject does in the background after a step, such as leaving a queue or retrying a release.
    async fn settle(&self) {
        let mut idle_polls = 0;
        poll_until(self.ttl, || {
            idle_polls = if self.cast.tap.is_idle() { idle_polls + 1 } else { 0 };
            idle_polls > 2
        })
        .await;
    }

    fn has_chosen(&self) -> bool {
        self.cast.tap.stall().is_some_and(|stall| stall.has_chosen())
    }

    /// Delivers the held message, once it is certainly past the client's timeout.
    async fn deliver(&self) -> Option<Delivery> {
        let stall = self.cast.tap.stall()?;
        poll_until(self.wait, || stall.held_for().is_some_and(|held_for| held_for > TIMEOUT)).await;
        self.cast.note("the delivery starts".to_owned());
        let delivery = stall.deliver().await;
        self.cast.note(format!("{delivery:?}"));
        delivery.filter(|delivery| delivery.held_for > TIMEOUT)
    }

    /// If the late message has freed a lock under its holder, the witness becomes a second holder.
    async fn try_locks(&self, target: Target) {
        // A late renewal or refresh may have shortened the lock's life instead, which shows only when that life ends.
        let may_shorten =
            target.hold == Hold::Request && matches!(target.write.call, Call::Renew | Call::Refresh);
        self.acquire(Role::Witness, if may_shorten { self.ttl } else { Duration::ZERO }).await;
        self.ledger.release(Role::Witness, &self.keys.lock).await;
        if self.cast.witness.guarantees().permits {
            self.ledger.acquire(Role::Witness, &self.permit(Role::Witness), Duration::ZERO).await;
            self.ledger.release(Role::Witness, &self.keys.permits).await;
        }
    }

    /// Also cleans up after a scenario that ended early because nothing was held.
    async fn release_everything(&mut self) {
        self.cast.tap.open_gate();
        if let Some(stall) = self.cast.tap.stall() {
            stall.deliver().await;
        }
        self.release_leases().await;
        self.await_pending().await;
        self.release_leases().await;
    }

    async fn release_leases(&self) {
        for key in self.keys.contended() {
            self.ledger.release(Role::Subject, key).await;
            self.ledger.release(Role::Rival, key).await;
        }
    }
}

/// Waits for a condition, and continues without it after `timeout`.
pub(super) async fn poll_until(timeout: Duration, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
