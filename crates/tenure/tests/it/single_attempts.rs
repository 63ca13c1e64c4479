//! A single attempt reports "busy" only for a lock that is held, and never for an outage or the client's own cleanup.

use tenure::{ErrorKind, Lock, LossCause, Tenure};

use crate::support::{LIMIT, Lossy, client, ms, settle, waiting_for};

/// Pairs of locks on one key: the first is abandoned, and the second is then tried.
fn pairs(tenure: &Tenure) -> [(Lock, Lock); 4] {
    let mutex = |key| tenure.mutex(key);
    let reader = |key| tenure.rw_lock(key).read_lock();
    [
        (mutex("a"), mutex("a")),
        (reader("b"), mutex("b")),
        (mutex("c"), reader("c")),
        (mutex("d").ttl(ms(9000)), mutex("d")),
    ]
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_unavailable_after_a_wait_has_given_up() {
    let (_, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    connection.set_dead(true);
    for (first, second) in pairs(&tenure) {
        assert_eq!(first.acquire_within(ms(500)).await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(second.try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_unavailable_while_another_task_asks() {
    let (_, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    connection.set_dead(true);
    let _asking = waiting_for(tenure.mutex("k")).await;
    assert_eq!(tenure.mutex("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_unavailable_while_another_task_is_queued() {
    let (holder, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    let _lease = holder.mutex("k").acquire().await.unwrap();
    let _queued = waiting_for(tenure.mutex("k")).await;
    assert!(tenure.mutex("k").try_acquire().await.unwrap().is_none());

    connection.set_dead(true);
    tokio::time::sleep(ms(1100) + LIMIT).await;
    assert_eq!(tenure.mutex("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_does_not_make_a_free_lock_busy() {
    let (_, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    for (first, second) in pairs(&tenure) {
        connection.answer_next_after(50);
        let asking = waiting_for(first).await;
        asking.abort();
        settle().await;
        assert!(second.try_acquire().await.unwrap().is_some(), "{second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_waits_for_the_reply_to_another_task() {
    let (holder, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    let _lease = holder.mutex("held").acquire().await.unwrap();
    for key in ["held", "free"] {
        connection.answer_next_after(50);
        let _asking = waiting_for(tenure.mutex(key)).await;
        assert!(tenure.mutex(key).try_acquire().await.unwrap().is_none(), "{key}");
        assert_eq!(connection.claims(), 1, "{key}");
    }
}

/// The loss is reported shortly before the validity ends, and the holder may use that time to stop.
#[tokio::test(start_paused = true)]
async fn an_expiring_lock_is_not_released_before_its_deadline() {
    let (tenure, store) = client();
    let (rival, _) = Lossy::client(&store, 2);
    let lock = tenure.mutex("k").ttl(ms(10_000)).renewal(false);
    let lease = lock.acquire().await.unwrap();
    let deadline = lease.deadline();
    let rival = waiting_for(rival.mutex("k")).await;

    assert_eq!(lease.lost().await, LossCause::Expired);
    assert!(tokio::time::Instant::now().into_std() < deadline);
    let next = rival.await.unwrap().unwrap();
    assert!(
        tokio::time::Instant::now().into_std() >= deadline,
        "the rival entered while the lease was valid"
    );
    drop(next);
}

#[tokio::test(start_paused = true)]
async fn an_expired_lease_of_the_same_client_is_not_a_holder() {
    let (tenure, _) = client();
    let lock = tenure.mutex("k").renewal(false);
    lock.acquire().await.unwrap().lost().await;
    settle().await;
    assert!(lock.try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_attempt_does_not_wait_for_cleanups_that_begin_after_it() {
    let (_, store) = client();
    let (tenure, connection) = Lossy::client(&store, 2);
    let reader = tenure.rw_lock("k").read_lock();
    // Each cancelled request is cleaned up after the next one has been cancelled.
    let churn = async {
        for number in 0..100 {
            connection.answer_next_after(50);
            // With the same value, a task would inherit the request of the one before.
            reader.clone().value([number]).acquire_within(ms(10)).await.unwrap_err();
        }
    };
    let attempt = async {
        tokio::time::sleep(ms(105)).await;
        reader.try_acquire().await.unwrap()
    };
    tokio::select! {
        () = churn => panic!("the attempt waited for all cleanups"),
        lease = attempt => assert!(lease.is_some()),
    }
}

#[test]
fn an_attempt_does_not_wait_for_a_job_whose_runtime_is_gone() {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let lock = runtime().block_on(async {
        let (_, store) = client();
        let (tenure, connection) = Lossy::client(&store, 2);
        let lock = tenure.mutex("k");
        let lease = lock.acquire().await.unwrap();
        connection.set_dead(true);
        drop(lease);
        settle().await;
        connection.set_dead(false);
        lock
    });
    let attempt = runtime().block_on(async { tokio::time::timeout(ms(60_000), lock.try_acquire()).await });
    assert!(attempt.is_ok(), "the attempt hangs");
}
