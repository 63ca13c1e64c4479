//! Concurrent acquires, releases and takes are merged, and still have the results that they would have alone.

use futures_util::future::join_all;
use tenure::engine::{Answer, LockEntry, RateRequest, RateTake, Released};
use tenure_lab::proxy::{Proxy, Resp, Verdict};

use super::*;

const KEYS: u128 = 10;

/// On the test's single thread, the first of several concurrent requests is sent alone, and the others as one batch.
async fn batching_client(url: &str) -> Redis {
    patient(url).connect(&Background::current_runtime().unwrap()).await.unwrap()
}

fn attempts(round: u128) -> Vec<AcquireRequest> {
    (0..KEYS).map(|n| attempt(&format!("orders/{n}"), round * 100 + n, ALONE)).collect()
}

/// Returns the entry of each request that was granted.
async fn acquire_all(redis: &Redis, requests: &[AcquireRequest]) -> Vec<LockEntry> {
    let answers = join_all(requests.iter().map(|request| redis.acquire(request))).await;
    let held = requests.iter().zip(answers).filter_map(|(request, answer)| match answer.unwrap() {
        Answer::Granted(grant) => Some(LockEntry { raw: Some(grant.raw), ..request.lock_entry() }),
        Answer::Busy(_) => None,
    });
    held.collect()
}

async fn release_all(redis: &Redis, entries: &[LockEntry]) -> Vec<Released> {
    join_all(entries.iter().map(|entry| redis.release(entry))).await.into_iter().map(Result::unwrap).collect()
}

/// Acquires and releases all keys, and checks that each token is unique and above `minimum`. Returns the greatest.
async fn cycle(redis: &Redis, round: u128, minimum: u64) -> u64 {
    let entries = acquire_all(redis, &attempts(round)).await;
    let tokens: std::collections::BTreeSet<_> = entries.iter().filter_map(|entry| entry.raw).collect();
    assert_eq!(tokens.len(), KEYS as usize, "{entries:?}");
    assert!(tokens.iter().all(|token| *token > minimum), "{tokens:?} after {minimum}");
    assert_eq!(release_all(redis, &entries).await, [Released::Released; KEYS as usize]);
    tokens.last().copied().unwrap()
}

fn calls(server: &RedisServer, command: &str) -> u32 {
    let stats = text(server, "INFO commandstats");
    let after_name = stats.split_once(&format!("cmdstat_{command}:calls=")).map(|(_, rest)| rest);
    after_name.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn a_batch_takes_its_tokens_and_releases_its_locks_together() {
    let server = server(&[]);
    let redis = batching_client(&url(&server)).await;
    let last = cycle(&redis, 1, 0).await;
    run(&server, "CONFIG RESETSTAT");
    let last = cycle(&redis, 2, last).await;
    assert_eq!(["incr", "incrby", "mget", "evalsha"].map(|name| calls(&server, name)), [1, 1, 1, 2]);
    assert_eq!(text(&server, "GET tenure:token"), last.to_string());

    run(&server, "SCRIPT FLUSH");
    let last = cycle(&redis, 3, last).await;
    run(&server, "FLUSHALL");
    cycle(&redis, 4, last).await;
    assert_eq!(run(&server, "KEYS orders/*").texts(), [""; 0]);
}

#[tokio::test]
async fn a_merged_release_hands_off_and_leaves_other_holders_alone() {
    let (server, waiter) = start().await;
    let redis = batching_client(&url(&server)).await;
    let entries = acquire_all(&redis, &attempts(1)).await;
    let waiting = waiter.busy(&acquire_request("orders/3", 999, ALONE)).await;
    keep_queue_entries(&server, "orders/3");
    run(&server, "SET orders/5 somebody-else PX 3600000");
    run(&server, "DEL orders/6 orders/7");
    run(&server, "HSET orders/7 a b");
    run(&server, "CONFIG RESETSTAT");

    let mut expected = [Released::Released; KEYS as usize];
    expected[5..8].fill(Released::WasLost);
    assert_eq!(release_all(&redis, &entries).await, expected);
    assert_eq!(calls(&server, "mget"), 1);
    assert!(Some(pushed(waiting).await.raw) > entries[3].raw);
    let mut left = run(&server, "KEYS orders/*").texts();
    left.sort();
    assert_eq!(left, ["orders/3", "orders/5", "orders/7"]);
}

#[tokio::test]
async fn a_merged_acquire_bypasses_no_queue() {
    let (server, other) = start().await;
    let redis = batching_client(&url(&server)).await;
    other.granted(&acquire_request("orders/3", 997, ALONE)).await;
    other.granted(&acquire_request("orders/5", 998, ALONE)).await;
    let waiting = other.busy(&acquire_request("orders/3", 999, ALONE)).await;
    keep_queue_entries(&server, "orders/3");
    // The lock expires, and its waiter has not noticed yet.
    run(&server, "DEL orders/3");

    let held = acquire_all(&redis, &attempts(1)).await;
    let keys: Vec<_> = held.iter().map(|entry| entry.key.as_str().trim_start_matches("orders/")).collect();
    assert_eq!(keys, ["0", "1", "2", "4", "6", "7", "8", "9"]);
    assert_eq!(calls(&server, "incrby"), 1);
    pushed(waiting).await;
}

#[tokio::test]
async fn a_user_without_the_optional_permissions_is_denied_only_once() {
    let server = server(&[]);
    run(&server, "ACL SETUSER bob on >s3cret ~* &* +@all -incrby -mget");
    let redis = batching_client(&format!("redis://bob:s3cret@{}?restart_wait=0", server.address())).await;
    let mut last = 0;
    for round in 1..100 {
        last = cycle(&redis, round, last).await;
    }
    let log = format!("{:?}", run(&server, "ACL LOG"));
    // The acquires use INCRBY, and the script of the releases uses MGET.
    assert_eq!(log.matches(r#"Text("count"), Int(1),"#).count(), 2, "{log}");
}

#[tokio::test]
async fn a_forbidden_key_neither_fails_its_batch_nor_ends_merging() {
    let server = server(&[]);
    run(&server, "ACL SETUSER bob on >s3cret ~orders/* ~tenure:* &* +@all");
    let redis = batching_client(&format!("redis://bob:s3cret@{}?restart_wait=0", server.address())).await;
    let mut requests = attempts(1);
    requests.push(attempt("forbidden", 999, ALONE));
    let mut answers = join_all(requests.iter().map(|request| redis.acquire(request))).await;
    assert_eq!(answers.pop().unwrap().unwrap_err().kind(), ErrorKind::Denied);
    assert!(answers.iter().all(|answer| matches!(answer, Ok(Answer::Granted(_)))), "{answers:?}");

    run(&server, "CONFIG RESETSTAT");
    acquire_all(&redis, &attempts(2)).await;
    assert_eq!(calls(&server, "incrby"), 1);
}

#[tokio::test]
async fn a_lost_reply_makes_every_merged_acquire_unknown() {
    let server = server(&[]);
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let redis = batching_client(&format!("redis://{}?restart_wait=0", proxy.address())).await;
    proxy.rule(|message| if message.answers("INCRBY") { Verdict::Cut } else { Verdict::Pass });
    let requests = attempts(1);
    let answers = join_all(requests.iter().map(|request| redis.acquire(request))).await;
    for answer in &answers[1..] {
        assert!(answer.as_ref().is_err_and(tenure::Error::may_have_taken_effect), "{answer:?}");
    }
    proxy.heal();
    for request in &requests {
        redis.released(request).await;
    }
}

/// Takes one unit twice from each limit, whose burst is 100 more than its number. Returns the units that remain.
async fn take_all(redis: &Redis) -> Vec<tenure::Result<Vec<u32>>> {
    let take_twice = async |number: u32| {
        let mut take = RateTake::default();
        take.interval = Duration::from_secs(3600);
        take.burst = 100 + number;
        take.cost = 1;
        let request = RateRequest::new(tenure::Key::new(format!("user/{number}")).unwrap(), vec![take; 2]);
        Ok(redis.rate_limit(&request).await?.iter().map(|reply| reply.remaining).collect())
    };
    join_all((0..u32::try_from(KEYS).unwrap()).map(take_twice)).await
}

/// Asserts that each limit has now lost `used` units, except for those that must fail.
async fn assert_takes(redis: &Redis, used: u32, failing: &[u32]) {
    for (number, remaining) in (0..).zip(take_all(redis).await) {
        let expected = (!failing.contains(&number)).then(|| vec![101 + number - used, 100 + number - used]);
        assert_eq!(remaining.as_ref().ok(), expected.as_ref(), "{number}: {remaining:?}");
    }
}

#[tokio::test]
async fn a_batch_takes_from_all_its_rate_limits_together() {
    let server = server(&[]);
    let redis = batching_client(&url(&server)).await;
    assert_takes(&redis, 2, &[]).await;
    run(&server, "CONFIG RESETSTAT");
    assert_takes(&redis, 4, &[]).await;
    assert_eq!(calls(&server, "evalsha"), 2);

    run(&server, "SET tenure:{user/3}:rate foreign");
    run(&server, "DEL tenure:{user/5}:rate");
    run(&server, "HSET tenure:{user/5}:rate a b");
    assert_takes(&redis, 6, &[3, 5]).await;
}

#[tokio::test]
async fn a_forbidden_rate_limit_fails_no_other() {
    let server = server(&[]);
    let redis = batching_client(&url(&server)).await;
    assert_takes(&redis, 2, &[]).await;
    run(&server, "ACL SETUSER default resetkeys ~tenure:{user/[^4]}:rate");
    assert_takes(&redis, 4, &[4]).await;
}

/// A selector lets the script start with all keys, and then forbids the write of one.
#[tokio::test]
async fn a_forbidden_write_charges_no_other_rate_limit_twice() {
    // The first write of a merged script fails the call, and a later one fails only its key.
    for forbidden in [1, 4] {
        let server = server(&[]);
        let redis = batching_client(&url(&server)).await;
        assert_takes(&redis, 2, &[]).await;
        let selector = format!("(+set ~tenure:{{user/[^{forbidden}]}}:rate)");
        server.raw(0).unwrap().demand(&["ACL", "SETUSER", "default", "-set", &selector]).unwrap();
        assert_takes(&redis, 4, &[forbidden]).await;
    }
}

#[tokio::test]
async fn merged_takes_are_not_repeated_after_a_lost_reply() {
    let server = server(&[]);
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let redis = batching_client(&format!("redis://{}?restart_wait=0", proxy.address())).await;
    assert_takes(&redis, 2, &[]).await;
    let replies = std::sync::atomic::AtomicU32::new(0);
    proxy.rule(move |message| {
        let is_merged =
            message.answers("EVALSHA") && replies.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 1;
        if is_merged { Verdict::Cut } else { Verdict::Pass }
    });
    for remaining in &take_all(&redis).await[1..] {
        assert!(remaining.as_ref().is_err_and(tenure::Error::may_have_taken_effect), "{remaining:?}");
    }
    assert_takes(&batching_client(&url(&server)).await, 6, &[]).await;
}

#[tokio::test]
async fn a_large_string_under_one_name_fails_only_its_own_acquire() {
    let server = server(&[]);
    // The server closes a connection whose replies exceed this limit.
    command(&server, &["CONFIG", "SET", "client-output-buffer-limit", "normal 1mb 0 0 pubsub 1mb 0 0"]);
    run(&server, "SETRANGE large 4000000 x");
    let background = Background::current_runtime().unwrap();
    let redis = patient(&url(&server)).connect(&background).await.unwrap();
    let tenure = Tenure::with_background(Arc::new(redis), background);
    run(&server, "CONFIG RESETSTAT");
    for keys in [&["large"][..], &["a", "b", "large", "c"]] {
        let results = join_all(keys.iter().map(async |key| tenure.mutex(*key).try_acquire().await)).await;
        for (key, result) in keys.iter().zip(results) {
            let expected = (*key == "large").then_some(ErrorKind::NotALock);
            assert_eq!(
                result.as_ref().err().map(tenure::Error::kind),
                expected,
                "{key} of {keys:?}: {result:?}"
            );
        }
    }
    assert_eq!(calls(&server, "incrby"), 1, "the acquires were not merged");
    assert_eq!(calls(&server, "hello"), 0, "the connection was replaced");
}
