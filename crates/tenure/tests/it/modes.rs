//! Read-write locks, semaphores, reentrancy and downgrades.

use std::time::Duration;

use futures_util::FutureExt as _;
use tenure::engine::Mode;
use tenure::{ErrorKind, LossCause, Released};

use crate::support::{
    Lossy, another, assert_error, assert_unused, client, holders, ms, settle, two_clients, waiters,
    waiting_for,
};

#[tokio::test(start_paused = true)]
async fn readers_share_the_lock_and_writers_do_not() {
    let (one, other, memory) = two_clients();
    let mut readers = Vec::new();
    for tenure in [&one, &one, &other] {
        readers.push(tenure.rw_lock("k").read_lock().acquire().await.unwrap());
    }
    assert_eq!(holders(&memory, "k").await, 2, "the readers of one client share a lock");
    assert!(one.rw_lock("k").write_lock().try_acquire().await.unwrap().is_none());
    assert!(other.mutex("k").try_acquire().await.unwrap().is_none(), "a mutex is a writer");
    for reader in readers {
        assert_eq!(reader.release().await.unwrap(), Released::Released);
    }
    let writer = one.mutex("k").acquire().await.unwrap();
    assert!(other.rw_lock("k").read_lock().try_acquire().await.unwrap().is_none());
    assert!(one.rw_lock("k").read_lock().try_acquire().await.unwrap().is_none());
    drop(writer);
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_comes_after_a_waiting_writer_waits_behind_it() {
    let (one, other, _memory) = two_clients();
    let reader = one.rw_lock("k").read_lock().acquire().await.unwrap();
    let writing = waiting_for(other.rw_lock("k").write_lock()).await;
    // Until then, the first reader's lock would be shared.
    tokio::time::sleep(ms(50)).await;
    assert!(one.rw_lock("k").read_lock().try_acquire().await.unwrap().is_none());
    let late = waiting_for(one.rw_lock("k").read_lock()).await;
    assert!(!late.is_finished() && !writing.is_finished());
    let first = reader.token();
    let _ = reader.release().await.unwrap();
    let writer = writing.await.unwrap().unwrap();
    settle().await;
    assert!(!late.is_finished() && writer.token() > first);
    let _ = writer.release().await.unwrap();
    let _ = late.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_downgrade_lets_readers_in_and_no_writer() {
    let (one, other, memory) = two_clients();
    let writer = one.rw_lock("k").write_lock().ttl(ms(900)).acquire().await.unwrap();
    let first_reader = waiting_for(other.rw_lock("k").read_lock()).await;
    // This writer is in the local queue of the converted hold, so it must acquire the lock from the store again.
    let next_writer = waiting_for(one.rw_lock("k").write_lock()).await;
    let owner = writer.owner();
    let token = writer.token();
    let reader = writer.downgrade().await.unwrap();
    assert_eq!((reader.mode(), reader.owner()), (Mode::Shared, owner));
    assert!(reader.token() > token);
    let first_reader = first_reader.await.unwrap().unwrap();
    // The lease is renewed in its new mode for many TTLs.
    tokio::time::sleep(ms(5_000)).await;
    assert!(reader.is_held() && first_reader.is_held() && !next_writer.is_finished());
    let _ = reader.release().await.unwrap();
    let _ = first_reader.release().await.unwrap();
    let _ = next_writer.await.unwrap().unwrap().release().await.unwrap();
    settle().await;
    assert_unused(&memory, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_or_cancelled_downgrade_releases_the_lock() {
    let (one, memory) = client();
    let reader = one.rw_lock("k").read_lock().acquire().await.unwrap();
    assert_eq!(reader.downgrade().await.unwrap_err().kind(), ErrorKind::Invalid);
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);

    let writer = one.mutex("k").acquire().await.unwrap();
    let again = writer.reenter().unwrap();
    assert_eq!(writer.downgrade().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(again.is_held() && holders(&memory, "k").await == 1);
    let _ = again.release().await.unwrap();

    let writer = one.mutex("k").acquire().await.unwrap();
    assert!(writer.downgrade().now_or_never().is_none(), "it was begun, and dropped");
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);
}

/// The store has downgraded the hold, the client does not know, and a local task waits to write under that hold.
#[tokio::test(start_paused = true)]
async fn a_downgrade_with_a_lost_reply_admits_no_writer_among_readers() {
    let (other, memory) = client();
    let (one, connection) = Lossy::client(&memory, 2);
    let writer = one.mutex("k").acquire().await.unwrap();
    let next = waiting_for(one.mutex("k")).await;
    connection.lose_the_next_answer();
    let error = writer.downgrade().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let next = next.await.unwrap().unwrap();
    assert!(
        other.rw_lock("k").read_lock().try_acquire().await.unwrap().is_none(),
        "a reader overlaps with a writer"
    );
    let _ = next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn permits_are_counted_from_holders() {
    let (one, other, _memory) = two_clients();
    let (here, there) = (one.semaphore("k", 5), other.semaphore("k", 5));
    let two = here.permits(2).ttl(ms(600)).acquire().await.unwrap();
    let three = there.permits(3).ttl(ms(600)).renewal(false).acquire().await.unwrap();
    assert_eq!(here.available().await.unwrap(), 0);
    assert!(here.permits(1).try_acquire().await.unwrap().is_none());
    // The three permits are not renewed, so they expire.
    assert_eq!(three.lost().await, LossCause::Expired);
    tokio::time::sleep(ms(50)).await;
    assert_eq!(here.available().await.unwrap(), 3);
    let _more = there.permits(3).acquire().await.unwrap();
    assert!(two.is_held());
}

#[tokio::test(start_paused = true)]
async fn small_requests_do_not_overtake_a_large_one() {
    let (one, memory) = client();
    let (two, three) = (another(&memory, 2), another(&memory, 3));
    let held = one.semaphore("k", 4).permits(3).acquire().await.unwrap();
    let many = waiting_for(two.semaphore("k", 4).permits(4)).await;
    let few = three.semaphore("k", 4).permits(1);
    assert!(few.try_acquire().await.unwrap().is_none(), "one is free, and spoken for");
    let _ = held.release().await.unwrap();
    let _ = many.await.unwrap().unwrap().release().await.unwrap();
    let _ = few.acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_permit_counts_are_rejected() {
    let (tenure, memory) = client();
    assert!(tenure.semaphore("one", 1).acquire().await.is_ok(), "one of one");
    for (take, total) in [(0, 5), (6, 5), (0, 0), (1, 0)] {
        let error = tenure.semaphore("k", total).permits(take).acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{take} of {total}: {error}");
    }
    let _held = tenure.semaphore("k", 5).permits(1).acquire().await.unwrap();
    let error = tenure.semaphore("k", 4).permits(1).acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "total of 5");
    assert_eq!(tenure.mutex("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!((holders(&memory, "k").await, waiters(&memory, "k").await), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_reentered_lock_is_released_with_its_last_lease() {
    let (tenure, memory) = client();
    let outer = tenure.mutex("k").ttl(ms(600)).acquire().await.unwrap();
    let inner = outer.reenter().unwrap();
    let innermost = inner.reenter().unwrap();
    assert_eq!((inner.token(), innermost.owner()), (outer.token(), outer.owner()));
    assert!(
        tenure.mutex("k").try_acquire().await.unwrap().is_none(),
        "who did not ask for it does not share"
    );
    assert_eq!(outer.release().await.unwrap(), Released::Released);
    drop(innermost);
    settle().await;
    tokio::time::sleep(ms(3_000)).await;
    assert!(inner.is_held() && holders(&memory, "k").await == 1);
    assert_eq!(inner.release().await.unwrap(), Released::Released);
    assert_eq!(holders(&memory, "k").await, 0);

    let lost = tenure.mutex("k").ttl(ms(600)).renewal(false).acquire().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(lost.reenter().unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn closing_notifies_readers_and_releases_their_locks() {
    let (tenure, other, _memory) = two_clients();
    let reader = tenure.rw_lock("k").read_lock().acquire().await.unwrap();
    let writing = waiting_for(tenure.rw_lock("k").write_lock()).await;
    tenure.clone().close().await.unwrap();
    assert_eq!(reader.lost().await, LossCause::Closed);
    assert_eq!(writing.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(other.mutex("k").try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_stores_queue_limit_does_not_limit_the_tasks_at_a_semaphore() {
    let (one, other, _) = two_clients();
    let held = other.semaphore("partner", 2).permits(2).acquire().await.unwrap();
    let semaphore = one.semaphore("partner", 2);
    let tasks: tokio::task::JoinSet<_> = (0..=one.guarantees().longest_queue)
        .map(|_| semaphore.acquire().map(|lease| lease.map(drop)))
        .collect();
    tokio::time::sleep(ms(1)).await;
    drop(held);
    assert!(tasks.join_all().await.iter().all(Result::is_ok));
}
