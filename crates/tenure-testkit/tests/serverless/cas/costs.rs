//! How many requests each operation sends.

use tokio::time::sleep;

use super::script::WriteFault;
use super::{Fixture, KEY, TTL, release, seconds};

/// Returns the numbers of reads and writes since the last call.
fn requests(fixture: &Fixture) -> (u64, u64) {
    let requests = fixture.store.take_requests();
    (requests.reads, requests.writes)
}

#[tokio::test(start_paused = true)]
async fn an_uncontended_acquire_takes_two_round_trips_and_a_release_one() {
    let fixture = Fixture::new();
    let [one, other] = [fixture.client(), fixture.client()];
    // The cell is missing, unknown to the client, changed by another client, and unchanged.
    for client in [&one, &other, &one, &one] {
        let lease = client.acquire().await;
        assert_eq!(requests(&fixture), (1, 1));
        release(lease).await;
        assert_eq!(requests(&fixture), (0, 1));
    }
    sleep(TTL * 2).await;
    assert_eq!(requests(&fixture), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_is_one_write() {
    let fixture = Fixture::new();
    let lease = fixture.client().acquire().await;
    requests(&fixture);
    sleep(TTL * 10 + seconds(1)).await;
    assert_eq!(requests(&fixture), (0, 30));
    assert!(lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_slow_renewal_is_still_one_write() {
    let fixture = Fixture::new();
    let client = fixture.client_with(|options| options.timeout = seconds(60));
    let lease = client.acquire().await;
    let valid_until = lease.valid_until();
    requests(&fixture);
    client.script.writes([WriteFault::Slow(seconds(5)); 8]);
    sleep(seconds(16)).await;
    assert_eq!(requests(&fixture), (0, 1));
    // The validity counts from before the write.
    assert_eq!(lease.valid_until(), valid_until + TTL / 3);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_renewal_is_replaced_before_its_timeout() {
    let fixture = Fixture::new();
    let client = fixture.client_with(|options| options.timeout = seconds(60));
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Held]);
    sleep(TTL * 2).await;
    assert!(lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn waiters_and_observers_write_nothing() {
    let fixture = Fixture::new();
    let _lease = fixture.client().acquire().await;
    let other = fixture.client();
    requests(&fixture);
    assert!(other.lock().acquire_within(seconds(95)).await.unwrap_err().is_timed_out());
    assert!(other.lock().try_acquire().await.unwrap().is_none());
    assert_eq!(other.tenure.inspect(KEY).await.unwrap().holders.len(), 1);
    let (reads, writes) = requests(&fixture);
    assert_eq!(writes, 9, "only the holder's renewals");
    assert!((80..=130).contains(&reads), "{reads} reads in 95 s");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_run_costs_one_read() {
    let fixture = Fixture::new();
    let job = || fixture.client().tenure.once(KEY).tick("1");
    let _ = job().begin().await.unwrap().into_run().unwrap().succeed().await.unwrap();
    assert_eq!(requests(&fixture).1, 4, "an acquire, two run records and a release");
    assert!(job().begin().await.unwrap().into_run().is_err());
    assert_eq!(requests(&fixture), (1, 0));
}
