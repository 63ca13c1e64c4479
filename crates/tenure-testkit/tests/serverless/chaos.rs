//! The faults that `Chaos` injects, on a paused clock.

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::memory::Memory;
use tenure::engine::{AcquireRequest, Engine, Mode, Owner, RenewRequest, Renewed, Woken};
use tenure::{Background, ErrorKind, Key};
use tenure_lab::chaos::{Chaos, Faults};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::support::busy_of;

const TTL: Duration = Duration::from_secs(30);
const ALWAYS: u32 = 1000;

/// Returns a store, and a client whose requests meet these faults.
fn client_with_faults(faults: Faults) -> (Memory, Chaos) {
    let background = Background::on_this_runtime(1);
    let store = Memory::new(&background);
    let chaos = Chaos::new(Arc::new(store.client(&background)), faults, 7);
    (store, chaos)
}

fn request_of(owner: u128) -> AcquireRequest {
    let key = Key::new("orders/42").expect("a key");
    let owner = Owner::from_id(owner);
    AcquireRequest::new(key, owner, Mode::Exclusive, TTL).with_join(true)
}

/// Owner 1 takes the key at the store; owner 2 waits for it behind the faults, in the returned task.
async fn held_and_awaited(store: &Memory, chaos: &Chaos) -> JoinHandle<Woken> {
    store.acquire(&request_of(1)).await.expect("granted");
    tokio::spawn(busy_of(chaos.acquire(&request_of(2)).await).wake)
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_has_no_effect_and_a_lost_reply_leaves_the_outcome_unknown() {
    for (faults, held) in [
        (Faults { lost_request: ALWAYS, ..Faults::none() }, 0),
        (Faults { lost_reply: ALWAYS, ..Faults::none() }, 1),
    ] {
        let (store, chaos) = client_with_faults(faults);
        let began = Instant::now();
        let error = chaos.acquire(&request_of(1)).await.expect_err("no answer");
        assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, true));
        assert_eq!(began.elapsed(), Duration::from_secs(2), "told at the time limit");
        assert_eq!(store.census().holders, held);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_connection_fails_early_and_its_request_may_arrive_after_the_undo() {
    let (store, chaos) = client_with_faults(Faults { cut: ALWAYS, slow: ALWAYS, ..Faults::none() });
    let began = Instant::now();
    chaos.acquire(&request_of(1)).await.expect_err("cut");
    assert!(began.elapsed() <= Duration::from_millis(101), "{:?}", began.elapsed());
    let _ = store.release(&request_of(1).lock_entry()).await.expect("undone");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(store.census().holders, 1, "it came after its undo, and within its time limit");
}

#[tokio::test(start_paused = true)]
async fn dropping_a_future_does_not_cancel_its_request() {
    let (store, chaos) = client_with_faults(Faults { delay: Duration::from_millis(100), ..Faults::none() });
    timeout(Duration::from_millis(1), chaos.acquire(&request_of(1))).await.expect_err("still under way");
    sleep(Duration::from_millis(200)).await;
    assert_eq!(store.census().holders, 1);
}

#[tokio::test(start_paused = true)]
async fn renewals_are_duplicated_but_acquire_requests_are_not() {
    let (store, chaos) = client_with_faults(Faults { duplicate: ALWAYS, ..Faults::none() });
    chaos.acquire(&request_of(1)).await.expect("granted");
    assert_eq!(store.census().holders, 1);
    let _ = store.release(&request_of(1).lock_entry()).await.expect("released");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(store.census().holders, 0);

    chaos.acquire(&request_of(2)).await.expect("granted");
    let renewed = chaos.renew(&RenewRequest::new(&[request_of(2).lock_entry()])).await;
    assert!(matches!(renewed.as_slice(), [Renewed::Kept(_)]));
    sleep(Duration::from_secs(3)).await;
    let view = store.inspect(&request_of(2).key).await.expect("a view");
    assert!(view.holders[0].remaining > TTL - Duration::from_secs(3), "the copy renewed it once more");
}

#[tokio::test(start_paused = true)]
async fn a_notification_can_be_lost_or_find_no_subscriber() {
    for (faults, holders) in
        [(Faults { lost_push: ALWAYS, ..Faults::none() }, 1), (Faults { deaf: ALWAYS, ..Faults::none() }, 0)]
    {
        let (store, chaos) = client_with_faults(faults);
        let waiting = held_and_awaited(&store, &chaos).await;
        sleep(Duration::from_secs(1)).await;
        let _ = store.release(&request_of(1).lock_entry()).await.expect("released");
        sleep(Duration::from_secs(1)).await;
        assert!(!waiting.is_finished());
        assert_eq!(store.census().holders, holders);
        waiting.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_handoff_is_released_if_its_waiter_has_left() {
    let (store, chaos) = client_with_faults(Faults { late_push: ALWAYS, ..Faults::none() });
    let waiting = held_and_awaited(&store, &chaos).await;
    let mut next = busy_of(store.acquire(&request_of(3)).await);
    sleep(Duration::from_millis(1)).await;
    let _ = store.release(&request_of(1).lock_entry()).await.expect("released");
    assert!(timeout(Duration::ZERO, &mut next.wake).await.is_err());
    waiting.abort();
    let woken = timeout(Duration::from_millis(1), &mut next.wake).await.expect("handed on");
    assert!(matches!(woken, Woken::Granted(_)));
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_client_exchanges_no_messages_until_the_faults_end() {
    let (store, chaos) = client_with_faults(Faults::none());
    let waiting = held_and_awaited(&store, &chaos).await;
    sleep(Duration::from_millis(1)).await;
    chaos.cut_off(Duration::from_secs(60));
    assert!(matches!(
        chaos.renew(&RenewRequest::new(&[request_of(2).lock_entry()])).await.as_slice(),
        [Renewed::Unknown(_)]
    ));
    let _ = store.release(&request_of(1).lock_entry()).await.expect("released");
    sleep(Duration::from_millis(1)).await;
    assert!(!waiting.is_finished(), "the push was counted, and did not come");
    chaos.calm();
    assert!(matches!(
        chaos.renew(&RenewRequest::new(&[request_of(2).lock_entry()])).await.as_slice(),
        [Renewed::Kept(_)]
    ));
    chaos.die();
    assert!(chaos.release(&request_of(2).lock_entry()).await.is_err());
    waiting.abort();
}
