//! Lock sets.

use std::time::Duration;

use tenure::{ErrorKind, LossCause, Released};

use crate::scripted::{Call, Scripted};
use crate::support::{assert_unused, client, force_release, holders, ms, settle, two_clients};

async fn assert_settles_unused(memory: &tenure::engine::memory::Memory, keys: &[&str]) {
    settle().await;
    assert_unused(memory, keys).await;
}

#[tokio::test(start_paused = true)]
async fn sets_in_opposite_order_do_not_deadlock() {
    let (one, other, memory) = two_clients();
    let mut tasks = Vec::new();
    for (tenure, keys) in [(one, ["a", "b", "c"]), (other, ["c", "b", "a"])] {
        tasks.push(tokio::spawn(async move {
            for _ in 0..200 {
                let set = tenure.lock_set(keys.map(|key| tenure.mutex(key).ttl(ms(600))));
                let leases = set.acquire().await.unwrap();
                assert!(leases.is_held() && leases.leases().len() == 3);
                tokio::time::sleep(ms(1)).await;
                assert_eq!(leases.release().await.unwrap(), Released::Released);
            }
        }));
    }
    for task in tasks {
        tokio::time::timeout(Duration::from_secs(60), task).await.expect("no deadlock").unwrap();
    }
    assert_settles_unused(&memory, &["a", "b", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_lock_leaves_no_other_lock_held() {
    let (one, other, memory) = two_clients();
    let held = other.mutex("b").acquire().await.unwrap();
    let set = one.lock_set(["c", "b", "a"].map(|key| one.mutex(key)));
    assert!(set.try_acquire().await.unwrap().is_none());
    assert_eq!(set.waits_for().unwrap().key().unwrap().as_str(), "b");
    let begun = tokio::time::Instant::now();
    let error = set.acquire_within(ms(300)).await.unwrap_err();
    assert!(error.is_timed_out() && error.to_string().contains("\"b\""), "{error}");
    assert!(begun.elapsed() >= ms(300) && begun.elapsed() < ms(400), "{:?}", begun.elapsed());
    assert_eq!((holders(&memory, "a").await, holders(&memory, "c").await), (0, 0));
    // The future is dropped while it waits for the second lock.
    assert!(tokio::time::timeout(ms(50), set.acquire()).await.is_err());
    let _ = held.release().await.unwrap();
    assert_settles_unused(&memory, &["a", "b", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn losing_one_lease_loses_the_set() {
    let (one, other, memory) = two_clients();
    let locks = [one.mutex("a").ttl(ms(900)), one.rw_lock("b").read_lock().ttl(ms(900))];
    let leases = one.lock_set(locks).acquire().await.unwrap();
    assert!(leases.token("a").is_some() && leases.token("b").is_some() && leases.token("c").is_none());
    force_release(&other, "b").await;
    let error = leases.run(std::future::pending::<()>()).await.unwrap_err();
    assert!(error.is_lost() && error.to_string().contains("\"b\""), "{error}");
    assert_eq!(leases.lost().await.1, LossCause::Taken);
    assert!(!leases.is_held());
    assert_eq!(leases.release().await.unwrap(), Released::WasLost);
    assert_settles_unused(&memory, &["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_sets_are_rejected_before_any_request() {
    let (one, other, memory) = two_clients();
    let sets = [
        one.lock_set([]),
        one.lock_set([one.mutex("a"), one.rw_lock("a").read_lock()]),
        one.lock_set([one.semaphore("a", 2).permits(1), one.semaphore("a", 3).permits(1)]),
        one.lock_set([one.mutex("a"), other.mutex("b")]),
        one.lock_set([one.mutex("a"), one.mutex("")]),
    ];
    for set in sets {
        let error = set.acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    assert_settles_unused(&memory, &["a", "b"]).await;
    let twice = one.lock_set([one.mutex("a"), one.mutex("a")]).acquire().await.unwrap();
    assert_eq!(twice.leases().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_set_remains_valid_for_as_long_as_its_shortest_lease() {
    let (tenure, _) = client();
    let set = tenure.lock_set([tenure.mutex("a"), tenure.mutex("b").ttl(ms(1000))]);
    assert_eq!(set.acquire().await.unwrap().remaining(), ms(978));
}

#[tokio::test(start_paused = true)]
async fn a_set_returns_the_lease_of_each_key() {
    let (tenure, _, _memory) = two_clients();
    let keys = ["account/9", "account/10"];
    let leases = tenure.lock_set(keys.map(|key| tenure.mutex(key))).acquire().await.unwrap();
    for key in keys {
        assert_eq!(leases.lease(key).unwrap().key().as_str(), key);
    }
    assert!(leases.lease("account/1").is_none());
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_later_lock_names_the_wait_of_the_caller() {
    let (one, other, _memory) = two_clients();
    let first = other.mutex("a").acquire().await.unwrap();
    let _second = other.mutex("b").acquire().await.unwrap();
    let set = one.lock_set(["a", "b"].map(|key| one.mutex(key)));
    let releasing = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        first.release().await.unwrap();
    };
    let (acquired, ()) = tokio::join!(set.acquire_within(Duration::from_secs(5)), releasing);
    let message = acquired.unwrap_err().to_string();
    assert!(message.contains("\"b\"") && message.contains("not granted within 5s"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn free_locks_cost_two_round_trips() {
    let (tenure, engine) = Scripted::client(&client().1);
    engine.slow_down(&[Call::Acquire], ms(10));
    let set = tenure.lock_set((0..40).map(|number| tenure.mutex(format!("k{number:02}"))));
    let leases = set.acquire_within(ms(25)).await.unwrap();
    assert!(leases.leases().len() == 40 && leases.leases().is_sorted_by_key(|lease| lease.key().clone()));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_set_holds_no_later_lock() {
    let (one, other, memory) = two_clients();
    let held = other.mutex("c").acquire().await.unwrap();
    let waiting = tokio::spawn(one.lock_set(["a", "b", "c", "d", "e"].map(|key| one.mutex(key))).acquire());
    assert_settles_unused(&memory, &["d", "e"]).await;
    assert_eq!((holders(&memory, "a").await, holders(&memory, "b").await), (1, 1));
    drop(held);
    assert_eq!(waiting.await.unwrap().unwrap().leases().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn concurrent_tries_end_with_the_wait_and_blame_the_store() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    drop(engine.hold_next_reply(Call::Acquire));
    let reply = engine.hold_next_reply(Call::Acquire);
    let set = tenure.lock_set(["a", "b", "c"].map(|key| tenure.mutex(key)));
    let error = tokio::time::timeout(ms(400), set.acquire_within(ms(300))).await.unwrap().unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("within 300ms"), "{error}");
    drop(reply);
    assert_settles_unused(&memory, &["a", "b", "c"]).await;
}
