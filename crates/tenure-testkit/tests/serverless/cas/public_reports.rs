//! Faults that were reported against other lock libraries and stores. Each comment names the public report.

use std::time::Duration;

use tenure::{ErrorKind, LossCause, Released};
use tokio::time::{Instant, sleep};

use super::script::{ReadFault, WriteFault};
use super::{Fixture, KEY, TAKEOVER_DELAY, TTL, acquire_request, release, seconds};

/// awslabs/amazon-dynamodb-lock-client 44 and 93
#[tokio::test(start_paused = true)]
async fn processes_that_only_try_get_a_dead_holders_lock() {
    let fixture = Fixture::new();
    let _dead = fixture.client().acquire_and_die().await;
    sleep(TTL + seconds(10)).await;
    assert!(!fixture.is_free_for_a_newcomer().await, "another clock of the store may be 10 s behind");
    sleep(TAKEOVER_DELAY - seconds(10)).await;
    assert!(fixture.is_free_for_a_newcomer().await);
}

/// kubernetes/kubernetes 23731
#[tokio::test(start_paused = true)]
async fn a_leader_whose_writes_fail_is_told_before_another_takes_over() {
    let fixture = Fixture::new();
    let leader = fixture.client();
    let leadership = leader.tenure.election(KEY).ttl(TTL).campaign("old").await.unwrap();
    let deadline = Instant::now() + leadership.lease().remaining();
    leader.script.writes([WriteFault::Held; 100]);
    let successor = tokio::spawn(fixture.client().tenure.election(KEY).campaign("new"));
    assert_eq!(leadership.lost().await, LossCause::Expired);
    assert!(Instant::now() <= deadline && !successor.is_finished());
    assert!(successor.await.unwrap().unwrap().token() > leadership.token());
    assert!(Instant::now() > deadline);
}

/// kubernetes/client-go 1289
#[tokio::test(start_paused = true)]
async fn a_release_with_an_old_version_reads_and_releases() {
    let fixture = Fixture::new();
    let lease = fixture.client().acquire().await;
    fixture.overwrite(&fixture.cell().body.unwrap());
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert_eq!(fixture.entries(), 0);
}

/// karimra/gnmic 560
#[tokio::test(start_paused = true)]
async fn keys_that_differ_only_in_punctuation_are_different_locks() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let keys = ["a-b", "a.b", "a/b", "a_b"];
    let mut leases = Vec::new();
    for key in keys {
        leases.push(client.tenure.mutex(key).try_acquire().await.unwrap().unwrap());
        assert_eq!(fixture.body(key)["key"], key);
    }
    let listed = fixture.client().tenure.list_held("a", 10).await.unwrap().keys;
    assert_eq!(listed.iter().map(|key| key.as_str()).collect::<Vec<_>>(), keys);
}

/// opentofu/opentofu 4405
#[tokio::test(start_paused = true)]
async fn a_write_that_conflicts_with_its_own_hidden_retry_succeeds() {
    let fixture = Fixture::new();
    fixture.store.change(|faults| faults.hidden_retry = 1.0);
    let lease = fixture.client().lock().try_acquire().await.unwrap().unwrap();
    assert_eq!(fixture.store.take_requests().writes, 1);
    sleep(TTL * 2).await;
    release(lease).await;
    assert_eq!(fixture.entries(), 0);
}

/// apache/arrow-rs-object-store 852
#[tokio::test(start_paused = true)]
async fn a_create_that_meets_a_conflict_is_tried_again() {
    let fixture = Fixture::new();
    let client = fixture.client();
    client.script.writes([WriteFault::Rejected(Duration::ZERO); 3]);
    release(client.lock().try_acquire().await.unwrap().unwrap()).await;
}

/// delta-io/delta-rs 2451
#[tokio::test(start_paused = true)]
async fn a_throttled_writer_pauses_and_then_finds_the_key_busy() {
    let fixture = Fixture::new();
    fixture.store.change(|faults| faults.throttled = 1.0);
    let begun = Instant::now();
    let loser = tokio::spawn(fixture.client().lock().try_acquire());
    sleep(Duration::from_millis(10)).await;
    fixture.store.change(|faults| faults.throttled = 0.0);
    let _winner = fixture.client().acquire().await;
    assert!(loser.await.unwrap().unwrap().is_none());
    assert!(begun.elapsed() >= Duration::from_millis(200), "the store asked for a pause");
    assert_eq!(fixture.store.take_requests().writes, 2);
}

/// The counterpart of the previous report: a free key is not busy.
#[tokio::test(start_paused = true)]
async fn a_store_that_throttles_every_write_is_unavailable() {
    let fixture = Fixture::new();
    fixture.store.change(|faults| faults.throttled = 1.0);
    let error = fixture.client().lock().try_acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("throttling"), "{error}");
    assert!(fixture.store.take_requests().writes <= 12);
}

/// nats-io/nats.rs 1301
#[tokio::test(start_paused = true)]
async fn only_one_of_two_clients_creates_a_deleted_cell() {
    let fixture = Fixture::new();
    let [one, other] = [fixture.client(), fixture.client()];
    for client in [&one, &other] {
        release(client.acquire().await).await;
    }
    fixture.memory.delete(KEY);
    let winner = one.acquire().await;
    // The other client read the cell before the winner's write.
    other.script.reads([ReadFault::Stale(None)]);
    let _ = fixture.store.take_requests();
    assert!(other.lock().try_acquire().await.unwrap().is_none());
    assert_eq!(fixture.store.take_requests().writes, 1, "it tried to create the cell");
    release(winner).await;
}

/// nats-io/nats-server 4710
#[tokio::test(start_paused = true)]
async fn no_job_runs_twice_if_old_and_new_reads_alternate() {
    for cell_existed in [false, true] {
        // Each bit says whether one read is stale.
        for pattern in 0..16 {
            let fixture = Fixture::new();
            let [first, second] = [fixture.client(), fixture.client()];
            if cell_existed {
                release(first.acquire().await).await;
            }
            let old = fixture.memory.get(KEY);
            let run = first.tenure.once(KEY).tick("1").begin().await.unwrap().into_run().unwrap();
            let _ = run.succeed().await.unwrap();
            let fault = |index: u32| match pattern >> index & 1 {
                1 => ReadFault::Stale(old.clone()),
                _ => ReadFault::Slow(Duration::ZERO),
            };
            second.script.reads((0..4).map(fault));
            let begun = second.tenure.once(KEY).tick("1").begin().await.unwrap();
            assert!(begun.into_run().is_err(), "pattern {pattern:04b}");
        }
    }
}

/// lukas-krecan/ShedLock 74
#[tokio::test(start_paused = true)]
async fn a_late_release_changes_nothing() {
    let fixture = Fixture::new();
    let late = fixture.client();
    late.tenure.engine().acquire(&acquire_request(1)).await.unwrap();
    let successor = fixture.client().acquire().await;
    let version = fixture.cell().version;
    assert_eq!(
        late.tenure.engine().release(&acquire_request(1).lock_entry()).await.unwrap(),
        Released::WasLost
    );
    assert_eq!(fixture.cell().version, version);
    release(successor).await;
}
