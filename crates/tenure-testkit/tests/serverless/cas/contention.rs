//! A key whose cell other clients keep changing.

use std::time::Duration;

use tenure::{ErrorKind, Outage, Policy};
use tokio::time::sleep;

use super::script::WriteFault;
use super::{Fixture, HOUR, release, seconds};
use crate::support::assert_refused;

#[tokio::test(start_paused = true)]
async fn a_key_that_every_read_finds_free_is_not_busy() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let rival = fixture.client();
    release(rival.acquire().await).await;
    client.script.writes([WriteFault::Slow(seconds(1)); 20]);
    // The rival takes a turn during each of the client's writes.
    tokio::spawn(async move {
        sleep(Duration::from_millis(1)).await;
        for _ in 0..20 {
            release(rival.acquire().await).await;
            sleep(Duration::from_millis(733)).await;
        }
    });
    let lock = client.lock().policy(Policy::new().outage(Outage::RunWithoutLock(HOUR)));
    assert_refused(&lock.try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "kept writing");
    assert!(!lock.acquire().await.unwrap().is_degraded());
}
