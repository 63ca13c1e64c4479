//! Tests for what the conformance suite cannot observe: exact timing on a paused clock, and the store's internal state.

use futures_util::FutureExt as _;
use tokio::time::{advance, sleep};

use super::*;
use crate::base::time::{handoff_ttl, refresh_interval};
use crate::contract::{Busy, Mode, Woken};

const TTL: Duration = Duration::from_secs(30);
const EXCLUSIVE: Mode = Mode::Exclusive;

fn engine() -> Memory {
    Memory::new(&Background::on_this_runtime(1))
}

fn ask(owner: u128, mode: Mode) -> AcquireRequest {
    let key = Key::new("orders/42").unwrap();
    AcquireRequest::new(key, Owner::from_id(owner), mode, TTL).with_join(true)
}

async fn granted(engine: &Memory, request: &AcquireRequest) -> Grant {
    match engine.acquire(request).await.unwrap() {
        Answer::Granted(grant) => grant,
        Answer::Busy(busy) => panic!("busy: {busy:?}"),
    }
}

/// Creates a store that has granted `claim`.
async fn held_by(request: &AcquireRequest) -> Memory {
    let engine = engine();
    granted(&engine, request).await;
    engine
}

async fn busy(engine: &Memory, request: &AcquireRequest) -> Busy {
    match engine.acquire(request).await.unwrap() {
        Answer::Busy(busy) => busy,
        Answer::Granted(grant) => panic!("granted: {grant:?}"),
    }
}

async fn renew(engine: &Memory, request: &AcquireRequest) -> Renewed {
    engine.renew(&RenewRequest::new(&[request.lock_entry()])).await.remove(0)
}

async fn release(engine: &Memory, request: &AcquireRequest) -> Released {
    engine.release(&request.lock_entry()).await.unwrap()
}

fn woken(wake: &mut Wake) -> Option<Woken> {
    wake.now_or_never()
}

fn pushed(wake: &mut Wake) -> Option<Grant> {
    woken(wake).map(|woken| match woken {
        Woken::Granted(grant) => grant,
        Woken::Ask => panic!("a hint, not a grant"),
    })
}

#[tokio::test(start_paused = true)]
async fn a_dead_waiter_costs_three_refreshes_at_most() {
    let engine = held_by(&ask(1, EXCLUSIVE)).await;
    let mut dead = busy(&engine, &ask(2, EXCLUSIVE)).await;
    let mut next = busy(&engine, &ask(3, EXCLUSIVE)).await;
    let _ = release(&engine, &ask(1, EXCLUSIVE)).await;
    assert!(pushed(&mut dead.wake).is_some(), "the waiter is notified and then dies");
    advance(handoff_ttl(TTL) - Duration::from_millis(1)).await;
    assert_eq!(engine.peek(&ask(1, EXCLUSIVE).key), (vec![Owner::from_id(2)], vec![Owner::from_id(3)]));
    assert!(matches!(renew(&engine, &ask(3, EXCLUSIVE)).await, Renewed::Waiting(_)));
    advance(Duration::from_millis(1)).await;
    assert!(matches!(renew(&engine, &ask(3, EXCLUSIVE)).await, Renewed::Kept(ttl) if ttl == TTL));
    assert!(pushed(&mut next.wake).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_nobody_can_tell_is_skipped_and_a_grant_nobody_takes_is_handed_back() {
    let engine = held_by(&ask(1, EXCLUSIVE)).await;
    drop(busy(&engine, &ask(2, EXCLUSIVE)).await);
    let notified = busy(&engine, &ask(3, EXCLUSIVE)).await;
    let mut last = busy(&engine, &ask(4, EXCLUSIVE)).await;
    let _ = release(&engine, &ask(1, EXCLUSIVE)).await;
    assert!(matches!(renew(&engine, &ask(2, EXCLUSIVE)).await, Renewed::Lost));
    assert_eq!(woken(&mut last.wake), None);
    drop(notified); // This waiter holds the lock but never learns of it.
    assert!(pushed(&mut last.wake).is_some());
}

#[tokio::test(start_paused = true)]
async fn queue_entries_expire_unless_they_are_refreshed() {
    let engine = held_by(&ask(1, EXCLUSIVE)).await;
    let _second = busy(&engine, &ask(2, EXCLUSIVE)).await;
    let _third = busy(&engine, &ask(3, EXCLUSIVE)).await;
    for _ in 0..4 {
        advance(refresh_interval(TTL)).await;
        assert!(matches!(renew(&engine, &ask(3, EXCLUSIVE)).await, Renewed::Waiting(_)));
    }
    assert!(matches!(renew(&engine, &ask(2, EXCLUSIVE)).await, Renewed::Lost));
    let Renewed::Waiting(waiter) = renew(&engine, &ask(3, EXCLUSIVE)).await else { panic!("not waiting") };
    assert_eq!(waiter.ahead, Some(0));
}

#[tokio::test(start_paused = true)]
async fn the_head_retries_at_expiry_and_others_at_their_next_refresh() {
    let engine = held_by(&ask(1, EXCLUSIVE).with_ttl(Duration::from_millis(500))).await;
    let head = busy(&engine, &ask(2, EXCLUSIVE)).await;
    let next = busy(&engine, &ask(3, EXCLUSIVE)).await;
    assert_eq!(head.ask_within, Duration::from_millis(502));
    assert_eq!(next.ask_within, refresh_interval(TTL));
    sleep(head.ask_within).await;
    assert!(matches!(renew(&engine, &ask(2, EXCLUSIVE)).await, Renewed::Kept(_)));
}

#[tokio::test(start_paused = true)]
async fn a_repeated_acquire_changes_the_value_but_not_the_ttl() {
    let engine = engine();
    let first = granted(&engine, &ask(1, EXCLUSIVE)).await;
    advance(Duration::from_secs(10)).await;
    let again = ask(1, EXCLUSIVE).with_value("new");
    let second = granted(&engine, &again).await;
    assert!(second.raw > first.raw && !second.made);
    assert_eq!(second.ttl, TTL - Duration::from_secs(10));
    let view = engine.inspect(&again.key).await.unwrap();
    assert_eq!((view.holders.len(), view.holders[0].value.as_slice()), (1, b"new".as_slice()));
    let mut waiting = busy(&engine, &ask(2, EXCLUSIVE)).await;
    let twice = busy(&engine, &ask(2, EXCLUSIVE)).await;
    assert_eq!(twice.ahead, Some(0));
    drop(twice);
    let _ = release(&engine, &again).await;
    assert!(pushed(&mut waiting.wake).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_could_not_become_a_writer_is_woken_when_the_others_have_left() {
    let engine = held_by(&ask(1, Mode::Shared)).await;
    granted(&engine, &ask(2, Mode::Shared)).await;
    let mut refused = busy(&engine, &ask(1, EXCLUSIVE)).await;
    let _ = release(&engine, &ask(2, Mode::Shared)).await;
    assert_eq!(woken(&mut refused.wake), Some(Woken::Ask));
}

#[tokio::test(start_paused = true)]
async fn a_queue_is_bounded() {
    let engine = held_by(&ask(1, EXCLUSIVE)).await;
    let mut waiters = Vec::new();
    for owner in 2..2 + MAX_QUEUE_LENGTH {
        waiters.push(busy(&engine, &ask(owner as u128, EXCLUSIVE)).await);
    }
    let error = engine.acquire(&ask(u128::MAX, EXCLUSIVE)).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Full, false));
}

#[tokio::test(start_paused = true)]
async fn a_run_record_needs_the_lock_and_outlives_it() {
    let engine = engine();
    let request = ask(1, EXCLUSIVE);
    let done = Record(b"done".to_vec());
    assert!(engine.write_record(&request.lock_entry(), &done).await.unwrap_err().is_lost());
    granted(&engine, &request).await;
    let view = engine.inspect(&request.key).await.unwrap();
    engine.write_record(&request.lock_entry(), &done).await.unwrap();
    assert_eq!(view.wake.await, Woken::Ask);
    let _ = release(&engine, &request).await;
    advance(Duration::from_secs(60)).await;
    let view = engine.inspect(&request.key).await.unwrap();
    assert_eq!(view.record, Some((done, Duration::from_secs(60))));
    assert!(view.holders.is_empty());
}

#[tokio::test(start_paused = true)]
async fn listings_are_paged_and_show_only_held_keys() {
    let engine = engine();
    for number in 0..PAGE_SIZE + 5 {
        let key = Key::new(format!("a/{number:05}")).unwrap();
        granted(&engine, &AcquireRequest { key, ..ask(1, EXCLUSIVE) }).await;
    }
    granted(&engine, &AcquireRequest { key: Key::new("b").unwrap(), ..ask(1, EXCLUSIVE) }).await;
    let page = engine.list("a/", None).await.unwrap();
    assert_eq!((page.keys.len(), page.keys[0].as_str()), (PAGE_SIZE, "a/00000"));
    let rest = engine.list("a/", page.next).await.unwrap();
    assert_eq!((rest.keys.len(), rest.next), (5, None));
    advance(TTL).await;
    assert!(engine.list("", None).await.unwrap().keys.is_empty());
}

#[tokio::test(start_paused = true)]
async fn expired_keys_are_removed_by_other_requests() {
    let engine = engine();
    for number in 0..20 {
        let key = Key::new(format!("{number}")).unwrap();
        granted(&engine, &AcquireRequest { key, ..ask(1, EXCLUSIVE) }).await;
    }
    advance(TTL).await;
    for _ in 0..25 {
        let _ = release(&engine, &ask(2, EXCLUSIVE)).await;
    }
    assert!(engine.store.lock().keys.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_new_store_issues_higher_tokens_than_an_earlier_one() {
    let background = Background::on_this_runtime(1);
    let before = granted(&Memory::new(&background), &ask(1, EXCLUSIVE)).await;
    advance(Duration::from_millis(5)).await;
    let after = granted(&Memory::new(&background), &ask(1, EXCLUSIVE)).await;
    assert!(after.raw > before.raw);
}
