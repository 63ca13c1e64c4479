//! Cells that are deleted, rolled back or overwritten.

use std::time::Duration;

use tenure::{ErrorKind, LossCause, Released};
use tokio::time::{Instant, sleep};

use super::script::{ReadFault, WriteFault};
use super::{EPOCH, Fixture, HOUR, KEY, TTL, release, seconds};

/// Tokens survive the loss of data that is at least this old.
const MINUTE: Duration = seconds(60);

#[tokio::test(start_paused = true)]
async fn a_holder_learns_of_a_deletion_at_its_next_renewal() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    sleep(MINUTE + seconds(1)).await;
    fixture.memory.delete(KEY);
    let deleted = Instant::now();
    assert_eq!(lease.lost().await, LossCause::Taken);
    assert!(deleted.elapsed() <= TTL / 3);
    let token = lease.token();
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    sleep(TTL).await;
    assert!(fixture.memory.get(KEY).is_none(), "the cell was created again");
    assert!(client.acquire().await.token() > token);
}

#[tokio::test(start_paused = true)]
async fn a_holder_leaves_a_cell_alone_that_was_deleted_and_acquired_again() {
    let fixture = Fixture::new();
    let first = fixture.client().acquire().await;
    sleep(MINUTE + seconds(1)).await;
    fixture.memory.delete(KEY);
    let second = fixture.client().acquire().await;
    assert!(second.token() > first.token());
    assert_eq!(first.lost().await, LossCause::Taken);
    drop(first);
    sleep(TTL).await;
    release(second).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_is_a_loss_even_if_the_old_state_names_the_holder() {
    for names_holder in [false, true] {
        let fixture = Fixture::new();
        let client = fixture.client();
        release(client.acquire().await).await;
        let vacant = fixture.cell();
        let lease = client.acquire().await;
        let backup = if names_holder { fixture.cell() } else { vacant };
        sleep(MINUTE + seconds(1)).await;
        fixture.overwrite(&backup.body.unwrap());
        let restored = Instant::now();
        assert_eq!(lease.lost().await, LossCause::Taken);
        assert!(restored.elapsed() <= TTL / 3 + seconds(7), "{:?}", restored.elapsed());
        assert!(client.acquire().await.token() > lease.token());
    }
}

#[tokio::test(start_paused = true)]
async fn stale_reads_cost_a_holder_no_lease() {
    let fixture = Fixture::new();
    let client = fixture.client();
    release(client.acquire().await).await;
    let vacant = fixture.cell();
    let lease = client.acquire().await;
    for stale in [None, Some(vacant)] {
        client.script.reads(vec![ReadFault::Stale(stale); 20]);
        for _ in 0..20 {
            assert_eq!(client.tenure.inspect(KEY).await.unwrap().holders.len(), 1);
            sleep(seconds(1)).await;
        }
    }
    release(lease).await;
}

#[tokio::test(start_paused = true)]
async fn a_throttled_renewal_and_a_stale_read_cost_no_lease() {
    let fixture = Fixture::new();
    let client = fixture.client();
    release(client.acquire().await).await;
    let vacant = fixture.cell();
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Rejected(Duration::from_millis(200))]);
    client.script.reads([ReadFault::Stale(Some(vacant))]);
    sleep(TTL * 2).await;
    release(lease).await;
}

#[tokio::test(start_paused = true)]
async fn other_data_is_never_overwritten() {
    let fixture = Fixture::new();
    let lease = fixture.client().acquire().await;
    let other_key = fixture.body(KEY).to_string().replace(r#""key":"key""#, r#""key":"another""#);
    let oversized = fixture.body(KEY).to_string() + &" ".repeat(192 * 1024);
    for body in ["terraform state", r#"{"format":2}"#, &other_key, &oversized] {
        fixture.overwrite(body.as_bytes());
        let version = fixture.cell().version;
        let error = fixture.client().lock().acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::NotALock && !error.may_have_taken_effect(), "{error}");
        assert_eq!(lease.lost().await, LossCause::Taken);
        sleep(TTL).await;
        assert_eq!(fixture.cell().version, version);
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_that_mistakes_a_stale_read_for_a_deletion_leaves_nothing() {
    for stale_reads in 1..4 {
        let fixture = Fixture::new();
        let client = fixture.client();
        let lease = client.acquire().await;
        client.script.writes([WriteFault::Rejected(Duration::from_millis(200))]);
        client.script.reads(vec![ReadFault::Stale(None); stale_reads]);
        let _ = lease.release().await.unwrap();
        assert_eq!(fixture.entries(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_reports_a_deletion() {
    for has_successor in [false, true] {
        let fixture = Fixture::new();
        let lease = fixture.client().acquire().await;
        fixture.memory.delete(KEY);
        let successor = if has_successor { Some(fixture.client().acquire().await) } else { None };
        assert_eq!(lease.release().await.unwrap(), Released::WasLost);
        if let Some(successor) = successor {
            release(successor).await;
        }
        assert!(fixture.is_free_for_a_newcomer().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cell_has_the_same_first_token_whatever_skew_is() {
    for skew in [None, Some(Duration::ZERO), Some(HOUR)] {
        let fixture = Fixture::new();
        let lease = fixture.client_with(|options| options.skew = skew).acquire().await;
        assert_eq!(Duration::from_micros(lease.token().raw() - 1), EPOCH + seconds(11));
    }
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_mistakes_a_stale_read_for_a_deletion_leaves_nothing() {
    let fixture = Fixture::new();
    let earlier = fixture.client().acquire().await;
    let held = fixture.cell();
    release(earlier).await;
    let client = fixture.client();
    client.script.writes([WriteFault::Retried(Duration::ZERO)]);
    client.script.reads([
        ReadFault::Slow(Duration::ZERO),
        ReadFault::Stale(None),
        ReadFault::Stale(Some(held)),
    ]);
    drop(client.lock().try_acquire().await);
    sleep(seconds(10)).await;
    assert_eq!(fixture.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_release_does_not_believe_the_deletion_either() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Rejected(Duration::ZERO), WriteFault::Held]);
    client.script.reads(vec![ReadFault::Stale(None); 3]);
    lease.release().await.unwrap_err();
    sleep(seconds(10)).await;
    assert_eq!(fixture.entries(), 0);
}
