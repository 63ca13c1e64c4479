//! The lines to try in `docs/concepts/how-locks-work.md`: one holds a lock, and the store's own client shows it.

use std::net::SocketAddr;

use rustix::process::Signal;
use tenure_testkit::server::{EtcdServer, PostgresServer, RedisServer, ZookeeperServer};

use crate::support::{Launch, shell, until};

const PAGE: &str = include_str!("../../../../docs/concepts/how-locks-work.md");

fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("\n### {heading}\n")).unwrap();
    rest.split("\n##").next().unwrap()
}

/// Runs the two lines of a section, after `redirect` has pointed them to the test's server. The second must print the
/// text that `sign` returns for the holder's process ID, and only while the lock is held.
fn try_lines(heading: &str, redirect: impl Fn(&str) -> String, sign: impl Fn(&str) -> String) {
    let (_, block) = section(heading).split_once("```sh\n").unwrap();
    let block = redirect(block.split_once("```").unwrap().0);
    let [hold, look] = block.lines().collect::<Vec<_>>()[..] else { panic!("expected two lines: {block}") };
    let arguments = hold.strip_prefix("tenure ").and_then(|line| line.strip_suffix(" &")).unwrap();
    let holder = shell(&format!("exec \"$0\" {arguments}")).launch();
    let sign = sign(&holder.pid());
    let is_shown =
        || shell(&format!("PATH=$PATH:/usr/share/zookeeper/bin; {look}")).finish().out.contains(&sign);
    until("the store's client shows the lock", is_shown);
    holder.end_by(Signal::TERM).exits(143);
    assert!(!is_shown(), "`{look}` prints {sign} without a lock");
}

/// The holder appears as `PID@HOST`.
fn process(id: &str) -> String {
    format!("{id}@")
}

fn with_server(text: &str, default_port: u16, address: SocketAddr) -> String {
    text.replace(&format!("127.0.0.1:{default_port}"), &address.to_string())
}

#[test]
fn redis() {
    let server = RedisServer::start(Default::default()).unwrap();
    let client = format!("redis-cli -p {}", server.address().port());
    try_lines(
        "Redis",
        |text| with_server(text, 6379, server.address()).replace("redis-cli", &client),
        process,
    );
}

#[test]
fn etcd() {
    let server = EtcdServer::start(Default::default()).unwrap();
    let client = format!("etcdctl --endpoints {}", server.address());
    try_lines("etcd", |text| with_server(text, 2379, server.address()).replace("etcdctl", &client), process);
}

#[test]
fn zookeeper() {
    let server = ZookeeperServer::start(Default::default()).unwrap();
    let client = format!("zkCli.sh -server {}", server.address());
    let redirect = |text: &str| with_server(text, 2181, server.address()).replace("zkCli.sh", &client);
    try_lines("ZooKeeper", redirect, |_| "-lock-0000000000".to_owned());
}

#[test]
fn postgres() {
    let server = PostgresServer::start(Default::default()).unwrap();
    let redirect = |text: &str| text.replace("postgres://postgres@127.0.0.1:5432/postgres", &server.url());
    let init = section("SQL").split('`').find_map(|code| code.strip_prefix("tenure init ")).unwrap();
    shell(&format!("\"$0\" init {}", redirect(init))).exits(0);
    try_lines("SQL", redirect, process);
}
