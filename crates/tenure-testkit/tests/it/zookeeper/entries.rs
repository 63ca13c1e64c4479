//! The entries in a key's queue: their tokens, the entries of other programs, and expired sessions.

use tenure::engine::{Clock, Moment, RenewRequest};
use tenure::internals::open_engine;
use tenure_lab::proxy::Kind;

use super::ensemble::Ensemble;
use super::*;

#[derive(Debug)]
struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Moment {
        Moment::default()
    }
}

/// Concurrent acquire requests are batched, but each gets a distinct token, whatever its mode and TTL. The tokens are
/// in queue order.
#[tokio::test(flavor = "multi_thread")]
async fn r6_no_two_entries_share_a_token() {
    let server = server();
    // Nothing refreshes the waiters' entries, so a client with a running clock would delete them after 3 s.
    let background = Background::on_this_runtime_with(1, Arc::new(StoppedClock));
    let url = format!("zk://{}/locks?timeout=60s", server.address());
    let engine = in_time(open_engine(&url, &background)).await.unwrap();
    for (key, modes) in [
        ("a0", [Mode::Shared, Mode::Shared]),
        ("a1", [Mode::Shared, Mode::Exclusive]),
        ("a2", [Mode::Exclusive, Mode::Exclusive]),
        ("a3", [Mode::Permits { take: 1, of: 1000 }, Mode::Permits { take: 2, of: 1000 }]),
    ] {
        let requests: Vec<AcquireRequest> = (0..100)
            .map(|number| {
                new_request(&background, key)
                    .with_mode(modes[number % 2])
                    .with_ttl(Duration::from_secs(if number % 10 == 0 { 7200 } else { 3600 }))
            })
            .collect();
        let answers =
            in_time(futures_util::future::join_all(requests.iter().map(|request| engine.acquire(request))))
                .await;
        let granted = answers.iter().filter_map(|answer| match answer.as_ref().unwrap() {
            Answer::Granted(grant) => Some(grant.raw),
            Answer::Busy(_) => None,
        });
        let granted: Vec<u64> = granted.collect();
        assert_eq!(granted.iter().collect::<BTreeSet<_>>().len(), granted.len(), "{granted:?}");
        let made = transactions(&mut server.raw().unwrap(), key);
        assert_eq!(made.len(), requests.len());
        assert!(made.is_sorted_by(|one, next| one < next), "{made:?}");
        for request in &requests {
            let _ = in_time(engine.release(&request.lock_entry())).await.unwrap();
        }
    }
}

/// An entry of another program blocks Tenure, in each form of name, and the waiter enters when it is deleted.
#[tokio::test(flavor = "multi_thread")]
async fn r10_entries_of_other_programs_are_waited_for() {
    let server = server();
    let mut raw = server.raw().unwrap();
    for (layout, key, entry) in [
        ("lock", "curator", "_c_01234567-89ab-cdef-0011-223344556677-lock-"),
        ("lock", "go", "_c_0123456789abcdef0011223344556677-lock-"),
        ("lock", "kazoo", "0123456789abcdef0011223344556677__lock__"),
        ("lock", "kazoo-reader", "0123456789abcdef0011223344556677__rlock__"),
        ("lock", "simple", "request-"),
        ("lock", "plain", "lock-"),
        ("latch", "latch", "_c_01234567-89ab-cdef-0011-223344556677-latch-"),
    ] {
        let tenure = connect(format!("zk://{}/locks?layout={layout}&timeout=60s", server.address())).await;
        let theirs = create_foreign_entry(&tenure, key, entry, &mut raw, Lives::WithSessionNumbered).await;
        assert!(tenure.mutex(key).try_acquire().await.unwrap().is_none(), "{entry}");
        let reader = tenure.rw_lock(key).read_lock().try_acquire().await.unwrap();
        assert_eq!(reader.is_some(), entry.ends_with("__rlock__"), "{entry}");
        release_all(reader).await;
        let waiting = acquiring(tenure.mutex(key));
        let directory = format!("/locks/{key}");
        until("the waiter is queued", HANG, async || raw.children(&directory).unwrap().len() >= 2).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!waiting.is_finished(), "{entry}");
        assert!(raw.delete(&theirs).unwrap());
        let lease = tokio::time::timeout(HANG, waiting).await.expect(entry).unwrap();
        let ours = raw.children(&directory).unwrap();
        // The other recipes look for this text before the sequence number.
        assert!(ours.len() == 1 && ours[0].contains(&format!("-{layout}-")), "{ours:?}");
        let _ = lease.release().await.unwrap();
    }
}

/// An entry whose reply was lost, and whose session has since ended, is not mistaken for a lock.
#[tokio::test(flavor = "multi_thread")]
async fn r3_an_entry_of_an_expired_session_is_not_mistaken_for_a_lock() {
    let server = server();
    let (proxy, mut raw) = lossy_proxy(&server);
    let tenure = tenure::connect(format!("zk://{}/locks", proxy.address())).await.unwrap();
    let ttl = Duration::from_secs(3);
    let lock = tenure.mutex("a").ttl(ttl);
    take_a_turn(lock.clone()).await;
    proxy.rule(|message| if message.answers("-x-lock-") { Verdict::Mute } else { Verdict::Pass });
    let acquiring = tokio::spawn(async move {
        loop {
            if let Ok(lease) = lock.acquire().await {
                return lease;
            }
        }
    });
    until("it waits", HANG, async || !raw.children("/locks/a").unwrap().is_empty()).await;
    let entry = format!("/locks/a/{}", raw.children("/locks/a").unwrap()[0]);
    let first = raw.node(&entry).unwrap().expect("it was made").session;
    // This outlasts the session.
    proxy.refuse(true);
    proxy.cut();
    tokio::time::sleep(ttl * 2).await;
    if raw.node(&entry).unwrap().is_some() {
        miss_bound("the session has outlived two TTLs");
    }
    until("its session ends", HANG, async || raw.node(&entry).unwrap().is_none()).await;
    proxy.clear_rule();
    proxy.refuse(false);
    let lease = tokio::time::timeout(HANG, acquiring).await.expect("in time").unwrap();
    let ours = raw.children("/locks/a").unwrap();
    assert_eq!(ours.len(), 1, "{ours:?}");
    let session = raw.node(&format!("/locks/a/{}", ours[0])).unwrap().unwrap().session;
    assert_ne!(session, first);
    lease.extend(ttl).await.expect("it lives with that session");
    let _ = lease.release().await.unwrap();
}

/// That holds for any value, and whether the key is free or was acquired meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn r4_a_repeated_acquire_whose_entry_is_gone_creates_a_new_one() {
    let server = server();
    let (engine, acquire_request) = engine(server.address()).await;
    for (key, value, is_taken) in [("a", "", false), ("b", "new", false), ("c", "", true), ("d", "new", true)]
    {
        let first = acquire_request(key);
        grant_of(engine.acquire(&first).await);
        let mut raw = server.raw().unwrap();
        let entry = raw.children(&format!("/locks/{key}")).unwrap().remove(0);
        assert!(raw.delete(&format!("/locks/{key}/{entry}")).unwrap());
        if is_taken {
            grant_of(engine.acquire(&acquire_request(key)).await);
        }
        let again = first.with_value(value);
        let answer = engine.acquire(&again).await.unwrap();
        let renewed = engine.renew(&RenewRequest::new(&[again.lock_entry()])).await.remove(0);
        match (is_taken, &answer, &renewed) {
            (false, Answer::Granted(grant), Renewed::Kept(_)) => assert!(grant.made),
            (true, Answer::Busy(_), Renewed::Waiting(_)) => {}
            _ => panic!("{key}: {answer:?}, then {renewed:?}"),
        }
    }
}

/// The first request's entry is deleted, so a client that has joined since has the lower token and goes first.
#[tokio::test(flavor = "multi_thread")]
async fn r3_an_acquire_that_is_repeated_after_a_lost_reply_has_one_entry() {
    let server = server();
    let (proxy, mut raw) = lossy_proxy(&server);
    let (engine, acquire_request) = engine(proxy.address()).await;
    // After this the client knows that the directory exists.
    let earlier = acquire_request("a");
    grant_of(engine.acquire(&earlier).await);
    let _ = engine.release(&earlier.lock_entry()).await.unwrap();
    for rival in [None, Some(acquire_request("a"))] {
        let repeated = acquire_request("a");
        lose_the_reply(&proxy, "-x-lock-");
        assert!(engine.acquire(&repeated).await.unwrap_err().may_have_taken_effect());
        assert_eq!(raw.children("/locks/a").unwrap().len(), 1);
        // The wakeup is kept, because the rival would otherwise leave the queue.
        let _waits = match &rival {
            Some(rival) => Some(busy_of(engine.acquire(rival).await)),
            None => None,
        };
        let answer = engine.acquire(&repeated).await.unwrap();
        let entries = raw.children("/locks/a").unwrap();
        assert_eq!(entries.len(), 1 + usize::from(rival.is_some()), "{entries:?}");
        assert_eq!(matches!(answer, Answer::Granted(_)), rival.is_none(), "{answer:?}");
        for request in rival.iter().chain([&repeated]) {
            let _ = engine.release(&request.lock_entry()).await.unwrap();
        }
        assert!(raw.children("/locks/a").unwrap().is_empty());
    }
}

/// A throttling server executes the write of an acquire, and rejects the read that has waited too long behind it. The
/// server is an observer, whose write lasts for as long as the test holds the leader's reply.
#[tokio::test(flavor = "multi_thread")]
async fn r3_an_entry_whose_queue_was_not_read_is_undone() {
    // Even on a busy machine, no other request waits this long.
    let max_wait = Duration::from_secs(5);
    let throttling = format!("throttled_op_wait_time={}", max_wait.as_millis());
    let ensemble = Ensemble::start(&["request_throttle_max_requests=1", &throttling]);
    // A raw session sends no pings, so each read gets a new one.
    let entries = || ensemble.leader.raw().unwrap().children("/locks/a").unwrap();
    let (engine, acquire_request) = engine(ensemble.observer.address()).await;
    // This opens the session and creates the directory, so the next acquire needs only one write.
    grant_of(engine.acquire(&acquire_request("a")).await);
    let holders = entries();

    let request = acquire_request("a");
    ensemble.link.hold(Direction::Reply, true);
    let (answer, ()) = tokio::join!(engine.acquire(&request), async {
        until("the entry is created", HANG, async || entries() != holders).await;
        tokio::time::sleep(max_wait + Duration::from_secs(2)).await;
        ensemble.link.hold(Direction::Reply, false);
    });
    let error = answer.unwrap_err();
    assert!(error.to_string().contains("throttled") && error.may_have_taken_effect(), "{error}");
    assert_eq!(entries().len(), 2);
    let _ = engine.release(&request.lock_entry()).await.unwrap();
    assert_eq!(entries(), holders);
}

/// The reply to a move is lost, and then the session that the entry has left ends. The other session lives on, and
/// would keep the entry for as long as the client runs.
#[tokio::test(flavor = "multi_thread")]
async fn r3_an_entry_that_has_moved_unnoticed_expires() {
    let server = server();
    let (proxy, mut raw) = lossy_proxy(&server);
    let (engine, acquire_request) = engine(proxy.address()).await;
    let long = acquire_request("a");
    let short = long.clone().with_ttl(Duration::from_secs(3));
    let number = grant_of(engine.acquire(&short).await).raw;
    let entry = format!("/locks/a/{}", raw.children("/locks/a").unwrap()[0]);
    let first = raw.node(&entry).unwrap().unwrap().session;
    // Only the new node contains the longer TTL.
    proxy.rule(|message| if message.answers(":3600000:") { Verdict::Mute } else { Verdict::Pass });
    let outage = async {
        until("it moves", HANG, async || raw.node(&entry).unwrap().unwrap().session != first).await;
        proxy.refuse(true);
        proxy.cut();
    };
    let lock_entries = [LockEntry { raw: Some(number), ..long.lock_entry() }];
    let renewal = RenewRequest::new(&lock_entries);
    let (renewed, ()) = tokio::join!(engine.renew(&renewal), outage);
    assert!(matches!(renewed[..], [Renewed::Unknown(_)]), "{renewed:?}");
    // This outlasts the first session.
    tokio::time::sleep(short.ttl * 2).await;
    proxy.clear_rule();
    proxy.refuse(false);
    until("it goes", HANG, async || raw.node(&entry).unwrap().is_none()).await;
}

/// An extension moves an entry to a session that lasts longer. If the reply is lost, the lease is proved by the session
/// that owns the entry, and by no other.
#[tokio::test(flavor = "multi_thread")]
async fn r3_a_lease_survives_a_lost_reply_to_its_extension() {
    let server = server();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let tenure = tenure::connect(format!("zk://{}/locks", proxy.address())).await.unwrap();
    let lease = tenure.mutex("a").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    let mut raw = server.raw().unwrap();
    let entry = format!("/locks/a/{}", raw.children("/locks/a").unwrap()[0]);
    let first = raw.node(&entry).unwrap().unwrap().session;
    // Only the new node contains the longer TTL.
    lose_the_reply(&proxy, ":20000:");
    let extended = lease.extend(Duration::from_secs(20)).await;
    assert_ne!(raw.node(&entry).unwrap().unwrap().session, first, "{extended:?}");
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(lease.is_held(), "{extended:?}");
    let _ = lease.release().await.unwrap();
    assert!(raw.children("/locks/a").unwrap().is_empty());
}

/// The same key under two paths is two locks. The server removes a directory that has been empty for a while. Its
/// sequence numbers then restart at 0, but tokens keep increasing.
#[tokio::test(flavor = "multi_thread")]
async fn r6_tokens_outlive_the_directory() {
    let server = server();
    let one = client(&server, "/one/locks").await;
    let other = client(&server, "/other").await;
    let mut raw = server.raw().unwrap();
    let mut last = None;
    for _ in 0..2 {
        let lease = one.mutex("a/b").acquire().await.unwrap();
        grows(&mut last, &lease);
        take_a_turn(other.mutex("a/b")).await;
        let entries = raw.children("/one/locks/a/b").unwrap();
        assert!(entries.len() == 1 && entries[0].ends_with("-0000000000"), "{entries:?}");
        let _ = lease.release().await.unwrap();
        let begun = Instant::now();
        until("the directories go", HANG, async || raw.node("/one/locks/a").unwrap().is_none()).await;
        check_bound(begun.elapsed(), Duration::from_secs(10));
    }
}

/// A client requests the shortest session to learn what the server grants. That must not shorten its wait for the
/// reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_server_has_the_whole_timeout_to_connect() {
    let server = server();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    proxy.delay(Direction::Request, Duration::from_millis(600));
    tenure::connect(format!("zk://{}/locks?timeout=60s", proxy.address())).await.unwrap();
}

/// The server deletes an empty directory whenever it likes, even between two requests that were sent together.
#[tokio::test(flavor = "multi_thread")]
async fn an_ancestor_that_vanishes_while_its_child_is_created_fails_no_acquire() {
    let server = server();
    let (proxy, mut raw) = lossy_proxy(&server);
    let (engine, request) = engine(proxy.address()).await;
    let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds("/locks/a/b"));
    let request = request("a/b/c");
    let delete_ancestor = async {
        until("the child's creation is held", HANG, async || trap.first().is_some()).await;
        trap.stop();
        // Meanwhile, the server finds that the ancestor exists.
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(raw.delete("/locks/a").unwrap());
        for caught in trap.caught() {
            caught.deliver().await;
        }
    };
    let (answer, ()) = tokio::join!(engine.acquire(&request), delete_ancestor);
    grant_of(answer);
}

/// The client deletes an entry whose TTL has passed. That can happen while a renewal, which has found the entry, waits
/// for its reply.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_renewal_does_not_confirm_an_entry_that_has_expired_meanwhile() {
    let server = server();
    let (proxy, mut raw) = lossy_proxy(&server);
    let (engine, acquire_request) = engine(proxy.address()).await;
    let ttl = Duration::from_secs(6);
    let request = acquire_request("a").with_ttl(ttl);
    assert!(matches!(engine.acquire(&request).await.unwrap(), Answer::Granted(_)));
    tokio::time::sleep(ttl - Duration::from_secs(1)).await;
    proxy.hold(Direction::Reply, true);
    let entries = [request.lock_entry()];
    let renewal = RenewRequest::new(&entries);
    let (renewed, ()) = tokio::join!(engine.renew(&renewal), async {
        // The deletion must still be unanswered when the renewal's reply arrives.
        tokio::time::sleep(Duration::from_millis(500)).await;
        proxy.hold(Direction::Request, true);
        tokio::time::sleep(Duration::from_secs(1)).await;
        proxy.hold(Direction::Reply, false);
    });
    proxy.hold(Direction::Request, false);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let exists = !raw.children("/locks/a").unwrap().is_empty();
    assert!(exists || !matches!(renewed[0], Renewed::Kept(_)), "{renewed:?}");
}
