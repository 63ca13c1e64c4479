//! Renewals and releases at the engine interface: their replies, and their effect on the store.

use std::time::Duration;

use futures_util::future::join_all;
use tenure::engine::{Ends, LockEntry, MAX_RENEWAL_BATCH, Released, RenewRequest, Renewed};
use tenure_lab::patience::{HANG, figures_count, rounds};
use tenure_lab::proxy::Direction;

use super::tools::assertions::{assert_free, assert_held_by, assert_no_leftovers};
use super::tools::keys::{LONG_TTL, SHORT_TTL, at_least_min_ttl, key, short_ttl};
use super::tools::network::{client_for_slow_server, proxy};
use super::tools::requests::{
    acquire_all_free, acquire_free, assert_lost, join_queue, release, renew_held, wait_for_expiry,
    waiting_request,
};

cases! { renewals:

/// A renewal extends the lock, and a later renewal with a shorter TTL does not shorten it.
async fn r2_renewal_extends_and_never_shortens(h) {
    let engine = h.engine().await;
    let key = key("prolong");
    let entry = acquire_free(&*engine, &key, LONG_TTL / 4).await;
    h.spread(&key).await;
    let long = LockEntry { term: LONG_TTL, ..entry.clone() };
    // If a lock ends with its process, a renewal may extend it up to the maximum TTL.
    let max_ttl =
        if engine.guarantees().ends == Ends::Process { engine.guarantees().longest_term } else { LONG_TTL };
    let ttl = renew_held(&*engine, &long).await;
    assert!(ttl <= max_ttl && ttl > LONG_TTL - HANG, "{ttl:?}");
    assert!(renew_held(&*engine, &entry).await > LONG_TTL - HANG, "it was shortened");
    let remaining = h.remaining(&key).await.expect("it is held");
    assert!(remaining <= max_ttl && remaining > LONG_TTL - HANG, "{remaining:?}");
}

/// Renewals keep a lock for longer than its TTL.
async fn r2_renewals_keep_a_lock_beyond_its_ttl(h) {
    let engine = h.engine().await;
    let key = key("keep");
    let entry = acquire_free(&*engine, &key, short_ttl(h)).await;
    for _ in 0..5 {
        tokio::time::sleep(short_ttl(h) / 3).await;
        renew_held(&*engine, &entry).await;
        assert_held_by(h, &entry).await;
    }
}

/// A lease survives on a slow server, because late replies to renewals still extend it.
async fn r2_late_replies_extend_the_lease(h) needs [Faults] {
    let tenure = client_for_slow_server(h).await;
    let key = key("late");
    let ttl = if figures_count() { short_ttl(h) } else { at_least_min_ttl(tenure.guarantees(), SHORT_TTL * 5) };
    let renewals = if figures_count() { 3 } else { 1 };
    let lease = tenure.mutex(&key).ttl(ttl).acquire().await.expect("acquired");
    proxy(h).delay(Direction::Reply, Duration::from_millis(700));
    for _ in 0..renewals {
        let before = lease.valid_until();
        while lease.valid_until() < before + ttl / 4 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(lease.is_held());
        }
    }
    proxy(h).heal();
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// Renewing a lock that is gone reports the loss and creates nothing.
async fn r2_renewal_never_creates(h) {
    let engine = h.engine().await;
    let key = key("gone");
    let evicted = acquire_free(&*engine, &key, LONG_TTL).await;
    h.evict(&key).await;
    let never_held = waiting_request(&key, LONG_TTL).lock_entry();
    for entry in [evicted, never_held] {
        assert_lost(&*engine, &entry).await;
        assert_free(h, &key).await;
    }
    let expired = acquire_free(&*engine, &key, h.ttl()).await;
    wait_for_expiry(h, &*engine, &key).await;
    assert_lost(&*engine, &LockEntry { term: LONG_TTL, ..expired }).await;
    // On etcd an expired entry is deleted in the background; one that this renewal made would stay.
    if h.guarantees().engine != "etcd" {
        assert_free(h, &key).await;
    }
    assert_no_leftovers(h).await;
}

/// Only the owner renews and releases.
async fn r4_only_the_owner_renews_and_releases(h) {
    let engine = h.engine().await;
    let other = h.engine().await;
    let key = key("owner");
    let holder = acquire_free(&*engine, &key, LONG_TTL / 2).await;
    // This owner ID differs from the holder's in a single bit.
    let similar = tenure::engine::Owner::from_id(holder.owner.id() ^ 1);
    for stranger in [waiting_request(&key, LONG_TTL).lock_entry(), LockEntry { owner: similar, ..holder.clone() }] {
        let stranger = LockEntry { term: LONG_TTL, ..stranger };
        assert_lost(&*other, &stranger).await;
        assert_eq!(other.release(&stranger).await.expect("a reply"), Released::WasLost);
    }
    assert_held_by(h, &holder).await;
    assert!(h.remaining(&key).await.expect("held") <= LONG_TTL / 2);
}

/// A late release leaves the key to its new holder.
async fn r4_a_late_release_leaves_the_next_holder_alone(h) {
    let engine = h.engine().await;
    let key = key("late");
    let first = acquire_free(&*engine, &key, h.ttl()).await;
    wait_for_expiry(h, &*engine, &key).await;
    let second = acquire_free(&*engine, &key, LONG_TTL).await;
    assert_eq!(engine.release(&first).await.expect("a reply"), Released::WasLost);
    assert_lost(&*engine, &first).await;
    assert_held_by(h, &second).await;

    h.usurp(&key, LONG_TTL).await;
    let truth = h.truth(&key).await;
    assert_eq!(engine.release(&second).await.expect("a reply"), Released::WasLost);
    assert_eq!(h.truth(&key).await, truth);
}

/// Releasing is idempotent.
async fn releasing_is_idempotent(h) {
    let engine = h.engine().await;
    let key = key("idempotent");
    let entry = acquire_free(&*engine, &key, LONG_TTL).await;
    release(&*engine, &entry).await;
    assert_eq!(engine.release(&entry).await.expect("a reply"), Released::WasLost);
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A batch of renewals gets one reply per entry, in order. A lost entry does not affect the others.
async fn r2_a_lost_entry_does_not_affect_its_batch(h) needs [Processors] {
    let engine = h.engine().await;
    let mut entries =
        acquire_all_free(&*engine, (0..1000).map(|number| key(&number.to_string())), LONG_TTL).await;
    for number in (0..1000).step_by(7) {
        h.evict(&entries[number].key).await;
    }
    let held = acquire_free(&*engine, &key("held"), LONG_TTL).await;
    if h.guarantees().fifo {
        let (waiter, _wakeup) = join_queue(&*engine, &held.key, LONG_TTL).await;
        entries.push(waiter);
    }
    let longer = LONG_TTL * 2;
    let extended: Vec<LockEntry> = entries.iter().map(|entry| LockEntry { term: longer, ..entry.clone() }).collect();
    let mut replies = Vec::new();
    for batch in extended.chunks(MAX_RENEWAL_BATCH) {
        replies.extend(engine.renew(&RenewRequest::new(batch)).await);
        // Refresh as the renewer does: the queue entry expires however long the other renewals take.
        engine.renew(&RenewRequest::new(&entries[1000..])).await;
    }
    assert_eq!(replies.len(), entries.len());
    for (number, reply) in replies.iter().enumerate() {
        let is_expected = match number {
            1000 => matches!(reply, Renewed::Waiting(_)),
            number if number % 7 == 0 => matches!(reply, Renewed::Lost),
            _ => matches!(reply, Renewed::Kept(ttl) if *ttl > longer - HANG),
        };
        assert!(is_expected, "entry {number}: {reply:?}");
    }
    assert!(engine.renew(&RenewRequest::new(&[])).await.is_empty());
}

/// A renewal in flight does not undo a release, whichever comes first.
async fn r2_a_renewal_in_flight_does_not_undo_a_release(h) {
    let engine = h.engine().await;
    // Several keys are tested concurrently to save time.
    let races = ["one", "two", "three", "four", "five", "six"].map(|name| {
        let engine = engine.clone();
        let key = key(name);
        async move {
            for _ in 0..rounds(50) {
                let entry = acquire_free(&*engine, &key, LONG_TTL).await;
                let renewal = {
                    let engine = engine.clone();
                    let entry = entry.clone();
                    tokio::spawn(async move { engine.renew(&RenewRequest::new(&[entry])).await })
                };
                assert_eq!(engine.release(&entry).await.expect("released"), Released::Released);
                renewal.await.expect("a reply");
                assert_free(h, &key).await;
            }
        }
    });
    join_all(races).await;
    assert_no_leftovers(h).await;
}

}
