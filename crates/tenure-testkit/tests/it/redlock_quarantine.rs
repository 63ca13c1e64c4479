//! A Redlock majority never consists of votes from before and after a moment at which all servers were quarantined.

use std::net::SocketAddr;

use tenure::{Lease, Tenure};
use tenure_testkit::harness::RedlockHarness;
use tenure_testkit::patience::{HANG, until};
use tenure_testkit::proxy::{Direction, Opaque, Proxy};
use tenure_testkit::raw::Value;
use tenure_testkit::server::{RedisOptions, RedisServer};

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
