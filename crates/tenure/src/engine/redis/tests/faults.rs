//! Connections that break, and servers that freeze, lose data and restart.

use super::*;

#[tokio::test]
async fn forgotten_scripts_are_sent_again() {
    let (server, redis, key) = start().await;
    for round in 0..3_u128 {
        server.raw().text(&["SCRIPT", "FLUSH"]);
        let (first, second) = (claim(&key, 10 * round + 1, true), claim(&key, 10 * round + 2, true));
        granted(redis.claim(&first).await.unwrap());
        let mut waiting = busy(redis.claim(&second).await.unwrap());
        server.raw().text(&["SCRIPT", "FLUSH"]);
        released(&redis, &first).await;
        pushed(&mut waiting).await;
        server.raw().text(&["SCRIPT", "FLUSH"]);
        assert!(matches!(renewed(&redis, &second).await, Renewed::Kept(_)));
        released(&redis, &second).await;
    }
    // And known ones are not.
    let mut raw = server.raw();
    raw.text(&["CONFIG", "RESETSTAT"]);
    for _ in 0..10 {
        granted(redis.claim(&claim(&key, 77, true)).await.unwrap());
        released(&redis, &claim(&key, 77, true)).await;
    }
    let stats = raw.text(&["INFO", "commandstats"]);
    assert!(stats.contains("cmdstat_evalsha:calls=10") && !stats.contains("cmdstat_eval:"), "{stats}");
}

#[tokio::test]
async fn numbers_grow_across_flushall_and_a_lost_counter() {
    let (server, redis, key) = start().await;
    let mut last = granted(redis.claim(&claim(&key, 1, true)).await.unwrap()).raw;
    for n in 2..5 {
        server.raw().text(&["FLUSHALL"]);
        assert!(matches!(renewed(&redis, &claim(&key, n - 1, true)).await, Renewed::Lost));
        let grant = granted(redis.claim(&claim(&key, n, true)).await.unwrap());
        assert!(grant.raw > last, "{} after {last}", grant.raw);
        last = grant.raw;
        server.raw().number(&["DEL", "tenure:token"]);
        let mut waiting = busy(redis.claim(&claim(&key, 100 + n, true)).await.unwrap());
        released(&redis, &claim(&key, n, true)).await;
        let pushed = pushed(&mut waiting).await;
        assert!(pushed.raw > last);
        last = pushed.raw;
        released(&redis, &claim(&key, 100 + n, true)).await;
    }
}

#[tokio::test]
async fn a_restart_without_data_loses_the_hold_and_numbers_grow() {
    let mut server = Server::start();
    let (redis, key) = (impatient(&server.url()).await, key("a"));
    let first = granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    server.kill();
    let error = redis.claim(&claim(&key, 2, true)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let later = redis.claim(&claim(&key, 3, true)).await.unwrap_err();
    assert!(!later.may_have_taken_effect(), "{later}");
    assert!(matches!(renewed(&redis, &claim(&key, 1, true)).await, Renewed::Unknown(_)));
    server.run();
    // A request that is queued when the server is back is sent on the new socket.
    let again = loop {
        match redis.claim(&claim(&key, 4, true)).await {
            Ok(answer) => break granted(answer),
            Err(error) => assert!(!error.may_have_taken_effect(), "{error}"),
        }
    };
    assert!(again.raw > first.raw);
    assert!(matches!(renewed(&redis, &claim(&key, 1, true)).await, Renewed::Waiting(_) | Renewed::Lost));
}

#[tokio::test]
async fn a_restart_with_data_keeps_hold_and_places() {
    let mut server = Server::start_with(&["--appendonly", "yes", "--appendfsync", "always"]);
    let redis = client(&server).await;
    let key = key("a");
    let first = granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    server.kill();
    server.run();
    assert_eq!(woken(&mut waiting).await, Woken::Ask);
    let answer = renewed(&redis, &claim(&key, 2, true)).await;
    let Renewed::Waiting(mut waiting) = answer else { panic!("{answer:?}") };
    assert!(matches!(renewed(&redis, &claim(&key, 1, true)).await, Renewed::Kept(_)));
    released(&redis, &claim(&key, 1, true)).await;
    let grant = pushed(&mut waiting).await;
    assert!(grant.raw > first.raw);
}

#[tokio::test]
async fn a_lost_place_leaves_no_mailbox() {
    let (server, redis, key, mut waiting) = start_waiting().await;
    redis.mailboxes.ask_all();
    assert_eq!((&mut waiting.wake).await, Woken::Ask);
    server.raw().text(&["FLUSHALL"]);
    assert!(matches!(renewed(&redis, &claim(&key, 2, true)).await, Renewed::Lost));
    drop(waiting);
    assert_eq!(redis.mailboxes.count(), 0);
}

#[tokio::test]
async fn more_requests_than_the_bound_are_refused() {
    let (server, redis, key) = start().await;
    server.freeze();
    let stake = claim(&key, 1, true).stake();
    let (names, counter) = (Names::new("", &key).unwrap(), Counter::of_server(b"c"));
    let release = |n| redis.commands.request(lock::release(names, Owner::from_id(n as u128), &counter));
    let asked: Vec<_> = (0..client::MOST_OUTSTANDING).map(release).collect();
    let error = redis.release(&stake).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Full);
    assert!(!error.may_have_taken_effect());
    server.thaw();
    for answer in asked {
        assert_eq!(answer.await.unwrap(), Value::Int(0));
    }
    assert_eq!(redis.release(&stake).await.unwrap(), Released::WasLost);
}

#[tokio::test]
async fn a_frozen_server_costs_the_limit_and_answers_later_requests_rightly() {
    let server = Server::start();
    let (redis, key) = (impatient(&server.url()).await, key("a"));
    server.freeze();
    let begin = Instant::now();
    let error = redis.claim(&claim(&key, 1, true)).await.unwrap_err();
    assert!(error.may_have_taken_effect() && error.kind() == ErrorKind::Unavailable, "{error}");
    assert!((LIMIT..HANG).contains(&begin.elapsed()), "{:?}", begin.elapsed());
    server.thaw();
    // The late answer of the first claim belongs to it and to nothing else.
    assert_eq!(redis.release(&claim(&key, 1, true).stake()).await.unwrap(), Released::Released);
    let grant = granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
    assert!(grant.made);
    let holder = redis.look(&key).await.unwrap().holders.remove(0);
    assert_eq!(holder.owner, Some(Owner::from_id(2)));
}

#[tokio::test]
async fn a_server_frozen_for_long_gets_a_new_line() {
    let server = Server::start();
    let (redis, key) = (impatient(&server.url()).await, key("a"));
    server.freeze();
    redis.claim(&claim(&key, 1, true)).await.unwrap_err();
    tokio::time::sleep(LIMIT * 2).await;
    server.thaw();
    let mut raw = server.raw();
    // The client closed the old socket, so only the renewal connection is left.
    until("it is closed", || !raw.text(&["CLIENT", "LIST", "TYPE", "pubsub"]).contains("name=tenure")).await;
    // The claim that timed out took effect, so it is undone on the new socket.
    released(&redis, &claim(&key, 1, true)).await;
    granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
}

#[tokio::test]
async fn a_killed_connection_lets_waiters_ask_and_keeps_their_places() {
    let server = Server::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    let key = key("a");
    granted(holder.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(waiter.claim(&claim(&key, 2, true)).await.unwrap());
    server.raw().number(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    assert_eq!(woken(&mut waiting).await, Woken::Ask);
    let answer = renewed(&waiter, &claim(&key, 2, true)).await;
    let Renewed::Waiting(mut waiting) = answer else { panic!("{answer:?}") };
    assert_eq!(waiting.ahead, Some(0));
    // The holder's connection was killed too, and it may not have noticed yet.
    let _ = holder.look(&key).await;
    released(&holder, &claim(&key, 1, true)).await;
    pushed(&mut waiting).await;
}

#[tokio::test]
async fn a_lost_push_shows_when_the_place_is_refreshed() {
    let (_server, redis, key, mut waiting) = start_waiting().await;
    redis.mailboxes.ask_all();
    assert_eq!((&mut waiting.wake).await, Woken::Ask); // no listener now: as good as lost
    released(&redis, &claim(&key, 1, true)).await;
    let stake = claim(&key, 2, true).stake();
    assert!(matches!(redis.renew(std::slice::from_ref(&stake)).await[..], [Renewed::Kept(_)]));
    let grant = granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
    assert!(!grant.made);
    let _ = redis.release(&stake).await.unwrap();
    assert_eq!(redis.mailboxes.count(), 0);
}

#[tokio::test]
async fn a_full_memory_is_a_definite_refusal() {
    let (server, redis, key, mut waiting) = start_waiting().await;
    server.raw().text(&["CONFIG", "SET", "maxmemory", "1"]);
    let error = redis.claim(&claim(&super::key("b"), 3, true)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("out of memory") && !error.may_have_taken_effect(), "{error}");
    // A release still works, and hands the key to the waiter.
    assert_eq!(redis.release(&claim(&key, 1, true).stake()).await.unwrap(), Released::Released);
    pushed(&mut waiting).await;
}

#[tokio::test]
async fn many_tasks_share_flights_and_get_their_own_answers() {
    let server = Server::start();
    let redis = Arc::new(client(&server).await);
    let tasks: Vec<_> = (0..200_u128)
        .map(|n| {
            let redis = redis.clone();
            tokio::spawn(async move {
                let mut last = 0;
                for round in 0..20 {
                    let claim = claim(&key(&format!("k{n}")), n * 100 + round + 1, true);
                    let grant = granted(redis.claim(&claim).await.unwrap());
                    assert!(grant.raw > last);
                    last = grant.raw;
                    assert_eq!(redis.release(&claim.stake()).await.unwrap(), Released::Released);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
}
