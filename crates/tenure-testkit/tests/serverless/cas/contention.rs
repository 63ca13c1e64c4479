//! A key whose cell other clients keep changing.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use tenure::{ErrorKind, Outage, Policy};
use tenure_lab::judge::{MachineClock, Outcome, Recorder, What};
use tenure_lab::register::Counter;
use tenure_lab::work::{Pace, Protected, Worker};
use tokio::time::sleep;

use super::script::WriteFault;
use super::{Client, Fixture, HOUR, TTL, release, seconds};
use crate::support::assert_refused;

/// Returns a client whose next writes are all overtaken by a rival's.
async fn overtaken_client() -> Client {
    let fixture = Fixture::new();
    let client = fixture.client();
    let rival = fixture.client();
    release(rival.acquire().await).await;
    client.script.writes([WriteFault::Slow(seconds(1)); 20]);
    tokio::spawn(async move {
        sleep(Duration::from_millis(1)).await;
        for _ in 0..20 {
            release(rival.acquire().await).await;
            sleep(Duration::from_millis(733)).await;
        }
    });
    client
}

#[tokio::test(start_paused = true)]
async fn a_key_that_every_read_finds_free_is_not_busy() {
    let client = overtaken_client().await;
    let lock = client.lock().policy(Policy::new().outage(Outage::RunWithoutLock(HOUR)));
    assert_refused(&lock.try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "kept writing");
    assert!(!lock.acquire().await.unwrap().is_degraded());
}

#[tokio::test(start_paused = true)]
async fn a_worker_records_no_failure_for_contention() {
    let folder = tempfile::tempdir().unwrap();
    let protected = Protected::Plain(Counter::within(folder.path()));
    let worker = Worker { client: 0, longest_term: TTL, recorder: Recorder::new(Arc::new(MachineClock)) };
    // One in 16 attempts does not wait.
    for _ in 0..200 {
        let client = overtaken_client().await;
        let has_begun = Cell::new(false);
        worker.work(Pace::Restless, || client.lock(), &protected, || has_begun.replace(true)).await.unwrap();
    }
    for event in worker.recorder.history().events() {
        let has_failed =
            matches!(event.what, What::AcquireEnds { outcome: Outcome::Failed(_) | Outcome::Unknown(_), .. });
        assert!(!has_failed, "{event}");
    }
}
