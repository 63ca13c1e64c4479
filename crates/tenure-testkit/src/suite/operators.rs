//! An operator's actions: inspecting keys, listing them, and forcing a release.

use std::time::{Duration, Instant};

use tenure::engine::{Mode, Wakes};
use tenure::{ErrorKind, LossCause, Released};
use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::raw::redis::Value;

use super::tools::assertions::{assert_free, assert_no_leftovers, release_and_assert_empty};
use super::tools::clients::{acquiring, assert_refused, grant_of, release_all, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::requests::single_attempt;
use super::tools::scenarios::wait_for_waiter_count;

cases! { operators:

/// After a forced release, the waiter gets the key with a greater token. The former holder is notified within
/// one renewal interval, and cannot affect its successor.
async fn a_forced_release_passes_the_key_on(h) needs [Queue] {
    let holder = h.tenure().await;
    let next = h.tenure().await;
    let operator = h.tenure().await;
    let key = key("forced");
    let ttl = SHORT_TTL;
    let lease = holder.mutex(&key).ttl(ttl).acquire().await.expect("acquired");
    let waiting = acquiring(next.mutex(&key).ttl(LONG_TTL));
    wait_for_waiter_count(&operator, &key, 1).await;
    let seen = operator.inspect(&key).await.expect("a view");
    let removed = operator.force_release(&key, &seen.holders).await.expect("released");
    let forced = Instant::now();
    assert_eq!(removed.iter().map(|holder| holder.owner).collect::<Vec<_>>(), [Some(lease.owner())]);

    let cause = within(HANG, "the loss", lease.lost()).await;
    check_bound(forced.elapsed(), ttl / 3 + Duration::from_millis(250));
    assert_eq!(cause, LossCause::Taken);
    let successor = within(HANG, "the lock", waiting).await.expect("no panic");
    assert!(successor.token() > lease.token());
    assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
    assert_eq!(h.truth(&key).await, [successor.owner().to_string()]);
    assert!(successor.is_held());
    release_and_assert_empty(h, successor).await;
}

/// Without waiters, a forced release frees the key immediately, and the next token is greater.
async fn a_forced_release_frees_the_key(h) {
    let holder = h.tenure().await;
    let operator = h.tenure().await;
    let key = key("freed");
    let lease = holder.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let seen = operator.inspect(&key).await.expect("a view");
    assert_eq!(operator.force_release(&key, &seen.holders).await.expect("released").len(), 1);
    assert_free(h, &key).await;
    let next = operator.mutex(&key).ttl(LONG_TTL).try_acquire().await.expect("a reply").expect("it is free");
    assert!(next.token() > lease.token());
    let _ = next.release().await.expect("released");
    assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
    assert_no_leftovers(h).await;
}

/// A forced release removes only the inspected holders. A later holder stays, and a free key is not an error.
async fn a_forced_release_spares_a_later_holder(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("spared");
    let lease = one.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let seen = other.inspect(&key).await.expect("a view").holders;
    let _ = lease.release().await.expect("released");
    let lease = one.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    assert_eq!(other.force_release(&key, &seen).await.expect("a reply"), []);
    assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
    let _ = lease.release().await.expect("released");
    let seen = other.inspect(&key).await.expect("a view").holders;
    assert_eq!(other.force_release(&key, &seen).await.expect("a reply"), []);
    assert_no_leftovers(h).await;
}

/// All holders that share a key are removed.
async fn a_forced_release_removes_all_shared_holders(h) {
    let engine = h.engine().await;
    let operator = h.tenure().await;
    let key = key("shared");
    for mode in [Mode::Shared, Mode::Permits { take: 1, of: 2 }] {
        let requests = [(); 2].map(|()| single_attempt(&key, LONG_TTL).with_mode(mode));
        let is_supported =
            if mode == Mode::Shared { engine.guarantees().shared } else { engine.guarantees().permits };
        if !is_supported {
            let error = engine.acquire(&requests[0]).await.expect_err("the engine does not support it");
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            continue;
        }
        for request in &requests {
            grant_of(engine.acquire(request).await);
        }
        let seen = operator.inspect(&key).await.expect("a view");
        assert_eq!(operator.force_release(&key, &seen.holders).await.expect("released").len(), 2);
        assert_free(h, &key).await;
    }
    assert_no_leftovers(h).await;
}

/// A forced release does not remove another program's lock. The error says how to remove it manually.
async fn r10_a_forced_release_spares_a_foreign_lock(h) needs [Redis] {
    let redis = h.redis().expect("the case needs Redis");
    let operator = h.tenure().await;
    let key = key("foreign");
    let name = redis.physical(&key);
    redis.command(&["SET", &name, "some-go-program", "PX", "3600000"]);
    let seen = operator.inspect(&key).await.expect("a view");
    let error = operator.force_release(&key, &seen.holders).await.expect_err("the lock is foreign");
    assert_refused(&error, ErrorKind::NotALock, "by hand");
    let text = error.to_string();
    assert!(text.starts_with(&format!("force_release \"{key}\" on redis: ")), "{text}");
    assert_eq!(redis.command(&["GET", &name]), Value::Text("some-go-program".to_owned()));
    redis.command(&["DEL", &name]);
}

/// A listing is sorted and has no duplicates. It stops at its limit, and reports whether it is complete.
async fn a_listing_ends_at_its_limit(h) {
    let tenure = h.tenure().await;
    let base = key("held");
    let mut leases = Vec::new();
    for number in 0..25 {
        leases.push(
            tenure.mutex(format!("{base}/{number:02}")).ttl(LONG_TTL).acquire().await.expect("acquired"),
        );
    }
    let wanted: Vec<_> = leases.iter().map(|lease| lease.key().clone()).collect();
    let start = format!("{base}/");
    for limit in [25, 1000] {
        let listing = tenure.list_held(&start, limit).await.expect("a listing");
        assert_eq!((&listing.keys, listing.complete), (&wanted, true));
    }
    let some = tenure.list_held(&start, 10).await.expect("a listing");
    assert_eq!((some.keys.len(), some.complete), (10, false));
    assert!(some.keys.is_sorted() && some.keys.iter().all(|key| wanted.contains(key)), "{some:?}");
    let none = tenure.list_held(&format!("{base}/x"), 10).await.expect("a listing");
    assert_eq!((none.keys.len(), none.complete), (0, true));
    release_all(leases).await;
    assert_no_leftovers(h).await;
}

/// The list of engines states the same guarantees as a connected client.
async fn r11_the_list_of_engines_states_the_guarantees(h) {
    let guarantees = h.engine().await.guarantees();
    let known = tenure::engine::known();
    let known = known.iter().find(|known| known.guarantees.engine == guarantees.engine).expect("it is listed");
    assert!(!known.urls.is_empty());
    // A URL can lower the maximum TTL. It can also raise it on Redlock, whose servers wait that long after a
    // start.
    assert!(guarantees.longest_term <= known.guarantees.longest_term || guarantees.engine == "redlock");
    // A client falls back to polling if its server cannot notify it of a release.
    assert!([known.guarantees.wakes, Wakes::Poll].contains(&guarantees.wakes));
    // On some engines, the server determines the minimum TTL.
    let mut general = guarantees;
    general.shortest_term = known.guarantees.shortest_term;
    general.longest_term = known.guarantees.longest_term;
    general.wakes = known.guarantees.wakes;
    assert_eq!(general, known.guarantees);

    let take = h.tenure().await.rate_limit("guarantees", 1, Duration::from_secs(1)).try_take(1).await;
    let is_unsupported = take.is_err_and(|error| error.kind() == ErrorKind::Unsupported);
    assert_eq!(general.rate_limits, !is_unsupported);
}

/// Errors name the operation and the engine, and a closed client rejects every operation.
async fn r12_errors_name_the_operation(h) {
    let tenure = h.tenure().await;
    let key = key("errors");
    let engine = tenure.guarantees().engine;
    let error = tenure.inspect("a\nb").await.expect_err("the key is invalid");
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().starts_with(&format!("inspect on {engine}: ")), "{error}");
    let seen = tenure.inspect(&key).await.expect("a view");
    let closed = tenure.clone();
    tenure.close().await.expect("closed");
    let errors = [
        ("inspect", closed.inspect(&key).await.map(drop)),
        ("list_held", closed.list_held("", 1).await.map(drop)),
        ("force_release", closed.force_release(&key, &seen.holders).await.map(drop)),
    ];
    for (operation, result) in errors {
        let error = result.expect_err("closed");
        assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
        assert!(error.to_string().starts_with(operation), "{error}");
    }
}

}
