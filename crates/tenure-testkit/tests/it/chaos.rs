//! What Chaos does, on a paused clock.

use std::sync::Arc;
use std::time::Duration;

use tenure::engine::memory::Memory;
use tenure::engine::{Claim, Engine, Mode, Renewed, Woken};
use tenure::{Background, ErrorKind, Key, Owner};
use tenure_testkit::chaos::{Chaos, Faults};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::support::busy_of;

const TERM: Duration = Duration::from_secs(30);
const ALWAYS: u32 = 1000;

/// A store, and a client of it that meets these faults.
fn behind(faults: Faults) -> (Memory, Chaos) {
    let background = Background::on_this_runtime(1);
    let store = Memory::new(&background);
    let chaos = Chaos::new(Arc::new(store.client(&background)), faults, 7);
    (store, chaos)
}

fn claim_of(owner: u128) -> Claim {
    let (key, owner) = (Key::new("orders/42").expect("a key"), Owner::from_id(owner));
    Claim { key, owner, mode: Mode::Exclusive, term: TERM, value: Vec::new(), join: true }
}

/// Owner 1 takes the key at the store; owner 2 waits for it behind the faults, in the returned task.
async fn held_and_awaited(store: &Memory, chaos: &Chaos) -> JoinHandle<Woken> {
    store.claim(&claim_of(1)).await.expect("granted");
    tokio::spawn(busy_of(chaos.claim(&claim_of(2)).await).wake)
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_does_nothing_and_a_lost_reply_says_nothing() {
    for (faults, held) in [
        (Faults { lost_request: ALWAYS, ..Faults::none() }, 0),
        (Faults { lost_reply: ALWAYS, ..Faults::none() }, 1),
    ] {
        let (store, chaos) = behind(faults);
        let began = Instant::now();
        let error = chaos.claim(&claim_of(1)).await.expect_err("no answer");
        assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, true));
        assert_eq!(began.elapsed(), Duration::from_secs(2), "told at the time limit");
        assert_eq!(store.census().holders, held);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_line_errs_early_and_the_request_may_come_after_its_undo() {
    let (store, chaos) = behind(Faults { cut: ALWAYS, slow: ALWAYS, ..Faults::none() });
    let began = Instant::now();
    chaos.claim(&claim_of(1)).await.expect_err("cut");
    assert!(began.elapsed() <= Duration::from_millis(101), "{:?}", began.elapsed());
    let _ = store.release(&claim_of(1).stake()).await.expect("undone");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(store.census().holders, 1, "it came after its undo, and within its time limit");
}

#[tokio::test(start_paused = true)]
async fn a_dropped_future_takes_nothing_back() {
    let (store, chaos) = behind(Faults { delay: Duration::from_millis(100), ..Faults::none() });
    timeout(Duration::from_millis(1), chaos.claim(&claim_of(1))).await.expect_err("still under way");
    sleep(Duration::from_millis(200)).await;
    assert_eq!(store.census().holders, 1);
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_renewal_comes_late_and_a_copy_of_a_claim_does_not() {
    let (store, chaos) = behind(Faults { duplicate: ALWAYS, ..Faults::none() });
    chaos.claim(&claim_of(1)).await.expect("granted");
    assert_eq!(store.census().holders, 1);
    let _ = store.release(&claim_of(1).stake()).await.expect("released");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(store.census().holders, 0);

    chaos.claim(&claim_of(2)).await.expect("granted");
    let renewed = chaos.renew(&[claim_of(2).stake()]).await;
    assert!(matches!(renewed.as_slice(), [Renewed::Kept(_)]));
    sleep(Duration::from_secs(3)).await;
    let view = store.look(&claim_of(2).key).await.expect("a view");
    assert!(view.holders[0].remaining > TERM - Duration::from_secs(3), "the copy renewed it once more");
}

#[tokio::test(start_paused = true)]
async fn pushes_are_lost_after_being_counted_or_find_nobody() {
    for (faults, holders) in
        [(Faults { lost_push: ALWAYS, ..Faults::none() }, 1), (Faults { deaf: ALWAYS, ..Faults::none() }, 0)]
    {
        let (store, chaos) = behind(faults);
        let waiting = held_and_awaited(&store, &chaos).await;
        sleep(Duration::from_secs(1)).await;
        let _ = store.release(&claim_of(1).stake()).await.expect("released");
        sleep(Duration::from_secs(1)).await;
        assert!(!waiting.is_finished());
        assert_eq!(store.census().holders, holders);
        waiting.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_push_is_taken_back_by_the_store_if_nobody_listens_any_more() {
    let (store, chaos) = behind(Faults { late_push: ALWAYS, ..Faults::none() });
    let waiting = held_and_awaited(&store, &chaos).await;
    let mut next = busy_of(store.claim(&claim_of(3)).await);
    sleep(Duration::from_millis(1)).await;
    let _ = store.release(&claim_of(1).stake()).await.expect("released");
    assert!(timeout(Duration::ZERO, &mut next.wake).await.is_err());
    waiting.abort();
    let woken = timeout(Duration::from_millis(1), &mut next.wake).await.expect("handed on");
    assert!(matches!(woken, Woken::Granted(_)));
}

#[tokio::test(start_paused = true)]
async fn who_is_cut_off_neither_speaks_nor_hears_until_it_is_calm() {
    let (store, chaos) = behind(Faults::none());
    let waiting = held_and_awaited(&store, &chaos).await;
    sleep(Duration::from_millis(1)).await;
    chaos.cut_off(Duration::from_secs(60));
    assert!(matches!(chaos.renew(&[claim_of(2).stake()]).await.as_slice(), [Renewed::Unknown(_)]));
    let _ = store.release(&claim_of(1).stake()).await.expect("released");
    sleep(Duration::from_millis(1)).await;
    assert!(!waiting.is_finished(), "the push was counted, and did not come");
    chaos.calm();
    assert!(matches!(chaos.renew(&[claim_of(2).stake()]).await.as_slice(), [Renewed::Kept(_)]));
    chaos.die();
    assert!(chaos.release(&claim_of(2).stake()).await.is_err());
    waiting.abort();
}
