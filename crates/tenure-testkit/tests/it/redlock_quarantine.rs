//! A Redlock majority never consists of votes from before and after a moment at which all servers were quarantined.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tenure::engine::redis::redlock::Redlock;
use tenure::engine::{Engine, Mode, RenewRequest, Renewed};
use tenure::{Background, Lease, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Message, Opaque, Proxy, Resp};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{RedisOptions, RedisServer};
use tenure_testkit::harness::RedlockHarness;

use crate::requests::{Requests, attempt};

async fn connect(servers: [SocketAddr; 3]) -> Tenure {
    let hosts = servers.map(|address| address.to_string()).join(",");
    tenure::connect(format!("redlock://{hosts}?timeout=60s&ttl=60s")).await.unwrap()
}

async fn try_acquire(tenure: Tenure, key: &str) -> Option<Lease> {
    tenure.mutex(key).try_acquire().await.ok().flatten()
}

/// Starts a server that has been running for an hour, and has never seen a client.
fn unused_server() -> RedisServer {
    let server = RedisServer::start(RedisOptions { own_clock: true, ..RedisOptions::default() }).unwrap();
    server.step_clock(3600).unwrap();
    server
}

fn ask(server: &RedisServer, command: &[&str]) -> Value {
    server.raw(0).unwrap().demand(command).unwrap()
}

#[tokio::test]
async fn a_bid_that_spans_a_shortened_quarantine_gives_no_second_holder() {
    let [first, second, replacement] = [(); 3].map(|()| unused_server());
    let replaced = RedlockHarness::with(1, &RedisOptions { own_clock: true, ..RedisOptions::default() });
    let replaced = replaced.into_servers().remove(0);
    replaced.step_clock(3600).unwrap();
    for server in [&first, &second, &replacement] {
        let is_new = || ask(server, &["INFO", "server"]).text().unwrap().contains("uptime_in_seconds:0\r");
        until("the server has noticed its uptime", HANG, async || !is_new()).await;
    }
    let to_first = Proxy::start(first.address(), Opaque).unwrap();
    let early = connect([to_first.address(), second.address(), replaced.address()]).await;

    to_first.hold(Direction::Request, true);
    let early_bid = tokio::spawn(try_acquire(early, "k"));
    until("the old server has voted", HANG, async || ask(&replaced, &["GET", "k"]) != Value::Nil).await;
    replaced.kill();

    let late = connect([first.address(), second.address(), replacement.address()]).await;
    let other_key = try_acquire(late.clone(), "other").await;
    assert!(other_key.is_some(), "new servers vote on the first request");

    to_first.hold(Direction::Request, false);
    let early_lease = early_bid.await.unwrap();
    let late_lease = try_acquire(late, "k").await;
    assert!(early_lease.is_none() || late_lease.is_none(), "{early_lease:?} and {late_lease:?}");
    assert!(early_lease.is_some() || late_lease.is_some(), "the key is not granted at all");
}

#[tokio::test]
async fn a_renewal_that_was_sent_before_the_end_of_a_quarantine_does_not_count() {
    let servers = RedlockHarness::with(3, &RedisOptions::default()).into_servers();
    let proxies: Vec<_> =
        servers.iter().map(|server| Proxy::start(server.address(), Resp).unwrap()).collect();
    let hosts: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
    let options = Redlock::options(&format!("redlock://{}", hosts.join(","))).unwrap().request_limit(HANG);
    let redlock = options.connect(&Background::threads().unwrap()).await.unwrap();
    redlock.declare_new().await.unwrap();
    let request = attempt("k", 1, Mode::Exclusive).with_ttl(Duration::from_secs(30));
    redlock.granted(&request).await;
    redlock.kept(&request).await;

    let is_renewal = |message: &Message<'_>| message.holds("EVALSHA");
    let stalls = [0, 1].map(|index| proxies[index].stall(Direction::Request, is_renewal));
    let entries = [request.lock_entry()];
    let ending_quarantines = async {
        for (server, stall) in servers.iter().zip(&stalls) {
            until("the renewal was sent", HANG, async || stall.held_for().is_some()).await;
            end_quarantine_now(server);
            stall.deliver().await;
        }
    };
    let renewal = RenewRequest::new(&entries);
    let (renewed, ()) = tokio::join!(redlock.renew(&renewal), ending_quarantines);
    assert!(matches!(renewed[..], [Renewed::Unknown(_)]), "{renewed:?}");
    // A slow reply dates the end of the quarantine later, so the next renewal may not count either.
    let is_kept =
        async || matches!(redlock.renew(&RenewRequest::new(&entries)).await[..], [Renewed::Kept(_)]);
    until("a later renewal counts", HANG, is_kept).await;
}

#[tokio::test]
async fn a_bid_whose_votes_do_not_count_leaves_the_next_one_its_whole_timeout() {
    let timeout = Duration::from_secs(10);
    let servers = RedlockHarness::with(3, &RedisOptions::default()).into_servers();
    let proxies: Vec<_> =
        servers.iter().map(|server| Proxy::start(server.address(), Resp).unwrap()).collect();
    let hosts: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
    let options = Redlock::options(&format!("redlock://{}", hosts.join(","))).unwrap().request_limit(timeout);
    let redlock = options.connect(&Background::threads().unwrap()).await.unwrap();
    redlock.declare_new().await.unwrap();
    let request = |key, owner| attempt(key, owner, Mode::Exclusive).with_ttl(timeout * 3);
    redlock.granted(&request("first", 1)).await;

    // Each bid takes more than half of the timeout, and the first one spans the end of the quarantine.
    let delay = timeout * 11 / 20;
    proxies.iter().for_each(|proxy| proxy.delay(Direction::Request, delay));
    let second = request("second", 2);
    let ending_quarantines = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        servers.iter().for_each(end_quarantine_now);
    };
    let begun = Instant::now();
    tokio::join!(redlock.granted(&second), ending_quarantines);
    assert!(begun.elapsed() > timeout, "the first bid has counted");
}

/// Stores the state that a server has immediately after a quarantine.
fn end_quarantine_now(server: &RedisServer) {
    let state = ask(server, &["GET", "tenure:voter"]).text().unwrap();
    let (run_id_and_floor, _) = state.rsplit_once(':').unwrap();
    let time = ask(server, &["TIME"]).texts();
    ask(server, &["SET", "tenure:voter", &format!("{run_id_and_floor}:{}{:0>6}", time[0], time[1])]);
}
