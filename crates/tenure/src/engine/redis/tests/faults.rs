//! Connections that break, and servers that freeze, lose data and restart.

use std::time::Instant;

use super::*;

const LIMIT: Duration = DEFAULT_REQUEST_LIMIT;

#[tokio::test]
async fn forgotten_scripts_are_sent_again() {
    let (server, redis, key) = start().await;
    for round in 0..3_u128 {
        server.raw().text(&["SCRIPT", "FLUSH"]);
        let (first, second) = (claim(&key, 10 * round + 1, true), claim(&key, 10 * round + 2, true));
        granted(redis.claim(&first).await.unwrap());
        let mut waiting = busy(redis.claim(&second).await.unwrap());
        server.raw().text(&["SCRIPT", "FLUSH"]);
        let _ = redis.release(&first.stake()).await.unwrap();
        pushed(&mut waiting).await;
        server.raw().text(&["SCRIPT", "FLUSH"]);
        assert!(matches!(redis.renew(&[second.stake()]).await[..], [Renewed::Kept(_)]));
        let _ = redis.release(&second.stake()).await.unwrap();
    }
    // And known ones are not.
    let mut raw = server.raw();
    raw.text(&["CONFIG", "RESETSTAT"]);
    for _ in 0..10 {
        granted(redis.claim(&claim(&key, 77, true)).await.unwrap());
        let _ = redis.release(&claim(&key, 77, true).stake()).await.unwrap();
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
        assert!(matches!(redis.renew(&[claim(&key, n - 1, true).stake()]).await[..], [Renewed::Lost]));
        let grant = granted(redis.claim(&claim(&key, n, true)).await.unwrap());
        assert!(grant.raw > last, "{} after {last}", grant.raw);
        last = grant.raw;
        server.raw().number(&["DEL", "tenure:token"]);
        let mut waiting = busy(redis.claim(&claim(&key, 100 + n, true)).await.unwrap());
        let _ = redis.release(&claim(&key, n, true).stake()).await.unwrap();
        let pushed = pushed(&mut waiting).await;
        assert!(pushed.raw > last);
        last = pushed.raw;
        let _ = redis.release(&claim(&key, 100 + n, true).stake()).await.unwrap();
    }
}

#[tokio::test]
async fn a_restart_without_data_loses_the_hold_and_numbers_grow() {
    let mut server = Server::start();
    let redis = client_with(&server, LIMIT).await;
    let key = key("a");
    let first = granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    server.kill();
    let error = redis.claim(&claim(&key, 2, true)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let later = redis.claim(&claim(&key, 3, true)).await.unwrap_err();
    assert!(!later.may_have_taken_effect(), "{later}");
    assert!(matches!(redis.renew(&[claim(&key, 1, true).stake()]).await[..], [Renewed::Unknown(_)]));
    server.run();
    // A request that is queued when the server is back is sent on the new socket.
    let again = loop {
        match redis.claim(&claim(&key, 4, true)).await {
            Ok(answer) => break granted(answer),
            Err(error) => assert!(!error.may_have_taken_effect(), "{error}"),
        }
    };
    assert!(again.raw > first.raw);
    assert!(matches!(
        redis.renew(&[claim(&key, 1, true).stake()]).await[..],
        [Renewed::Waiting(_) | Renewed::Lost]
    ));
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
    let mut answer = redis.renew(&[claim(&key, 2, true).stake()]).await;
    let Some(Renewed::Waiting(mut waiting)) = answer.pop() else { panic!("{answer:?}") };
    assert!(matches!(redis.renew(&[claim(&key, 1, true).stake()]).await[..], [Renewed::Kept(_)]));
    let _ = redis.release(&claim(&key, 1, true).stake()).await.unwrap();
    let grant = pushed(&mut waiting).await;
    assert!(grant.raw > first.raw);
}

#[tokio::test]
async fn a_lost_place_leaves_no_mailbox() {
    let (server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    redis.mailboxes.ask_all();
    assert_eq!((&mut waiting.wake).await, Woken::Ask);
    server.raw().text(&["FLUSHALL"]);
    assert!(matches!(redis.renew(&[claim(&key, 2, true).stake()]).await[..], [Renewed::Lost]));
    drop(waiting);
    assert_eq!(redis.mailboxes.count(), 0);
}

#[tokio::test]
async fn more_requests_than_the_bound_are_refused() {
    let server = Server::start();
    let redis = client_with(&server, Duration::from_secs(60)).await;
    server.freeze();
    let stake = claim(&key("a"), 1, true).stake();
    let mut asked = Vec::new();
    for n in 0..client::MOST_OUTSTANDING {
        let request = lock::release(
            Names::new("", &key("a")).unwrap(),
            Owner::from_id(n as u128),
            &Counter::of_server(b"c"),
        );
        asked.push(redis.commands.request(request));
    }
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
    let redis = client_with(&server, LIMIT).await;
    let key = key("a");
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
    let redis = client_with(&server, LIMIT).await;
    let key = key("a");
    server.freeze();
    redis.claim(&claim(&key, 1, true)).await.unwrap_err();
    tokio::time::sleep(LIMIT * 2).await;
    server.thaw();
    let mut raw = server.raw();
    // The client closed the old socket, so only the renewal connection is left.
    let over = Instant::now() + HANG;
    while raw.text(&["CLIENT", "LIST", "TYPE", "pubsub"]).contains("name=tenure") {
        assert!(Instant::now() < over);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The claim that timed out took effect, so it is undone on the new socket.
    let _ = redis.release(&claim(&key, 1, true).stake()).await.unwrap();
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
    let mut answer = waiter.renew(&[claim(&key, 2, true).stake()]).await;
    let Some(Renewed::Waiting(mut waiting)) = answer.pop() else { panic!("{answer:?}") };
    assert_eq!(waiting.ahead, Some(0));
    // The holder's connection was killed too, and it may not have noticed yet.
    let _ = holder.look(&key).await;
    let _ = holder.release(&claim(&key, 1, true).stake()).await.unwrap();
    pushed(&mut waiting).await;
}

#[tokio::test]
async fn a_lost_push_shows_when_the_place_is_refreshed() {
    let (_server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    redis.mailboxes.ask_all();
    let mut wake = waiting.wake;
    assert_eq!((&mut wake).await, Woken::Ask); // no listener now: as good as lost
    let _ = redis.release(&claim(&key, 1, true).stake()).await.unwrap();
    let stake = claim(&key, 2, true).stake();
    assert!(matches!(redis.renew(std::slice::from_ref(&stake)).await[..], [Renewed::Kept(_)]));
    let grant = granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
    assert!(!grant.made);
    let _ = redis.release(&stake).await.unwrap();
    assert_eq!(redis.mailboxes.count(), 0);
}

#[tokio::test]
async fn a_full_memory_is_a_definite_refusal() {
    let (server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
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
