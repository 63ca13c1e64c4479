//! Connections that fall silent, fill up, break, or lead to another server.

use std::net::SocketAddr;

use tenure::engine::redis::DEFAULT_REQUEST_LIMIT as LIMIT;
use tenure::engine::{LockEntry, Released, RenewRequest, Woken};
use tenure_lab::proxy::{Proxy, Resp, Verdict};
use tenure_lab::server::Member;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::*;
use crate::support::{connect, take_a_turn};

/// Returns a proxy to the server, and a client behind it with this timeout.
async fn proxied(server: &RedisServer, limit: Duration) -> (Proxy, Redis) {
    let proxy = Proxy::start(server.address(), Resp).unwrap();
    let redis = open(patient(&format!("redis://{}?restart_wait=0", proxy.address())).request_limit(limit))
        .await
        .unwrap();
    (proxy, redis)
}

#[tokio::test]
async fn a_late_reply_belongs_to_the_request_that_timed_out() {
    let server = server(&[]);
    let (_proxy, redis) = proxied(&server, LIMIT).await;
    server.pause().unwrap();
    let begun = Instant::now();
    let error = redis.fails(&acquire_request("a", 1, ALONE)).await;
    assert!(error.may_have_taken_effect() && error.kind() == ErrorKind::Unavailable, "{error}");
    assert!(begun.elapsed() >= LIMIT, "{:?}", begun.elapsed());
    server.resume().unwrap();
    redis.released(&acquire_request("a", 1, ALONE)).await;
    assert!(redis.granted(&acquire_request("a", 2, ALONE)).await.made);
}

/// Right after a reply the timer of the connection's task still runs; after an idle period the task must be woken to
/// start it.
#[tokio::test]
async fn an_unresponsive_socket_is_replaced_after_a_reply_and_after_an_idle_period() {
    let server = server(&[]);
    for rest in [Duration::ZERO, LIMIT * 2] {
        let (proxy, redis) = proxied(&server, LIMIT).await;
        let mine = acquire_request("a", 1, ALONE);
        assert_eq!(redis.release(&mine.lock_entry()).await.unwrap(), Released::WasLost);
        tokio::time::sleep(rest).await;
        proxy.rule(|message| if message.answers("tenure:") { Verdict::Mute } else { Verdict::Pass });
        assert!(in_time(redis.fails(&mine)).await.may_have_taken_effect());
        until("only the socket for renewals is open", HANG, async || proxy.open() == 1).await;
        proxy.heal();
        // The acquire request took effect, and is undone on a new socket.
        redis.released(&mine).await;
    }
}

#[tokio::test]
async fn a_cut_leaves_requests_in_flight_unknown_and_the_next_request_succeeds() {
    let server = server(&[]);
    let (proxy, redis) = proxied(&server, HANG).await;
    proxy.rule(|message| if message.answers("INCR") { Verdict::Cut } else { Verdict::Pass });
    let error = redis.fails(&acquire_request("a", 1, ALONE)).await;
    assert!(error.may_have_taken_effect() && error.to_string().contains("closed"), "{error}");
    proxy.heal();
    redis.released(&acquire_request("a", 1, ALONE)).await;
}

#[tokio::test]
async fn a_silent_socket_is_noticed_while_a_notification_is_awaited() {
    let (server, holder) = start().await;
    let (proxy, waiter) = proxied(&server, LIMIT).await;
    holder.granted(&acquire_request("a", 1, ALONE)).await;
    let waiting = waiter.busy(&acquire_request("a", 2, ALONE)).await;
    proxy.half_open();
    assert_eq!(in_time(waiting.wake).await, Woken::Ask);
}

/// A mailbox that is left behind shows as a PING every second.
#[tokio::test]
async fn no_mailbox_is_left_by_a_try_a_lost_entry_or_an_unread_notification() {
    let (server, holder) = start().await;
    let (proxy, redis) = proxied(&server, HANG).await;
    let held = acquire_request("a", 1, ALONE);
    let lost = acquire_request("b", 2, ALONE);
    let served = acquire_request("a", 3, ALONE);
    redis.granted(&held).await;
    holder.granted(&acquire_request("b", 4, ALONE)).await;
    redis.busy(&attempt("a", 5, ALONE)).await;
    let waiting = [redis.busy(&lost).await, redis.busy(&served).await];
    // After the reconnect nothing listens to their mailboxes.
    run(&server, "CLIENT KILL TYPE pubsub");
    for busy in waiting {
        assert_eq!(in_time(busy.wake).await, Woken::Ask);
    }
    run(&server, "DEL tenure:{b}:queue tenure:{b}:entries");
    assert!(matches!(redis.renew(&RenewRequest::new(&[lost.lock_entry()])).await[..], [Renewed::Lost]));
    redis.released(&held).await;
    redis.kept(&served).await;
    assert!(!redis.granted(&served).await.made);
    redis.released(&served).await;
    let before = proxy.requests();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(proxy.requests(), before, "{}", proxy.last());
}

#[tokio::test]
async fn a_waiter_keeps_its_position_after_a_killed_connection_or_a_restart_with_data() {
    let (server, redis) = start().await;
    for restarts in [false, true] {
        let holder = acquire_request("a", 1, ALONE);
        let waiter = acquire_request("a", 2, ALONE);
        let first = redis.granted(&holder).await;
        let waiting = redis.busy(&waiter).await;
        keep_queue_entries(&server, "a");
        match restarts {
            true => server.restart(Data::Kept).unwrap(),
            false => _ = run(&server, "CLIENT KILL TYPE pubsub"),
        }
        assert_eq!(in_time(waiting.wake).await, Woken::Ask);
        let waiting = redis.waiting(&waiter).await;
        assert_eq!(waiting.ahead, Some(0));
        redis.released(&holder).await;
        assert!(pushed(waiting).await.raw > first.raw);
        redis.released(&waiter).await;
    }
}

#[tokio::test]
async fn an_acquire_that_waits_for_a_socket_is_sent_unless_it_timed_out_or_was_dropped() {
    let server = server(&[]);
    let (proxy, redis) = proxied(&server, LIMIT).await;
    proxy.refuse(true);
    proxy.cut();
    // This one may be written before the cut is noticed.
    assert_eq!(redis.fails(&acquire_request("first", 1, ALONE)).await.kind(), ErrorKind::Unavailable);
    let late = acquire_request("late", 2, ALONE);
    assert_refused(&redis.fails(&late).await, ErrorKind::Unavailable, "could not be sent");
    assert!(matches!(redis.renew(&RenewRequest::new(&[late.lock_entry()])).await[..], [Renewed::Unknown(_)]));
    let _ = poll_once(&mut redis.acquire(&acquire_request("dropped", 3, ALONE)));
    let stays = acquire_request("stays", 4, ALONE);
    let mut queued = redis.acquire(&stays);
    assert!(poll_once(&mut queued).is_pending());
    proxy.heal();
    grant_of(queued.await);
    assert_eq!(number(&server, "EXISTS late dropped"), 0);
}

#[tokio::test]
async fn a_dropped_release_is_executed_even_if_its_script_must_be_resent() {
    let (server, redis) = start().await;
    let mine = acquire_request("a", 1, ALONE);
    redis.granted(&mine).await;
    run(&server, "SCRIPT FLUSH");
    let _ = poll_once(&mut redis.release(&mine.lock_entry()));
    until("the key is free", HANG, async || number(&server, "EXISTS a") == 0).await;
}

#[tokio::test]
async fn r14_requests_beyond_the_limit_are_rejected() {
    let (server, redis) = start().await;
    let mine = acquire_request("a", 1, ALONE);
    // The server knows the script from now on.
    redis.gone(&mine).await;
    server.pause().unwrap();
    let entry = mine.lock_entry();
    let mut asked: Vec<_> = (0..65_536).map(|_| redis.release(&entry)).collect();
    assert!(asked.iter_mut().all(|release| poll_once(release).is_pending()));
    assert_refused(&redis.release(&entry).await.unwrap_err(), ErrorKind::Full, "outstanding");
    server.resume().unwrap();
    for release in asked {
        assert_eq!(release.await.unwrap(), Released::WasLost);
    }
    redis.gone(&mine).await;
}

#[tokio::test]
async fn r16_thousands_of_renewals_get_their_own_replies_even_if_the_script_must_be_resent() {
    let (server, redis) = start().await;
    let requests: Vec<AcquireRequest> =
        (0..5000).map(|n| acquire_request(&format!("k{n}"), n + 1, ALONE)).collect();
    for request in requests.iter().step_by(100) {
        redis.granted(request).await;
    }
    run(&server, "SCRIPT FLUSH");
    let renewed = redis
        .renew(&RenewRequest::new(
            &requests.iter().map(AcquireRequest::lock_entry).collect::<Vec<LockEntry>>(),
        ))
        .await;
    assert_eq!(renewed.len(), 5000);
    for (n, renewed) in renewed.iter().enumerate() {
        let right =
            if n % 100 == 0 { matches!(renewed, Renewed::Kept(_)) } else { matches!(renewed, Renewed::Lost) };
        assert!(right, "{n}: {renewed:?}");
    }
}

// In the next tests, the server behind one address changes.

/// A service's load balancer: its URL, and the server to which it leads. A notified change also moves the open
/// connections.
async fn balancer(first: &RedisServer) -> (String, watch::Sender<SocketAddr>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}?restart_wait=0", listener.local_addr().unwrap());
    let target = watch::Sender::new(first.address());
    let carry = async |mut client: TcpStream, mut target: watch::Receiver<SocketAddr>| {
        let mut is_moved = false;
        loop {
            let address = *target.borrow();
            let mut server = TcpStream::connect(address).await.unwrap();
            if is_moved {
                server.write_all(b"HELLO 3\r\n").await.unwrap();
                assert!(server.read(&mut [0; 4096]).await.unwrap() > 0);
            }
            tokio::select! {
                biased;
                _ = target.changed() => is_moved = true,
                _ = copy_bidirectional(&mut client, &mut server) => return,
            }
        }
    };
    let current = target.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(carry(client, current.subscribe()));
        }
    });
    (url, target)
}

/// Only new connections reach this server.
fn lead_to(balancer: &watch::Sender<SocketAddr>, server: &RedisServer) {
    balancer.send_if_modified(|address| {
        *address = server.address();
        false
    });
}

/// The other server has the data, except for the latest tokens. Several tasks acquire concurrently after a pause.
#[tokio::test]
async fn r6_tokens_grow_across_a_failover_behind_an_open_connection() {
    let first = server(&[]);
    let second = server(&[]);
    let (url, balancer) = balancer(&first).await;
    let redis = client(&url).await;
    // The counter is above the connection's token floor, so only the server's identity shows that tokens are missing.
    let replicated = redis.granted(&acquire_request("a", 1, ALONE)).await.raw;
    run(&second, &format!("SET tenure:token {replicated}"));
    let (requests, mut before): (Vec<_>, _) =
        ((2..10).map(|n| acquire_request(&n.to_string(), n, ALONE)).collect(), 0);
    for request in &requests {
        before = redis.granted(request).await.raw;
    }
    balancer.send_replace(second.address());
    // The server's identity is trusted for almost this long.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let again = requests.iter().map(async |request| match redis.acquire(request).await {
        Ok(answer) => grant_of(Ok(answer)).raw,
        Err(error) => {
            assert!(error.may_have_taken_effect(), "{error}");
            redis.granted(request).await.raw
        }
    });
    let after = futures_util::future::join_all(again).await;
    assert!(after.iter().all(|after| *after > before), "{after:?} after {before}");
}

/// This imitates a demotion and a promotion, during which the node has missed the last token. No lease is lost.
#[tokio::test]
async fn r6_tokens_grow_across_a_new_replication_id_behind_an_open_connection() {
    let extra = ["--enable-debug-command", "yes"].map(str::to_owned).to_vec();
    let node =
        RedisServer::start(RedisOptions { member: Member::Alone, extra, ..Default::default() }).unwrap();
    let tenure =
        connect(format!("redis+cluster://{}?restart_wait=0&timeout=60s&ttl=1h", node.address())).await;
    let held = tenure.mutex("{a}held").acquire().await.unwrap();
    let before = take_a_turn(tenure.mutex("a")).await;
    let counter = run(&node, "KEYS *:token").texts().remove(0);
    let id = run(&node, &format!("HKEYS {counter}")).texts().remove(0);
    run(&node, &format!("HINCRBY {counter} {id} -1"));
    run(&node, "DEBUG CHANGE-REPL-ID");
    tokio::time::sleep(Duration::from_secs(11)).await;
    // The test repeats the acquire request itself, because the core does so only within a second.
    let mine = acquire_request("a", 1, ALONE);
    let after = match tenure.engine().acquire(&mine).await {
        Err(error) if error.may_have_taken_effect() => tenure.engine().granted(&mine).await,
        answer => grant_of(answer),
    };
    assert!(after.raw > before.raw(), "{after:?} after {before}");
    assert_eq!(held.release().await.unwrap(), Released::Released);
}

/// One connection detects the demotion, and both move to the new primary.
#[tokio::test]
async fn the_client_leaves_a_demoted_server() {
    let old = server(&[]);
    let new = server(&[]);
    // The old server must not attach to the new one. A first replica changes that server's replication ID, and the
    // client would then close the connection that it had opened before.
    let third = server(&["--repl-diskless-sync-delay", "3600"]);
    let (url, balancer) = balancer(&old).await;
    let redis = client(&url).await;
    let before = acquire_request("a", 1, ALONE);
    let after = acquire_request("a", 2, ALONE);
    let first = redis.granted(&before).await;
    lead_to(&balancer, &new);
    run(&old, &format!("REPLICAOF 127.0.0.1 {}", third.address().port()));
    assert_refused(&redis.fails(&acquire_request("b", 3, ALONE)).await, ErrorKind::Unavailable, "READONLY");
    assert!(redis.granted(&after).await.raw > first.raw);
    let renewed = redis.renew(&RenewRequest::new(&[before.lock_entry(), after.lock_entry()])).await;
    assert!(matches!(renewed[..], [Renewed::Lost, Renewed::Kept(_)]), "{renewed:?}");
    assert_eq!(text(&new, "CLIENT LIST").matches("name=tenure").count(), 2);
}

/// What the old server granted is not confirmed by replicas of the new one.
#[tokio::test]
async fn replicas_of_another_server_do_not_count() {
    let old = server(&[]);
    let new = server(&["--repl-diskless-sync-delay", "0"]);
    let replica = server(&["--replicaof", "127.0.0.1", &new.address().port().to_string()]);
    let (url, balancer) = balancer(&old).await;
    let redis = client(&format!("{url}&min_replicas=1&ack_timeout=2s")).await;
    assert_refused(&redis.fails(&acquire_request("a", 1, ALONE)).await, ErrorKind::Unavailable, "0 of the 1");
    let mut raw = new.raw(0).unwrap();
    raw.demand(&["SET", "b", "1"]).unwrap();
    assert_eq!(raw.demand(&["WAIT", "1", "60000"]).unwrap(), Value::Int(1));
    // The connection that runs WAIT reconnects first.
    lead_to(&balancer, &new);
    assert!(kill_client(&old, "CLIENT LIST", "cmd=wait"));
    let mut error = redis.fails(&acquire_request("a", 2, ALONE)).await;
    // WAIT may be written before the closed socket is noticed. The client then stays, and undoes the grant.
    if error.to_string().contains("the grant was undone") {
        error = redis.fails(&acquire_request("a", 2, ALONE)).await;
    }
    assert!(error.may_have_taken_effect() && error.to_string().contains("another server"), "{error}");
    assert_eq!(number(&old, "EXISTS a"), 1);
    let held = acquire_request("a", 3, ALONE);
    redis.granted(&held).await;
    assert_eq!(number(&new, "EXISTS a"), 1);
    // Run records wait for the replicas too.
    let record = Record(b"done".to_vec());
    redis.write_record(&held.lock_entry(), &record).await.unwrap();
    drop(replica);
    let error = redis.write_record(&held.lock_entry(), &record).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
}
