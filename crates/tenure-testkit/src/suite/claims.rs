//! Acquire requests at the engine interface: which are granted, and with which fencing token.

use std::time::{Duration, Instant};

use tenure::engine::{AcquireRequest, Answer, Engine, LockEntry, Mode, Released};
use tenure::{ErrorKind, Token};
use tenure_lab::patience::{HANG, check_bound, rounds};

use super::tools::assertions::{assert_free, assert_held_by, assert_no_leftovers};
use super::tools::clients::{assert_refused, busy_of, grant_of};
use super::tools::keys::{LONG_TTL, key};
use super::tools::requests::{
    acquire_free, has_token_per_entry, join_queue, release, single_attempt, wait_for_expiry,
    wait_for_handoff, waiting_request,
};
use crate::harness::Harness;

cases! { claims:

/// The engine rejects a TTL outside its bounds, even without the core's validation.
async fn r5_a_ttl_out_of_bounds_is_rejected(h) {
    let engine = h.engine().await;
    let key = key("bounds");
    let guarantees = engine.guarantees();
    for ttl in [guarantees.shortest_term / 2, guarantees.longest_term * 2] {
        let error = engine.acquire(&waiting_request(&key, ttl)).await.expect_err("it is out of bounds");
        assert_refused(&error, ErrorKind::Invalid, key.as_str());
    }
    assert_free(h, &key).await;
}

/// One request acquires a free key for the full TTL.
async fn a_free_key_is_granted(h) {
    let engine = h.engine().await;
    let key = key("free");
    let request = waiting_request(&key, LONG_TTL);
    let grant = grant_of(engine.acquire(&request).await);
    assert!(grant.made);
    assert_eq!(grant.ttl, LONG_TTL);
    assert!((1..Token::RAW_END).contains(&grant.raw), "{grant:?}");
    assert_held_by(h, &request.lock_entry()).await;
    let remaining = h.remaining(&key).await.expect("it is held");
    assert!(remaining <= LONG_TTL && remaining > LONG_TTL - HANG, "{remaining:?}");
    release(&*engine, &request.lock_entry()).await;
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// If several clients request a key concurrently, only one of them gets it.
async fn excludes(h) {
    let key = key("excludes");
    let mut engines = Vec::new();
    for _ in 0..8 {
        engines.push(h.engine().await);
    }
    let mut tokens = Vec::new();
    let mut round = 0;
    while round < rounds(20) || tokens.len() < 2 {
        round += 1;
        let mut attempts = tokio::task::JoinSet::new();
        for engine in &engines {
            let engine = engine.clone();
            let request = single_attempt(&key, LONG_TTL);
            attempts.spawn(async move {
                let reply = engine.acquire(&request).await.expect("a reply");
                if let Answer::Granted(grant) = reply { Some((request.lock_entry(), grant)) } else { None }
            });
        }
        let granted: Vec<_> = attempts.join_all().await.into_iter().flatten().collect();
        // On an engine whose servers vote, the requests may all block each other.
        if granted.is_empty() && !h.guarantees().fifo {
            continue;
        }
        assert_eq!(granted.len(), 1, "{granted:?}");
        assert_held_by(h, &granted[0].0).await;
        tokens.push(granted[0].1.raw);
        release(&*engines[0], &granted[0].0).await;
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

/// A single attempt on a busy key leaves nothing behind that could delay other clients.
async fn a_failed_single_attempt_leaves_nothing(h) {
    let engine = h.engine().await;
    let key = key("try");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let busy = busy_of(engine.acquire(&single_attempt(&key, LONG_TTL)).await);
    assert_eq!(busy.ahead, None);
    release(&*engine, &holder).await;
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A holder's repeated acquire request changes the value, but never the TTL. It issues a new token, unless
/// tokens belong to queue entries.
async fn repeating_an_acquire_keeps_the_ttl(h) {
    let engine = h.engine().await;
    let key = key("twice");
    let first = waiting_request(&key, LONG_TTL / 2);
    let grant = grant_of(engine.acquire(&first).await);
    let again = first.clone().with_value("changed").with_ttl(LONG_TTL);
    let second = grant_of(engine.acquire(&again).await);
    assert!(!second.made);
    let keeps_token = has_token_per_entry(&engine.guarantees()) && second.raw == grant.raw;
    assert!(second.raw > grant.raw || keeps_token, "{second:?} after {grant:?}");
    assert_held_by(h, &first.lock_entry()).await;
    let remaining = h.remaining(&key).await.expect("it is held");
    assert!(remaining <= first.ttl, "the repeated request lengthened the TTL to {remaining:?}");
    assert!(remaining > first.ttl - HANG, "the repeated request shortened the TTL to {remaining:?}");
    let view = engine.inspect(&key).await.expect("a view");
    assert_eq!(view.holders[0].value, b"changed");
    release(&*engine, &first.lock_entry()).await;
    assert_free(h, &key).await;
}

/// A waiter's repeated acquire request keeps its queue position.
async fn repeating_an_acquire_keeps_the_queue_position(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("place");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let waiter = waiting_request(&key, LONG_TTL);
    let first = busy_of(engine.acquire(&waiter).await);
    let (behind, _wake) = join_queue(&*engine, &key, LONG_TTL).await;
    let again = busy_of(engine.acquire(&waiter).await);
    assert_eq!(again.ahead, Some(0));
    assert_eq!(engine.inspect(&key).await.expect("a view").waiters, [waiter.owner, behind.owner]);
    release(&*engine, &holder).await;
    // There is only one notification, and the engine may deliver it through either wakeup.
    let entry = waiter.lock_entry();
    tokio::select! {
        _ = wait_for_handoff(&*engine, &entry, first) => {}
        _ = wait_for_handoff(&*engine, &entry, again) => {}
    }
    assert_held_by(h, &entry).await;
}

/// A lock expires soon after its TTL has passed, and never earlier.
async fn expiry_frees(h) {
    let engine = h.engine().await;
    let key = key("expiry");
    let start = Instant::now();
    let holder = acquire_free(&*engine, &key, h.ttl()).await;
    let second = loop {
        match engine.acquire(&single_attempt(&key, LONG_TTL)).await.expect("a reply") {
            Answer::Granted(grant) => break grant,
            Answer::Busy(_) => tokio::time::sleep(Duration::from_millis(2)).await,
        }
    };
    let lasted = start.elapsed();
    assert!(lasted >= h.ttl(), "it ended after {lasted:?}");
    check_bound(lasted - h.ttl(), Duration::from_secs(2));
    assert!(second.raw > holder.raw.expect("granted"));
}

/// Fencing tokens increase with every grant, across clients, releases and expiries.
async fn r6_tokens_grow_with_every_grant(h) {
    let key = key("numbers");
    let engines = [h.engine().await, h.engine().await, h.engine().await];
    let mut last = 0;
    for round in 0..rounds(60) {
        let ttl = if round % 20 == 0 { h.ttl() } else { LONG_TTL };
        let entry = acquire_free(&*engines[round % 3], &key, ttl).await;
        let raw = entry.raw.expect("granted");
        assert!(raw > last, "{raw} after {last} in round {round}");
        last = raw;
        if ttl == LONG_TTL {
            release(&*engines[(round + 1) % 3], &entry).await;
        } else {
            wait_for_expiry(h, &*engines[round % 3], &key).await;
        }
    }
}

/// Every valid key works, and similar keys do not collide.
async fn r9_similar_keys_do_not_collide(h) {
    let engine = h.engine().await;
    let base = key("names");
    let mut names: Vec<String> = [
        "",
        "/",
        "//",
        "/a",
        "/A",
        "/a/b",
        "/a:b",
        "/{a}",
        "/{a",
        "/a}",
        "/{}",
        "/{}{x}",
        "/a b",
        "/*",
        "/?",
        "/[a]",
        "/\\",
        "/\"'",
        "/ä",
        "/a\u{308}",
        "/日本語",
        "/🔒",
        ":q",
        ":fence",
        "%00",
        "/t1:",
    ]
    .iter()
    .map(|end| format!("{base}{end}"))
    .collect();
    names.push(format!("{base}/{}", "x".repeat(1024 - base.as_str().len() - 1)));
    names.push(format!("{base}/{}y", "x".repeat(1024 - base.as_str().len() - 2)));
    let mut entries = Vec::new();
    for name in &names {
        let key = tenure::Key::new(name).expect("an allowed key");
        entries.push(acquire_free(&*engine, &key, LONG_TTL).await);
    }
    for entry in &entries {
        assert_held_by(h, entry).await;
        if !h.guarantees().fifo {
            release(&*engine, entry).await;
            continue;
        }
        let (waiter, wake) = join_queue(&*engine, &entry.key, LONG_TTL).await;
        release(&*engine, entry).await;
        wait_for_handoff(&*engine, &waiter, wake).await;
        assert_held_by(h, &waiter).await;
        release(&*engine, &waiter).await;
    }
    assert_no_leftovers(h).await;
}

/// The minimum and the maximum TTL are honored.
async fn r5_a_ttl_at_either_bound_is_honored(h) {
    let engine = h.engine().await;
    let guarantees = engine.guarantees();
    for (name, ttl) in [("shortest", guarantees.shortest_term), ("longest", guarantees.longest_term)] {
        let (entry, start) = loop {
            let request = waiting_request(&key(name), ttl);
            let start = Instant::now();
            match engine.acquire(&request).await {
                // A stall can outlast the minimum TTL.
                Err(error) if error.kind() == ErrorKind::Unavailable && start.elapsed() > ttl / 2 => {}
                reply => break (LockEntry { raw: Some(grant_of(reply).raw), ..request.lock_entry() }, start),
            }
        };
        let remaining = h.remaining(&entry.key).await;
        assert!(remaining.is_none_or(|left| left <= ttl), "{name}: {remaining:?}");
        let released = engine.release(&entry).await.expect("released");
        assert!(released == Released::Released || start.elapsed() >= ttl, "{name}: {released:?}");
    }
    assert_no_leftovers(h).await;
}

/// Shared holders hold a key together and block an exclusive request. An engine without shared locks rejects
/// the mode.
async fn shared_locks_are_shared_or_rejected(h) {
    let engine = h.engine().await;
    let key = key("shared");
    let shared = || waiting_request(&key, LONG_TTL).with_mode(Mode::Shared);
    if !engine.guarantees().shared {
        return assert_mode_rejected(h, &*engine, &shared()).await;
    }
    let one = shared();
    let two = shared();
    grant_of(engine.acquire(&one).await);
    grant_of(engine.acquire(&two).await);
    busy_of(engine.acquire(&single_attempt(&key, LONG_TTL)).await);
    release(&*engine, &one.lock_entry()).await;
    busy_of(engine.acquire(&single_attempt(&key, LONG_TTL)).await);
    release(&*engine, &two.lock_entry()).await;
    grant_of(engine.acquire(&single_attempt(&key, LONG_TTL)).await);
}

/// The granted permits never exceed the total. An engine without permits rejects the mode.
async fn permits_are_counted_or_rejected(h) {
    let engine = h.engine().await;
    let key = key("permits");
    let permits = |take| single_attempt(&key, LONG_TTL).with_mode(Mode::Permits { take, of: 3 });
    if !engine.guarantees().permits {
        return assert_mode_rejected(h, &*engine, &permits(1)).await;
    }
    let two = permits(2);
    grant_of(engine.acquire(&two).await);
    busy_of(engine.acquire(&permits(2)).await);
    grant_of(engine.acquire(&permits(1)).await);
    busy_of(engine.acquire(&permits(1)).await);
    release(&*engine, &two.lock_entry()).await;
    grant_of(engine.acquire(&permits(2)).await);
}

}

/// Asserts that the engine rejects an unsupported mode, names itself in the error, and writes nothing.
async fn assert_mode_rejected(h: &dyn Harness, engine: &dyn Engine, request: &AcquireRequest) {
    let error = engine.acquire(request).await.expect_err("the engine does not support it");
    assert_refused(&error, ErrorKind::Unsupported, engine.guarantees().engine);
    assert_free(h, &request.key).await;
    assert_no_leftovers(h).await;
}
