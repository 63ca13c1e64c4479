//! Acquiring a mutex: exclusion, order, local handoffs, timeouts and cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tenure::{ErrorKind, Released};
use tokio::task::JoinSet;

use crate::support::{
    another, assert_error, assert_unused, client, holders, ms, settle, two_clients, waiters, waiting_for,
};

#[tokio::test(start_paused = true)]
async fn one_task_holds_at_a_time_and_tokens_increase() {
    let (first, memory) = client();
    let clients: Vec<_> = (0..5).map(|n| another(&memory, 10 + n)).chain([first]).collect();
    let inside = Arc::new(AtomicBool::new(false));
    let last_token = Arc::new(std::sync::Mutex::new(0));
    let mut tasks = JoinSet::new();
    for n in 0..50 {
        let lock = clients[n % clients.len()].mutex("k").ttl(ms(600));
        let inside = inside.clone();
        let last_token = last_token.clone();
        tasks.spawn(async move {
            let lease = lock.acquire().await.unwrap();
            assert!(!inside.swap(true, Ordering::SeqCst), "two inside");
            {
                let mut last = last_token.lock().unwrap();
                assert!(lease.token().get() > *last, "tokens must grow");
                *last = lease.token().get();
            }
            tokio::time::sleep(ms(7)).await;
            inside.store(false, Ordering::SeqCst);
            assert_eq!(lease.release().await.unwrap(), Released::Released);
        });
    }
    tasks.join_all().await;
    settle().await;
    assert_unused(&memory, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn try_acquire_does_not_wait_or_queue() {
    let (tenure, other, memory) = two_clients();
    let lease = tenure.mutex("k").try_acquire().await.unwrap().unwrap();
    assert!(tenure.mutex("k").try_acquire().await.unwrap().is_none(), "own client");
    assert!(other.mutex("k").try_acquire().await.unwrap().is_none(), "another client");
    let error = other.mutex("k").acquire_within(Duration::ZERO).await.unwrap_err();
    assert!(error.is_timed_out());
    assert_eq!(waiters(&memory, "k").await, 0);
    let _ = lease.release().await.unwrap();
    assert!(other.mutex("k").try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_timed_out_waiter_leaves_the_queue() {
    let (tenure, other, memory) = two_clients();
    let _lease = tenure.mutex("k").acquire().await.unwrap();
    let began = tokio::time::Instant::now();
    let error = other.mutex("k").acquire_within(ms(700)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    let expected = "acquire_within \"k\" on memory: not granted within 700ms";
    assert!(error.to_string().starts_with(expected), "{error}");
    assert!(began.elapsed() < ms(705));
    settle().await;
    assert_eq!(waiters(&memory, "k").await, 0);
}

/// The error says when a task waits for its own client, in whatever mode that holds the key.
#[tokio::test(start_paused = true)]
async fn the_error_says_when_the_own_client_is_the_holder() {
    let (tenure, memory) = client();
    let lock = tenure.mutex("k");
    let lease = lock.acquire().await.unwrap();
    for wait in [ms(0), ms(50)] {
        let error = lock.acquire_within(wait).await.unwrap_err().to_string();
        assert!(error.contains("this client"), "{error}");
        let error = another(&memory, 2).mutex("k").acquire_within(wait).await.unwrap_err().to_string();
        assert!(!error.contains("this client"), "{error}");
    }
    drop(lease);
    let _reader = tenure.rw_lock("k").read_lock().acquire().await.unwrap();
    let error = tenure.rw_lock("k").write_lock().acquire_within(ms(50)).await.unwrap_err().to_string();
    assert!(error.contains("held by this client"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_acquire_leaves_nothing_and_passes_the_turn_on() {
    let (tenure, other, memory) = two_clients();
    let lease = tenure.mutex("k").acquire().await.unwrap();
    let waiting = waiting_for(other.mutex("k")).await;
    assert_eq!(waiters(&memory, "k").await, 1);
    waiting.abort();
    settle().await;
    assert_eq!(waiters(&memory, "k").await, 0);
    let _ = lease.release().await.unwrap();
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn tasks_of_one_client_take_turns_on_one_grant() {
    let (tenure, _memory) = client();
    let first = tenure.mutex("k").acquire().await.unwrap();
    let raws = Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut tasks = JoinSet::new();
    for _ in 0..20 {
        let lock = tenure.mutex("k");
        let raws = raws.clone();
        tasks.spawn(async move {
            let lease = lock.acquire().await.unwrap();
            raws.lock().unwrap().push(lease.token().get());
            let _ = lease.release().await.unwrap();
        });
    }
    settle().await;
    let _ = first.release().await.unwrap();
    tasks.join_all().await;
    let tokens = raws.lock().unwrap().clone();
    assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "tokens grow with each turn: {tokens:?}");
    let distinct: std::collections::BTreeSet<_> = tokens.iter().map(|token| token >> 10).collect();
    assert_eq!(distinct.len(), 1, "one grant served all turns");
}

#[tokio::test(start_paused = true)]
async fn local_handoffs_do_not_starve_another_client() {
    let (tenure, other, _memory) = two_clients();
    let stop = Arc::new(AtomicBool::new(false));
    let turns = Arc::new(AtomicUsize::new(0));
    for _ in 0..4 {
        let lock = tenure.mutex("k");
        let stop = stop.clone();
        let turns = turns.clone();
        tokio::spawn(async move {
            while !stop.load(Ordering::SeqCst) {
                let lease = lock.acquire().await.unwrap();
                turns.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(ms(1)).await;
                drop(lease);
            }
        });
    }
    tokio::time::sleep(ms(20)).await;
    let before = turns.load(Ordering::SeqCst);
    let lease = other.mutex("k").acquire_within(ms(200)).await.expect("must get in between");
    assert!(turns.load(Ordering::SeqCst) - before <= 60, "about 50 ms of turns at most");
    stop.store(true, Ordering::SeqCst);
    let _ = lease.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn without_renewal_every_task_gets_its_own_grant() {
    let (tenure, _memory) = client();
    let lock = tenure.mutex("k").renewal(false).ttl(ms(500));
    let first = lock.acquire().await.unwrap();
    let second = waiting_for(lock.clone()).await;
    tokio::time::sleep(ms(300)).await;
    let raw = first.token().raw();
    let _ = first.release().await.unwrap();
    let second = second.await.unwrap().unwrap();
    assert!(second.token().raw() > raw);
    assert!(second.remaining() > ms(450), "a full term: {:?}", second.remaining());
}

#[tokio::test(start_paused = true)]
async fn invalid_input_is_rejected_with_a_clear_message() {
    let (tenure, memory) = client();
    for (ttl, part) in
        [(Duration::ZERO, "out of bounds"), (ms(99), "from 100ms to"), (Duration::MAX, "out of bounds")]
    {
        let error = tenure.mutex("k").ttl(ttl).acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Invalid, part);
    }
    for key in ["", "a\nb", &"x".repeat(1025)] {
        let error = tenure.mutex(key).try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(!error.may_have_taken_effect());
    }
    let error = tenure.mutex("k").value("x".repeat(4097)).acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "this one has 4097");
    assert_eq!(holders(&memory, "k").await, 0);
    let error = tenure::connect("mongo://user:secret@host").await.unwrap_err();
    assert!(error.to_string().contains("\"mongo:\""), "{error}");
    assert!(!format!("{error:?}").contains("secret"));
}

#[tokio::test(start_paused = true)]
async fn a_path_prefix_is_a_separate_key() {
    let (tenure, _memory) = client();
    let _a = tenure.mutex("a").acquire().await.unwrap();
    let _b = tenure.mutex("a/b").acquire_within(ms(10)).await.unwrap();
    let _c = tenure.mutex("A").acquire_within(ms(10)).await.unwrap();
}
