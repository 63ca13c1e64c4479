//! Numbered permits.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::engine::memory::Memory;
use tenure::engine::{AcquireRequest, Answer, Engine, Mode, Owner};
use tenure::{ErrorKind, Key, LeaseSet, LockSet, Released, Tenure};

use crate::scripted::{Call, Scripted};
use crate::support::{another, assert_unused, client, force_release, holders, ms, settle, two_clients};

fn numbered(tenure: &Tenure, total: u32) -> LockSet {
    tenure.semaphore("ids", total).permits(1).ttl(ms(900)).numbered()
}

fn number(leases: &LeaseSet) -> u32 {
    leases.slot().expect("it is numbered").0
}

/// Adds a holder that sends no further requests.
async fn add_dead_holder(memory: &Memory, key: &str, mode: Mode, ttl: Duration) {
    let key = Key::new(key).unwrap();
    let owner = Owner::from_id(7);
    let request = AcquireRequest::new(key, owner, mode, ttl);
    assert!(matches!(memory.acquire(&request).await, Ok(Answer::Granted(_))));
}

#[tokio::test(start_paused = true)]
async fn each_holder_gets_the_lowest_free_slot() {
    let (one, other, memory) = two_clients();
    let mut all = Vec::new();
    for tenure in [&one, &other, &one] {
        all.push(numbered(tenure, 3).acquire().await.unwrap());
    }
    assert_eq!(all.iter().map(number).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(numbered(&other, 3).try_acquire().await.unwrap().is_none());
    assert!(numbered(&other, 3).acquire_within(ms(50)).await.unwrap_err().is_timed_out());
    settle().await;

    let (_, lease) = all[1].slot().unwrap();
    let key = lease.key().clone();
    let token = lease.token();
    assert_eq!((key.as_str(), lease.mode()), ("ids (slot 1)", Mode::Exclusive));
    assert_eq!(all.remove(1).release().await.unwrap(), Released::Released);
    let next = numbered(&one, 3).try_acquire().await.unwrap().expect("one is free");
    assert!(number(&next) == 1 && next.slot().unwrap().1.token() > token);
    drop((all, next));
    settle().await;
    assert_unused(&memory, &["ids", "ids (slot 0)", "ids (slot 1)", "ids (slot 2)"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_tasks_of_a_client_get_the_lowest_slots_in_one_round_trip() {
    let (tenure, engine) = Scripted::client(&client().1);
    engine.slow_down(&[Call::Acquire], ms(10));
    let acquires = (0..20).map(|_| numbered(&tenure, 64).acquire_within(ms(25)));
    let all = futures_util::future::try_join_all(acquires).await.unwrap();
    assert_eq!(all.iter().map(number).collect::<HashSet<_>>(), (0..20).collect());
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_another_task_was_trying_is_not_overlooked() {
    let (other, memory) = client();
    let _second_slot = other.mutex("ids (slot 1)").acquire().await.unwrap();
    let (tenure, engine) = Scripted::client(&memory);
    drop(engine.hold_next_reply(Call::Acquire));
    let reply = engine.hold_next_reply(Call::Acquire);
    let cancelled = tokio::spawn(numbered(&tenure, 2).acquire());
    settle().await;
    let trying = tokio::spawn(numbered(&tenure, 2).try_acquire());
    settle().await;
    cancelled.abort();
    settle().await;
    drop(reply);
    assert_eq!(number(&trying.await.unwrap().unwrap().unwrap()), 0);
}

/// The permit of a holder that died may be free before its number is.
#[tokio::test(start_paused = true)]
async fn a_dead_holders_slot_is_not_reassigned_before_its_ttl() {
    let (one, memory) = client();
    add_dead_holder(&memory, "ids", Mode::Permits { take: 1, of: 1 }, ms(500)).await;
    add_dead_holder(&memory, "ids (slot 0)", Mode::Exclusive, ms(2000)).await;
    let begun = tokio::time::Instant::now();
    let error = numbered(&one, 1).acquire_within(ms(1000)).await.unwrap_err();
    assert!(error.is_timed_out() && error.to_string().contains("its number is not yet"), "{error}");
    settle().await;
    assert_eq!(holders(&memory, "ids").await, 0, "the permit is released");
    assert!(numbered(&one, 1).try_acquire().await.unwrap().is_none());
    let leases = numbered(&one, 1).acquire().await.unwrap();
    assert!(number(&leases) == 0 && begun.elapsed() >= ms(2000), "{:?}", begun.elapsed());
    assert!(leases.is_held());
}

#[tokio::test(start_paused = true)]
async fn losing_the_permit_or_the_slot_loses_the_set() {
    let (one, other, memory) = two_clients();
    for key in ["ids", "ids (slot 0)"] {
        let leases = numbered(&one, 2).acquire().await.unwrap();
        force_release(&other, key).await;
        assert_eq!(leases.lost().await.0.as_str(), key);
        let released = leases.release().await.unwrap();
        assert!(released.or_lost().unwrap_err().is_lost());
        assert_eq!((holders(&memory, "ids").await, holders(&memory, "ids (slot 0)").await), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_numbered_locks_are_rejected_before_any_request() {
    let (one, memory) = client();
    let long = "k".repeat(1020);
    let refused = [
        one.mutex("k").numbered(),
        one.rw_lock("k").read_lock().numbered(),
        one.semaphore("k", 0).permits(1).numbered(),
        one.semaphore("", 2).permits(1).numbered(),
        one.semaphore(&long, 2).permits(1).numbered(),
    ];
    for set in refused {
        let error = set.acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    assert_eq!((holders(&memory, "k").await, holders(&memory, &long).await), (0, 0));
    assert!(one.lock_set([one.mutex("k (slot 3)")]).acquire().await.unwrap().slot().is_none());
}

/// Many tasks compete for few numbers, and cancel at any time.
#[tokio::test(start_paused = true)]
async fn no_slot_is_assigned_twice_or_leaked() {
    let (_one, memory) = client();
    let taken = Arc::new(Mutex::new(HashSet::new()));
    let mut tasks = tokio::task::JoinSet::new();
    for seed in 0..9 {
        let set = numbered(&another(&memory, seed), 4);
        let taken = taken.clone();
        tasks.spawn(async move {
            let mut granted = 0;
            for round in 0..200 {
                let timeout_after = Duration::from_micros((seed * 131 + round * 977) % 9000);
                let Ok(leases) = tokio::time::timeout(timeout_after, set.acquire()).await else { continue };
                let leases = leases.unwrap();
                let number = number(&leases);
                assert!(number < 4 && taken.lock().unwrap().insert(number), "{number} is taken");
                tokio::time::sleep(ms(1)).await;
                taken.lock().unwrap().remove(&number);
                granted += 1;
                drop(leases);
            }
            granted
        });
    }
    assert!(tasks.join_all().await.into_iter().all(|granted| granted > 0));
    settle().await;
    assert_unused(&memory, &["ids", "ids (slot 0)", "ids (slot 1)", "ids (slot 2)", "ids (slot 3)"]).await;
}
