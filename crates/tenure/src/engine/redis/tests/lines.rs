//! Connections that fall silent, lose replies or are cut.

use super::proxy::Proxy;
use super::*;

/// A server, a proxy in front of it, and a client with the usual time limit behind that.
async fn start_proxied() -> (Server, Arc<Proxy>, Redis) {
    let server = Server::start();
    let proxy = Proxy::start(&server).await;
    let redis = impatient(&proxy.url).await;
    (server, proxy, redis)
}

async fn arrived(server: &Server, key: &str) {
    let mut raw = server.raw();
    until("the claim arrives", || raw.number(&["EXISTS", key]) != 0).await;
}

/// A proxy that fails over behind an open connection, as those of some services do. The other server has the data, but for
/// the last numbers.
#[tokio::test]
async fn tokens_grow_across_a_fail_over_that_nobody_told() {
    let (first, second) = (Server::start(), Server::start());
    let proxy = Proxy::start(&first).await;
    let redis = connected(patient(&proxy.url)).await;
    let key = key("a");
    let before = granted(redis.claim(&claim(&key, 1, true)).await.unwrap()).raw;
    released(&redis, &claim(&key, 1, true)).await;
    second.raw().text(&["SET", "tenure:token", &(before - 1000).to_string()]);
    proxy.fail_over(&second);
    // The server's identity is trusted for almost this long.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let mut tries = (2..).map(|owner| claim(&key, owner, true));
    let after = loop {
        let claim = tries.next().unwrap();
        match redis.claim(&claim).await {
            Ok(answer) => break granted(answer).raw,
            Err(error) => {
                assert!(error.may_have_taken_effect(), "{error}");
                released(&redis, &claim).await;
            }
        }
    };
    assert!(after > before, "{after} after {before}");
}

#[tokio::test]
async fn a_silent_line_is_noticed_while_somebody_waits_for_a_message() {
    let (server, proxy, waiter) = start_proxied().await;
    let (holder, key) = (client(&server).await, key("a"));
    granted(holder.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(waiter.claim(&claim(&key, 2, true)).await.unwrap());
    proxy.swallow_answers();
    let begin = Instant::now();
    assert_eq!(woken(&mut waiting).await, Woken::Ask);
    assert!(begin.elapsed() < HANG, "{:?}", begin.elapsed());
}

#[tokio::test]
async fn a_swallowed_answer_is_unknown_and_can_be_undone() {
    let (server, proxy, redis) = start_proxied().await;
    let key = key("a");
    proxy.swallow_answers();
    let begin = Instant::now();
    let error = redis.claim(&claim(&key, 1, true)).await.unwrap_err();
    assert!(error.may_have_taken_effect(), "{error}");
    assert!(begin.elapsed() < HANG);
    arrived(&server, "a").await;
    let over = Instant::now() + HANG;
    while redis.release(&claim(&key, 1, true).stake()).await.is_err() {
        assert!(Instant::now() < over);
    }
    assert_eq!(server.raw().number(&["EXISTS", "a"]), 0);
}

/// Right after a reply the timer of the connection's task still runs; after an idle period the task must be woken to start it.
#[tokio::test]
async fn a_swallowed_answer_is_told_right_after_another_and_after_a_rest() {
    let server = Server::start();
    for rest in [Duration::ZERO, LIMIT * 2] {
        let proxy = Proxy::start(&server).await;
        let redis = impatient(&proxy.url).await;
        let stake = claim(&key("a"), 1, true).stake();
        assert_eq!(redis.release(&stake).await.unwrap(), Released::WasLost);
        tokio::time::sleep(rest).await;
        proxy.swallow_answers();
        let asked = tokio::time::timeout(HANG, redis.release(&stake));
        assert!(asked.await.expect("its limit").unwrap_err().may_have_taken_effect());
    }
}

#[tokio::test]
async fn a_cut_line_makes_what_is_under_way_unknown_and_the_next_request_goes_on() {
    let server = Server::start();
    let proxy = Proxy::start(&server).await;
    let redis = connected(patient(&proxy.url)).await;
    let key = key("a");
    proxy.swallow_answers();
    let first = claim(&key, 1, true);
    let in_flight = redis.claim(&first);
    let cutting = async {
        arrived(&server, "a").await;
        proxy.cut();
    };
    let (answer, ()) = tokio::join!(in_flight, cutting);
    let error = answer.unwrap_err();
    assert!(error.may_have_taken_effect() && error.to_string().contains("closed"), "{error}");
    assert_eq!(redis.release(&first.stake()).await.unwrap(), Released::Released);
    granted(redis.claim(&claim(&key, 2, true)).await.unwrap());
}

/// One connection detects the demotion, and both move to the new primary.
#[tokio::test]
async fn a_server_that_was_made_a_replica_is_left() {
    let (old, new) = (Server::start(), Server::start());
    let proxy = Proxy::start(&old).await;
    let redis = connected(patient(&proxy.url)).await;
    let (before, after) = (claim(&key("a"), 1, true), claim(&key("a"), 2, true));
    let first = granted(redis.claim(&before).await.unwrap());
    proxy.lead_to(&new);
    old.raw().text(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    let refused = redis.claim(&claim(&key("b"), 3, true)).await.unwrap_err();
    assert!(refused.to_string().contains("READONLY") && !refused.may_have_taken_effect(), "{refused}");
    let second = granted(redis.claim(&after).await.unwrap());
    assert!(second.raw > first.raw);
    let renewed = redis.renew(&[before.stake(), after.stake()]).await;
    assert!(matches!(renewed[..], [Renewed::Lost, Renewed::Kept(_)]), "{renewed:?}");
    assert_eq!(new.raw().text(&["CLIENT", "LIST"]).matches("name=tenure").count(), 2);
}

/// What the old server granted is not confirmed by replicas of the new one.
#[tokio::test]
async fn replicas_of_another_server_do_not_count() {
    let (old, new) = (Server::start(), Server::start_with(&["--repl-diskless-sync-delay", "0"]));
    let replica = Server::start_with(&["--replicaof", "127.0.0.1", &new.port().to_string()]);
    let proxy = Proxy::start(&old).await;
    let url = format!("{}?min_replicas=1&ack_timeout=2s&timeout=60s", proxy.url);
    let redis = connected(Redis::options(&url).unwrap()).await;
    let alone = redis.claim(&claim(&key("a"), 1, true)).await.unwrap_err();
    assert!(alone.to_string().contains("0 of the 1") && !alone.may_have_taken_effect(), "{alone}");
    let mut raw = new.raw();
    raw.text(&["SET", "b", "1"]);
    assert_eq!(raw.number(&["WAIT", "1", "60000"]), 1);
    // The connection that runs WAIT reconnects first.
    proxy.lead_to(&new);
    assert!(old.raw().kill_client(&["CLIENT", "LIST"], "cmd=wait"));
    let error = redis.claim(&claim(&key("a"), 2, true)).await.unwrap_err();
    assert!(error.may_have_taken_effect() && error.to_string().contains("another server"), "{error}");
    assert_eq!(old.raw().number(&["EXISTS", "a"]), 1);
    let held = claim(&key("a"), 3, true);
    granted(redis.claim(&held).await.unwrap());
    assert_eq!(new.raw().number(&["EXISTS", "a"]), 1);
    // Records are waited for, too.
    let record = Record(b"done".to_vec());
    redis.note(&held.stake(), &record).await.unwrap();
    drop(replica);
    let error = redis.note(&held.stake(), &record).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
}

#[tokio::test]
async fn a_dropped_release_is_carried_out() {
    let (server, redis, key) = start().await;
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    // Also where the script has to be sent again.
    server.raw().text(&["SCRIPT", "FLUSH"]);
    let stake = claim(&key, 1, true).stake();
    let _ = poll_once(&mut redis.release(&stake));
    until("the key is free", || server.raw().number(&["EXISTS", "a"]) != 1).await;
}

#[tokio::test]
async fn a_dropped_claim_that_was_not_sent_never_is() {
    let mut server = Server::start();
    let redis = client(&server).await;
    let (gone, stays) = (key("gone"), key("stays"));
    server.kill();
    // Makes the client notice the broken connection.
    let _ = tokio::time::timeout(DEFAULT_REQUEST_LIMIT, redis.release(&claim(&gone, 9, true).stake())).await;
    let _ = poll_once(&mut redis.claim(&claim(&gone, 1, true)));
    let second = claim(&stays, 2, true);
    let carried = redis.claim(&second);
    let running = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        server.run();
    };
    let (answer, ()) = tokio::join!(carried, running);
    granted(answer.unwrap());
    assert_eq!(server.raw().number(&["EXISTS", "gone"]), 0);
}

/// A request whose time ran out while it waited for a socket fails, but the new socket is kept.
#[tokio::test]
async fn a_new_line_is_not_given_up_for_what_was_asked_before_it() {
    let server = Server::start();
    let options = Redis::options(&server.url()).unwrap().request_limit(LIMIT);
    let shared = Connection::for_renewals(&options, &Arc::default(), &tokio::runtime::Handle::current());
    shared.lock().enqueue(Request::one(b"PING\r\n".to_vec())).unwrap();
    let (_reader, writer) = handshake::open(&options).await.unwrap();
    tokio::time::sleep(LIMIT * 2).await;
    let before = tokio::time::Instant::now();
    shared.lock().begin(writer, None);
    std::future::poll_fn(|cx| std::task::Poll::Ready(shared.poll_write(true, cx).map(drop))).await.unwrap();
    assert!(shared.lock().has_in_flight());
    assert!(!shared.lock().check_limits(before).1);
    let now = tokio::time::Instant::now();
    assert!(shared.lock().check_limits(now + LIMIT * 4).1, "one that stays silent is given up");
}
