//! Read-write locks through the public API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tenure::engine::{Mode, Wakes};
use tenure::{ErrorKind, Released};
use tenure_lab::patience::{HANG, rounds};

use super::tools::assertions::{assert_no_leftovers, release_and_assert_empty};
use super::tools::clients::{acquiring, pass_on, release_all, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::polling::{eventually, settle};
use super::tools::requests::acquire_and_die;
use super::tools::scenarios::{holder_and_waiter, wait_until_queued};

cases! { readers:

/// Readers hold a key together, whether or not they share a client. Each has its own token.
/// Readers and writers exclude each other, and a mutex counts as a writer.
async fn readers_share_and_writers_do_not(h) needs [Shared] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("share");
    let mut readers = Vec::new();
    for tenure in [&one, &one, &other, &other] {
        let lease = tenure.rw_lock(&key).read_lock().ttl(LONG_TTL).acquire().await.expect("no holder blocks it");
        assert!(readers.last().is_none_or(|last: &tenure::Lease| last.token() < lease.token()));
        assert_eq!(lease.mode(), Mode::Shared);
        readers.push(lease);
    }
    let mut owners: Vec<String> = readers.iter().map(|lease| lease.owner().to_string()).collect();
    let mut truth = h.truth(&key).await;
    owners.sort_unstable();
    owners.dedup();
    truth.sort_unstable();
    assert_eq!(truth, owners);
    for tenure in [&one, &other] {
        assert!(tenure.rw_lock(&key).write_lock().ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none());
        assert!(tenure.mutex(&key).ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none());
    }
    for lease in readers {
        assert!(lease.is_held());
        assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    }
    let writer = other.mutex(&key).ttl(LONG_TTL).try_acquire().await.expect("a reply").expect("it is free");
    for tenure in [&one, &other] {
        assert!(tenure.rw_lock(&key).read_lock().ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none());
    }
    release_and_assert_empty(h, writer).await;
}

/// Many tasks of many clients read and write: a writer is always alone, and readers do overlap.
async fn a_writer_is_alone(h) needs [Shared] {
    let key = key("alone");
    let readers = Arc::new(AtomicU32::new(0));
    let writing = Arc::new(AtomicBool::new(false));
    let overlapped = Arc::new(AtomicBool::new(false));
    // If waiters poll, short reads need not overlap. Otherwise the rounds continue until two reads have
    // overlapped.
    overlapped.store(h.engine().await.guarantees().wakes == Wakes::Poll, Ordering::SeqCst);
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..4 {
        let lock = h.tenure().await.rw_lock(&key);
        for task in 0..3 {
            let lock = lock.clone();
            let readers = readers.clone();
            let writing = writing.clone();
            let overlapped = overlapped.clone();
            tasks.spawn(async move {
                for round in
                    (0..).take_while(|round| *round < rounds(10) || !overlapped.load(Ordering::SeqCst))
                {
                    if (client + task + round) % 4 == 0 {
                        let lease = lock.write_lock().ttl(LONG_TTL).acquire().await.expect("acquired");
                        assert!(!writing.swap(true, Ordering::SeqCst), "two writers overlap");
                        assert_eq!(readers.load(Ordering::SeqCst), 0, "a reader overlaps with a writer");
                        tokio::task::yield_now().await;
                        writing.store(false, Ordering::SeqCst);
                        let _ = lease.release().await.expect("released");
                    } else {
                        let lease = lock.read_lock().ttl(LONG_TTL).acquire().await.expect("acquired");
                        let others = readers.fetch_add(1, Ordering::SeqCst);
                        overlapped.fetch_or(others > 0, Ordering::SeqCst);
                        assert!(!writing.load(Ordering::SeqCst), "a writer overlaps with a reader");
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        readers.fetch_sub(1, Ordering::SeqCst);
                        let _ = lease.release().await.expect("released");
                    }
                }
            });
        }
    }
    within(HANG, "an overlap of two readers", tasks.join_all()).await;
    assert_no_leftovers(h).await;
}

/// A reader queues behind a waiting writer, even if its client holds a read lock that it no longer shares.
async fn r8_readers_do_not_overtake_a_waiting_writer(h) needs [Shared] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("fair");
    let read = one.rw_lock(&key).read_lock().ttl(LONG_TTL);
    let write = other.rw_lock(&key).write_lock().ttl(LONG_TTL);
    let (reader, writing) = holder_and_waiter(&one, read, write).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    for tenure in [&one, &other] {
        let late = tenure.rw_lock(&key).read_lock().ttl(LONG_TTL).try_acquire().await.expect("a reply");
        assert!(late.is_none(), "a reader overtook a waiting writer");
    }
    let late = acquiring(one.rw_lock(&key).read_lock().ttl(LONG_TTL));
    wait_until_queued(&one, &key, 2).await;
    let writer = pass_on(reader, writing).await;
    assert!(!late.is_finished());
    release_and_assert_empty(h, pass_on(writer, late).await).await;
}

/// Each reader has its own TTL. A dead reader expires although the other readers keep renewing.
async fn a_dead_reader_expires_after_its_own_ttl(h) needs [Shared] {
    let alive = h.tenure().await;
    let writer = h.tenure().await;
    let key = key("dead-reader");
    // All checks that need the dead reader's lock must finish within this TTL.
    let ttl = SHORT_TTL;
    let living = alive.rw_lock(&key).read_lock().ttl(ttl).acquire().await.expect("acquired");
    let start = Instant::now();
    let _dead = acquire_and_die(h, &key, Mode::Shared, ttl).await;
    let writing = acquiring(writer.rw_lock(&key).write_lock().ttl(LONG_TTL));
    settle().await;
    assert_eq!(h.truth(&key).await.len(), 2);
    eventually(HANG, "the dead reader", vec![living.owner().to_string()], || h.truth(&key)).await;
    assert!(start.elapsed() >= ttl, "it was gone after {:?}", start.elapsed());
    assert!(living.is_held() && !writing.is_finished());
    release_and_assert_empty(h, pass_on(living, writing).await).await;
}

/// When a writer leaves, all readers at the head enter together, and no reader behind the next writer does.
async fn r7_a_departure_admits_all_readers_at_the_head(h) needs [Shared] {
    let one = h.tenure().await;
    let key = key("together");
    let others = [h.tenure().await, h.tenure().await];
    let writer = one.rw_lock(&key).write_lock().ttl(LONG_TTL);
    let held = writer.acquire().await.expect("acquired");
    let mut readers = Vec::new();
    for number in 0..4 {
        // With its own value, each reader has its own entry.
        let reader = others[number % 2].rw_lock(&key).read_lock().value(number.to_string());
        readers.push(acquiring(reader.ttl(LONG_TTL)));
        wait_until_queued(&one, &key, number + 1).await;
    }
    let next = acquiring(others[0].rw_lock(&key).write_lock().ttl(LONG_TTL));
    wait_until_queued(&one, &key, 5).await;
    let last = acquiring(others[1].rw_lock(&key).read_lock().ttl(LONG_TTL));
    wait_until_queued(&one, &key, 6).await;
    let _ = held.release().await.expect("released");
    let mut holders = Vec::new();
    for reader in readers {
        holders.push(within(HANG, "a reader's lock", reader).await.expect("no panic"));
    }
    settle().await;
    assert!(holders.iter().all(tenure::Lease::is_held) && !next.is_finished() && !last.is_finished());
    release_all(holders).await;
    let _ =
        within(HANG, "the writer's lock", next).await.expect("no panic").release().await.expect("released");
    let _ = within(HANG, "the last reader's lock", last)
        .await
        .expect("no panic")
        .release()
        .await
        .expect("released");
    assert_no_leftovers(h).await;
}

/// A writer becomes a reader without a gap, as the same owner and with a greater token. Meanwhile, a reader
/// and a writer wait, and a third client keeps trying to acquire the key.
async fn a_downgrade_has_no_gap(h) needs [Shared, Converts] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let third = h.tenure().await;
    let key = key("downgrade");
    let stop = Arc::new(AtomicBool::new(false));
    for round in 0..rounds(10) {
        let write = one.rw_lock(&key).write_lock().ttl(LONG_TTL);
        let read = other.rw_lock(&key).read_lock().ttl(LONG_TTL);
        let (writer, reading) = holder_and_waiter(&one, write, read).await;
        // In every other round, the next writer waits in the local queue of the lock that is downgraded.
        let writing = acquiring([&other, &one][round % 2].rw_lock(&key).write_lock().ttl(LONG_TTL));
        settle().await;
        stop.store(false, Ordering::SeqCst);
        let intruder = third.mutex(&key).ttl(LONG_TTL);
        let stopped = stop.clone();
        let intruding = tokio::spawn(async move {
            while !stopped.load(Ordering::SeqCst) {
                assert!(intruder.try_acquire().await.expect("a reply").is_none(), "there was a gap");
            }
        });
        let owner = writer.owner();
        let token = writer.token();
        let reader = writer.downgrade().await.expect("converted");
        assert_eq!((reader.mode(), reader.owner()), (Mode::Shared, owner));
        assert!(reader.token() > token && reader.is_held());
        let other_reader = within(HANG, "the other reader's lock", reading).await.expect("no panic");
        settle().await;
        assert!(!writing.is_finished(), "a writer overlaps with readers");
        let truth = h.truth(&key).await;
        assert!(truth.len() == 2 && truth.contains(&owner.to_string()), "{truth:?}");
        stop.store(true, Ordering::SeqCst);
        intruding.await.expect("no gap");
        assert_eq!(reader.release().await.expect("a reply"), Released::Released);
        assert_eq!(other_reader.release().await.expect("a reply"), Released::Released);
        let _ = within(HANG, "the writer's lock", writing)
            .await
            .expect("no panic")
            .release()
            .await
            .expect("released");
    }
    assert_no_leftovers(h).await;
}

/// Converted leases are renewed in their new mode; a lease that cannot be converted is released.
async fn a_converted_lease_is_renewed(h) needs [Shared, Converts] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("converted");
    let writer = one.rw_lock(&key).write_lock().ttl(SHORT_TTL).acquire().await.expect("acquired");
    let reader = writer.downgrade().await.expect("converted");
    let other_reader = other.rw_lock(&key).read_lock().ttl(SHORT_TTL).acquire().await.expect("acquired");
    tokio::time::sleep(SHORT_TTL * 3 / 2).await;
    assert!(reader.is_held() && other_reader.is_held());
    let error = reader.downgrade().await.expect_err("it is a reader");
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    eventually(HANG, "the holders", vec![other_reader.owner().to_string()], || h.truth(&key)).await;
    h.evict(&key).await;
    within(HANG, "the loss", other_reader.lost()).await;
    let writer = one.rw_lock(&key).write_lock().ttl(LONG_TTL).acquire().await.expect("acquired");
    h.evict(&key).await;
    let error = writer.downgrade().await.expect_err("the lock is gone");
    assert!(error.is_lost(), "{error}");
    assert_no_leftovers(h).await;
}

}
