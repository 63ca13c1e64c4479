//! Cases specific to Redis: other programs in the same database, and administrative commands.

use std::time::{Duration, Instant};

use tenure::{ErrorKind, Released};
use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::raw::redis::Value;

use super::tools::assertions::{
    assert_no_leftovers, assert_validity_ends_before_expiry, release_and_assert_empty,
};
use super::tools::clients::{acquiring, assert_error, assert_refused, grows, pass_on, release_all, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, key};
use super::tools::losses::assert_loss_reported_in_time;
use super::tools::polling::{eventually, settle};
use super::tools::requests::waiting_request;
use super::tools::scenarios::{acquire_with_short_ttl, expect_timeout, holder_and_waiter, wait_until_queued};
use crate::harness::{Harness, RedisHarness};

cases! { redis:

/// The lock is one plain string with an expiry, which other programs' `SET NX` respects.
async fn r10_the_lock_is_a_plain_string(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("plain");
    let name = redis.physical(&key);
    let lease = tenure.mutex(&key).ttl(LONG_TTL).value("note").acquire().await.expect("acquired");
    let value = redis.command(&["GET", &name]).text().expect("a string");
    let parts: Vec<&str> = value.split(':').collect();
    assert_eq!((parts[0], parts[1]), ("t1", lease.owner().to_string().as_str()), "{value}");
    assert!(parts[2].starts_with(&format!("{}@", std::process::id())), "{value}");
    assert_eq!(parts.last(), Some(&"bm90ZQ=="), "{value}");
    assert_eq!(redis.command(&["SET", &name, "other", "NX", "PX", "30000"]), Value::Nil);
    let _ = lease.release().await.expect("released");
    assert_eq!(redis.command(&["SET", &name, "other", "NX", "PX", "30000"]), Value::Text("OK".to_owned()));
}

/// Another program's lock blocks the key. A waiter acquires the key soon after that lock is released or
/// expires.
async fn r10_foreign_holder(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("foreign");
    let name = redis.physical(&key);
    for expires in [false, true] {
        redis.command(&["SET", &name, "some-go-program", "NX", "PX", "3600000"]);
        let lock = tenure.mutex(&key).ttl(LONG_TTL);
        assert!(lock.try_acquire().await.expect("a reply").is_none());
        expect_timeout(|wait| lock.acquire_within(wait)).await;
        assert_eq!(h.truth(&key).await, ["some-go-program"]);
        if expires {
            redis.command(&["PEXPIRE", &name, "2000"]);
        }
        let waiting = acquiring(lock.clone());
        if !expires {
            tokio::time::sleep(Duration::from_millis(400)).await;
            assert!(!waiting.is_finished());
            redis.command(&["DEL", &name]);
        }
        let start = Instant::now();
        let lease = within(HANG, "the lock", waiting).await.expect("no panic");
        check_bound(start.elapsed(), Duration::from_millis(if expires { 3400 } else { 450 }));
        release_and_assert_empty(h, lease).await;
    }
}

/// While a foreign program holds the key, only the head of the queue polls, and not too often.
async fn r8_only_the_head_polls_a_foreign_holder(h) needs [Redis, Faults] is [LongTimeout] {
    let redis = redis(h);
    let key = key("polling");
    redis.command(&["SET", &redis.physical(&key), "foreign", "PX", "3600000"]);
    let mut waiting = Vec::new();
    for number in 1..=6 {
        let tenure = h.tenure().await;
        waiting.push(acquiring(tenure.mutex(&key).ttl(LONG_TTL)));
        wait_until_queued(&tenure, &key, number).await;
    }
    let start = Instant::now();
    let before = redis.line_requests();
    tokio::time::sleep(Duration::from_secs(2)).await;
    eventually(HANG, "five requests", true, || async { redis.line_requests() - before >= 5 }).await;
    let sent = redis.line_requests() - before;
    let took = start.elapsed();
    // The head sends 5 to 20 requests per second, and each of the 5 others sends one. The limit is twice
    // their sum.
    assert!(sent <= 50 * took.as_secs(), "{sent} requests within {took:?}");
    redis.command(&["DEL", &redis.physical(&key)]);
    for task in waiting {
        let _ = within(HANG, "the lock", task).await.expect("no panic").release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// A Redis key that contains other data is rejected and left unchanged.
async fn r10_other_data_is_left_unchanged(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let commands: [(&str, &[&str]); 6] = [
        ("hash", &["HSET", "", "3f1c:1", "1"]),
        ("list", &["RPUSH", "", "a"]),
        ("set", &["SADD", "", "a"]),
        ("zset", &["ZADD", "", "1", "a"]),
        ("string without expiry", &["SET", "", "a value for ever"]),
        ("stream", &["XADD", "", "*", "a", "b"]),
    ];
    for (kind, write) in commands {
        let key = key("thing");
        let name = redis.physical(&key);
        let mut arguments = write.to_vec();
        arguments[1] = &name;
        redis.command(&arguments);
        let dump = redis.command(&["DUMP", &name]);
        let lock = tenure.mutex(&key).ttl(LONG_TTL);
        for result in [
            lock.try_acquire().await.map(drop),
            lock.acquire().await.map(drop),
            lock.acquire_within(LONG_TTL).await.map(drop),
            tenure.inspect(&key).await.map(drop),
        ] {
            let error = result.expect_err("no lock");
            assert_refused(&error, ErrorKind::NotALock, key.as_str());
            assert_error(&error, ErrorKind::NotALock, kind);
        }
        assert_eq!(
            tenure.engine().release(&waiting_request(&key, LONG_TTL).lock_entry()).await.expect("a reply"),
            Released::WasLost
        );
        assert_eq!(redis.command(&["DUMP", &name]), dump, "{write:?}");
        assert_eq!(redis.command(&["PTTL", &name]), Value::Int(-1), "{write:?}");
        redis.command(&["DEL", &name]);
        assert_no_leftovers(h).await;
    }
}

/// A key that is replaced by another type under a holder is reported as a loss, and left alone.
async fn r10_a_lock_replaced_by_other_data_is_lost(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("becomes");
    let lease = tenure.mutex(&key).ttl(SHORT_TTL).acquire().await.expect("acquired");
    let name = redis.physical(&key);
    redis.command(&["DEL", &name]);
    redis.command(&["HSET", &name, "a", "1"]);
    within(HANG, "the loss", lease.lost()).await;
    assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
    assert_eq!(redis.command(&["HGET", &name, "a"]), Value::Text("1".to_owned()));
}

/// `SCRIPT FLUSH` between any two steps changes nothing.
async fn scripts_that_are_gone_are_sent_again(h) needs [Redis] {
    let redis = redis(h);
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("flush");
    let flush = || redis.command(&["SCRIPT", "FLUSH"]);
    for _ in 0..3 {
        flush();
        let lease = one.mutex(&key).ttl(SHORT_TTL).acquire().await.expect("acquired");
        flush();
        assert!(other.mutex(&key).ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none());
        flush();
        let waiting = acquiring(other.mutex(&key).ttl(SHORT_TTL));
        settle().await;
        for _ in 0..6 {
            flush();
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(lease.is_held() && !waiting.is_finished());
        }
        flush();
        lease.extend(SHORT_TTL).await.expect("extended");
        flush();
        assert_eq!(lease.release().await.expect("a reply"), Released::Released);
        flush();
        let next = within(HANG, "the lock", waiting).await.expect("no panic");
        flush();
        other.engine().inspect(&key).await.expect("a view");
        other.engine().list("", None).await.expect("a page");
        flush();
        let _ = next.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// A lease survives a `CLIENT PAUSE` that is shorter than its TTL. During a longer one, the loss is reported
/// in time.
async fn a_paused_server(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("pause");
    let lease = tenure.mutex(&key).ttl(SHORT_TTL * 2).acquire().await.expect("acquired");
    redis.command(&["CLIENT", "PAUSE", "1000"]);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(lease.is_held());
    assert_validity_ends_before_expiry(h, &lease).await;
    let short =
        acquire_with_short_ttl(tenure.mutex(format!("{key}/short")), Duration::from_millis(600)).await;
    redis.command(&["CLIENT", "PAUSE", "1500"]);
    assert_loss_reported_in_time(&short).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(short.release().await.expect("a reply"), Released::WasLost);
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// After `FLUSHALL`, the holder is notified of its loss, the waiter gets the key, and tokens keep increasing.
async fn r6_tokens_grow_across_flushall(h) needs [Redis] {
    let redis = redis(h);
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let key = key("flushall");
    let mut last = None;
    for _ in 0..3 {
        let held = holder.mutex(&key).ttl(SHORT_TTL);
        let awaited = waiter.mutex(&key).ttl(SHORT_TTL);
        let (lease, waiting) = holder_and_waiter(&holder, held, awaited).await;
        grows(&mut last, &lease);
        redis.command(&["FLUSHALL"]);
        within(HANG, "the loss", lease.lost()).await;
        let next = within(HANG, "the lock", waiting).await.expect("no panic");
        grows(&mut last, &next);
        let _ = next.release().await.expect("released");
        drop(lease);
    }
    assert_no_leftovers(h).await;
}

/// Tokens keep increasing after their counter is evicted. This holds for existing and new clients, and for
/// immediate grants and handoffs.
async fn r6_tokens_grow_across_eviction_of_the_counter(h) needs [Redis] {
    let redis = redis(h);
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("evicted");
    let mut last = None;
    for _ in 0..6 {
        let lease = one.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
        grows(&mut last, &lease);
        let counters = redis.counters();
        assert!(!counters.is_empty(), "no counter is known: {:?}", redis.all_keys());
        let waiting = acquiring(other.mutex(&key).ttl(LONG_TTL));
        wait_until_queued(&one, &key, 1).await;
        for counter in &counters {
            redis.command(&["DEL", counter]);
        }
        let next = pass_on(lease, waiting).await;
        grows(&mut last, &next);
        let _ = next.release().await.expect("released");
        for counter in redis.counters() {
            redis.command(&["DEL", &counter]);
        }
        let newcomer = h.tenure().await;
        let lease = newcomer.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
        grows(&mut last, &lease);
        let _ = lease.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// If a server that is low on memory evicts all keys, the holder is notified of its loss, and tokens keep
/// increasing.
async fn r6_eviction_under_a_holder_is_a_loss(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("short-of-memory");
    let lease = tenure.mutex(&key).ttl(SHORT_TTL).acquire().await.expect("acquired");
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-random"]);
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually(HANG, "the eviction of everything", 0, || async { redis.all_keys().len() }).await;
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    within(HANG, "the loss", lease.lost()).await;
    let next = within(HANG, "the lock", tenure.mutex(&key).ttl(LONG_TTL).acquire()).await.expect("acquired");
    assert!(next.token() > lease.token(), "{} after {}", next.token(), lease.token());
    assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
    assert!(next.is_held(), "the late release removed the next holder's lock");
    release_and_assert_empty(h, next).await;
}

/// Tokens keep increasing after an operator has lowered the counter.
async fn r6_tokens_grow_across_a_counter_set_back(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("set-back");
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    let mut last = None;
    for value in ["1", "0", "1000", "-5"] {
        let lease = lock.acquire().await.expect("acquired");
        grows(&mut last, &lease);
        let _ = lease.release().await.expect("released");
        for counter in redis.counters() {
            if redis.command(&["GET", &counter]).text().is_some_and(|text| text.parse::<u64>().is_ok()) {
                redis.command(&["SET", &counter, value]);
            }
        }
    }
    assert_no_leftovers(h).await;
}

/// Every Redis key except the counters has an expiry.
async fn everything_has_an_expiry(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("expiry");
    let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let mut waiting = Vec::new();
    for _ in 0..3 {
        waiting.push(acquiring(h.tenure().await.mutex(&key).ttl(LONG_TTL)));
    }
    wait_until_queued(&tenure, &key, 3).await;
    let names = h.leftovers().await;
    assert!(names.len() >= 2, "the queue is missing: {names:?}");
    for name in names {
        let left = redis.command(&["PTTL", &name]).int();
        assert!(left.is_some_and(|left| left > 0), "{name} has no expiry: {left:?}");
    }
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    release_and_assert_empty(h, lease).await;
}

/// Waits on many keys leave no subscription behind.
async fn waits_leave_no_subscription(h) needs [Redis] {
    let redis = redis(h);
    let holder = h.tenure().await;
    let tenure = h.tenure().await;
    let base = key("channels");
    let channels = || redis.command(&["PUBSUB", "CHANNELS", "*"]).texts().len();
    let mut before = 0;
    for round in 0..2 {
        let mut waits = tokio::task::JoinSet::new();
        let mut leases = Vec::new();
        for number in 0..200 {
            let name = format!("{base}/{round}/{number}");
            leases.push(holder.mutex(&name).ttl(LONG_TTL).acquire().await.expect("acquired"));
            let lock = tenure.mutex(&name).ttl(LONG_TTL);
            waits.spawn(async move { expect_timeout(|wait| lock.acquire_within(wait)).await });
        }
        waits.join_all().await;
        drop(leases);
        assert_no_leftovers(h).await;
        if round == 0 {
            before = channels();
            assert!(before <= 4, "{before} channels for two clients");
        }
    }
    assert_eq!(channels(), before);
}

/// Without waiters, nothing is published. Scripts are called by their hash, and the keyspace is never
/// scanned.
async fn r7_nothing_is_published_without_waiters(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("traffic");
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    redis.command(&["CONFIG", "RESETSTAT"]);
    for _ in 0..100 {
        let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    }
    let stats = redis.command(&["INFO", "commandstats"]).text().expect("a text").to_lowercase();
    assert!(!stats.contains("cmdstat_publish") && !stats.contains("cmdstat_spublish"), "{stats}");
    let calls = |command: &str| {
        let line = stats.lines().find(|line| line.starts_with(&format!("cmdstat_{command}:calls=")));
        line.and_then(|line| line.split(['=', ',']).nth(1)?.parse::<u64>().ok()).unwrap_or(0)
    };
    assert!(calls("evalsha") >= 100, "scripts are not called by their hash: {stats}");
    assert!(calls("eval") <= 2, "scripts are sent in full: {stats}");
    assert_eq!(calls("keys") + calls("scan"), 0, "{stats}");
}

/// If the server is at its connection limit, new clients get an error, and connected clients keep working.
async fn connected_clients_work_at_the_connection_limit(h) needs [Redis] {
    let redis = redis(h);
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let key = key("clients");
    let lease = holder.mutex(&key).ttl(SHORT_TTL).acquire().await.expect("acquired");
    let mut operator = redis.raw();
    operator.demand(&["CONFIG", "SET", "maxclients", "1"]).expect("set");
    let start = Instant::now();
    let error = tenure::connect(redis.url()).await.expect_err("no connection is free");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    check_bound(start.elapsed(), Duration::from_secs(4));
    let waiting = acquiring(waiter.mutex(&key).ttl(LONG_TTL));
    tokio::time::sleep(SHORT_TTL * 3 / 2).await;
    assert!(lease.is_held());
    release_all([pass_on(lease, waiting).await]).await;
    operator.demand(&["CONFIG", "SET", "maxclients", "1000"]).expect("set");
    assert_no_leftovers(h).await;
}

/// If the server is out of memory, an acquire fails as unavailable, but existing locks can still be released.
async fn releases_work_at_the_memory_limit(h) needs [Redis] {
    let redis = redis(h);
    let tenure = h.tenure().await;
    let key = key("memory");
    let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let error = tenure.mutex(format!("{key}/other")).ttl(LONG_TTL).acquire().await.expect_err("no memory");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    let _ = tenure
        .mutex(&key)
        .ttl(LONG_TTL)
        .acquire()
        .await
        .expect("acquired")
        .release()
        .await
        .expect("released");
    assert_no_leftovers(h).await;
}

}

/// Returns the Redis harness of a case that needs one.
pub(super) fn redis(h: &dyn Harness) -> &RedisHarness {
    h.redis().expect("the case needs Redis")
}
