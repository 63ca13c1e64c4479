//! Shared holders: what is stored, and how they interact with other programs and operators.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::*;

const READER: Mode = Mode::Shared;

fn of(key: &Key, owner: u128, mode: Mode) -> Claim {
    Claim { mode, ..claim(key, owner, true) }
}

fn three(take: u32) -> Mode {
    Mode::Permits { take, of: 3 }
}

/// Whether the waiter was not woken: any notification would have arrived before the reply to a look.
async fn sleeps(redis: &Redis, key: &Key, busy: &mut Busy) -> bool {
    redis.look(key).await.unwrap();
    poll_once(&mut busy.wake).is_pending()
}

/// Whether the waiter retries at the end of a hold of `millis` that was made after `begun`.
fn asks_at(busy: &Busy, begun: Instant, millis: u64) -> bool {
    let end = Duration::from_millis(millis);
    (end.saturating_sub(begun.elapsed())..=end + Duration::from_millis(2)).contains(&busy.ask_within)
}

#[tokio::test]
async fn golden_formats_of_those_who_share() {
    let (server, redis, key) = start().await;
    let mut raw = server.raw();
    let first = granted(redis.claim(&of(&key, 1, READER)).await.unwrap());
    let second = granted(redis.claim(&of(&key, 2, READER)).await.unwrap());
    assert!(first.made && second.made && first.raw < second.raw && second.term == TERM);
    let (one, two) = (Owner::from_id(1).to_string(), Owner::from_id(2).to_string());
    let marker = format!("t1:shared:{one}");
    assert_eq!(raw.text(&["GET", "a"]), marker);
    assert_eq!(raw.request(&["SET", "a", "foreign", "NX", "PX", "1000"]), Value::Nil);
    assert_eq!(raw.texts(&["ZRANGE", "tenure:{a}:holders", "0", "-1"]), [one.clone(), two.clone()]);
    let score: i64 = raw.text(&["ZSCORE", "tenure:{a}:holders", &two]).parse().unwrap();
    let now: i64 = raw.texts(&["TIME"])[0].parse().unwrap();
    assert!((now * 1000 + 20_000..=now * 1000 + 31_000).contains(&score), "{score} at {now}");
    assert_eq!(raw.text(&["HGET", "tenure:{a}:holds", &marker]), "0");
    assert_eq!(raw.text(&["HGET", "tenure:{a}:holds", &two]), format!("1|{}", second.raw));
    let value = raw.text(&["HGET", "tenure:{a}:holds", &format!("={two}")]);
    assert!(value.starts_with(&format!("t1:{two}:{}@", std::process::id())) && value.ends_with(":dg=="));
    assert_eq!(raw.number(&["HLEN", "tenure:{a}:holds"]), 5);

    let mut waiting = busy(redis.claim(&of(&key, 3, Mode::Exclusive)).await.unwrap());
    let entry = raw.text(&["HGET", "tenure:{a}:entries", &Owner::from_id(3).to_string()]);
    assert!(entry.split('|').nth(2) == Some("x") && entry.contains("|3000|x|t1:"), "{entry}");
    assert!(waiting.holder.as_deref().unwrap().contains('@'), "{waiting:?}");
    assert!(released(&redis, &of(&key, 1, READER)).await && released(&redis, &of(&key, 2, READER)).await);
    pushed(&mut waiting).await;
    assert!(released(&redis, &of(&key, 3, Mode::Exclusive)).await);

    granted(redis.claim(&of(&key, 4, three(2))).await.unwrap());
    let four = Owner::from_id(4).to_string();
    assert_eq!(raw.text(&["HGET", "tenure:{a}:holds", &format!("t1:shared:{four}")]), "3");
    assert!(raw.text(&["HGET", "tenure:{a}:holds", &four]).starts_with("2|"));
    assert!(released(&redis, &of(&key, 4, three(2))).await);
    assert_nothing_is_left(&server);
}

#[tokio::test]
async fn to_share_a_free_key_takes_one_request() {
    let server = Server::start();
    let (redis, mut raw) = (client(&server).await, server.raw());
    for n in 0..2 {
        granted(redis.claim(&of(&key("a"), 10 + n, READER)).await.unwrap());
        granted(redis.claim(&of(&key("b"), 20 + n, three(1))).await.unwrap());
    }
    raw.text(&["CONFIG", "RESETSTAT"]);
    granted(redis.claim(&of(&key("a"), 1, READER)).await.unwrap());
    granted(redis.claim(&of(&key("b"), 2, three(1))).await.unwrap());
    let stats = raw.text(&["INFO", "commandstats"]);
    assert!(stats.contains("cmdstat_evalsha:calls=2,") && !stats.contains("cmdstat_eval:"), "{stats}");
}

#[tokio::test]
async fn the_marker_lasts_as_long_as_the_longest_of_them() {
    let server = Server::start();
    let (redis, key, mut raw) = (client(&server).await, key("a"), server.raw());
    let long = Claim { term: TERM * 10, ..of(&key, 2, READER) };
    granted(redis.claim(&of(&key, 1, READER)).await.unwrap());
    granted(redis.claim(&long).await.unwrap());
    granted(redis.claim(&of(&key, 3, READER)).await.unwrap());
    assert!(raw.number(&["PTTL", "a"]) > 200_000);
    // A renewal never shortens a hold, and returns the holder's own term.
    assert!(matches!(renewed(&redis, &of(&key, 2, READER)).await, Renewed::Kept(left) if left > TERM * 9));
    assert!(matches!(renewed(&redis, &of(&key, 1, READER)).await, Renewed::Kept(left) if left == TERM));
    assert!(released(&redis, &long).await && !released(&redis, &long).await);
    assert!((20_000..=30_000).contains(&raw.number(&["PTTL", "a"])));
    assert!(matches!(
        renewed(&redis, &Claim { term: TERM * 2, ..of(&key, 3, READER) }).await,
        Renewed::Kept(_)
    ));
    assert!((50_000..=60_000).contains(&raw.number(&["PTTL", "a"])));
    for helper in ["tenure:{a}:holders", "tenure:{a}:holds"] {
        assert!(raw.number(&["PTTL", helper]) > raw.number(&["PTTL", "a"]), "it outlives the marker");
    }
}

#[tokio::test]
async fn whoever_deletes_or_replaces_the_marker_ends_all_who_share() {
    let server = Server::start();
    let (redis, key, mut raw) = (client(&server).await, key("a"), server.raw());
    for foreign in [false, true] {
        let (one, two) = (of(&key, 1, READER), of(&key, 2, READER));
        granted(redis.claim(&one).await.unwrap());
        granted(redis.claim(&two).await.unwrap());
        raw.number(&["DEL", "a"]);
        if foreign {
            raw.text(&["SET", "a", "foreign", "NX", "PX", "30000"]);
            assert!(matches!(renewed(&redis, &one).await, Renewed::Lost));
            assert_eq!(redis.look(&key).await.unwrap().holders[0].owner, None);
            raw.number(&["DEL", "a"]);
        }
        // A new set, even where its first member is of the old one.
        granted(redis.claim(&one).await.unwrap());
        assert_eq!(redis.look(&key).await.unwrap().holders.len(), 1);
        assert!(matches!(renewed(&redis, &two).await, Renewed::Lost));
        assert!(redis.note(&two.stake(), &Record(b"late".to_vec())).await.unwrap_err().is_lost());
        assert!(!released(&redis, &two).await);
        redis.note(&one.stake(), &Record(b"mine".to_vec())).await.unwrap();
        assert!(released(&redis, &one).await);
        assert_eq!(raw.number(&["EXISTS", "a", "tenure:{a}:holders", "tenure:{a}:holds"]), 0);
    }
}

#[tokio::test]
async fn a_marker_whose_set_is_lost_is_waited_for() {
    let (server, redis, key) = start().await;
    let short = of(&key, 1, READER);
    granted(redis.claim(&short).await.unwrap());
    server.raw().number(&["DEL", "tenure:{a}:holds"]);
    let waiting = busy(redis.claim(&of(&key, 2, READER)).await.unwrap());
    assert_eq!((waiting.ahead, waiting.holder.as_deref()), (Some(0), Some("shared holders")));
    assert!(matches!(renewed(&redis, &short).await, Renewed::Lost));
    assert_eq!(redis.look(&key).await.unwrap().holders[0].mode, READER);
    assert!(server.raw().number(&["PTTL", "a"]) > 0);
    server.raw().number(&["PEXPIRE", "a", "0"]);
    assert!(matches!(renewed(&redis, &of(&key, 2, READER)).await, Renewed::Waiting(_)));
    assert!(matches!(renewed(&redis, &of(&key, 2, READER)).await, Renewed::Kept(_)));
}

#[tokio::test]
async fn behind_a_foreign_holder_only_the_first_reader_looks_often() {
    let (server, redis, key) = start().await;
    server.raw().text(&["SET", "a", "foreign-secret", "NX", "PX", "20000"]);
    let mut one = busy(redis.claim(&of(&key, 1, READER)).await.unwrap());
    let mut two = busy(redis.claim(&of(&key, 2, READER)).await.unwrap());
    assert!(one.ask_within < Duration::from_millis(200) && two.ask_within == Duration::from_secs(1));
    server.raw().number(&["DEL", "a"]);
    assert!(matches!(renewed(&redis, &of(&key, 1, READER)).await, Renewed::Waiting(_)));
    assert!(pushed(&mut one).await.raw < pushed(&mut two).await.raw);
}

#[tokio::test]
async fn a_hold_changes_its_mode_and_others_see_no_gap() {
    let (server, redis, key) = start().await;
    granted(redis.claim(&of(&key, 1, Mode::Exclusive)).await.unwrap());
    let (mut raw, over) = (server.raw(), Arc::new(AtomicBool::new(false)));
    let tries = Arc::new(AtomicUsize::new(0));
    let (ends, counted) = (over.clone(), tries.clone());
    let other = std::thread::spawn(move || {
        while !ends.load(Ordering::Acquire) {
            assert_eq!(raw.request(&["SET", "a", "foreign", "NX", "PX", "1000"]), Value::Nil);
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let (mut last, mut rounds) = (0, 0);
    // The other thread ends early only if it found a gap.
    while rounds < 500 || (tries.load(Ordering::Relaxed) <= 100 && !other.is_finished()) {
        rounds += 1;
        for mode in [READER, Mode::Exclusive] {
            let grant = granted(redis.claim(&of(&key, 1, mode)).await.unwrap());
            assert!(!grant.made && grant.raw > last && grant.term <= TERM);
            last = grant.raw;
        }
    }
    over.store(true, Ordering::Release);
    other.join().unwrap();
}

#[tokio::test]
async fn a_writer_that_becomes_a_reader_lets_readers_in_and_no_writer() {
    let (_server, redis, key) = start().await;
    let writes = of(&key, 1, Mode::Exclusive);
    granted(redis.claim(&writes).await.unwrap());
    let mut second = busy(redis.claim(&of(&key, 2, READER)).await.unwrap());
    let mut third = busy(redis.claim(&of(&key, 3, READER)).await.unwrap());
    let mut writer = busy(redis.claim(&of(&key, 4, Mode::Exclusive)).await.unwrap());
    let mut behind = busy(redis.claim(&of(&key, 5, READER)).await.unwrap());
    assert!(!granted(redis.claim(&of(&key, 1, READER)).await.unwrap()).made);
    let grants = [pushed(&mut second).await, pushed(&mut third).await];
    assert!(grants[0].raw < grants[1].raw && grants[0].term == crate::pushed_term(TERM));
    assert!(sleeps(&redis, &key, &mut writer).await && sleeps(&redis, &key, &mut behind).await);
    // Other readers hold the key: the upgrade fails, and the old hold is unchanged.
    assert_eq!(busy(redis.claim(&writes).await.unwrap()).ahead, None);
    // The stake's mode may be stale: only the owner counts.
    assert!(matches!(renewed(&redis, &writes).await, Renewed::Kept(_)));
    redis.note(&writes.stake(), &Record(b"x".to_vec())).await.unwrap();
    for owner in [2, 3] {
        assert!(released(&redis, &of(&key, owner, READER)).await);
    }
    assert!(sleeps(&redis, &key, &mut writer).await);
    assert!(released(&redis, &writes).await);
    pushed(&mut writer).await;
    // A writer that leaves the queue, or the key, makes room for those behind it.
    assert!(released(&redis, &of(&key, 4, Mode::Exclusive)).await);
    pushed(&mut behind).await;
    let mut next = busy(redis.claim(&of(&key, 6, Mode::Exclusive)).await.unwrap());
    let mut last = busy(redis.claim(&of(&key, 7, READER)).await.unwrap());
    assert!(sleeps(&redis, &key, &mut next).await);
    assert!(released(&redis, &of(&key, 6, Mode::Exclusive)).await);
    pushed(&mut last).await;
}

#[tokio::test]
async fn a_key_has_one_use_at_a_time_and_the_refusal_names_it() {
    let (_server, redis, key) = start().await;
    let refused = async |mode| {
        let error = redis.claim(&of(&key, 9, mode)).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && !error.may_have_taken_effect(), "{error}");
        error.to_string()
    };
    for mode in [three(0), three(4), Mode::Permits { take: 0, of: 0 }] {
        assert!(refused(mode).await.contains("cannot be taken"));
    }
    granted(redis.claim(&of(&key, 1, three(2))).await.unwrap());
    assert!(refused(Mode::Permits { take: 1, of: 4 }).await.contains("total of 3 permits, not 4"));
    assert!(refused(READER).await.contains("permits of 3, not as a lock"));
    assert!(refused(Mode::Exclusive).await.contains("permits of 3, not as a lock"));
    assert!(released(&redis, &of(&key, 1, three(2))).await);
    for mode in [READER, Mode::Exclusive] {
        granted(redis.claim(&of(&key, 2, mode)).await.unwrap());
        assert!(refused(three(1)).await.contains("used as a lock"));
        assert!(released(&redis, &of(&key, 2, mode)).await);
    }
    granted(redis.claim(&of(&key, 3, Mode::Permits { take: 1, of: 4 })).await.unwrap());
}

#[tokio::test]
async fn whoever_is_next_asks_when_enough_of_the_others_have_ended() {
    let (_server, redis, _) = start().await;
    // Claims with terms in ms. The last one waits; all are repeated on a new key if the first had expired by then.
    let behind = async |holders: &[(Mode, u64)], mode| {
        for attempt in 0..1000 {
            let (key, begun) = (super::key(&format!("{mode:?}{attempt}")), Instant::now());
            for (owner, &(mode, millis)) in (1..).zip(holders) {
                let claim = Claim { term: Duration::from_millis(millis), ..of(&key, owner, mode) };
                let _ = redis.claim(&claim).await;
            }
            let answer = redis.claim(&of(&key, 4, mode)).await.unwrap();
            if begun.elapsed() < Duration::from_millis(holders[0].1) / 2 {
                return (key, begun, busy(answer));
            }
        }
        panic!("the machine never kept up");
    };
    let (key, begun, mut head) =
        behind(&[(three(1), 500), (three(1), 800), (three(1), 3_600_000)], three(2)).await;
    assert!(asks_at(&head, begun, 800), "{head:?}");
    let next = busy(redis.claim(&of(&key, 5, three(1))).await.unwrap());
    assert!(next.ahead == Some(1) || begun.elapsed() >= Duration::from_millis(800), "{next:?}");
    assert_eq!(next.ask_within, Duration::from_secs(1));
    tokio::time::sleep(head.ask_within).await;
    assert!(matches!(renewed(&redis, &of(&key, 4, three(2))).await, Renewed::Waiting(_)));
    pushed(&mut head).await;

    let (_, begun, writer) = behind(&[(READER, 300), (READER, 700)], Mode::Exclusive).await;
    assert!(asks_at(&writer, begun, 700), "{writer:?}");
}

#[tokio::test]
async fn at_most_4096_share_a_key() {
    let (server, redis, key) = start().await;
    for owner in 1..=4096 {
        // The first must not run out before the last has come, however slow the machine is.
        let reader = Claim { term: TERM * 100, ..of(&key, owner, READER) };
        granted(redis.claim(&reader).await.unwrap());
    }
    let error = redis.claim(&of(&key, 5000, READER)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Full && !error.may_have_taken_effect(), "{error}");
    assert_eq!(redis.look(&key).await.unwrap().holders.len(), 4096);
    // A writer is let in when all of them have run out, in one step.
    let mut writer = busy(redis.claim(&of(&key, 5001, Mode::Exclusive)).await.unwrap());
    let mut raw = server.raw();
    raw.text(&["EVAL", "for _, owner in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do redis.call('ZADD', KEYS[1], 1, owner) end return 'OK'", "1", "tenure:{a}:holders"]);
    assert!(matches!(renewed(&redis, &of(&key, 5001, Mode::Exclusive)).await, Renewed::Waiting(_)));
    pushed(&mut writer).await;
    assert_eq!(raw.number(&["EXISTS", "tenure:{a}:holders", "tenure:{a}:holds"]), 0);
}

#[tokio::test]
async fn numbers_of_those_who_share_grow_across_a_lost_counter() {
    let (server, redis, key) = start().await;
    let mut last = granted(redis.claim(&of(&key, 1, READER)).await.unwrap()).raw;
    for owner in 2..5 {
        server.raw().number(&["DEL", "tenure:token"]);
        let raw = granted(redis.claim(&of(&key, owner, READER)).await.unwrap()).raw;
        assert!(raw > last, "{raw} after {last}");
        last = raw;
    }
}

#[tokio::test]
async fn without_memory_readers_are_kept_and_let_go() {
    let (server, redis, key) = start().await;
    let (one, two) = (of(&key, 1, READER), of(&key, 2, READER));
    granted(redis.claim(&one).await.unwrap());
    granted(redis.claim(&two).await.unwrap());
    let mut writer = busy(redis.claim(&of(&key, 3, Mode::Exclusive)).await.unwrap());
    server.raw().text(&["CONFIG", "SET", "maxmemory", "1"]);
    let error = redis.claim(&of(&super::key("b"), 4, READER)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && !error.may_have_taken_effect(), "{error}");
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert!(matches!(renewed(&redis, &one).await, Renewed::Kept(left) if left == TERM));
    assert!(matches!(renewed(&redis, &of(&key, 3, Mode::Exclusive)).await, Renewed::Waiting(_)));
    assert!(released(&redis, &one).await && released(&redis, &two).await);
    pushed(&mut writer).await;
}

#[tokio::test]
async fn a_look_names_all_who_share_and_a_listing_their_key() {
    let (_server, redis, key) = start().await;
    let mut raws = Vec::new();
    for owner in [3, 1, 2] {
        raws.push(granted(redis.claim(&of(&key, owner, three(1))).await.unwrap()).raw);
    }
    let view = redis.look(&key).await.unwrap();
    assert_eq!(view.holders.iter().map(|one| one.raw.unwrap()).collect::<Vec<_>>(), raws);
    let first = &view.holders[0];
    assert_eq!((first.owner, first.mode, &first.value[..]), (Some(Owner::from_id(3)), three(1), &b"v"[..]));
    assert!(first.remaining <= TERM && first.since_unix_ms.is_some() && first.host.is_some());
    assert_eq!(view.physical[3..5], ["tenure:{a}:holders", "tenure:{a}:holds"]);
    assert_eq!(redis.list("", None).await.unwrap().keys, [key]);
}
