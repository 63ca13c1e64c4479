//! Queues: which waiter is next, and how it is notified.
//!
//! These cases call the engine directly, so they must refresh their queue entries themselves. A handoff
//! grants only a short provisional TTL, which limits the delay that a dead waiter causes (R7).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::ErrorKind;
use tenure::engine::{
    Answer, Busy, Engine, LockEntry, MAX_RENEWAL_BATCH, Released, RenewRequest, Renewed, Wakes, Woken,
    handoff_ttl, refresh_interval,
};
use tenure_lab::patience::{HANG, check_bound, rounds};

use super::tools::assertions::{assert_free, assert_held_by, assert_no_leftovers};
use super::tools::clients::{assert_refused, busy_of, grant_of, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::polling::eventually;
use super::tools::requests::{
    acquire_free, assert_lost, join_queue, release, renew, renew_held, single_attempt, wait_for_handoff,
    waiting_request,
};

/// Refreshes queue entries as the core does. Otherwise they expire within seconds, whatever their TTL is.
async fn refresh(waiting: &mut [(Arc<dyn Engine>, LockEntry, Busy)]) {
    let mut refreshes = Vec::new();
    for (engine, lock_entry, _) in waiting {
        refreshes.push(async move {
            loop {
                match renew(&**engine, lock_entry).await {
                    Renewed::Waiting(_) => break,
                    // Another transaction had locked the row.
                    Renewed::Unknown(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                    other => panic!("a queue entry was lost: {other:?}"),
                }
            }
        });
    }
    within(HANG, "the refreshes", join_all(refreshes)).await;
}

/// Waits until a short TTL that has just started has passed. It refreshes the queue entries so that they
/// survive. It does not refresh in the last second, so that no refresh is the first request to find the lock
/// expired.
async fn outlast_short_ttl(engine: &dyn Engine, entries: &[LockEntry]) {
    let start = tokio::time::Instant::now();
    for third in 1..3 {
        tokio::time::sleep_until(start + SHORT_TTL / 3 * third).await;
        let replies = engine.renew(&RenewRequest::new(entries)).await;
        assert!(!replies.iter().any(|reply| matches!(reply, Renewed::Lost)), "{replies:?}");
    }
    tokio::time::sleep_until(start + SHORT_TTL + Duration::from_millis(50)).await;
}

/// Asserts that a waiter is not granted the key for a while.
async fn assert_not_granted(busy: &mut Busy) {
    let woken = tokio::time::timeout(Duration::from_millis(100), &mut busy.wake).await;
    assert!(!matches!(woken, Ok(Woken::Granted(_))), "a waiter was granted a held lock: {woken:?}");
}

cases! { queues:

/// A release hands the key to the waiter, and notifies it.
async fn r7_a_handoff_notifies_the_waiter(h) needs [Queue] {
    let one = h.engine().await;
    let other = h.engine().await;
    let key = key("handoff");
    let holder = acquire_free(&*one, &key, LONG_TTL).await;
    let (waiter, busy) = join_queue(&*other, &key, LONG_TTL).await;
    assert_eq!(busy.ahead, Some(0));
    assert!(busy.ask_within <= refresh_interval(LONG_TTL), "{busy:?}");
    release(&*one, &holder).await;
    let grant = wait_for_handoff(&*other, &waiter, busy).await;
    assert!(!grant.made);
    assert!(grant.raw > holder.raw.expect("granted"), "{grant:?} after {holder:?}");
    assert_held_by(h, &waiter).await;
    if other.guarantees().wakes != Wakes::Poll {
        assert_eq!(grant.ttl, handoff_ttl(LONG_TTL), "a handoff must have the provisional TTL");
    }
    // If waiters watch the store, the client enforces the provisional TTL instead of the store.
    if other.guarantees().wakes == Wakes::Push {
        let remaining = h.remaining(&key).await.expect("it is held");
        assert!(remaining <= handoff_ttl(LONG_TTL), "a handoff was stored for {remaining:?}");
    }
    release(&*other, &waiter).await;
    assert_no_leftovers(h).await;
}

/// After a handoff, the lock can be extended to its full TTL. Otherwise it expires.
async fn r7_a_handoff_is_extended_or_expires(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("prolonged");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let (waiter, busy) = join_queue(&*engine, &key, LONG_TTL).await;
    release(&*engine, &holder).await;
    wait_for_handoff(&*engine, &waiter, busy).await;
    assert!(renew_held(&*engine, &waiter).await >= LONG_TTL - HANG, "it was not extended");
    assert!(h.remaining(&key).await.expect("held") > LONG_TTL - HANG);

    let (dead, busy) = join_queue(&*engine, &key, SHORT_TTL).await;
    release(&*engine, &waiter).await;
    wait_for_handoff(&*engine, &dead, busy).await;
    eventually(HANG, "the lock of a dead waiter", Vec::<String>::new(), || h.truth(&key)).await;
}

/// A departure wakes only the waiter that it admits.
async fn r7_a_release_wakes_only_the_admitted_waiter(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("herd");
    let mut holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let mut waiting = Vec::new();
    for _ in 0..4 {
        let (lock_entry, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        waiting.push((engine.clone(), lock_entry, busy));
    }
    while !waiting.is_empty() {
        refresh(&mut waiting).await;
        let (_, next, busy) = waiting.remove(0);
        release(&*engine, &holder).await;
        wait_for_handoff(&*engine, &next, busy).await;
        for (_, _, busy) in &mut waiting {
            let woken = tokio::time::timeout(Duration::from_millis(20), &mut busy.wake).await;
            assert!(woken.is_err(), "a later waiter was woken: {woken:?}");
        }
        holder = next;
    }
}

/// Clients are served in the order in which they came.
async fn r8_first_come_first_served(h) needs [Queue] {
    let key = key("fifo");
    let first = h.engine().await;
    let mut holder = acquire_free(&*first, &key, LONG_TTL).await;
    let mut engines = Vec::new();
    let mut waiting = Vec::new();
    for _ in 0..8 {
        // All clients connect before the first one joins the queue, because connecting can take a second.
        engines.push(h.engine().await);
    }
    for (position, engine) in engines.into_iter().enumerate() {
        refresh(&mut waiting).await;
        let (lock_entry, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        assert_eq!(busy.ahead, Some(position));
        waiting.push((engine, lock_entry, busy));
    }
    let mut last = holder.raw.expect("granted");
    // The clients are kept, because some stores release the locks of a client that ends.
    let mut served = Vec::new();
    while !waiting.is_empty() {
        refresh(&mut waiting).await;
        let (engine, lock_entry, busy) = waiting.remove(0);
        release(&*first, &holder).await;
        let grant = wait_for_handoff(&*engine, &lock_entry, busy).await;
        assert!(grant.raw > last, "{} after {last}", grant.raw);
        assert_held_by(h, &lock_entry).await;
        last = grant.raw;
        holder = lock_entry;
        served.push(engine);
    }
}

/// A new request that finds the lock just expired does not overtake the waiters.
async fn r8_a_new_request_does_not_overtake_waiters_after_expiry(h) needs [Queue] {
    let engine = h.engine().await;
    let late = h.engine().await;
    let key = key("newcomer");
    for join in [false, true] {
        let _holder = acquire_free(&*engine, &key, SHORT_TTL).await;
        let (waiter, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        outlast_short_ttl(&*engine, std::slice::from_ref(&waiter)).await;
        eventually(HANG, "expiry", true, || async {
            h.truth(&key).await.first() != Some(&_holder.owner.to_string())
        })
        .await;
        let newcomer = waiting_request(&key, LONG_TTL).with_join(join);
        let reply = late.acquire(&newcomer).await;
        assert!(matches!(reply, Ok(Answer::Busy(_))), "the new request overtook the waiter: {reply:?}");
        let grant = wait_for_handoff(&*engine, &waiter, busy).await;
        assert!(!grant.made);
        assert_held_by(h, &waiter).await;
        let _ = late.release(&newcomer.lock_entry()).await.expect("left");
        release(&*engine, &waiter).await;
        assert_no_leftovers(h).await;
    }
}

/// After expiry, refreshing any queue entry gives the key to the head.
async fn r8_a_refresh_after_expiry_admits_the_first_waiter(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("kick");
    let _holder = acquire_free(&*engine, &key, SHORT_TTL).await;
    let (head, _lost) = join_queue(&*engine, &key, LONG_TTL).await;
    let (second, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
    outlast_short_ttl(&*engine, &[head.clone(), second.clone()]).await;
    let replies = engine.renew(&RenewRequest::new(std::slice::from_ref(&second))).await;
    assert!(matches!(replies[..], [Renewed::Waiting(_)]), "{replies:?}");
    assert_held_by(h, &head).await;
}

/// A refresh recovers from a lost notification. The waiter learns that it holds the key, and gets its token
/// by repeating the acquire request.
async fn r7_a_refresh_recovers_an_unread_notification(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("lost-push");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let request = waiting_request(&key, LONG_TTL);
    let busy = busy_of(engine.acquire(&request).await);
    release(&*engine, &holder).await;
    // If the store cannot hand the lock off itself, the notified client acquires it.
    eventually(HANG, "the handoff", vec![request.owner.to_string()], || h.truth(&key)).await;
    // The wakeup is never polled, which simulates a lost notification.
    renew_held(&*engine, &request.lock_entry()).await;
    let grant = grant_of(engine.acquire(&request).await);
    assert!(!grant.made);
    assert!(grant.raw > holder.raw.expect("granted"));
    drop(busy);
    release(&*engine, &request.lock_entry()).await;
    assert_no_leftovers(h).await;
}

/// A grant for a waiter that has gone is released.
async fn r7_an_abandoned_handoff_is_released(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("gone");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let (_gone, busy) = join_queue(&*engine, &key, LONG_TTL).await;
    drop(busy);
    release(&*engine, &holder).await;
    // If waiters poll, the grant expires after its provisional TTL.
    let polls = engine.guarantees().wakes == Wakes::Poll;
    let bound = Duration::from_secs(2) + if polls { handoff_ttl(LONG_TTL) } else { Duration::ZERO };
    let released = Instant::now();
    eventually(HANG, "the grant that no waiter took", Vec::<String>::new(), || h.truth(&key)).await;
    check_bound(released.elapsed(), bound);
    assert_no_leftovers(h).await;
}

/// Leaving the queue lets those behind move up.
async fn a_waiter_can_leave(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("leave");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let (leaving, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
    let (staying, busy) = join_queue(&*engine, &key, LONG_TTL).await;
    release(&*engine, &leaving).await;
    assert_eq!(engine.release(&leaving).await.expect("a reply"), Released::WasLost);
    assert_eq!(engine.inspect(&key).await.expect("a view").waiters, [staying.owner]);
    release(&*engine, &holder).await;
    wait_for_handoff(&*engine, &staying, busy).await;
    assert_held_by(h, &staying).await;
    release(&*engine, &staying).await;
    assert_no_leftovers(h).await;
}

/// A waiter behind one that left is notified as promptly as any other.
async fn r7_a_waiter_is_notified_after_its_predecessor_leaves(h) needs [Queue] {
    let one = h.engine().await;
    let engine = h.engine().await;
    let key = key("behind");
    // The scenario is repeated, because a client may behave differently once it knows that the key has
    // waiters.
    for _ in 0..4 {
        let holder = acquire_free(&*one, &key, LONG_TTL).await;
        let (leaving, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
        let (staying, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        release(&*engine, &leaving).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let left = Instant::now();
        release(&*one, &holder).await;
        wait_for_handoff(&*engine, &staying, busy).await;
        if engine.guarantees().wakes != Wakes::Poll {
            check_bound(left.elapsed(), Duration::from_millis(200));
        }
        release(&*engine, &staying).await;
    }
}

/// A holder keeps its key throughout an extension of its TTL, however the engine implements that.
async fn r7_an_extension_admits_no_waiter(h) needs [Queue] {
    let one = h.engine().await;
    let other = h.engine().await;
    let key = key("longer");
    let holder = acquire_free(&*one, &key, LONG_TTL / 4).await;
    let (waiter, mut busy) = join_queue(&*other, &key, LONG_TTL).await;
    // The wakeup is polled from now on, as the core would poll it.
    let early = tokio::time::timeout(Duration::from_millis(20), &mut busy.wake).await;
    assert!(early.is_err(), "{early:?}");
    let longer = LockEntry { term: LONG_TTL, ..holder.clone() };
    renew_held(&*one, &longer).await;
    assert_not_granted(&mut busy).await;
    assert_held_by(h, &holder).await;
    release(&*one, &longer).await;
    release(&*other, &waiter).await;
    assert_no_leftovers(h).await;
}

/// Advancing in the queue is not a grant, even if the wakeup is polled only after a refresh.
async fn r7_advancing_in_the_queue_is_not_a_grant(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("moves-up");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let (leaving, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
    let (staying, mut busy) = join_queue(&*engine, &key, LONG_TTL).await;
    release(&*engine, &leaving).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let refreshed = engine.renew(&RenewRequest::new(std::slice::from_ref(&staying))).await;
    assert!(matches!(refreshed[..], [Renewed::Waiting(_)]), "{refreshed:?}");
    assert_not_granted(&mut busy).await;
    assert_held_by(h, &holder).await;
    release(&*engine, &holder).await;
    release(&*engine, &staying).await;
    assert_no_leftovers(h).await;
}

/// If a waiter leaves during its handoff, the next waiter gets the key.
async fn leaving_during_a_handoff_admits_the_next_waiter(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("hands-on");
    for _ in 0..rounds(20) {
        let holder = acquire_free(&*engine, &key, LONG_TTL).await;
        let (leaving, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
        let (staying, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        let (released, left) = tokio::join!(engine.release(&holder), engine.release(&leaving));
        assert_eq!(
            (released.expect("released"), left.expect("left")),
            (Released::Released, Released::Released)
        );
        wait_for_handoff(&*engine, &staying, busy).await;
        assert_held_by(h, &staying).await;
        release(&*engine, &staying).await;
    }
    assert_no_leftovers(h).await;
}

/// An undetected dead waiter at the head of the queue keeps the key for at most three queue refresh
/// intervals.
async fn r7_a_dead_waiter_at_the_head(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("dead-head");
    let ttl = SHORT_TTL;
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    // The dead waiter keeps its wakeup, so the notification is delivered, but it never reacts.
    let (_dead, _kept) = join_queue(&*engine, &key, ttl).await;
    let (alive, mut busy) = join_queue(&*engine, &key, ttl).await;
    let refresh = refresh_interval(ttl);
    release(&*engine, &holder).await;
    let start = Instant::now();
    loop {
        if let Ok(woken) = tokio::time::timeout(refresh, &mut busy.wake).await {
            assert!(matches!(woken, Woken::Granted(_)), "{woken:?}");
            break;
        }
        if matches!(renew(&*engine, &alive).await, Renewed::Kept(_)) && engine.guarantees().wakes == Wakes::Poll
        {
            break;
        }
    }
    check_bound(start.elapsed(), refresh * 5 + Duration::from_millis(200));
    assert_held_by(h, &alive).await;
}

/// A waiter that does not refresh its queue entry is skipped, and its next refresh reports the loss.
async fn a_queue_entry_expires_without_refreshes(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("stale");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let (stale, _wakeup) = join_queue(&*engine, &key, SHORT_TTL).await;
    let (fresh, busy) = join_queue(&*engine, &key, LONG_TTL).await;
    outlast_short_ttl(&*engine, std::slice::from_ref(&fresh)).await;
    release(&*engine, &holder).await;
    wait_for_handoff(&*engine, &fresh, busy).await;
    assert_held_by(h, &fresh).await;
    assert_lost(&*engine, &stale).await;
    release(&*engine, &fresh).await;
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// Waiters that give up do not slow the queue down for later ones.
async fn waiters_that_give_up_leave_no_trace(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("give-up");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    for _ in 0..rounds(50) {
        let (lock_entry, busy) = join_queue(&*engine, &key, LONG_TTL).await;
        assert_eq!(busy.ahead, Some(0));
        drop(busy);
        release(&*engine, &lock_entry).await;
    }
    let (last, busy) = join_queue(&*engine, &key, LONG_TTL).await;
    assert_eq!(busy.ahead, Some(0));
    release(&*engine, &holder).await;
    wait_for_handoff(&*engine, &last, busy).await;
}

/// A full queue rejects an acquire request, which then has no effect. Any waiter that leaves makes room.
async fn r14_a_queue_has_a_bound(h) needs [Queue, Processors] {
    let engine = h.engine().await;
    let key = key("bound");
    let bound = engine.guarantees().longest_queue;
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let mut waiting = Vec::<(LockEntry, _)>::new();
    let mut refreshed = Instant::now();
    let mut took = Duration::ZERO;
    let one_more = waiting_request(&key, LONG_TTL);
    let entry_ttl = refresh_interval(LONG_TTL) * 3;
    // If the machine stalls in between, queue entries may rightly expire: new ones replace them.
    let error = loop {
        if waiting.len() == bound {
            match engine.acquire(&one_more).await {
                Err(error) => break error,
                Ok(reply) => {
                    assert!(refreshed.elapsed() >= entry_ttl, "the full queue accepted a waiter: {reply:?}")
                }
            }
            let _ = engine.release(&one_more.lock_entry()).await.expect("a reply");
        }
        let mut joins = tokio::task::JoinSet::new();
        for _ in 0..(bound - waiting.len()).min(32) {
            let engine = engine.clone();
            let key = key.clone();
            joins.spawn(async move {
                let request = waiting_request(&key, LONG_TTL);
                match engine.acquire(&request).await {
                    // The store is overloaded. An unknown outcome is undone, as the core does.
                    Err(error) if error.kind() == ErrorKind::Unavailable => {
                        if error.may_have_taken_effect() {
                            let entry = request.lock_entry();
                            let is_undone = || async { engine.release(&entry).await.is_ok() };
                            eventually(HANG, "the undo", true, is_undone).await;
                        }
                        None
                    }
                    reply => Some((request.lock_entry(), busy_of(reply))),
                }
            });
        }
        waiting.extend(joins.join_all().await.into_iter().flatten());
        // Refresh as the renewer does: the first entries would expire before the last waiter has joined. A third of the
        // time goes to joining, however long refreshes take.
        if refreshed.elapsed() < refresh_interval(LONG_TTL).max(took * 3 / 2) && waiting.len() < bound {
            continue;
        }
        let start = Instant::now();
        let mut replies = Vec::new();
        let lock_entries: Vec<LockEntry> = waiting.iter().map(|(lock_entry, _)| lock_entry.clone()).collect();
        for batch in lock_entries.chunks(MAX_RENEWAL_BATCH) {
            replies.extend(engine.renew(&RenewRequest::new(batch)).await);
        }
        // Filling the queue may take longer than a TTL.
        assert!(matches!(renew(&*engine, &holder).await, Renewed::Kept(_) | Renewed::Unknown(_)));
        let in_time = refreshed.elapsed() < entry_ttl;
        if replies.iter().all(|reply| matches!(reply, Renewed::Waiting(_))) {
            refreshed = start;
        }
        let mut replies = replies.into_iter();
        waiting.retain(|_| {
            // A busy machine may not answer all of them in time.
            let stays = matches!(replies.next(), Some(Renewed::Waiting(_) | Renewed::Unknown(_)));
            assert!(stays || !in_time, "a queue entry was lost");
            stays
        });
        took = start.elapsed();
    };
    assert_refused(&error, ErrorKind::Full, "");
    assert_eq!(engine.release(&one_more.lock_entry()).await.expect("a reply"), Released::WasLost);
    busy_of(engine.acquire(&single_attempt(&key, LONG_TTL)).await);
    let (in_the_middle, _) = &waiting[bound / 2];
    let _ = engine.release(in_the_middle).await.expect("a reply");
    busy_of(engine.acquire(&waiting_request(&key, LONG_TTL)).await);
    assert_held_by(h, &holder).await;
}

}
