//! Queues, notifications, and waiters that never take their grant.

use super::*;

#[tokio::test]
async fn a_release_hands_the_key_over_in_order_of_arrival() {
    let server = Server::start();
    let (one, two) = (client(&server).await, client(&server).await);
    let key = key("a");
    let mut last = granted(one.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiters = Vec::new();
    for n in 2..6 {
        let engine = if n % 2 == 0 { &one } else { &two };
        let waiting = busy(engine.claim(&claim(&key, n, true)).await.unwrap());
        assert_eq!(waiting.ahead, Some(usize::try_from(n).unwrap() - 2));
        waiters.push((n, engine, waiting));
    }
    assert_eq!(one.look(&key).await.unwrap().waiters, [2, 3, 4, 5].map(Owner::from_id));
    let mut holder: (u128, &Redis) = (1, &one);
    for (n, engine, mut waiting) in waiters {
        assert_eq!(holder.1.release(&claim(&key, holder.0, true).stake()).await.unwrap(), Released::Released);
        let grant = pushed(&mut waiting).await;
        assert!(!grant.made && grant.raw > last.raw);
        assert_eq!(grant.term, crate::pushed_term(TERM));
        assert!(matches!(renewed(engine, &claim(&key, n, true)).await, Renewed::Kept(term) if term == TERM));
        last = grant;
        holder = (n, engine);
    }
    let _ = holder.1.release(&claim(&key, holder.0, true).stake()).await.unwrap();
    assert!(one.look(&key).await.unwrap().holders.is_empty());
    assert_eq!(server.raw().number(&["DBSIZE"]), 2);
}

#[tokio::test]
async fn a_try_waits_for_nothing_and_leaves_nothing() {
    let (_server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    busy(redis.claim(&claim(&key, 2, false)).await.unwrap());
    assert!(redis.look(&key).await.unwrap().waiters.is_empty());
    assert_eq!(redis.mailboxes.count(), 0);
}

#[tokio::test]
async fn a_waiter_that_gives_up_leaves_the_queue() {
    let (_server, redis, key, _second) = start_waiting().await;
    let mut third = busy(redis.claim(&claim(&key, 3, true)).await.unwrap());
    assert_eq!(redis.release(&claim(&key, 2, true).stake()).await.unwrap(), Released::Released);
    released(&redis, &claim(&key, 1, true)).await;
    pushed(&mut third).await;
}

#[tokio::test]
async fn a_grant_for_nobody_is_handed_on() {
    let (_server, redis, key, second) = start_waiting().await;
    drop(second);
    let mut third = busy(redis.claim(&claim(&key, 3, true)).await.unwrap());
    released(&redis, &claim(&key, 1, true)).await;
    pushed(&mut third).await;
}

#[tokio::test]
async fn a_message_that_was_not_read_does_not_hand_back_a_later_hold() {
    let (server, redis, key, waiting) = start_waiting().await;
    released(&redis, &claim(&key, 1, true)).await;
    // A refresh reports the hold. The hold expires before the owner requests a number, as when the process stalls; the
    // notification stays unread.
    assert!(matches!(renewed(&redis, &claim(&key, 2, true)).await, Renewed::Kept(_)));
    server.raw().number(&["DEL", "a"]);
    assert!(granted(redis.claim(&claim(&key, 2, false)).await.unwrap()).made);
    drop(waiting);
    // On the same connection, after any release that was sent.
    assert_eq!(redis.look(&key).await.unwrap().holders.len(), 1);
    assert_eq!(server.raw().number(&["EXISTS", "a"]), 1);
}

#[tokio::test]
async fn a_dead_waiter_at_the_head_is_skipped() {
    let server = Server::start();
    let (one, dead, two) = (client(&server).await, client(&server).await, client(&server).await);
    let key = key("a");
    granted(one.claim(&claim(&key, 1, true)).await.unwrap());
    let _gone = busy(dead.claim(&claim(&key, 2, true)).await.unwrap());
    let mut third = busy(two.claim(&claim(&key, 3, true)).await.unwrap());
    dead.background.stop();
    until("its channel is gone", || server.raw().texts(&["PUBSUB", "CHANNELS"]).len() <= 2).await;
    let begin = Instant::now();
    released(&one, &claim(&key, 1, true)).await;
    pushed(&mut third).await;
    assert!(begin.elapsed() < HANG);
}

#[tokio::test]
async fn a_place_that_is_not_refreshed_is_lost_and_one_that_is_stays() {
    let (_server, redis, key, _lazy) = start_waiting().await;
    let mut eager = busy(redis.claim(&claim(&key, 3, true)).await.unwrap());
    // A queue entry lasts three seconds at most.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(3500) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let answer = redis.renew(&[claim(&key, 3, true).stake()]).await;
        assert!(matches!(answer[..], [Renewed::Waiting(_)]), "{answer:?}");
    }
    assert!(matches!(renewed(&redis, &claim(&key, 2, true)).await, Renewed::Lost));
    released(&redis, &claim(&key, 1, true)).await;
    pushed(&mut eager).await;
}

#[tokio::test]
async fn a_newcomer_that_passes_a_queue_hands_the_key_over() {
    let (server, redis, key, mut second) = start_waiting().await;
    // As if it had expired just now.
    server.raw().number(&["DEL", "a"]);
    let mut third = busy(redis.claim(&claim(&key, 3, true)).await.unwrap());
    assert_eq!(third.ahead, Some(0));
    let grant = pushed(&mut second).await;
    server.raw().number(&["DEL", "a"]);
    assert!(busy(redis.claim(&claim(&key, 4, false)).await.unwrap()).ahead.is_none());
    assert!(pushed(&mut third).await.raw > grant.raw);
}

#[tokio::test]
async fn a_queue_of_the_dead_stops_nobody() {
    let server = Server::start();
    let (redis, dead) = (client(&server).await, client(&server).await);
    let key = key("a");
    granted(dead.claim(&claim(&key, 1, true)).await.unwrap());
    drop(busy(dead.claim(&claim(&key, 2, true)).await.unwrap()));
    dead.background.stop();
    until("its channel is gone", || server.raw().texts(&["PUBSUB", "CHANNELS"]).len() <= 1).await;
    server.raw().number(&["DEL", "a"]);
    let grant = granted(redis.claim(&claim(&key, 3, true)).await.unwrap());
    assert!(grant.made && grant.term == TERM);
    assert!(server.raw().number(&["PTTL", "a"]) > 20_000);
}

#[tokio::test]
async fn after_an_expiry_the_refresh_of_any_place_serves_the_head() {
    let (server, redis, key) = start().await;
    let (brief, begun) = (super::key("brief"), Instant::now());
    granted(
        redis.claim(&Claim { term: Duration::from_millis(100), ..claim(&brief, 8, true) }).await.unwrap(),
    );
    match redis.claim(&claim(&brief, 9, true)).await.unwrap() {
        Answer::Busy(waiting) => assert!(waiting.ask_within <= Duration::from_millis(102)),
        Answer::Granted(_) => assert!(begun.elapsed() >= Duration::from_millis(99)),
    }
    // This hold expires only after both waiters are queued.
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut second = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    let _third = busy(redis.claim(&claim(&key, 3, true)).await.unwrap());
    assert_eq!(server.raw().number(&["PEXPIRE", "a", "1"]), 1);
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(matches!(renewed(&redis, &claim(&key, 3, true)).await, Renewed::Waiting(_)));
    pushed(&mut second).await;
    assert!(matches!(renewed(&redis, &claim(&key, 2, true)).await, Renewed::Kept(_)));
}

#[tokio::test]
async fn a_foreign_holder_excludes_and_is_asked_again_soon() {
    let (server, redis, key) = start().await;
    server.raw().text(&["SET", "a", "foreign-secret", "NX", "PX", "20000"]);
    let waiting = busy(redis.claim(&claim(&key, 1, true)).await.unwrap());
    assert!(!waiting.holder.unwrap().contains("secret"));
    assert!((Duration::from_millis(50)..Duration::from_millis(200)).contains(&waiting.ask_within));
    assert_eq!(redis.release(&claim(&key, 2, true).stake()).await.unwrap(), Released::WasLost);
    let answer = redis.renew(&[claim(&key, 1, true).stake()]).await;
    assert!(matches!(&answer[..], [Renewed::Waiting(busy)] if busy.ask_within < Duration::from_millis(200)));
    let holder = redis.look(&key).await.unwrap().holders.remove(0);
    assert_eq!((holder.owner, holder.value), (None, Vec::new()));
}

/// Acquires as the core does: waits for the notification, and refreshes the queue entry when that is due.
async fn enter(redis: &Redis, key: &Key, owner: &mut u128) -> u64 {
    'acquisition: loop {
        *owner += 1_000;
        let claim = claim(key, *owner, true);
        let mut waiting = match redis.claim(&claim).await.unwrap() {
            Answer::Granted(grant) => return grant.raw,
            Answer::Busy(waiting) => waiting,
        };
        let mut ask_within = waiting.ask_within;
        let mut asleep = true;
        loop {
            tokio::select! {
                biased;
                woken = &mut waiting.wake, if asleep => match woken {
                    Woken::Granted(grant) => return grant.raw,
                    Woken::Ask => asleep = false,
                },
                () = tokio::time::sleep(ask_within) => {}
            }
            match redis.renew(&[claim.stake()]).await.remove(0) {
                Renewed::Waiting(busy) => ask_within = busy.ask_within,
                Renewed::Kept(_) => return granted(redis.claim(&claim).await.unwrap()).raw,
                Renewed::Lost => continue 'acquisition,
                Renewed::Unknown(_) => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_clients_hand_one_key_around_while_renewal_lines_break() {
    let server = Server::start();
    let key = key("a");
    // The holder and the last number: what the lock protects.
    let protected = Arc::new(std::sync::Mutex::new((None, 0)));
    let mut clients = Vec::new();
    for n in 1..=8_u128 {
        let (redis, key, protected) = (client(&server).await, key.clone(), protected.clone());
        clients.push(tokio::spawn(async move {
            let mut owner = n;
            for _ in 0..50 {
                let raw = enter(&redis, &key, &mut owner).await;
                let before = std::mem::replace(&mut *protected.lock().unwrap(), (Some(owner), raw));
                assert_eq!(before.0, None, "{owner} entered beside another");
                assert!(raw > before.1, "{raw} after {}", before.1);
                tokio::task::yield_now().await;
                protected.lock().unwrap().0 = None;
                while redis.release(&claim(&key, owner, true).stake()).await.is_err() {}
            }
        }));
    }
    let mut raw = server.raw();
    while !clients.iter().all(tokio::task::JoinHandle::is_finished) {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // Renewal connections break and scripts are flushed; no client may notice. Claim connections are spared: undoing an
        // unknown claim is the core's job.
        raw.kill_client(&["CLIENT", "LIST", "TYPE", "normal"], "name=tenure");
        raw.text(&["SCRIPT", "FLUSH"]);
    }
    for client in clients {
        client.await.unwrap();
    }
    assert!(server.raw().number(&["EXISTS", "a"]) == 0);
}
