//! Shared holders: what is stored, and how they interact with other programs and operators.

use std::sync::atomic::{AtomicBool, Ordering};

use tenure::engine::{Owner, RenewRequest};
use tenure_lab::proxy::{Proxy, Resp, Verdict};

use super::*;

fn three(take: u32) -> Mode {
    Mode::Permits { take, of: 3 }
}

/// Asserts that a moment of the server's clock, in ms, is at most `span` ahead, and at most [`HANG`] less.
#[track_caller]
fn assert_ahead(server: &RedisServer, moment: &str, span: Duration) {
    let now = Duration::from_secs(run(server, "TIME").texts()[0].parse().unwrap());
    let moment = Duration::from_millis(moment.parse().unwrap());
    let latest = now + span + Duration::from_secs(1);
    assert!((latest - HANG..=latest).contains(&moment), "{moment:?} at {now:?}");
}

#[tokio::test]
async fn golden_formats_of_shared_holders() {
    let (server, redis) = start().await;
    let [one, two, writer, permits] = [(1, READER), (2, READER), (3, ALONE), (4, three(2))]
        .map(|(owner, mode)| acquire_request("a", owner, mode));
    let holds = |field: &str| text(&server, &format!("HGET tenure:{{a}}:holds {field}"));
    let first = redis.granted(&one).await;
    let second = redis.granted(&two).await;
    assert!(first.made && second.made && first.raw < second.raw && second.ttl == TTL);
    let marker = format!("t1:shared:{}", one.owner);
    let owner = two.owner.to_string();
    assert_eq!(text(&server, "GET a"), marker);
    assert_eq!(run(&server, "SET a foreign NX PX 1000"), Value::Nil);
    assert_eq!(
        run(&server, "ZRANGE tenure:{a}:holders 0 -1").texts(),
        [one.owner.to_string(), owner.clone()]
    );
    assert_ahead(&server, &text(&server, &format!("ZSCORE tenure:{{a}}:holders {owner}")), TTL);
    assert_eq!((holds(&marker), holds(&owner)), ("0".to_owned(), format!("1|{}", second.raw)));
    let value = holds(&format!("={owner}"));
    assert!(value.starts_with(&format!("t1:{owner}:{}@", std::process::id())) && value.ends_with(":dg=="));
    assert_eq!(number(&server, "HLEN tenure:{a}:holds"), 5);

    let waiting = redis.busy(&writer).await;
    let entry = text(&server, &format!("HGET tenure:{{a}}:entries {}", writer.owner));
    let (deadline, rest) = entry.split_once('|').unwrap();
    assert_ahead(&server, deadline, Duration::from_secs(3));
    assert!(rest.starts_with("3000|x|t1:"), "{entry}");
    assert!(waiting.holder.as_deref().unwrap().contains('@'), "{waiting:?}");
    redis.released(&one).await;
    redis.released(&two).await;
    pushed(waiting).await;
    assert!(redis.busy(&attempt("a", 5, ALONE)).await.holder.is_some());
    redis.released(&writer).await;

    redis.granted(&permits).await;
    assert_eq!(holds(&format!("t1:shared:{}", permits.owner)), "3");
    assert!(holds(&permits.owner.to_string()).starts_with("2|"));
    redis.released(&permits).await;
    let mut left = run(&server, "KEYS *").texts();
    left.sort();
    assert_eq!(left, ["tenure:token", "tenure:token:run", "tenure:{token}:start"]);
}

#[tokio::test]
async fn inspecting_lists_shared_holders_in_token_order() {
    let (_server, redis) = start().await;
    let mut raws = Vec::new();
    for owner in [3, 1, 2] {
        raws.push(redis.granted(&acquire_request("a", owner, three(1))).await.raw);
    }
    let view = redis.inspect(&key("a")).await.unwrap();
    assert_eq!(view.holders.iter().map(|one| one.raw.unwrap()).collect::<Vec<_>>(), raws);
    let first = &view.holders[0];
    assert_eq!((first.owner, first.mode, &first.value[..]), (Some(Owner::from_id(3)), three(1), &b"v"[..]));
    assert!(first.remaining <= TTL && first.since_unix_ms.is_some() && first.host.is_some());
    assert_eq!(view.physical[3..5], ["tenure:{a}:holders", "tenure:{a}:holds"]);
}

#[tokio::test]
async fn a_shared_acquire_takes_one_request() {
    let (server, redis) = start().await;
    for owner in 1..=3 {
        run(&server, "CONFIG RESETSTAT");
        redis.granted(&acquire_request("a", owner, READER)).await;
        redis.granted(&acquire_request("b", 10 + owner, three(1))).await;
    }
    let stats = text(&server, "INFO commandstats");
    assert!(stats.contains("cmdstat_evalsha:calls=2,") && !stats.contains("cmdstat_eval:"), "{stats}");
}

#[tokio::test]
async fn the_marker_lasts_as_long_as_the_longest_shared_lock() {
    let (server, redis) = start().await;
    let left =
        |name: &str| Duration::from_millis(number(&server, &format!("PTTL {name}")).try_into().unwrap());
    let lasts = |ttl: Duration| (ttl - HANG..=ttl).contains(&left("a"));
    let reader = |owner, ttl| acquire_request("a", owner, READER).with_ttl(ttl);
    for (owner, ttl) in [(1, TTL), (2, TTL * 10), (3, TTL)] {
        redis.granted(&reader(owner, ttl)).await;
    }
    assert!(lasts(TTL * 10));
    // A renewal never shortens a lock, and returns the holder's own TTL.
    assert!(redis.kept(&reader(2, TTL)).await > TTL * 9);
    assert_eq!(redis.kept(&reader(1, TTL)).await, TTL);
    redis.released(&reader(2, TTL)).await;
    redis.gone(&reader(2, TTL)).await;
    assert!(lasts(TTL));
    redis.kept(&reader(3, TTL * 2)).await;
    assert!(lasts(TTL * 2));
    for helper in ["tenure:{a}:holders", "tenure:{a}:holds"] {
        assert!(left(helper) > left("a"), "it outlives the marker");
    }
}

#[tokio::test]
async fn r10_deleting_or_replacing_the_marker_ends_all_shared_locks() {
    let (server, redis) = start().await;
    let one = acquire_request("a", 1, READER);
    let two = acquire_request("a", 2, READER);
    for foreign in [false, true] {
        redis.granted(&one).await;
        redis.granted(&two).await;
        run(&server, "DEL a");
        if foreign {
            run(&server, "SET a foreign NX PX 3600000");
            assert!(matches!(
                redis.renew(&RenewRequest::new(&[one.lock_entry()])).await[..],
                [Renewed::Lost]
            ));
            assert_eq!(redis.inspect(&one.key).await.unwrap().holders[0].owner, None);
            run(&server, "DEL a");
        }
        // This starts a new set, even though its first member belonged to the old one.
        redis.granted(&one).await;
        assert_eq!(redis.inspect(&one.key).await.unwrap().holders.len(), 1);
        assert!(
            redis.write_record(&two.lock_entry(), &Record(b"late".to_vec())).await.unwrap_err().is_lost()
        );
        redis.gone(&two).await;
        redis.write_record(&one.lock_entry(), &Record(b"mine".to_vec())).await.unwrap();
        redis.released(&one).await;
        assert_eq!(number(&server, "EXISTS a tenure:{a}:holders tenure:{a}:holds"), 0);
    }
}

#[tokio::test]
async fn a_marker_whose_set_is_lost_is_waited_for() {
    let (server, redis) = start().await;
    let first = acquire_request("a", 1, READER);
    let second = acquire_request("a", 2, READER);
    redis.granted(&first).await;
    run(&server, "DEL tenure:{a}:holds");
    let waiting = redis.busy(&second).await;
    assert_eq!((waiting.ahead, waiting.holder.as_deref()), (Some(0), Some("shared holders")));
    assert!(matches!(redis.renew(&RenewRequest::new(&[first.lock_entry()])).await[..], [Renewed::Lost]));
    assert_eq!(redis.inspect(&first.key).await.unwrap().holders[0].mode, READER);
    assert_eq!(number(&server, "PEXPIRE a 0"), 1);
    redis.waiting(&second).await;
    redis.kept(&second).await;
}

/// A foreign program tries the key before each request and each reply.
#[tokio::test]
async fn r10_a_conversion_leaves_no_gap_for_other_programs() {
    let server = server(&[]);
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let redis = client(&format!("redis://{}?restart_wait=0", proxy.address())).await;
    let mut last = redis.granted(&acquire_request("a", 1, ALONE)).await.raw;
    let mut raw = server.raw(0).unwrap();
    let gap = Arc::new(AtomicBool::new(false));
    let found = gap.clone();
    proxy.rule(move |_| {
        let taken = raw.demand(&["SET", "a", "foreign", "NX", "PX", "1000"]).unwrap();
        found.fetch_or(taken != Value::Nil, Ordering::SeqCst);
        Verdict::Pass
    });
    for mode in [READER, ALONE, READER, ALONE] {
        let grant = redis.granted(&acquire_request("a", 1, mode)).await;
        assert!(!grant.made && grant.raw > last && grant.ttl <= TTL && !gap.load(Ordering::SeqCst));
        last = grant.raw;
    }
}

#[tokio::test]
async fn r14_at_most_4096_share_a_key() {
    let (server, redis) = start().await;
    for owner in 1..=4096 {
        redis.granted(&acquire_request("a", owner, READER)).await;
    }
    assert_refused(&redis.fails(&acquire_request("a", 5000, READER)).await, ErrorKind::Full, "");
    assert_eq!(redis.inspect(&key("a")).await.unwrap().holders.len(), 4096);
    // A writer is admitted in one step when all of them have expired.
    let writer = acquire_request("a", 5001, ALONE);
    let waiting = redis.busy(&writer).await;
    run(&server, "ZUNIONSTORE tenure:{a}:holders 1 tenure:{a}:holders WEIGHTS 0");
    redis.waiting(&writer).await;
    pushed(waiting).await;
    assert_eq!(number(&server, "EXISTS tenure:{a}:holders tenure:{a}:holds"), 0);
}

#[tokio::test]
async fn r6_tokens_of_shared_holders_grow_across_a_lost_counter() {
    let (server, redis) = start().await;
    let mut last = 0;
    for owner in 1..5 {
        let raw = redis.granted(&acquire_request("a", owner, READER)).await.raw;
        assert!(raw > last, "{raw} after {last}");
        last = raw;
        run(&server, "DEL tenure:token");
    }
}

#[tokio::test]
async fn locks_are_renewed_released_and_handed_off_when_memory_is_full() {
    for (mode, holders) in [(ALONE, 1), (READER, 2)] {
        let (server, redis) = start().await;
        for owner in 1..=holders {
            redis.granted(&acquire_request("a", owner, mode)).await;
        }
        let writer = acquire_request("a", 3, ALONE);
        let waiting = redis.busy(&writer).await;
        run(&server, "CONFIG SET maxmemory 1");
        assert_refused(
            &redis.fails(&acquire_request("b", 4, mode)).await,
            ErrorKind::Unavailable,
            "out of memory",
        );
        // This gives the renewal something to write.
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(redis.kept(&acquire_request("a", 1, mode)).await, TTL);
        redis.waiting(&writer).await;
        for owner in 1..=holders {
            redis.released(&acquire_request("a", owner, mode)).await;
        }
        pushed(waiting).await;
    }
}

#[tokio::test]
async fn a_mode_conflict_names_the_mode_in_use() {
    let (_server, redis) = start().await;
    for (held, asked, named) in [
        (three(2), three(0), "cannot take 0 of 3 permits"),
        (three(2), three(4), "cannot take 4 of 3 permits"),
        (three(2), Mode::Permits { take: 0, of: 0 }, "cannot take 0 of 0 permits"),
        (three(2), Mode::Permits { take: 1, of: 4 }, "total of 3 permits, not 4"),
        (three(2), READER, "with 3 permits, not as a lock"),
        (three(2), ALONE, "with 3 permits, not as a lock"),
        (READER, three(1), "in use as a lock"),
        (ALONE, three(1), "in use as a lock"),
    ] {
        redis.granted(&acquire_request("a", 1, held)).await;
        assert_refused(&redis.fails(&acquire_request("a", 2, asked)).await, ErrorKind::Invalid, named);
        redis.released(&acquire_request("a", 1, held)).await;
    }
}
