//! The commands of an operator on Redis servers whose memory is used up, and that other applications use too.

use tenure_lab::raw::redis::Value;
use tenure_lab::server::{Member, RedisOptions, RedisServer};
use tenure_testkit::harness::RedlockHarness;

use crate::examined::{assert_levels, examined};
use crate::support::{Launch, redis, tenure};

/// The lock of a client that is gone. On voters, the last field is its ballot.
const HOLDER: &str = "t1:000000000000000000000000000000ff:7@web-1:1764500000007::1764500000123456";

fn on_all(servers: &[RedisServer], words: &[&str]) -> Vec<Value> {
    servers.iter().map(|server| server.raw(0).unwrap().demand(words).unwrap()).collect()
}

fn operate_without_memory(scheme: &str, servers: &[RedisServer]) {
    let hosts: Vec<String> = servers.iter().map(|server| server.address().to_string()).collect();
    let url = format!("{scheme}://{}?timeout=60s", hosts.join(","));
    on_all(servers, &["SET", "orders/1", HOLDER, "PX", "3600000"]);
    on_all(servers, &["SET", "tenant", "t1:orders"]);
    on_all(servers, &["HSET", "session", "user", "7"]);
    on_all(servers, &["CONFIG", "SET", "maxmemory", "1"]);

    let listing = tenure(&["who", "--engine", &url]).exits(0).out;
    assert!(listing.contains("orders/1") && !listing.contains("tenant"), "{listing}");
    let (json, code) = examined(&[&url]);
    assert_levels(&json, &[("grants", "error"), ("eviction", "warning")]);
    assert_eq!(code, 1);
    tenure(&["release", "--engine", &url, "--force", "orders/1"]).exits(0);
    let left = on_all(servers, &["GET", "orders/1"]).into_iter().filter(|value| *value != Value::Nil).count();
    assert!(left <= servers.len() / 2, "the lock is still held");
}

#[test]
fn who_doctor_and_a_forced_release_work_on_a_full_server() {
    operate_without_memory("redis", &[redis(&[])]);
}

#[test]
fn who_doctor_and_a_forced_release_work_on_a_full_cluster() {
    let node = RedisServer::start(RedisOptions { member: Member::Alone, ..RedisOptions::default() }).unwrap();
    operate_without_memory("redis+cluster", &[node]);
}

#[test]
fn who_doctor_and_a_forced_release_work_on_full_voters() {
    operate_without_memory("redlock", &RedlockHarness::of(3).into_servers());
}

#[test]
fn the_doctor_warns_of_a_primary_that_would_be_a_writable_replica() {
    let server = redis(&["--replica-read-only", "no"]);
    let (json, _) = examined(&[&format!("redis://{}?restart_wait=0&timeout=60s", server.address())]);
    assert_levels(&json, &[("writes", "warning")]);
}
