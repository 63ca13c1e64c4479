//! Release hints on real Redlock servers, with and without the permissions for them.

use std::time::Duration;

use tenure::engine::{AcquireRequest, Answer, Busy, Mode, Owner, Wakes};
use tenure::{Key, Released, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{RedisOptions, RedisServer};
use tenure_testkit::harness::{Harness, RedlockHarness};

use crate::support::{command, hosts, in_time, take_a_turn, wait_for};

const KEY: &str = "orders/1";
const HOUR: Duration = Duration::from_secs(3600);
/// The rule that the manual gave before there were hints.
const RULE_WITHOUT_HINTS: &str = "~orders/* ~tenure:* +hello +select +info +evalsha +eval +time +type +get +mget +set +del +pexpire +pttl +scan";

/// Returns the rule that the manual gives.
fn documented_rule() -> String {
    let page = include_str!("../../../../docs/engines/redlock.md");
    let rule = page.split_once("reset on >password").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    rule.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn servers_for(rule: &str) -> RedlockHarness {
    let users = vec![format!("user app on >secret resetchannels {rule}")];
    RedlockHarness::with(3, &RedisOptions { users, append_only: false, ..RedisOptions::default() })
}

async fn connect(harness: &RedlockHarness) -> Tenure {
    let url = format!("redlock://app:secret@{}?max_ttl=3h&timeout=60s", hosts(harness.servers()));
    tenure::connect(url).await.unwrap()
}

/// Bids for the held key. The key stays subscribed for as long as the reply exists.
async fn bid(tenure: &Tenure, owner: u128) -> Busy {
    let key = Key::new(KEY).unwrap();
    let owner = Owner::from_id(owner);
    let request = AcquireRequest::new(key, owner, Mode::Exclusive, HOUR).with_join(true);
    match tenure.engine().acquire(&request).await.unwrap() {
        Answer::Busy(busy) => busy,
        Answer::Granted(_) => panic!("the key is held"),
    }
}

async fn until_subscribers(harness: &RedlockHarness, count: i64) {
    let has_them = |server: &RedisServer| {
        let reply = command(server, &["PUBSUB", "NUMSUB", "tenure:released:0:orders/1"]);
        matches!(reply, Value::List(items) if items[1].int() == Some(count))
    };
    in_time(async {
        while !harness.servers().iter().all(has_them) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

fn has_seen(harness: &RedlockHarness, name: &str) -> bool {
    let statistics = |server| command(server, &["INFO", "commandstats"]).text().unwrap();
    harness.servers().iter().any(|server| statistics(server).contains(&format!("cmdstat_{name}")))
}

/// One client waits while the other holds the key, and gets it after the release.
async fn pass_on(holder: &Tenure, waiter: &Tenure) {
    let lease = in_time(holder.mutex(KEY).ttl(HOUR).acquire()).await.unwrap();
    let earlier = lease.token();
    let releasing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(lease.release().await.unwrap(), Released::Released);
    };
    let (later, ()) = tokio::join!(in_time(take_a_turn(waiter.mutex(KEY).ttl(HOUR))), releasing);
    assert!(later > earlier);
}

/// The engine's own wakeup is awaited, so no poll can stand in for the hint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_wakes_a_waiter_and_is_silent_without_one() {
    let harness = servers_for(&documented_rule());
    let holder = connect(&harness).await;
    let waiter = connect(&harness).await;
    assert_eq!((waiter.guarantees().wakes, waiter.guarantees().fifo), (Wakes::Push, false));
    take_a_turn(holder.mutex("orders/2").ttl(HOUR)).await;
    let lease = holder.mutex(KEY).ttl(HOUR).acquire().await.unwrap();
    harness.spread(lease.key()).await;
    assert!(waiter.mutex(KEY).try_acquire().await.unwrap().is_none());
    assert!(!has_seen(&harness, "subscribe"));

    let subscribed = bid(&waiter, 1).await;
    until_subscribers(&harness, 1).await;
    for server in harness.servers() {
        command(server, &["CLIENT", "KILL", "TYPE", "pubsub"]);
    }
    until_subscribers(&harness, 1).await;
    assert!(!has_seen(&harness, "publish"), "an undone bid was announced");

    let next = bid(&waiter, 2).await;
    let _ = lease.release().await.unwrap();
    tokio::time::timeout(HANG, next.wake).await.expect("the hint wakes the waiter");
    wait_for("the hint", HANG, || has_seen(&harness, "publish").then_some(()));
    drop(subscribed);
    until_subscribers(&harness, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_the_permissions_polls() {
    let harness = servers_for(RULE_WITHOUT_HINTS);
    let one = connect(&harness).await;
    let other = connect(&harness).await;
    pass_on(&one, &other).await;
    pass_on(&other, &one).await;
    // Before Redis 7.0, only a rejected request reveals the missing permission.
    wait_for("polling", HANG, || (one.engine().guarantees().wakes == Wakes::Poll).then_some(()));
    assert!(!has_seen(&harness, "publish"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_permission_can_be_revoked_while_clients_run() {
    let harness = servers_for(&documented_rule());
    let set_rule = |rule: &str| {
        for server in harness.servers() {
            let words: Vec<&str> = ["ACL", "SETUSER", "app"].into_iter().chain(rule.split(' ')).collect();
            command(server, &words);
        }
    };
    for revocation in ["-publish", "-pubsub", "-subscribe", "-unsubscribe", "resetchannels"] {
        set_rule(&documented_rule());
        let one = connect(&harness).await;
        let other = connect(&harness).await;
        assert_eq!(one.guarantees().wakes, Wakes::Push);
        set_rule(revocation);
        pass_on(&one, &other).await;
        pass_on(&other, &one).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_announced_release_uses_up_a_reservation() {
    const RESERVATION: &str = "tenure:{turn}:reserved:orders/1";
    let harness = servers_for(&documented_rule());
    let holder = connect(&harness).await;
    let waiter = connect(&harness).await;
    let lease = holder.mutex(KEY).ttl(HOUR).acquire().await.unwrap();
    harness.spread(lease.key()).await;
    let _subscribed = bid(&waiter, 1).await;
    until_subscribers(&harness, 1).await;
    for server in harness.servers() {
        command(server, &["SET", RESERVATION, "140000"]);
    }
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    let is_used_up = |server: &RedisServer| command(server, &["GET", RESERVATION]) == Value::Nil;
    wait_for("the release", HANG, || harness.servers().iter().all(is_used_up).then_some(()));
    // Nobody bids in the reserved turn, which must not block the key.
    in_time(take_a_turn(holder.mutex(KEY).ttl(HOUR))).await;
}
