//! Servers that change their role while clients stay connected, and sentinels that are pointed at another server.

use tenure::engine::RenewRequest;
use tenure_lab::raw::redis::Raw;
use tenure_lab::server::Sentinel;
use tenure_testkit::harness::RedlockHarness;

use super::*;
use crate::support::{acquiring, connect, hosts};

/// A little longer than a server's identity is trusted.
const TRUST_ENDS: Duration = Duration::from_secs(11);

/// Makes a server a replica of a primary that never sends it anything, so that it keeps its data and its clients.
fn demote(server: &RedisServer) -> std::net::TcpListener {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    run(server, &format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port()));
    silent
}

/// Demotes and promotes a server. Returns a token that the primary in between issued, and that this server never saw.
async fn miss_a_primary(demoted: &RedisServer) -> u64 {
    // It starts before the demotion, because a waiter tolerates an outage of only 5 s.
    let between = server(&[]);
    let _primary = demote(demoted);
    let redis = client(&url(&between)).await;
    let missed = redis.granted(&acquire_request("a", 9, ALONE)).await.raw;
    run(demoted, "REPLICAOF NO ONE");
    missed
}

#[tokio::test]
async fn tokens_grow_for_a_new_client_of_a_server_that_was_promoted_again() {
    let (server, _earlier) = start().await;
    let missed = miss_a_primary(&server).await;
    let raw = client(&url(&server)).await.granted(&acquire_request("a", 1, ALONE)).await.raw;
    assert!(raw > missed, "{raw} after {missed}");
    // Later connections leave the counter alone: its lead over the clock is the margin for the next failover.
    run(&server, "DECRBY tenure:token 3600000000");
    let now: i64 = run(&server, "TIME").texts()[0].parse().unwrap();
    let begun = Instant::now();
    client(&url(&server)).await;
    let counter: i64 = text(&server, "GET tenure:token").parse().unwrap();
    assert!(counter / 1_000_000 - now <= i64::try_from(begun.elapsed().as_secs()).unwrap() + 5);
}

async fn an_idle_client_acquires() {
    let (server, redis) = start().await;
    let missed = miss_a_primary(&server).await;
    tokio::time::sleep(TRUST_ENDS).await;
    let mine = acquire_request("a", 1, ALONE);
    let raw = match redis.acquire(&mine).await {
        Err(error) if error.may_have_taken_effect() => redis.granted(&mine).await.raw,
        answer => grant_of(answer).raw,
    };
    assert!(raw > missed, "acquired with {raw} after {missed}");
}

async fn a_waiter_gets_a_handoff() {
    let (server, redis) = start().await;
    let holder = acquire_request("a", 1, ALONE);
    redis.granted(&holder).await;
    let tenure = connect(format!("{}&timeout=60s", url(&server))).await;
    let waiting = acquiring(tenure.mutex("a").ttl(TTL));
    until("it waits", HANG, async || number(&server, "EXISTS tenure:{a}:queue") == 1).await;
    let missed = miss_a_primary(&server).await;
    tokio::time::sleep(TRUST_ENDS).await;
    // The check ahead of this release fails, and the release reports its outcome all the same.
    redis.released(&holder).await;
    let raw = in_time(waiting).await.unwrap().token().raw();
    assert!(raw > missed, "handed over with {raw} after {missed}");
}

async fn a_holder_renews_on_a_writable_replica() {
    let server = server(&["--replica-read-only", "no"]);
    let redis = client(&url(&server)).await;
    let mine = acquire_request("a", 1, ALONE);
    redis.granted(&mine).await;
    let _primary = demote(&server);
    tokio::time::sleep(TRUST_ENDS).await;
    let renewed = redis.renew(&RenewRequest::new(&[mine.lock_entry()])).await;
    assert!(matches!(renewed[..], [Renewed::Unknown(_)]), "{renewed:?}");
}

/// A voter that was a replica may have lost its grants, and has the data of its former primary instead.
async fn voters_were_replicas() {
    let servers = RedlockHarness::of(3).into_servers();
    let tenure = connect(format!("redlock://{}?timeout=60s", hosts(&servers))).await;
    for server in &servers {
        drop(demote(server));
        run(server, "REPLICAOF NO ONE");
        run(server, "SET tenure:voter another-run:0:0");
    }
    tokio::time::sleep(TRUST_ENDS).await;
    let answer = tenure.mutex("a").try_acquire().await;
    assert_eq!(answer.expect_err("the voters must be silent").kind(), ErrorKind::Unavailable);
}

/// The cases run concurrently, because each waits until the identity is no longer trusted.
#[tokio::test]
async fn a_change_of_role_behind_an_open_connection_is_noticed_by_every_kind_of_request() {
    let tasks = tokio::task::LocalSet::new();
    let cases = [
        tasks.spawn_local(an_idle_client_acquires()),
        tasks.spawn_local(a_waiter_gets_a_handoff()),
        tasks.spawn_local(a_holder_renews_on_a_writable_replica()),
        tasks.spawn_local(voters_were_replicas()),
    ];
    let outcomes = tasks.run_until(futures_util::future::join_all(cases)).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

#[tokio::test]
async fn a_writable_replica_is_rejected() {
    let servers = RedlockHarness::of(3).into_servers();
    let _primaries = [&servers[0], &servers[1]].map(|server| {
        run(server, "CONFIG SET replica-read-only no");
        demote(server)
    });
    for url in [format!("redis://{}", servers[0].address()), format!("redlock://{}", hosts(&servers))] {
        let error = tenure::connect(format!("{url}?timeout=60s")).await.expect_err(&url);
        assert_refused(&error, ErrorKind::Unavailable, "is a replica");
    }
}

/// `SENTINEL MONITOR` starts again at epoch 0, so the epoch does not show the change.
#[tokio::test]
async fn a_primary_is_left_when_a_majority_of_the_sentinels_is_pointed_at_another_server() {
    let old = server(&[]);
    let new = server(&[]);
    let sentinels = [(); 3].map(|()| Sentinel::start(old.address()).unwrap());
    let url = format!("redis+sentinel://{}?restart_wait=0&master=main", hosts(&sentinels));
    let redis = client(&url).await;
    redis.granted(&acquire_request("before", 1, ALONE)).await;
    for sentinel in &sentinels[1..] {
        let mut raw = Raw::connect(sentinel.address(), None, 0, HANG).unwrap();
        raw.demand(&["SENTINEL", "REMOVE", "main"]).unwrap();
        let port = new.address().port().to_string();
        raw.demand(&["SENTINEL", "MONITOR", "main", "127.0.0.1", &port, "2"]).unwrap();
    }
    until("the client uses the new server", HANG, async || {
        // A request that is in flight during the change fails.
        let _ = redis.acquire(&attempt("a", 2, ALONE)).await;
        number(&new, "EXISTS a") == 1
    })
    .await;
    // Whichever sentinels answer first, a new client follows the majority too.
    for owner in 3..13 {
        client(&url).await.busy(&attempt("a", owner, ALONE)).await;
        run(&old, "DEL a");
    }
}
