//! Semaphores through the public API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tenure::engine::Mode;
use tenure::{ErrorKind, Key};
use tenure_lab::patience::{HANG, rounds};

use super::tools::assertions::{assert_no_leftovers, release_and_assert_empty};
use super::tools::clients::{acquiring, release_all, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::polling::{eventually, settle};
use super::tools::requests::acquire_and_die;
use super::tools::scenarios::wait_until_queued;

cases! { permits:

/// A store that cannot count so far rejects a request for which there is room, instead of blocking it.
async fn a_huge_total_blocks_only_what_does_not_fit(h) needs [Permits] {
    let tenure = h.tenure().await;
    let key = key("bytes");
    let bytes = tenure.semaphore(&key, 4_000_000_000).ttl(LONG_TTL);
    let mut leases = Vec::new();
    for take in [1, 1_500_000_000, 9] {
        leases.push(bytes.permits(take).acquire().await.expect("acquired"));
    }
    assert_eq!(bytes.available().await.expect("a reply"), 2_499_999_990);
    assert_eq!(tenure.semaphore(&key, 7).available().await.expect_err("another total").kind(), ErrorKind::Invalid);
    assert!(bytes.permits(3_000_000_000).try_acquire().await.expect("a reply").is_none());
    match within(HANG, "the request that fits", bytes.permits(1_500_000_000).acquire()).await {
        Ok(lease) => leases.push(lease),
        Err(error) => assert_eq!((error.kind(), tenure.guarantees().engine), (ErrorKind::Invalid, "postgres")),
    }
    drop(leases);
    let all = within(HANG, "all permits", bytes.permits(4_000_000_000).acquire()).await.expect("acquired");
    assert!(bytes.try_acquire().await.expect("a reply").is_none());
    drop(all);
    assert_no_leftovers(h).await;
}

/// Many tasks of many clients take different numbers of permits. The sum never exceeds the total, and holders
/// can overlap.
async fn permits_are_counted_by_weight(h) needs [Permits] {
    let key = key("weights");
    let total = 7;
    let taken = Arc::new(AtomicU32::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..4 {
        let semaphore = h.tenure().await.semaphore(&key, total);
        for task in 0..3 {
            let semaphore = semaphore.clone();
            let taken = taken.clone();
            tasks.spawn(async move {
                for round in 0..rounds(10) {
                    let take = 1 + (client * 5 + task * 3 + round) % total;
                    let lease = semaphore.permits(take).ttl(LONG_TTL).acquire().await.expect("acquired");
                    let now = taken.fetch_add(take, Ordering::SeqCst) + take;
                    assert!(now <= total, "{now} of {total} are taken");
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    taken.fetch_sub(take, Ordering::SeqCst);
                    let _ = lease.release().await.expect("released");
                }
            });
        }
    }
    tasks.join_all().await;
    // The tasks overlap only by chance, so an overlap is checked separately.
    let semaphore = h.tenure().await.semaphore(&key, total);
    let three = semaphore.permits(3).ttl(LONG_TTL).acquire().await.expect("acquired");
    let four = within(HANG, "the remaining four permits", semaphore.permits(4).ttl(LONG_TTL).acquire())
        .await
        .expect("acquired");
    assert!(semaphore.permits(1).try_acquire().await.expect("a reply").is_none(), "eight of seven are taken");
    release_all([three, four]).await;
    assert_no_leftovers(h).await;
}

/// Requests for few permits do not overtake a waiter for many, even if enough are free. A release admits all
/// waiters that fit.
async fn r8_a_waiter_for_many_permits_is_not_overtaken(h) needs [Permits] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("many");
    let first = one.semaphore(&key, 5);
    let second = other.semaphore(&key, 5);
    let held = first.permits(4).ttl(LONG_TTL).acquire().await.expect("acquired");
    let mut waiting = Vec::new();
    for (number, (semaphore, take)) in
        [(&second, 3), (&first, 1), (&second, 1), (&first, 2)].into_iter().enumerate()
    {
        waiting.push(acquiring(semaphore.permits(take).ttl(LONG_TTL)));
        wait_until_queued(&one, &key, number + 1).await;
    }
    for semaphore in [&first, &second] {
        assert!(
            semaphore.permits(1).ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none(),
            "a request overtook the waiters"
        );
    }
    let _ = held.release().await.expect("released");
    let last = waiting.pop().expect("there are four waiters");
    let mut holders = Vec::new();
    for next in waiting {
        holders.push(within(HANG, "the permits", next).await.expect("no panic"));
    }
    settle().await;
    assert!(!last.is_finished(), "seven of five are taken");
    assert_eq!(second.available().await.expect("a reply"), 0);
    // The last waiter needs two permits, so two holders of one permit must release.
    let _ = holders.pop().expect("there are three holders").release().await.expect("released");
    settle().await;
    assert!(!last.is_finished(), "six of five are taken");
    let _ = holders.pop().expect("there are two holders").release().await.expect("released");
    holders.push(within(HANG, "the permits", last).await.expect("no panic"));
    release_all(holders).await;
    assert_no_leftovers(h).await;
}

/// The permits of a dead holder expire with its TTL, while other holders keep theirs.
async fn the_permits_of_a_dead_holder_expire(h) needs [Permits] {
    let alive = h.tenure().await;
    let key = key("dead-taker");
    let living = alive.semaphore(&key, 3).permits(1).ttl(SHORT_TTL).acquire().await.expect("acquired");
    let start = Instant::now();
    let _dead = acquire_and_die(h, &key, Mode::Permits { take: 2, of: 3 }, SHORT_TTL).await;
    let waiting = acquiring(alive.semaphore(&key, 3).permits(2).ttl(LONG_TTL));
    let next = within(HANG, "the dead holder's permits", waiting).await.expect("no panic");
    assert!(start.elapsed() >= SHORT_TTL, "the permits expired after {:?}", start.elapsed());
    assert!(living.is_held() && next.is_held());
    assert_eq!(h.truth(&key).await.len(), 2);
    release_all([living, next]).await;
    assert_no_leftovers(h).await;
}

/// No two holders of numbered permits have the same slot, and the tokens of a slot increase. A dead client
/// keeps its slot until the slot's TTL has passed, even if its permit expires earlier.
async fn a_slot_has_one_holder(h) needs [Permits] {
    const TOTAL: u32 = 3;
    let key = key("numbers");
    let name = |number| Key::new(format!("{key} (slot {number})")).expect("a valid key");
    let _dead = acquire_and_die(h, &name(0), Mode::Exclusive, SHORT_TTL * 2).await;
    let _dead_too = acquire_and_die(h, &key, Mode::Permits { take: 1, of: TOTAL }, SHORT_TTL).await;
    let seen = Arc::new([const { (AtomicBool::new(false), AtomicU64::new(0)) }; TOTAL as usize]);
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let workers = h.tenure().await.semaphore(&key, TOTAL).permits(1).ttl(LONG_TTL).numbered();
        let seen = seen.clone();
        tasks.spawn(async move {
            for _ in 0..rounds(20) {
                let leases = workers.acquire().await.expect("acquired");
                let (number, lease) = leases.slot().expect("a slot");
                let (is_taken, token) = &seen[number as usize];
                assert!(!is_taken.swap(true, Ordering::SeqCst), "two holders have slot {number}");
                assert!(token.swap(lease.token().get(), Ordering::SeqCst) < lease.token().get());
                tokio::time::sleep(Duration::from_millis(1)).await;
                is_taken.store(false, Ordering::SeqCst);
                leases.release().await.expect("a reply").or_lost().expect("held until now");
            }
        });
    }
    within(HANG, "the end of the tasks", tasks.join_all()).await;
    // The lowest free slot is assigned, which is the dead client's once it has expired.
    let workers = h.tenure().await.semaphore(&key, TOTAL).permits(1).ttl(LONG_TTL).numbered();
    eventually(HANG, "the dead holder's slot", 0, || async {
        workers.acquire().await.expect("acquired").slot().expect("a slot").0
    })
    .await;
    assert_no_leftovers(h).await;
}

/// A key is either a lock, or a semaphore with one total. A conflicting request is rejected without effect,
/// and the error states the current total.
async fn conflicting_uses_of_a_key_are_rejected(h) needs [Permits] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("use");
    let held = one.semaphore(&key, 5).permits(2).ttl(LONG_TTL).acquire().await.expect("acquired");
    let mut conflicting =
        vec![other.semaphore(&key, 4).permits(1), other.semaphore(&key, 6).permits(1), other.mutex(&key)];
    if h.guarantees().shared {
        conflicting.push(other.rw_lock(&key).read_lock());
    }
    for lock in conflicting {
        for reply in [lock.try_acquire().await.map(drop), lock.acquire_within(LONG_TTL).await.map(drop)] {
            let error = reply.expect_err("the key has five permits");
            assert!([ErrorKind::Invalid, ErrorKind::NotALock].contains(&error.kind()), "{error}");
            assert!(error.to_string().contains('5') && !error.may_have_taken_effect(), "{error}");
        }
    }
    assert_eq!(h.truth(&key).await, [held.owner().to_string()]);
    release_and_assert_empty(h, held).await;
    // A free key can be used in another way.
    let held = other.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let error = one.semaphore(&key, 5).permits(1).acquire().await.expect_err("it is a lock");
    assert!([ErrorKind::Invalid, ErrorKind::NotALock].contains(&error.kind()), "{error}");
    assert_eq!(h.truth(&key).await, [held.owner().to_string()]);
    release_and_assert_empty(h, held).await;
}

}
