//! Watches, which observe a lease without keeping its lock.

use futures_util::FutureExt as _;
use tenure::{Begun, LeaseEnd, LossCause, Outage, Policy, Released};
use tokio::time::sleep;

use crate::support::{Lossy, assert_unused, force_release, ms, settle, two_clients, waiting_for};

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_keep_the_lock() {
    let (ours, theirs, _) = two_clients();
    let lease = ours.mutex("k").ttl(ms(1000)).acquire().await.unwrap();
    let watch = lease.watch();
    let watcher = tokio::spawn(watch.clone().ended());
    sleep(ms(5000)).await;
    assert!(watch.is_held() && !watcher.is_finished());
    assert_eq!(
        (watch.key(), watch.token(), watch.remaining()),
        (lease.key(), lease.token(), lease.remaining())
    );

    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert!(theirs.mutex("k").try_acquire().await.unwrap().is_some());
    assert_eq!(watcher.await.unwrap(), LeaseEnd::Released);
    // The validity that the lease had left runs out, which is not a loss.
    sleep(ms(5000)).await;
    assert_eq!((watch.is_held(), watch.remaining()), (false, ms(0)));
    assert_eq!(watch.ended().now_or_never(), Some(LeaseEnd::Released));
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_follow_the_lock_through_a_local_handoff() {
    let (tenure, operator, _) = two_clients();
    let first = tenure.mutex("k").acquire().await.unwrap();
    let (watch, raw_token) = (first.watch(), first.token().raw());
    let waiting = waiting_for(tenure.mutex("k")).await;
    drop(first);
    assert!(!watch.is_held());
    let second = waiting.await.unwrap().unwrap();
    assert_eq!(second.token().raw(), raw_token, "both leases use one grant");
    assert!(second.watch().is_held() && !watch.is_held());

    force_release(&operator, "k").await;
    assert_eq!(second.watch().ended().await, LeaseEnd::Lost(LossCause::Taken));
    assert_eq!(watch.ended().await, LeaseEnd::Released);
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_an_expiry_before_the_next_holder_starts() {
    let (_, rival, memory) = two_clients();
    let (tenure, connection) = Lossy::client(&memory, 3);
    let leadership = tenure.election("k").ttl(ms(1000)).campaign("me").await.unwrap();
    let watch = leadership.watch();
    let next = waiting_for(rival.mutex("k")).await;
    connection.set_dead(true);
    assert_eq!(watch.ended().await, LeaseEnd::Lost(LossCause::Expired));
    assert!(!watch.is_held() && !next.is_finished());
    drop(leadership);
    assert_eq!(watch.ended().await, LeaseEnd::Lost(LossCause::Expired), "a loss is final");
}

#[tokio::test(start_paused = true)]
async fn a_watch_ends_with_the_last_reentered_lease_and_with_a_downgrade() {
    let (tenure, _, _) = two_clients();
    let outer = tenure.mutex("k").acquire().await.unwrap();
    let watch = outer.watch();
    let inner = outer.reenter().unwrap();
    assert_eq!(outer.release().await.unwrap(), Released::Released);
    assert!(watch.is_held() && watch.ended().now_or_never().is_none());
    let reader = inner.downgrade().await.unwrap();
    assert_eq!(watch.ended().await, LeaseEnd::Released);
    assert!(!watch.is_held() && reader.watch().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_set_ends_with_any_lease() {
    let (tenure, operator, memory) = two_clients();
    let set = tenure.lock_set(["a", "b"].map(|key| tenure.mutex(key)));
    let leases = set.acquire().await.unwrap();
    let watch = leases.watch();
    assert!(watch.is_held());
    assert_eq!((watch.token("b"), watch.token("c")), (leases.token("b"), None));
    assert_eq!(leases.release().await.unwrap(), Released::Released);
    assert_eq!(watch.ended().await, LeaseEnd::Released);
    assert_unused(&memory, &["a", "b"]).await;

    let leases = set.acquire().await.unwrap();
    let watch = leases.watch();
    force_release(&operator, "b").await;
    assert_eq!(watch.ended().await, LeaseEnd::Lost(LossCause::Taken));
    assert!(!watch.is_held() && watch.watches()[0].is_held());
    drop(leases);
    assert_eq!(watch.ended().await, LeaseEnd::Lost(LossCause::Taken), "the release of `a` hides no loss");
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_run_reports_that_the_client_was_closed() {
    let (tenure, _, _) = two_clients();
    let Begun::Now(run) = tenure.once("job").tick("1").begin().await.unwrap() else { panic!("not begun") };
    let watcher = tokio::spawn(run.watch().ended());
    settle().await;
    tenure.close().await.unwrap();
    assert_eq!(watcher.await.unwrap(), LeaseEnd::Lost(LossCause::Closed));
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_degraded_lease_is_never_held_and_ends_in_time() {
    let (_, _, memory) = two_clients();
    let (tenure, connection) = Lossy::client(&memory, 3);
    connection.set_dead(true);
    let policy = Policy::new().outage(Outage::RunWithoutLock(ms(10_000)));
    let lease = tenure.mutex("k").policy(policy).acquire().await.unwrap();
    let watch = lease.watch();
    assert!(!watch.is_held() && watch.ended().now_or_never().is_none());
    assert_eq!(watch.ended().await, LeaseEnd::Lost(LossCause::Expired));
}
