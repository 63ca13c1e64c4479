//! The lines to try in `docs/concepts/how-locks-work.md`: each runs the store's own client under a lock, to show it.

use std::net::SocketAddr;

use tenure_lab::server::{EtcdServer, PostgresServer, RedisServer, ZookeeperServer};

use crate::support::{Launch, shell};

const PAGE: &str = include_str!("../../../../docs/concepts/how-locks-work.md");
const EXTEND_PATH: &str = "export PATH=\"$PATH:/usr/share/zookeeper/bin\"";

fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("\n### {heading}\n")).unwrap();
    rest.split("\n##").next().unwrap()
}

/// Runs the line of a section once, after `redirect` has pointed it to the test's server. The store's client must print
/// the text that `sign` returns for the holder's process ID, and only while the lock is held.
fn try_line(heading: &str, redirect: impl Fn(&str) -> String, sign: impl Fn(&str) -> String) {
    let (_, block) = section(heading).split_once("```sh\n").unwrap();
    let block = redirect(block.split_once("```").unwrap().0);
    let [line] = block.lines().collect::<Vec<_>>()[..] else { panic!("expected one line: {block}") };
    let arguments = line.strip_prefix("tenure ").unwrap();
    let holder = shell(&format!("{EXTEND_PATH}; exec \"$0\" {arguments}")).launch();
    let sign = sign(&holder.pid());
    holder.exits(0).shows(&sign);

    let (_, client) = line.split_once(" -- ").unwrap();
    let unlocked = shell(&format!("{EXTEND_PATH}; {client}")).finish();
    assert!(!unlocked.out.contains(&sign), "`{client}` prints {sign} without a lock");
}

/// Runs the `tenure init` that a section names in its text.
fn init(heading: &str, redirect: impl Fn(&str) -> String) {
    let url = section(heading).split('`').find_map(|code| code.strip_prefix("tenure init ")).unwrap();
    shell(&format!("\"$0\" init {}", redirect(url))).exits(0);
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
    try_line(
        "Redis",
        |text| with_server(text, 6379, server.address()).replace("redis-cli", &client),
        process,
    );
}

#[test]
fn redlock() {
    let servers = [7001, 7002, 7003].map(|port| (port, RedisServer::start(Default::default()).unwrap()));
    let redirect = |text: &str| {
        servers.iter().fold(text.to_owned(), |text, (port, server)| {
            with_server(&text, *port, server.address())
                .replace(&format!(" {port}"), &format!(" {}", server.address().port()))
        })
    };
    init("Redlock", redirect);
    try_line("Redlock", redirect, process);
}

#[test]
fn etcd() {
    let server = EtcdServer::start(Default::default()).unwrap();
    let client = format!("etcdctl --endpoints {}", server.address());
    try_line("etcd", |text| with_server(text, 2379, server.address()).replace("etcdctl", &client), process);
}

#[test]
fn zookeeper() {
    let server = ZookeeperServer::start(Default::default()).unwrap();
    let client = format!("zkCli.sh -server {}", server.address());
    let redirect = |text: &str| with_server(text, 2181, server.address()).replace("zkCli.sh", &client);
    try_line("ZooKeeper", redirect, |_| "-lock-0000000000".to_owned());
}

#[test]
fn postgres() {
    let server = PostgresServer::start(Default::default()).unwrap();
    let redirect = |text: &str| text.replace("postgres://postgres@127.0.0.1:5432/postgres", &server.url());
    init("SQL", redirect);
    try_line("SQL", redirect, process);
}
