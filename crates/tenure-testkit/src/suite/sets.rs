//! Lock sets, which acquire either all of their keys or none.

use std::time::Duration;

use tenure::{Key, Lock, LossCause, Released, Tenure};
use tenure_lab::patience::{HANG, rounds};

use super::tools::assertions::assert_no_leftovers;
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key, short_ttl};
use super::tools::polling::eventually;
use super::tools::scenarios::expect_timeout;
use crate::harness::Harness;

cases! { sets:

/// Sets that list the same keys in different orders do not deadlock, and leave nothing behind.
async fn sets_do_not_deadlock(h) {
    let keys = keys();
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..3 {
        let tenure = h.tenure().await;
        let mut keys = keys.clone();
        keys.rotate_left(client);
        let locks = keys.iter().map(|key| tenure.mutex(key).ttl(LONG_TTL));
        let set = tenure.lock_set(locks.collect::<Vec<_>>());
        tasks.spawn(async move {
            for _ in 0..rounds(15) {
                let leases = set.acquire().await.expect("acquired");
                assert!(leases.is_held() && leases.leases().len() == 3);
                assert_eq!(leases.release().await.expect("a reply"), Released::Released);
            }
        });
    }
    within(HANG, "the end of the tasks", tasks.join_all()).await;
    assert_no_leftovers(h).await;
}

/// If one key is busy, the set releases the locks that it has already acquired. This holds after a single
/// attempt, a timeout and a cancellation.
async fn a_set_that_fails_leaves_nothing(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let keys = keys();
    let held = other.mutex(&keys[2]).ttl(LONG_TTL).acquire().await.expect("acquired");
    let set = one.lock_set(in_all_modes(h, &one, &keys));
    assert!(set.try_acquire().await.expect("a reply").is_none());
    assert_only_holder(h, &keys, &held).await;
    let mut error = expect_timeout(|wait| set.acquire_within(wait)).await;
    if !error.to_string().contains(keys[2].as_str()) {
        // A slow store can use up a short wait with the free keys.
        error = expect_timeout(|wait| set.acquire_within(wait * 10)).await;
    }
    assert!(error.to_string().contains(keys[2].as_str()), "{error}");
    assert_only_holder(h, &keys, &held).await;
    assert!(tokio::time::timeout(Duration::from_millis(100), set.acquire()).await.is_err());
    assert_only_holder(h, &keys, &held).await;
    let _ = held.release().await.expect("released");
    let leases = set.acquire().await.expect("acquired");
    for (key, lease) in keys.iter().zip(leases.leases()) {
        assert_eq!(h.truth(key).await, [lease.owner().to_string()]);
        assert_eq!(leases.token(key.as_str()), Some(lease.token()));
    }
    drop(leases);
    assert_no_leftovers(h).await;
}

/// Losing one lease loses the set, and the remaining leases can still be released.
async fn losing_one_lease_loses_the_set(h) {
    let tenure = h.tenure().await;
    let keys = keys();
    let locks = keys.iter().map(|key| tenure.mutex(key).ttl(short_ttl(h)));
    let leases = tenure.lock_set(locks.collect::<Vec<_>>()).acquire().await.expect("acquired");
    tokio::time::sleep(short_ttl(h) * 3 / 2).await;
    assert!(leases.is_held());
    h.evict(&keys[1]).await;
    assert_eq!(within(HANG, "the loss", leases.lost()).await, (&keys[1], LossCause::Taken));
    assert!(!leases.is_held());
    assert_eq!(leases.release().await.expect("a reply"), Released::WasLost);
    assert_no_leftovers(h).await;
}

}

fn keys() -> Vec<Key> {
    let base = key("set");
    ["a", "b", "c"].iter().map(|end| Key::new(format!("{base}/{end}")).expect("a valid key")).collect()
}

/// Returns a lock for each of three keys, in as many modes as the engine supports.
fn in_all_modes(h: &dyn Harness, tenure: &Tenure, keys: &[Key]) -> Vec<Lock> {
    let first =
        if h.guarantees().shared { tenure.rw_lock(&keys[0]).read_lock() } else { tenure.mutex(&keys[0]) };
    let second = if h.guarantees().permits {
        tenure.semaphore(&keys[1], 3).permits(2)
    } else {
        tenure.mutex(&keys[1])
    };
    vec![tenure.mutex(&keys[2]).ttl(LONG_TTL), second.ttl(LONG_TTL), first.ttl(LONG_TTL)]
}

async fn assert_only_holder(h: &dyn Harness, keys: &[Key], held: &tenure::Lease) {
    eventually(HANG, "the remaining holders", vec![held.owner().to_string()], || async {
        let mut left = Vec::new();
        for key in keys {
            left.extend(h.truth(key).await);
        }
        left
    })
    .await;
}
