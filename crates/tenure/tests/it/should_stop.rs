//! The call by which blocking work decides whether to continue.

use std::sync::mpsc;

use tenure::testing::Store;
use tenure::{Lease, Outage, Policy};
use tokio::sync::{mpsc as replies, oneshot};

use crate::support::{client, force_release, ms, two_clients};

/// Asks blocking work what `should_stop` returns there. The work ends when this is dropped.
struct Probe {
    questions: mpsc::Sender<()>,
    answers: replies::UnboundedReceiver<bool>,
}

impl Probe {
    fn new<H>(should_stop: fn(&H) -> bool) -> (Probe, impl FnOnce(&H) + Send + use<H>) {
        let (questions, asked) = mpsc::channel();
        let (answer, answers) = replies::unbounded_channel();
        let work = move |held: &H| {
            for () in asked {
                answer.send(should_stop(held)).unwrap();
            }
        };
        (Probe { questions, answers }, work)
    }

    async fn should_stop(&mut self) -> bool {
        self.questions.send(()).unwrap();
        self.answers.recv().await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_resignation_stops_every_thread_and_elects_the_standby() {
    let (ours, theirs, _) = two_clients();
    let leadership = ours.election("k").campaign("a").await.unwrap();
    let (mut first, first_work) = Probe::new(Lease::should_stop);
    let (mut second, second_work) = Probe::new(|lease: &Lease| lease.reenter().unwrap().should_stop());
    // Dropping the futures alone does not stop the work.
    drop((leadership.spawn_blocking(first_work), leadership.spawn_blocking(second_work)));
    assert!(!first.should_stop().await && !second.should_stop().await);
    leadership.resign().await.unwrap().or_lost().unwrap();
    assert!(first.should_stop().await && second.should_stop().await);
    drop((first, second));
    assert!(theirs.election("k").campaign("b").await.unwrap().is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_caller_stops_the_work() {
    let (tenure, _) = client();
    let (mut probe, work) = Probe::new(tenure::LeaseSet::should_stop);
    let set = tenure.lock_set([tenure.mutex("a"), tenure.mutex("b")]);
    let caller = tokio::spawn(set.run(async |leases| leases.spawn_blocking(work).await));
    assert!(!probe.should_stop().await);
    caller.abort();
    assert!(caller.await.unwrap_err().is_cancelled());
    assert!(probe.should_stop().await);
}

#[tokio::test(start_paused = true)]
async fn the_work_continues_while_a_reentered_lease_remains() {
    let (tenure, _) = client();
    let outer = tenure.mutex("k").acquire().await.unwrap();
    let inner = outer.reenter().unwrap();
    let (mut probe, work) = Probe::new(Lease::should_stop);
    drop(outer.spawn_blocking(work));
    drop(outer);
    assert!(!probe.should_stop().await && !inner.should_stop());
    drop(inner);
    assert!(probe.should_stop().await);
}

#[tokio::test(start_paused = true)]
async fn a_loss_and_a_closing_client_stop_the_work() {
    let (ours, theirs, _) = two_clients();
    let lease = ours.mutex("k").acquire().await.unwrap();
    force_release(&theirs, "k").await;
    lease.lost().await;
    assert!(lease.should_stop());

    let lease = ours.mutex("k").acquire().await.unwrap();
    let (mut probe, work) = Probe::new(Lease::should_stop);
    drop(lease.spawn_blocking(work));
    assert!(!probe.should_stop().await);
    let (began, has_begun) = oneshot::channel();
    tokio::spawn(async move {
        began.send(()).unwrap();
        ours.close().await
    });
    has_begun.await.unwrap();
    assert!(probe.should_stop().await);
}

#[tokio::test(start_paused = true)]
async fn degraded_work_continues_for_the_time_that_its_policy_allows() {
    let store = Store::new();
    store.set_available(false);
    let policy = Policy::new().outage(Outage::RunWithoutLock(ms(30_000)));
    let lease = store.client().mutex("k").policy(policy).acquire().await.unwrap();
    assert!(lease.is_degraded());
    let (mut probe, work) = Probe::new(Lease::should_stop);
    drop(lease.spawn_blocking(work));
    tokio::time::advance(ms(25_000)).await;
    assert!(!probe.should_stop().await);
    tokio::time::advance(ms(5_000)).await;
    assert!(probe.should_stop().await);
}
