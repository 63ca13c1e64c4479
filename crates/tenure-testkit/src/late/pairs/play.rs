//! Plays one case. The subject, the rival and the delivery are three futures of one task.
//!
//! Pauses only steer a case towards an order of messages. No verdict depends on how long anything took.

use std::time::Duration;

use tenure::{Key, Lock};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use super::case::{Case, Delay, Order, Variant};
use super::scene::Action;
use super::traps::{Traps, deliver};
use crate::late::ledger::{Ledger, Role};
use crate::late::scenario::poll_until;
use crate::late::stage::Cast;

/// Leaves a busy machine time to renew. An engine may require a longer TTL.
const MIN_TTL: Duration = Duration::from_millis(900);
/// How often the witness tries the lock after each delivery, and the pause before each try.
const TRIES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(30);

pub(super) struct Play<'a> {
    cast: &'a Cast,
    case: Case,
    key: Key,
    ledger: Ledger,
    ttl: Duration,
    traps: SetOnce<Traps>,
    delivered: SetOnce<()>,
}

impl<'a> Play<'a> {
    pub(super) fn new(cast: &'a Cast, case: Case, key: Key) -> Play<'a> {
        Play {
            cast,
            case,
            key,
            ledger: Ledger::new(cast.recorder.clone()),
            ttl: MIN_TTL.max(cast.subject.guarantees().shortest_term),
            traps: SetOnce::new(),
            delivered: SetOnce::new(),
        }
    }

    /// Returns whether both messages were held at the same time. The subject holds `bystander` throughout, so that an
    /// entry that it has forgotten does not expire with its etcd lease or ZooKeeper session.
    pub(super) async fn run(self, bystander: &Key) -> bool {
        let lock = self.cast.subject.mutex(bystander).ttl(self.ttl);
        self.ledger.acquire(Role::Subject, &lock, self.long_wait()).await;
        let script = self.case.scene.script();
        if let Some(holder) = script.holder {
            self.acquire(holder, self.long_wait()).await;
        }
        let ((), (), held_both) = tokio::join!(
            self.follow(Role::Subject, script.subject),
            self.follow(Role::Rival, script.rival),
            self.hold_and_deliver(),
        );
        self.cast.record_leftovers(&[&self.key], self.extended_ttl()).await;
        self.ledger.release(Role::Subject, bystander).await;
        held_both
    }

    async fn follow(&self, role: Role, actions: &[Action]) {
        for action in actions {
            match action {
                Action::Acquire => self.acquire(role, self.long_wait()).await,
                Action::AcquireBriefly => self.acquire(role, self.ttl / 2).await,
                Action::Extend => self.ledger.extend(role, &self.key, self.extended_ttl()).await,
                Action::Release => self.ledger.release(role, &self.key).await,
                Action::AwaitWaiter => self.await_waiter().await,
                Action::Pause => sleep(self.ttl / 6).await,
                Action::SetTraps => {
                    let proxy = self.cast.tap.proxy().expect("the subject has a proxy");
                    let is_first = self.traps.set(Traps::set(proxy, self.case, &self.key)).is_ok();
                    assert!(is_first, "a scene sets its traps once");
                }
            }
        }
        self.delivered.wait().await;
        self.ledger.release(role, &self.key).await;
    }

    async fn hold_and_deliver(&self) -> bool {
        let traps = self.traps.wait().await;
        for trap in [&traps.first, &traps.second] {
            poll_until(self.ttl, || trap.first().is_some()).await;
        }
        let held_both = traps.are_both_holding();
        self.cast.note(format!("both messages are held: {held_both}"));
        if traps.first.first().is_some() {
            sleep(match self.case.delay {
                Delay::Short => self.ttl / 2,
                Delay::Long => self.ttl * 7 / 4,
            })
            .await;
        }
        let deliveries = match self.case.order {
            Order::InOrder => [(&traps.first, self.case.first), (&traps.second, self.case.second)],
            Order::Reversed => [(&traps.second, self.case.second), (&traps.first, self.case.first)],
        };
        for (trap, target) in deliveries {
            self.cast.note(format!("the delivery of {target} starts"));
            deliver(trap).await;
            self.try_lock().await;
        }
        self.delivered.set(()).expect("a case has one delivery");
        held_both
    }

    /// If a late message has freed the lock under its holder, the witness becomes a second holder.
    async fn try_lock(&self) {
        for _ in 0..TRIES {
            sleep(POLL_INTERVAL).await;
            self.acquire(Role::Witness, Duration::ZERO).await;
            self.ledger.release(Role::Witness, &self.key).await;
        }
    }

    /// Gives up after one TTL, because the waiter may have failed or got the lock.
    async fn await_waiter(&self) {
        let deadline = Instant::now() + self.ttl;
        while Instant::now() < deadline {
            if self.cast.witness.inspect(self.key.as_str()).await.is_ok_and(|view| !view.waiters.is_empty()) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn acquire(&self, role: Role, wait: Duration) {
        self.ledger.acquire(role, &self.lock(role), wait).await;
    }

    fn lock(&self, role: Role) -> Lock {
        let client = self.cast.client(role);
        match self.case.variant {
            Variant::Mutex => client.mutex(&self.key).ttl(self.ttl),
            Variant::Permit => client.semaphore(&self.key, 1).permits(1).ttl(self.ttl),
        }
    }

    fn extended_ttl(&self) -> Duration {
        self.ttl * 3 / 2
    }

    /// Outlasts the delivery, and a lock that must expire after it.
    fn long_wait(&self) -> Duration {
        self.ttl * 8
    }
}
