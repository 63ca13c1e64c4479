//! `elect` and `observe` outlast a server certificate that they reject, once they have reached their store.

use std::net::SocketAddr;
use std::path::Path;

use rustix::process::Signal;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{
    EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisOptions,
    RedisServer, ZookeeperOptions, ZookeeperServer,
};

use crate::support::{Launch, Setup, init, shell, tenure, until, until_queued};

const REJECTED: &str = "the server's certificate";

/// The clients' authority is replaced for a while, which to them is the same as a server with a new one. `url` must end
/// with `?` or `&`.
fn outlast_a_wrong_authority(url: &str, server: SocketAddr, certificate: &Path) {
    let setup = Setup::with(RedisOptions { tls: true, ..RedisOptions::default() });
    let trust = |authority: &Path| setup.write("ca", std::fs::read(authority).unwrap());
    trust(certificate);
    let proxy = Proxy::start(server, Opaque).unwrap();
    let url = url.replace(&server.to_string(), &proxy.address().to_string());
    let url = format!("{url}ca={}", setup.file("ca").display());
    init(&url);
    let start = |words: &[&str]| tenure(words).env("TENURE_URL", &url).current_dir(setup.file(".")).launch();
    let elect = ["elect", "--ttl", "4s", "k", "--", "sh", "-c", "echo led >> terms; exec sleep 600"];
    let leader = start(&elect);
    setup.until_written("terms");
    let standby = start(&elect);
    until_queued(&url, "k");
    let observe = "exec \"$0\" observe k > observed";
    let observer = shell(observe).env("TENURE_URL", &url).current_dir(setup.file(".")).launch();
    setup.until_written("observed");

    trust(&setup.server.certificate());
    proxy.cut();
    leader.until_stderr_has(REJECTED);
    standby.until_stderr_has(REJECTED);
    until("the observer is without its store", || setup.read("observed").contains("unknown"));
    start(&elect).exits(69).says(REJECTED);
    until("the leader has lost its lease", || leader.stderr_has("lost"));
    assert_eq!(setup.read("terms"), "led\n");

    trust(certificate);
    until("a candidate leads again", || setup.read("terms") == "led\nled\n");
    until("the observer sees it", || {
        setup.read("observed").lines().last().unwrap().contains(r#""event":"leader""#)
    });
    for program in [leader, standby, observer] {
        program.end_by(Signal::TERM).exits(143);
    }
}

#[test]
fn on_redis() {
    let server = RedisServer::start(RedisOptions { tls: true, ..RedisOptions::default() }).unwrap();
    let address = server.tls_address().unwrap();
    outlast_a_wrong_authority(&format!("rediss://{address}?"), address, &server.certificate());
}

#[test]
fn on_postgres() {
    let server = PostgresServer::start(PostgresOptions { tls: true, ..PostgresOptions::default() }).unwrap();
    let url = format!("{}?sslmode=verify-full&", server.url());
    outlast_a_wrong_authority(&url, server.address(), &server.certificate());
}

#[test]
fn on_mysql() {
    let server = MariadbServer::start(MariadbOptions { tls: true, ..MariadbOptions::default() }).unwrap();
    let url = format!("{}?sslmode=verify-full&", server.url());
    outlast_a_wrong_authority(&url, server.address(), &server.certificate());
}

#[test]
fn on_etcd() {
    let server = EtcdServer::start(EtcdOptions { tls: true, ..EtcdOptions::default() }).unwrap();
    let address = server.address();
    outlast_a_wrong_authority(&format!("etcds://{address}?"), address, &server.certificate());
}

#[test]
fn on_zookeeper() {
    let server =
        ZookeeperServer::start(ZookeeperOptions { tls: true, ..ZookeeperOptions::default() }).unwrap();
    let address = server.tls_address().unwrap();
    outlast_a_wrong_authority(&format!("zks://{address}/locks?"), address, &server.certificate());
}
