//! The false grants that etcd's own lock recipe makes, and what a request leaves in the store.

use super::*;

/// Once a waiter is queued behind the holder of `k`, revokes the lease of its entry.
async fn revoke_the_waiter(server: &EtcdServer, of_holder: &[i64]) {
    until_queued(server).await;
    let waits = leases(server, "k").into_iter().find(|lease| !of_holder.contains(lease));
    server.ask("/v3/lease/revoke", &json!({"ID": waits.expect("the waiter is queued").to_string()}));
}

/// A waiter whose lease is revoked is queued again within a refresh, and its grant has an entry. (etcd's own lock
/// reports success without an entry.)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_whose_lease_is_revoked_is_granted_only_with_a_new_entry() {
    let Some((server, one, two)) = two_clients().await else { return };
    let held = acquire(&one, "k", LONG).await;
    let holds = leases(&server, "k");
    let next = acquiring(two.mutex("k").ttl(LONG));
    revoke_the_waiter(&server, &holds).await;
    let begun = Instant::now();
    until("the waiter is queued again", HANG, async || leases(&server, "k").len() == 2).await;
    check_bound(begun.elapsed(), Duration::from_millis(1500));
    assert!(!next.is_finished() && held.is_held());
    let next = pass_on(held, next).await;
    let there = entries(&server, "k");
    assert_eq!(there["count"], "1");
    // The token can be checked in the holder's own transactions.
    assert_eq!(u64::try_from(number(&there["kvs"][0]["create_revision"])).unwrap(), next.token().raw());
    let _ = next.release().await.unwrap();
}

/// A candidate whose lease is revoked is queued again too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_candidate_is_elected_without_an_entry() {
    let Some((server, one, two)) = two_clients().await else { return };
    let leadership = one.election("k").ttl(LONG).campaign("one").await.unwrap();
    let leads = leases(&server, "k");
    let election = two.election("k").ttl(LONG);
    let next = tokio::spawn(async move { election.campaign("two").await.unwrap() });
    revoke_the_waiter(&server, &leads).await;
    settle().await;
    let _ = leadership.resign().await.unwrap();
    let next = in_time(next).await.unwrap();
    assert_eq!(entries(&server, "k")["kvs"][0]["value"], bytes("two"));
    assert!(next.is_leader());
    let _ = next.resign().await.unwrap();
}

/// A single attempt that finds a holder writes nothing, so it can never block another client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_try_that_fails_writes_nothing() {
    let Some((server, one, two)) = two_clients().await else { return };
    let held = acquire(&one, "k", LONG).await;
    // This creates the client's etcd lease.
    let _ = acquire(&two, "other", LONG).await.release().await.unwrap();
    let revision = || number(&entries(&server, "k")["header"]["revision"]);
    let before = revision();
    for _ in 0..10 {
        assert!(two.mutex("k").ttl(LONG).try_acquire().await.unwrap().is_none());
    }
    assert_eq!(revision(), before);
    let _ = held.release().await.unwrap();
}

/// The server remembers every name that a queue ever had until compaction, and each read of the queue pays for them: a
/// lock that is taken repeatedly must not leave a new name each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reacquired_lock_reuses_its_entry_name() {
    let Some((server, one, two)) = two_clients().await else { return };
    let name = || entries(&server, "k")["kvs"][0]["key"].as_str().expect("a name").to_owned();
    let mut names = std::collections::BTreeSet::new();
    for round in 0..20 {
        // A lock that is not renewed is removed. Its name may be reused only after that.
        let lock = one.mutex("k").ttl(Duration::from_secs(6)).renewal(round != 10);
        let held = in_time(lock.acquire()).await.unwrap();
        names.insert(name());
        let next = acquiring(two.mutex("k").ttl(LONG));
        settle().await;
        match round {
            10 => drop(in_time(held.lost()).await),
            _ => drop(held.release().await.unwrap()),
        }
        let next = in_time(next).await.unwrap();
        names.insert(name());
        let _ = next.release().await.unwrap();
    }
    // Two clients, each with one lease for waiting and one for holding.
    assert!(names.len() <= 4, "{names:?}");
}
