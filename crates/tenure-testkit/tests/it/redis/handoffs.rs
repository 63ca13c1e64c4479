//! A handoff message is a grant only if the key was set, whichever server delivers it.

use tenure::engine::Woken;

use super::*;

/// Waits until the replica of `primary` has applied everything that `primary` has done.
fn replicate(primary: &RedisServer) {
    let mut raw = primary.raw(0).unwrap();
    raw.demand(&["INCR", "replicated"]).unwrap();
    assert_eq!(raw.demand(&["WAIT", "1", "50000"]).unwrap(), Value::Int(1));
}

/// The demoted primary keeps its subscribers and forwards the new primary's messages, but the new primary does not
/// count them.
#[tokio::test]
async fn a_waiter_that_is_skipped_after_a_planned_failover_gets_no_grant() {
    let old = server(&["--repl-diskless-sync-delay", "0"]);
    let new = server(&["--replicaof", "127.0.0.1", &old.address().port().to_string()]);
    replicate(&old);
    let holder = acquire_request("a", 1, ALONE);
    let stranded = client(&url(&old)).await;
    stranded.granted(&holder).await;
    let mut skipped = stranded.busy(&acquire_request("a", 2, ALONE)).await;
    keep_queue_entries(&old, "a");

    run(&old, &format!("FAILOVER TO 127.0.0.1 {}", new.address().port()));
    let is_demoted = async || text(&old, "INFO replication").contains("master_link_status:up");
    until("the servers have swapped roles", HANG, is_demoted).await;
    // This subscriber stands for a waiter of an earlier version, which accepts every handoff message.
    let mut subscriber = old.raw(0).unwrap();
    subscriber.demand(&["PSUBSCRIBE", "tenure:mail:*"]).unwrap();

    let redis = client(&url(&new)).await;
    let next = redis.busy(&acquire_request("a", 3, ALONE)).await;
    assert_eq!(next.ahead, Some(1));
    redis.released(&holder).await;
    pushed(next).await;
    replicate(&new);

    let mut granted = Vec::new();
    while let [_, _, _, message] = &subscriber.demand(&["PING"]).unwrap().texts()[..] {
        granted.extend(message.strip_prefix("g1:").map(|grant| grant[..32].to_owned()));
    }
    let woken = tokio::time::timeout(Duration::from_millis(200), &mut skipped.wake).await;
    assert!(!matches!(woken, Ok(Woken::Granted(_))), "two waiters were granted the key");
    assert_eq!(granted, [tenure::engine::Owner::from_id(3).to_string()]);
}
