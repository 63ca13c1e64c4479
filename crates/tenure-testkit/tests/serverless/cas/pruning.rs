//! Pruning of unused cells and expired run records.

use std::time::Duration;

use tokio::time::sleep;

use super::script::ReadFault;
use super::{Client, Fixture, HOUR, KEY, release, seconds};

const IDLE: Duration = seconds(600);

async fn run_job(client: &Client, key: &str, keep_for: Duration) {
    let job = client.tenure.once(key).tick("1").keep_for(keep_for);
    let _ = job.begin().await.unwrap().into_run().unwrap().succeed().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_unused_cells_are_deleted_and_tokens_keep_growing() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    let token = lease.token();
    release(lease).await;
    let _held = client.tenure.mutex("held").ttl(HOUR).acquire().await.unwrap();
    run_job(&client, "expired-record", IDLE / 2).await;
    run_job(&client, "record", HOUR).await;
    fixture.memory.put("not-a-lock", None, "other data").unwrap();
    sleep(IDLE + seconds(2)).await;
    release(client.tenure.mutex("recent").acquire().await.unwrap()).await;

    let pruned = fixture.client().tenure.prune(IDLE).await.unwrap();
    assert_eq!((pruned.keys, pruned.records), (2, 1));
    assert_eq!(fixture.memory.names(), ["held", "not-a-lock", "recent", "record"]);
    assert!(client.acquire().await.token() > token);
}

#[tokio::test(start_paused = true)]
async fn an_expired_record_is_removed_from_a_cell_that_stays() {
    let fixture = Fixture::new();
    let client = fixture.client();
    run_job(&client, KEY, seconds(10)).await;
    sleep(seconds(12)).await;
    let pruned = client.tenure.prune(IDLE).await.unwrap();
    assert_eq!((pruned.keys, pruned.records), (0, 1));
    assert!(fixture.body(KEY)["record"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_cell_that_is_acquired_during_pruning_stays() {
    let fixture = Fixture::new();
    release(fixture.client().acquire().await).await;
    sleep(IDLE * 2).await;
    let operator = fixture.client();
    operator.script.delay_removals(seconds(1));
    let acquiring = async {
        sleep(Duration::from_millis(500)).await;
        fixture.client().acquire().await
    };
    let (pruned, lease) = tokio::join!(operator.tenure.prune(IDLE), acquiring);
    assert_eq!(pruned.unwrap().keys, 0);
    release(lease).await;
}

#[tokio::test(start_paused = true)]
async fn pruning_covers_all_pages_and_only_its_own_prefix() {
    let fixture = Fixture::new();
    release(fixture.client().acquire().await).await;
    let client = fixture.client_with(|options| options.prefix = "app-".to_owned());
    for number in 0..120 {
        release(client.tenure.mutex(number.to_string()).acquire().await.unwrap()).await;
    }
    sleep(IDLE * 2).await;
    assert_eq!(client.tenure.prune(IDLE).await.unwrap().keys, 120);
    assert_eq!(fixture.memory.names(), [KEY]);
}

#[tokio::test(start_paused = true)]
async fn a_listing_survives_transient_failures_but_not_an_outage() {
    let fixture = Fixture::new();
    let holder = fixture.client();
    let _lease = holder.acquire().await;
    let operator = fixture.client();
    operator.script.reads(vec![ReadFault::Throttled; 2]);
    assert_eq!(operator.tenure.list_held("", 10).await.unwrap().keys.len(), 1);
    operator.script.reads(vec![ReadFault::Throttled; 3]);
    assert!(operator.tenure.list_held("", 10).await.unwrap_err().is_unavailable());
}
