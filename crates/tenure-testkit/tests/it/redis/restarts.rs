//! After a restart or a failover, a holder is notified before another client gets its lock.

use std::net::SocketAddr;

use tenure::{Key, Lease, LossCause, Outage, Policy};
use tenure_lab::patience::{check_bound, promised};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Member, MovingAddress, RedisCluster, WatchedRedis};

use super::*;
use crate::support::{acquiring, connect, take_a_turn};

/// No regular renewal falls into a test.
const HOUR: Duration = Duration::from_secs(3600);
const DEFAULT_WAIT: Duration = Duration::from_secs(5);
/// What the default wait leaves for work that has been notified.
const TIME_TO_STOP: Duration = Duration::from_secs(2);

fn volatile(member: Member, extra: &[&str]) -> RedisServer {
    let extra = extra.iter().map(|word| (*word).to_owned()).collect();
    RedisServer::start(RedisOptions { append_only: false, member, extra, ..RedisOptions::default() }).unwrap()
}

fn with_wait(address: SocketAddr, wait: &str) -> String {
    format!("redis://{address}?timeout=60s&restart_wait={wait}")
}

/// A client whose first server causes no wait, and whose later ones grant no lock for an hour.
async fn settled_client(server: &RedisServer) -> Tenure {
    connect(with_wait(server.address(), "0")).await;
    let stored = text(server, "GET tenure:{token}:start");
    let [run_id, promotion, ..] = stored.split(':').collect::<Vec<_>>()[..] else { panic!("{stored}") };
    run(server, &format!("SET tenure:{{token}}:start {run_id}:{promotion}:1:0"));
    connect(with_wait(server.address(), "1h")).await
}

fn demote_and_promote(server: &RedisServer) {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    run(server, &format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port()));
    run(server, "REPLICAOF NO ONE");
}

/// Acquires `k` as a new process would, and checks that its previous holder has had the time to stop.
async fn assert_notified_first(lease: &Lease, rival_url: &str) {
    let notified = async { (lease.lost().await, Instant::now()) };
    let granted = async {
        loop {
            if let Ok(rival) = tenure::connect(rival_url).await
                && let Ok(Some(_next)) = rival.mutex("k").try_acquire().await
            {
                return Instant::now();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ((cause, notified_at), granted_at) = in_time(async { tokio::join!(notified, granted) }).await;
    assert_eq!(cause, LossCause::Taken);
    assert!(notified_at < granted_at, "the rival was granted {:?} too early", notified_at - granted_at);
    let delay = DEFAULT_WAIT.saturating_sub(granted_at - notified_at);
    assert!(delay <= promised(DEFAULT_WAIT - TIME_TO_STOP), "the holder was notified after {delay:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_notifies_holders_of_every_kind_first() {
    for (scheme, member) in [("redis", Member::OfNone), ("redis+cluster", Member::Alone)] {
        let server = volatile(member, &[]);
        let url = format!("{scheme}://{}", server.address());
        let tenure = connect(format!("{url}?restart_wait=0&ttl=1h")).await;
        let lease = tenure.mutex("k").acquire().await.unwrap();
        let others = [
            tenure.mutex("manual").renewal(false).acquire().await.unwrap(),
            tenure.rw_lock("shared").read_lock().acquire().await.unwrap(),
            tenure.semaphore("permits", 3).acquire().await.unwrap(),
        ];
        server.restart(Data::Dropped).unwrap();
        assert_notified_first(&lease, &url).await;
        assert!(others.iter().all(|lease| !lease.is_held()), "{scheme}: {others:?}");
    }
}

/// The uptime includes the time for loading, during which no holder can find out anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_begins_when_a_slow_snapshot_has_been_loaded() {
    let slowly = ["--key-load-delay", "6000", "--loading-process-events-interval-bytes", "1024"];
    let server = volatile(Member::OfNone, &slowly);
    command(&server, &["EVAL", "for key = 1, 1000 do redis.call('SET', key, key) end", "0"]);
    run(&server, "SAVE");
    let lease = connect(with_wait(server.address(), "0")).await.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let url = format!("redis://{}", server.address());
    let restarting = tokio::task::spawn_blocking(move || server.restart(Data::Dropped).map(|()| server));
    assert_notified_first(&lease, &url).await;
    assert!(number(&restarting.await.unwrap().unwrap(), "DBSIZE") > 1000);
}

/// Nothing closes the holder's connections, and its old server stays silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_finds_the_successor_of_a_frozen_server() {
    let old = server(&[]);
    let address = MovingAddress::start(old.address()).unwrap();
    let url = format!("redis://{}", address.address());
    let lease = connect(format!("{url}?restart_wait=0")).await.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let new = server(&[]);
    old.pause().unwrap();
    demote_and_promote(&new);
    address.point_at(new.address());
    assert_notified_first(&lease, &url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_notices_a_promotion_behind_its_open_connections() {
    let server = server(&[]);
    let lease = connect(with_wait(server.address(), "0")).await.mutex("k").ttl(HOUR).acquire().await.unwrap();
    run(&server, "DEL k");
    demote_and_promote(&server);
    assert_notified_first(&lease, &format!("redis://{}", server.address())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_by_the_sentinels_notifies_a_holder_first() {
    let watched = WatchedRedis::start().unwrap();
    watched.allow_only_planned_failovers().unwrap();
    let url = format!("redis+sentinel://{}?master=main", crate::support::hosts(watched.sentinels()));
    let lease = connect(format!("{url}&restart_wait=0")).await.mutex("k").ttl(HOUR).acquire().await.unwrap();
    // The replica that is promoted lacks the lock.
    let successor = &watched.servers()[1];
    until("the lock is replicated", HANG, async || number(successor, "EXISTS k") == 1).await;
    run(successor, "CONFIG SET replica-read-only no");
    run(successor, "DEL k");
    let failing_over = tokio::task::spawn_blocking(move || watched.fail_over().map(|()| watched));
    assert_notified_first(&lease, &url).await;
    failing_over.await.unwrap().unwrap();
}

/// The holder's node stays silent, so only the other nodes can tell it about the failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_in_a_cluster_notifies_a_holder_first() {
    let cluster = RedisCluster::start(3).unwrap();
    let url = format!("redis+cluster://{}", crate::support::hosts(cluster.nodes()));
    let (primary, replica) = cluster.pair("k");
    let (primary, replica) = (&cluster.nodes()[primary], &cluster.nodes()[replica]);
    let tenure = connect(format!("{url}?restart_wait=0")).await;
    // The replica can neither keep nor restore its link, so it never receives the lock.
    run(replica, "CONFIG SET masterauth wrong masteruser nobody");
    run(primary, "CLIENT KILL TYPE replica");
    let lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
    primary.pause().unwrap();
    run(replica, "CLUSTER FAILOVER TAKEOVER");
    assert_notified_first(&lease, &url).await;
    // The time of the promotion is stored, so another process has nothing to wait for.
    let later = connect(&url).await;
    let began = Instant::now();
    take_a_turn(later.mutex("{k}/other")).await;
    check_bound(began.elapsed(), Duration::from_secs(1));
    assert_eq!(run(replica, "KEYS tenure:*:start").texts().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_connection_causes_a_check_that_extends_no_lock_without_renewal() {
    let server = server(&[]);
    let tenure = connect(with_wait(server.address(), "0")).await;
    let manual = tenure.mutex("manual").ttl(HOUR).renewal(false).acquire().await.unwrap();
    let removed = tenure.mutex("removed").ttl(HOUR).acquire().await.unwrap();
    let expires_at = || {
        let script =
            "local t = redis.call('TIME') return t[1] + math.floor(redis.call('PTTL', 'manual') / 1000)";
        command(&server, &["EVAL", script, "0"]).int().unwrap()
    };
    let before = expires_at();
    tokio::time::sleep(Duration::from_secs(3)).await;
    run(&server, "DEL removed");
    run(&server, "CLIENT KILL TYPE normal");
    assert_eq!(in_time(removed.lost()).await, LossCause::Taken);
    let checks = || text(&server, "INFO commandstats").contains("cmdstat_pttl");
    until("the other lock is checked", HANG, async || checks()).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(manual.is_held());
    assert!(expires_at() <= before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acquire_of_a_new_client_waits_whatever_its_limit() {
    for (scheme, member) in [("redis", Member::OfNone), ("redis+cluster", Member::Alone)] {
        let began = Instant::now();
        let server = volatile(member, &[]);
        let tenure = connect(format!("{scheme}://{}?timeout=60s&restart_wait=3s", server.address())).await;
        let waited = |result: tenure::Result<()>| result.map(|()| began.elapsed() >= Duration::from_secs(3));
        let limit = Duration::from_millis(500);
        let results = tokio::join!(
            async { waited(tenure.mutex("a").try_acquire().await.map(|lease| drop(lease.unwrap()))) },
            async { waited(tenure.mutex("b").acquire_within(limit).await.map(drop)) },
            async { waited(tenure.semaphore("c", 2).acquire_within(limit).await.map(drop)) },
            async { waited(tenure.election("d").campaign_within("me", limit).await.map(drop)) },
        );
        assert!(matches!(results, (Ok(true), Ok(true), Ok(true), Ok(true))), "{scheme}: {results:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_is_neither_an_outage_nor_a_busy_lock() {
    let server = server(&[]);
    let tenure = settled_client(&server).await;
    let kept = tenure.mutex("kept").ttl(HOUR).acquire().await.unwrap();
    server.restart(Data::Kept).unwrap();
    let is_delayed =
        |error: tenure::Error| error.is_unavailable() && error.to_string().contains("restart_wait");
    until("the client has reconnected", HANG, async || {
        tenure.mutex("free").try_acquire().await.is_err_and(is_delayed)
    })
    .await;
    let degrading = Policy::new().outage(Outage::RunWithoutLock(HOUR)).breaker(2, HOUR);
    let limit = Duration::from_millis(20);
    for _ in 0..30 {
        for lock in [tenure.mutex("free").policy(degrading), tenure.rw_lock("kept").read_lock()] {
            assert!(lock.try_acquire().await.is_err_and(is_delayed));
            assert!(lock.acquire_within(limit).await.is_err_and(is_delayed));
        }
    }
    // A try does not queue behind a task that waits without a limit.
    let _waiting = acquiring(tenure.mutex("free"));
    tokio::time::sleep(limit).await;
    assert!(in_time(tenure.mutex("free").try_acquire()).await.is_err_and(is_delayed));
    until("nothing is left", HANG, async || number(&server, "EXISTS free") == 0).await;

    assert_eq!(tenure.inspect("kept").await.unwrap().holders.len(), 1);
    kept.extend(HOUR * 2).await.unwrap();
    assert_eq!(kept.release().await.unwrap(), tenure::Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handoff_is_delivered_after_the_wait_and_in_order() {
    let server = server(&[]);
    let holder =
        connect(with_wait(server.address(), "0")).await.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let mut waiters = Vec::new();
    for position in 1..=2 {
        let tenure = connect(with_wait(server.address(), "3s")).await;
        waiters.push(acquiring(tenure.mutex("k")));
        until("it waits", HANG, async || number(&server, "ZCARD tenure:{k}:queue") == position).await;
    }
    let promoted_at = Instant::now();
    demote_and_promote(&server);
    run(&server, "CLIENT KILL TYPE pubsub");
    let subscribers = || text(&server, "CLIENT LIST TYPE pubsub").lines().count();
    until("the clients have reconnected", HANG, async || subscribers() >= 2).await;
    holder.release().await.unwrap();
    let first = in_time(waiters.remove(0)).await.unwrap();
    assert!(promoted_at.elapsed() >= Duration::from_secs(3), "{:?}", promoted_at.elapsed());
    assert!(first.is_held() && !waiters[0].is_finished());
    drop(first);
    assert!(in_time(waiters.remove(0)).await.unwrap().is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_client_dates_a_server() {
    let server = volatile(Member::OfNone, &[]);
    let serving_since = async || {
        connect(with_wait(server.address(), "0")).await;
        let stored = text(&server, "GET tenure:{token}:start");
        Duration::from_millis(stored.split(':').nth(2).unwrap().parse().unwrap())
    };
    let now = || Duration::from_secs(run(&server, "TIME").texts()[0].parse().unwrap());
    // An empty server has served since its start, even if it has got other keys since.
    let started_by = now() + Duration::from_secs(1);
    tokio::time::sleep(Duration::from_secs(3)).await;
    if text(&server, "INFO persistence").contains("rdb_last_load_keys_loaded") {
        run(&server, "SET other data");
    }
    assert!(serving_since().await <= started_by);

    demote_and_promote(&server);
    let promoted_at = now();
    let first = serving_since().await;
    assert!(first >= promoted_at);
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(serving_since().await, first);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_has_run_for_ten_minutes_causes_no_wait() {
    let options = RedisOptions { own_clock: true, ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    // The value of an earlier run shows that the server has loaded data.
    run(&server, "SET tenure:{token}:start earlier::1:0");
    server.step_clock(601).unwrap();
    until("the uptime has grown", HANG, async || {
        text(&server, "INFO server").contains("uptime_in_seconds:6")
    })
    .await;
    take_a_turn(connect(with_wait(server.address(), "9m")).await.mutex("k")).await;
}

#[tokio::test]
async fn run_records_are_complete_since_a_volatile_start_or_a_promotion() {
    let key = Key::new("k").unwrap();
    let complete_since = async |server| client(&url(server)).await.records_complete_since(&key);
    let now = |server| Duration::from_secs(run(server, "TIME").texts()[0].parse().unwrap());
    let durable = server(&[]);
    let before = now(&durable);
    let volatile = volatile(Member::OfNone, &[]);
    assert!(complete_since(&volatile).await >= Some(before));
    assert_eq!(complete_since(&durable).await, None);

    demote_and_promote(&durable);
    let promoted = complete_since(&durable).await;
    assert!(promoted >= Some(before));
    // A restart restores nothing that the promotion has lost.
    durable.restart(Data::Kept).unwrap();
    assert_eq!(complete_since(&durable).await, promoted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_client_with_leases_checks_its_server() {
    let server = server(&[]);
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = connect(with_wait(proxy.address(), "0")).await;
    let lease = tenure.mutex("k").ttl(HOUR).acquire().await.unwrap();
    let before = proxy.requests();
    until("the server is checked twice", HANG, async || proxy.requests() >= before + 2).await;
    lease.release().await.unwrap();
    // A check that has just begun may still be sent.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let idle = proxy.requests();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(proxy.requests(), idle);
}
