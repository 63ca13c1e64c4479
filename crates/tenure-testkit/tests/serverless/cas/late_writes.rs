//! Writes that arrive after the client has given up on them.

use std::time::Duration;

use tenure::engine::{Released, RenewRequest, Renewed};
use tokio::time::{sleep, timeout};

use super::script::{ReadFault, WriteFault};
use super::{Fixture, KEY, TTL, acquire_request, release, seconds};

/// Longer than the core needs to undo a failed acquire.
const UNDO_TIME: Duration = seconds(10);

#[tokio::test(start_paused = true)]
async fn an_undone_acquire_can_never_land() {
    for cell_exists in [false, true] {
        let fixture = Fixture::new();
        let client = fixture.client();
        if cell_exists {
            release(client.acquire().await).await;
        }
        client.script.writes([WriteFault::Held]);
        assert!(client.lock().acquire().await.unwrap_err().may_have_taken_effect());
        sleep(UNDO_TIME).await;
        assert!(!client.script.deliver().await);
        assert_eq!(fixture.entries(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_lands_before_its_undo_is_removed_despite_stale_reads() {
    let fixture = Fixture::new();
    let client = fixture.client();
    release(client.acquire().await).await;
    let vacant = fixture.cell();
    let engine = client.tenure.engine();
    client.script.writes([WriteFault::Held]);
    assert!(engine.acquire(&acquire_request(1)).await.unwrap_err().may_have_taken_effect());
    assert!(client.script.deliver().await);
    client.script.reads(vec![ReadFault::Stale(Some(vacant)); 3]);
    assert_eq!(engine.release(&acquire_request(1).lock_entry()).await.unwrap(), Released::Released);
    assert_eq!(fixture.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_does_not_hide_a_new_entry_from_its_undo() {
    let fixture = Fixture::new();
    let client = fixture.client();
    release(client.acquire().await).await;
    client.script.writes([WriteFault::Unanswered]);
    // A replica from before the cell's creation makes it look deleted to the undo's first read.
    client.script.reads([ReadFault::Slow(Duration::ZERO), ReadFault::Stale(None)]);
    assert!(client.lock().acquire().await.unwrap_err().may_have_taken_effect());
    sleep(UNDO_TIME).await;
    assert_eq!(fixture.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_acquire_leaves_nothing() {
    let fixture = Fixture::new();
    let client = fixture.client();
    client.script.writes([WriteFault::Held]);
    assert!(timeout(seconds(1), client.lock().acquire()).await.is_err());
    assert!(client.script.deliver().await);
    sleep(UNDO_TIME).await;
    assert_eq!(fixture.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_undo_writes_nothing_once_another_client_has_changed_the_cell() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let engine = client.tenure.engine();
    client.script.writes([WriteFault::Held]);
    engine.acquire(&acquire_request(1)).await.unwrap_err();
    let lease = fixture.client().acquire().await;
    let version = fixture.cell().version;
    assert_eq!(engine.release(&acquire_request(1).lock_entry()).await.unwrap(), Released::WasLost);
    assert!(!client.script.deliver().await);
    assert_eq!(fixture.cell().version, version);
    release(lease).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_does_not_undo_a_release() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let engine = client.tenure.engine();
    engine.acquire(&acquire_request(1)).await.unwrap();
    client.script.writes([WriteFault::Held]);
    assert!(matches!(
        engine.renew(&RenewRequest::new(&[acquire_request(1).lock_entry()])).await[..],
        [Renewed::Unknown(_)]
    ));
    assert_eq!(engine.release(&acquire_request(1).lock_entry()).await.unwrap(), Released::Released);
    assert!(!client.script.deliver().await);
    assert_eq!(fixture.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_costs_no_lease() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Held, WriteFault::Unanswered]);
    sleep(TTL * 2).await;
    assert!(!client.script.deliver().await);
    release(lease).await;
}

#[tokio::test(start_paused = true)]
async fn a_body_never_repeats_so_its_hash_can_be_the_version() {
    let fixture = Fixture::new();
    fixture.store.change(|faults| faults.content_as_version = true);
    let client = fixture.client();
    release(client.acquire().await).await;
    client.script.writes([WriteFault::Held]);
    client.tenure.engine().acquire(&acquire_request(1)).await.unwrap_err();
    release(fixture.client().acquire().await).await;
    assert!(!client.script.deliver().await);
}

#[tokio::test(start_paused = true)]
async fn a_release_with_a_hidden_retry_is_recognized_after_the_next_acquire() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Retried(seconds(1))]);
    let releasing = tokio::spawn(lease.release());
    sleep(Duration::from_millis(500)).await;
    let _next = fixture.client().lock().try_acquire().await.unwrap().unwrap();
    assert_eq!(releasing.await.unwrap().unwrap(), Released::Released);
}

#[tokio::test(start_paused = true)]
async fn the_unanswered_proclamation_of_a_removed_leader_creates_no_entry() {
    let fixture = Fixture::new();
    let [leader, operator] = [fixture.client(), fixture.client()];
    let leadership = leader.tenure.election(KEY).ttl(TTL).campaign("first").await.unwrap();
    let holders = operator.tenure.inspect(KEY).await.unwrap().holders;
    operator.tenure.force_release(KEY, &holders).await.unwrap();
    release(operator.acquire().await).await;
    leader.script.writes([WriteFault::Unanswered]);
    leadership.proclaim("second").await.unwrap_err();
    assert_eq!(fixture.entries(), 0);
    assert!(leadership.lease().extend(TTL).await.unwrap_err().is_lost());
    sleep(UNDO_TIME).await;
    assert_eq!(fixture.entries(), 0);
}
