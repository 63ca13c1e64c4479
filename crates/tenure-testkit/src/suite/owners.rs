//! The rules for an owner's requests: a holder's request never creates a lock, and no retry hides an unknown outcome.

use tenure::Released;
use tenure::engine::{Ends, LockEntry, Mode};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::Verdict;

use super::tools::assertions::{assert_held_by, assert_no_leftovers, assert_unknown};
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key, stored_name};
use super::tools::network::{intercept_reply, proxy};
use super::tools::polling::eventually;
use super::tools::requests::{acquire_free, release, waiting_request};
use super::tools::runner::omit;

cases! { owners:

/// An update changes the value of a held lock, and never its TTL.
async fn an_update_changes_the_value_but_not_the_ttl(h) {
    let engine = h.engine().await;
    let key = key("update");
    let entry = acquire_free(&*engine, &key, LONG_TTL / 2).await;
    let grant =
        engine.update_lock(&LockEntry { term: LONG_TTL, ..entry.clone() }, b"changed").await.expect("updated");
    assert!(!grant.made && Some(grant.raw) >= entry.raw, "{grant:?} after {entry:?}");
    assert_held_by(h, &entry).await;
    assert!(h.remaining(&key).await.expect("it is held") <= LONG_TTL / 2);
    assert_eq!(engine.inspect(&key).await.expect("a view").holders[0].value, b"changed");
    release(&*engine, &entry).await;
    assert_no_leftovers(h).await;
}

/// An update fails for an owner that has released its lock, has lost it, or has never had one.
async fn an_update_creates_no_lock(h) {
    let engine = h.engine().await;
    let key = key("no-lock");
    let released = acquire_free(&*engine, &key, LONG_TTL).await;
    release(&*engine, &released).await;
    let evicted = acquire_free(&*engine, &key, LONG_TTL).await;
    h.evict(&key).await;
    for entry in [&evicted, &released, &waiting_request(&key, LONG_TTL).lock_entry()] {
        // A store that ends a lock with its connection may first report that connection.
        let is_lost =
            || async { engine.update_lock(entry, b"changed").await.expect_err("not held").is_lost() };
        eventually(HANG, "the loss", true, is_lost).await;
        if engine.guarantees().converts {
            let shared = LockEntry { mode: Mode::Shared, ..entry.clone() };
            assert!(engine.update_lock(&shared, b"").await.expect_err("not held").is_lost());
        }
        assert_eq!(h.truth(&key).await, Vec::<String>::new());
    }
    let _ = engine.release(&evicted).await.expect("a reply");
    assert_no_leftovers(h).await;
}

/// A deposed leader does not get its lock back by proclaiming, even if it never reads the reply.
async fn a_proclamation_without_a_reply_restores_no_lock(h) needs [Faults, Words] {
    let tenure = h.tenure().await;
    let key = key("deposed");
    let leadership = tenure.election(&key).ttl(LONG_TTL).campaign("a").await.expect("elected");
    h.evict(&key).await;
    intercept_reply(h, &key, 0, Verdict::Cut);
    leadership.proclaim("b").await.expect_err("it does not lead");
    proxy(h).clear_rule();
    let is_notified =
        || async { leadership.lease().extend(LONG_TTL).await.is_err() && !leadership.is_leader() };
    eventually(HANG, "the loss", true, is_notified).await;
    drop(leadership);
    assert_no_leftovers(h).await;
}

/// An engine reports an acquire request whose reply was lost. If it sent the request again, the owner's new lock could
/// be removed by the cleanup of the first attempt.
async fn an_acquire_request_is_not_repeated_after_a_lost_reply(h) needs [Faults, Words, Queue] {
    let engine = h.engine().await;
    let key = key("once");
    let first = acquire_free(&*engine, &key, LONG_TTL).await;
    release(&*engine, &first).await;
    let request = waiting_request(&key, LONG_TTL);
    intercept_reply(h, &key, 0, Verdict::Cut);
    assert_unknown(&engine.acquire(&request).await.expect_err("the reply was lost"));
    proxy(h).clear_rule();
    eventually(HANG, "the undo", true, || async { engine.release(&request.lock_entry()).await.is_ok() }).await;
    assert_no_leftovers(h).await;
}

/// A single attempt whose reply is lost does not take its own first request for another holder.
async fn a_single_attempt_is_not_blocked_by_its_own_request(h) needs [Faults, Words] {
    let tenure = h.tenure().await;
    let key = key("own-request");
    let lock =
        if tenure.guarantees().permits { tenure.semaphore(&key, 1).permits(1) } else { tenure.mutex(&key) }
            .ttl(LONG_TTL);
    let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    intercept_reply(h, &key, 0, Verdict::Cut);
    match lock.try_acquire().await {
        Ok(lease) => drop(lease.expect("nobody else holds the key")),
        Err(error) => assert!(error.is_unavailable(), "{error}"),
    }
    proxy(h).clear_rule();
    assert_no_leftovers(h).await;
}

/// A release that was executed reports no loss, even if the connections break before the reply.
async fn a_release_without_a_reply_reports_no_loss(h) needs [Faults, Words] {
    let tenure = h.tenure().await;
    let key = key("unconfirmed");
    if tenure.guarantees().ends == Ends::Connection {
        return omit("a broken connection is a real loss on this engine");
    }
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    // The first release may have to load a script.
    let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    let lease = lock.acquire().await.expect("acquired");
    h.spread(&key).await;
    let name = stored_name(h, &key);
    proxy(h).rule(move |message| if message.answers(&name) { Verdict::Cut } else { Verdict::Pass });
    let releasing = tokio::spawn(lease.release());
    eventually(HANG, "the release", Vec::<String>::new(), || h.truth(&key)).await;
    proxy(h).clear_rule();
    match within(HANG, "the result", releasing).await.expect("no panic") {
        Ok(released) => assert_eq!(released, Released::Released),
        Err(error) => assert_unknown(&error),
    }
    assert_no_leftovers(h).await;
}

}
