//! When waiters refresh their entries, what they learn of another program's lock, and which of them are skipped.

use std::sync::atomic::{AtomicU64, Ordering};

use tenure::engine::{Cursor, Released};

use super::*;
use crate::support::connect;

#[tokio::test]
async fn an_unread_notification_does_not_release_a_later_lock() {
    let (server, redis) = start().await;
    let first = acquire_request("a", 1, ALONE);
    let second = acquire_request("a", 2, ALONE);
    redis.granted(&first).await;
    let waiting = redis.busy(&second).await;
    redis.released(&first).await;
    // A refresh reports the lock, which expires before the owner requests its token, as when the process stalls. The
    // notification stays unread.
    redis.kept(&second).await;
    run(&server, "DEL a");
    assert!(redis.granted(&attempt("a", 2, ALONE)).await.made);
    drop(waiting);
    // This request follows any release on the same connection.
    assert_eq!(redis.inspect(&second.key).await.unwrap().holders.len(), 1);
}

/// Queues a waiter whose client then closes, and waits until the server has noticed that.
async fn queue_dead_waiter(server: &RedisServer, request: &AcquireRequest) {
    let dead = client(&url(server)).await;
    dead.busy(request).await;
    keep_queue_entries(server, request.key.as_str());
    drop(dead);
    until("its channel is gone", HANG, async || run(server, "PUBSUB CHANNELS").texts().len() == 1).await;
}

#[tokio::test]
async fn r7_waiters_whose_channel_has_no_subscriber_are_skipped() {
    let (server, redis) = start().await;
    let writer = acquire_request("a", 1, ALONE);
    let readers = [3, 5].map(|owner| acquire_request("a", owner, READER));
    redis.granted(&writer).await;
    queue_dead_waiter(&server, &acquire_request("a", 2, ALONE)).await;
    let first = redis.busy(&readers[0]).await;
    keep_queue_entries(&server, "a");
    queue_dead_waiter(&server, &acquire_request("a", 4, READER)).await;
    let second = redis.busy(&readers[1]).await;
    redis.released(&writer).await;
    let view = redis.inspect(&writer.key).await.unwrap();
    let holders: Vec<_> = view.holders.iter().filter_map(|holder| holder.owner).collect();
    assert_eq!((holders, view.waiters), (readers.each_ref().map(|reader| reader.owner).to_vec(), Vec::new()));
    assert!(pushed(first).await.raw < pushed(second).await.raw);
    // A handoff lasts for only 3 s unless it is renewed.
    redis.kept(&readers[0]).await;

    // If all waiters are dead, a new request after an expiry gets its whole TTL.
    queue_dead_waiter(&server, &acquire_request("a", 6, ALONE)).await;
    run(&server, "DEL a");
    let grant = redis.granted(&acquire_request("a", 7, ALONE)).await;
    assert!(grant.made && grant.ttl == TTL && number(&server, "PTTL a") > 3_000_000, "{grant:?}");
}

#[tokio::test]
async fn r7_the_first_waiter_refreshes_when_enough_locks_have_expired() {
    let (_server, redis) = start().await;
    let one = Mode::Permits { take: 1, of: 3 };
    // Each row has the holders with their TTLs in milliseconds, the first waiter's mode, and when it can be admitted.
    let table = [
        (vec![(ALONE, 600)], ALONE, 600),
        (vec![(READER, 300), (READER, 700)], ALONE, 700),
        (vec![(one, 500), (one, 800), (one, 3_600_000)], Mode::Permits { take: 2, of: 3 }, 800),
    ];
    let mut keys = (0..1000).map(|number| format!("k{number}"));
    for (holders, mode, millis) in table {
        // The row is repeated on a new key if the first lock may have expired meanwhile.
        let (key, begun, head, next) = loop {
            let key = keys.next().expect("the machine never kept up");
            let begun = Instant::now();
            for (owner, &(mode, millis)) in (1..).zip(&holders) {
                let _ = redis
                    .acquire(&acquire_request(&key, owner, mode).with_ttl(Duration::from_millis(millis)))
                    .await;
            }
            let head = redis.acquire(&acquire_request(&key, 4, mode)).await;
            let next = redis.acquire(&acquire_request(&key, 5, mode)).await;
            if begun.elapsed() < Duration::from_millis(holders[0].1) / 2 {
                break (key, begun, busy_of(head), busy_of(next));
            }
        };
        let end = Duration::from_millis(millis);
        let at_the_end = end.saturating_sub(begun.elapsed())..=end + Duration::from_millis(2);
        assert!(at_the_end.contains(&head.ask_within), "{holders:?}: {head:?}");
        assert_eq!((next.ahead, next.ask_within), (Some(1), Duration::from_secs(1)));
        tokio::time::sleep(head.ask_within).await;
        redis.waiting(&acquire_request(&key, 4, mode)).await;
        pushed(head).await;
    }
}

#[tokio::test]
async fn r8_behind_a_foreign_holder_only_the_first_waiter_polls_and_the_value_stays_secret() {
    let (server, redis) = start().await;
    let often = Duration::from_millis(50)..Duration::from_millis(200);
    for (key, owner, mode) in [("a", 1, ALONE), ("b", 3, READER)] {
        run(&server, &format!("SET {key} foreign-secret NX PX 3600000"));
        let first = acquire_request(key, owner, mode);
        let head = redis.busy(&first).await;
        let next = redis.busy(&acquire_request(key, owner + 1, mode)).await;
        assert!(often.contains(&head.ask_within) && next.ask_within == Duration::from_secs(1));
        assert!(often.contains(&redis.waiting(&first).await.ask_within));
        assert!(!head.holder.as_ref().unwrap().contains("secret"));
        let holder = redis.inspect(&first.key).await.unwrap().holders.remove(0);
        assert_eq!((holder.owner, holder.value), (None, Vec::new()));
        run(&server, &format!("DEL {key}"));
        redis.waiting(&first).await;
        let raw = pushed(head).await.raw;
        assert!(mode == ALONE || raw < pushed(next).await.raw);
    }
}

#[tokio::test]
async fn a_listing_names_locks_only() {
    let server = server(&[]);
    let redis = client(&format!("{}&prefix=p:", url(&server))).await;
    redis.granted(&acquire_request("a*1", 1, ALONE)).await;
    redis.granted(&acquire_request("a*2", 2, READER)).await;
    redis.granted(&acquire_request("ab", 3, ALONE)).await;
    run(&server, "SET p:a*foreign x PX 3600000");
    assert_eq!(redis.list("a*", None).await.unwrap().keys, ["a*1", "a*2"].map(key));
    assert_eq!(redis.list("", None).await.unwrap().keys, ["a*1", "a*2", "ab"].map(key));
    assert!(redis.list("", Some(Cursor("x y".into()))).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handoffs_continue_while_scripts_are_flushed_and_renewals_are_cut() {
    let server = server(&[]);
    // The protected value is the last token, or the maximum while a holder is in its critical section.
    let protected = Arc::new(AtomicU64::new(0));
    let mut clients = Vec::new();
    for _ in 0..8 {
        let lock = connect(format!("{}&timeout=60s", url(&server))).await.mutex("a").ttl(TTL);
        let protected = protected.clone();
        clients.push(tokio::spawn(async move {
            for _ in 0..50 {
                let lease = lock.acquire().await.unwrap();
                let before = protected.swap(u64::MAX, Ordering::SeqCst);
                assert!(lease.token().get() > before, "{} after {before}", lease.token());
                tokio::task::yield_now().await;
                protected.store(lease.token().get(), Ordering::SeqCst);
                let _ = lease.release().await.unwrap();
            }
        }));
    }
    while !clients.iter().all(tokio::task::JoinHandle::is_finished) {
        kill_client(&server, "CLIENT LIST TYPE normal", "name=tenure");
        run(&server, "SCRIPT FLUSH");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    futures_util::future::try_join_all(clients).await.unwrap();
    assert_eq!(number(&server, "EXISTS a"), 0);
}

#[tokio::test]
async fn the_queue_of_a_first_waiter_expires_without_a_refresh() {
    let (server, redis) = start().await;
    redis.granted(&acquire_request("a", 1, ALONE)).await;
    let _waiting = redis.busy(&acquire_request("a", 2, ALONE)).await;
    for name in ["tenure:{a}:queue", "tenure:{a}:entries"] {
        assert_ne!(number(&server, &format!("PTTL {name}")), -1, "{name} has no expiry");
    }
}

#[tokio::test]
async fn a_connect_leaves_the_queue_of_a_lock_named_probe_alone() {
    let (server, _redis) = start().await;
    run(&server, "ZADD tenure:{probe}:queue 1 first 2 second");
    run(&server, "HSET tenure:{probe}:entries first x second y");
    client(&url(&server)).await;
    assert_eq!(run(&server, "ZRANGE tenure:{probe}:queue 0 -1").texts(), ["first", "second"]);
    assert_eq!(number(&server, "PTTL tenure:{probe}:entries"), -1);
}

#[tokio::test]
async fn a_waiter_behind_the_head_reads_the_holders_of_permits_only_after_an_expiry() {
    let (server, redis) = start().await;
    let [first, second, head, next] =
        [1, 2, 3, 4].map(|owner| acquire_request("a", owner, Mode::Permits { take: 1, of: 2 }));
    redis.granted(&first).await;
    redis.granted(&second).await;
    let at_the_head = redis.busy(&head).await;
    let behind = redis.busy(&next).await;
    run(&server, "CONFIG RESETSTAT");
    let refreshed = redis.waiting(&next).await;
    assert_eq!((refreshed.ahead, &refreshed.holder), (Some(1), &behind.holder));
    assert!(!text(&server, "INFO commandstats").contains("cmdstat_hmget"), "all holders were read");

    // The head may be dead, so any waiter's refresh hands over the permit of an expired holder.
    run(&server, &format!("ZADD tenure:{{a}}:holders 0 {}", first.owner));
    assert_eq!(redis.waiting(&next).await.ahead, Some(0));
    pushed(at_the_head).await;
}

/// Fills the queue of the key `a` with waiters whose entries expire at `deadline`.
fn fill_queue(server: &RedisServer, length: u32, deadline: &str) {
    const SCRIPT: &str = "
        for position = 1, tonumber(ARGV[1]) do
          redis.call('ZADD', KEYS[1], position, position)
          redis.call('HSET', KEYS[2], position, (position == 1 and '9999999999999' or ARGV[2]) .. '|3000|x|v|c')
        end";
    let length = length.to_string();
    command(server, &["EVAL", SCRIPT, "2", "tenure:{a}:queue", "tenure:{a}:entries", &length, deadline]);
}

fn entries_read(server: &RedisServer) -> u64 {
    let stats = text(server, "INFO commandstats");
    let calls = stats.split_once("cmdstat_hget:calls=").and_then(|(_, rest)| rest.split(',').next());
    calls.map_or(0, |calls| calls.parse().unwrap())
}

#[tokio::test]
async fn r28_neither_an_observer_nor_a_rejection_reads_a_full_queue() {
    let (server, redis) = start().await;
    redis.granted(&acquire_request("a", 1, ALONE)).await;
    fill_queue(&server, 4096, "9999999999999");
    run(&server, "CONFIG RESETSTAT");
    assert_eq!(redis.inspect_holders(&key("a")).await.unwrap().holders.len(), 1);
    assert_refused(
        &redis.fails(&acquire_request("a", 2, ALONE)).await,
        ErrorKind::Full,
        "4096 callers already wait",
    );
    let read = entries_read(&server);
    assert!((1..20).contains(&read), "{read} entries were read");

    // Dead waiters behind a live head must not keep the queue full.
    fill_queue(&server, 4096, "1");
    redis.busy(&acquire_request("a", 3, ALONE)).await;
}

/// A failover that loses a handoff brings back the holder's queue entry.
#[tokio::test]
async fn a_release_that_finds_only_an_expired_queue_entry_reports_a_loss() {
    let (server, redis) = start().await;
    redis.granted(&acquire_request("a", 1, ALONE)).await;
    let waiter = acquire_request("a", 2, ALONE);
    let _waiting = redis.busy(&waiter).await;
    keep_queue_entries(&server, "a");
    let entry = text(&server, &format!("HGET tenure:{{a}}:entries {}", waiter.owner));
    let (_deadline, rest) = entry.split_once('|').unwrap();
    command(&server, &["HSET", "tenure:{a}:entries", &waiter.owner.to_string(), &format!("1|{rest}")]);
    assert_eq!(redis.release(&waiter.lock_entry()).await.unwrap(), Released::WasLost);
}
