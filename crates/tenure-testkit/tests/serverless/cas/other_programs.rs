//! A store that shows its holder, shared with a program that behaves like client-go.

use std::time::Duration;

use tenure::{LossCause, Released};
use tenure_testkit::cas::LeaseStore;
use tokio::time::{Instant, sleep};

use super::{Fixture, KEY, TAKEOVER_DELAY, TTL, release, seconds};

const GO_TTL: Duration = seconds(15);

fn go_writes(leases: &LeaseStore, identity: Option<&str>) {
    let version = leases.get(KEY).map(|cell| cell.version);
    assert!(leases.put_holder(KEY, version.as_ref(), identity.map(|identity| (identity, GO_TTL))));
}

fn shown(leases: &LeaseStore) -> Option<(String, Duration)> {
    leases.get(KEY)?.native_holder.map(|holder| (holder.identity, holder.ttl))
}

#[tokio::test(start_paused = true)]
async fn the_store_shows_the_holder_and_each_renewal() {
    let (fixture, leases) = Fixture::with_leases();
    let lease = fixture.client().acquire().await;
    let (identity, ttl) = shown(&leases).unwrap();
    assert!(identity.ends_with(&format!("_{}", lease.owner())) && ttl == TTL, "{identity} {ttl:?}");
    let heartbeat = || leases.get(KEY).unwrap().native_holder.unwrap().heartbeat;
    let first = heartbeat();
    lease.extend(TTL * 2).await.unwrap();
    assert_ne!(heartbeat(), first);
    assert_eq!(shown(&leases), Some((identity, TTL * 2)));
    release(lease).await;
    assert_eq!(shown(&leases), None);
}

#[tokio::test(start_paused = true)]
async fn another_programs_holder_blocks_until_it_stops_renewing() {
    let (fixture, leases) = Fixture::with_leases();
    go_writes(&leases, Some("go"));
    let client = fixture.client();
    let waiting = tokio::spawn(client.lock().acquire());
    for _ in 0..10 {
        sleep(GO_TTL / 3).await;
        go_writes(&leases, Some("go"));
    }
    let last_renewal = Instant::now();
    let holders = fixture.client().tenure.inspect(KEY).await.unwrap().holders;
    assert_eq!((holders[0].owner, &holders[0].value[..]), (None, &b"go"[..]));
    assert_eq!(fixture.store.take_requests().writes, 0);
    let _lease = waiting.await.unwrap().unwrap();
    assert!((GO_TTL..GO_TTL + seconds(2)).contains(&last_renewal.elapsed()), "{:?}", last_renewal.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_takes_over_from_another_programs_long_dead_holder() {
    let (fixture, leases) = Fixture::with_leases();
    go_writes(&leases, Some("go"));
    sleep(GO_TTL + seconds(10)).await;
    assert!(!fixture.is_free_for_a_newcomer().await);
    sleep(TAKEOVER_DELAY - seconds(10)).await;
    assert!(fixture.is_free_for_a_newcomer().await);
}

#[tokio::test(start_paused = true)]
async fn a_displaced_holder_is_lost_and_leaves_its_successor_alone() {
    let (fixture, leases) = Fixture::with_leases();
    let lease = fixture.client().acquire().await;
    go_writes(&leases, Some("go"));
    assert_eq!(lease.lost().await, LossCause::Taken);
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    sleep(seconds(5)).await;
    assert_eq!(shown(&leases), Some(("go".to_owned(), GO_TTL)));
}

#[tokio::test(start_paused = true)]
async fn an_entry_blocks_other_clients_after_an_old_leader_has_cleared_its_name() {
    let (fixture, leases) = Fixture::with_leases();
    let lease = fixture.client().acquire().await;
    go_writes(&leases, None);
    assert!(lease.is_held() && !fixture.is_free_for_a_newcomer().await);
    assert_eq!(lease.lost().await, LossCause::Taken);
    assert_eq!(shown(&leases), None);
}

#[tokio::test(start_paused = true)]
async fn pruning_spares_the_cells_of_other_programs() {
    let (fixture, leases) = Fixture::with_leases();
    go_writes(&leases, None);
    sleep(seconds(600)).await;
    assert_eq!(fixture.client().tenure.prune(seconds(60)).await.unwrap().keys, 0);
    assert!(leases.get(KEY).is_some());
}
