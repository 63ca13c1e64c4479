//! Creates that reach the store after the cell has been created, used and deleted.

use std::time::Duration;

use tenure::{ErrorKind, Token};
use tokio::time::sleep;

use super::script::{ReadFault, WriteFault};
use super::{Fixture, HOUR, KEY, TTL, release, seconds};

const CELL_LIFETIME: Duration = seconds(70);
/// A request with this delay arrives a second after the deletion.
const DELAY: Duration = seconds(72);

/// Returns the last token of the cell, which comes from a server whose clock is as far ahead as it may be.
async fn use_and_delete_cell(fixture: &Fixture) -> Token {
    let client = fixture.client();
    sleep(seconds(1)).await;
    release(client.acquire().await).await;
    sleep(CELL_LIFETIME).await;
    let token = token_of_fast_clock(fixture).await;
    fixture.memory.delete(KEY);
    token
}

async fn token_of_fast_clock(fixture: &Fixture) -> Token {
    let spread = seconds(10);
    fixture.store.change(|faults| faults.clock_spread = spread);
    loop {
        let lease = fixture.client().acquire().await;
        let token = lease.token();
        release(lease).await;
        if Duration::from_micros(token.raw()) >= fixture.memory.time() + spread {
            fixture.store.change(|faults| faults.clock_spread = Duration::ZERO);
            return token;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_create_grants_nothing_and_lowers_no_token() {
    let fixture = Fixture::new();
    let slow = fixture.client_with(|options| options.timeout = HOUR);
    slow.script.writes([WriteFault::Slow(DELAY)]);
    let creating = tokio::spawn(slow.lock().ttl(HOUR).try_acquire());
    let token = use_and_delete_cell(&fixture).await;
    let error = creating.await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
    assert!(fixture.client().lock().acquire_within(TTL).await.unwrap().token() > token);
}

#[tokio::test(start_paused = true)]
async fn an_outdated_read_is_repeated_before_a_create() {
    let fixture = Fixture::new();
    let slow = fixture.client_with(|options| options.timeout = HOUR);
    slow.script.reads([ReadFault::SlowReply(DELAY)]);
    let creating = tokio::spawn(slow.lock().ttl(HOUR).try_acquire());
    let token = use_and_delete_cell(&fixture).await;
    assert!(creating.await.unwrap().unwrap().unwrap().token() > token);
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_of_the_create_lowers_no_token() {
    let fixture = Fixture::new();
    fixture.store.change(|faults| faults.content_as_version = true);
    let first = fixture.client().acquire().await;
    let body = String::from_utf8(fixture.cell().body.unwrap()).unwrap();
    let witness = fixture.client();
    witness.tenure.inspect(KEY).await.unwrap();
    release(first).await;
    let token = use_and_delete_cell(&fixture).await;
    fixture.memory.put(KEY, None, &body).unwrap();
    assert!(witness.acquire().await.token() > token);
}

#[tokio::test(start_paused = true)]
async fn the_late_create_of_a_dead_client_lowers_no_token() {
    for fixture in [Fixture::new(), Fixture::with_leases().0] {
        let dead = fixture.client();
        dead.script.writes([WriteFault::Held]);
        tokio::spawn(dead.lock().try_acquire());
        sleep(seconds(1)).await;
        dead.script.disconnect();
        let token = use_and_delete_cell(&fixture).await;
        assert!(dead.script.deliver().await);
        assert!(fixture.client().acquire().await.token() > token);
    }
}

/// A head start from the time of the takeover would exceed that of the next cell.
#[tokio::test(start_paused = true)]
async fn an_old_cell_with_its_first_body_gets_no_new_head_start() {
    let fixture = Fixture::new();
    let _dead = fixture.client().acquire_and_die().await;
    sleep(HOUR).await;
    let lease = fixture.client().acquire().await;
    assert_eq!(Duration::from_micros(lease.token().raw()), fixture.memory.time());
}
