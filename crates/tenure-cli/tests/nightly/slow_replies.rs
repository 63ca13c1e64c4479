//! The command on stores whose every reply is slow, with the default settings.

use std::net::SocketAddr;
use std::time::Duration;

use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{PostgresOptions, PostgresServer};

use crate::support::{Launch, Setup, Stores, tenure};

/// Three commands wait for each other, and each runs for longer than a handoff lasts unless it is renewed.
fn commands_take_turns(url: &str, server: SocketAddr) {
    let proxy = Proxy::beside(server, Opaque).unwrap();
    proxy.delay(Direction::Reply, Duration::from_millis(700));
    let url = url.replace(&server.to_string(), &proxy.address().to_string());
    let run = |words: &[&str]| tenure(words).env("TENURE_URL", &url).launch();
    let commands = [(); 3].map(|()| run(&["run", "slow/queue", "--", "sleep", "4"]));
    let job = ["run", "--once-per", "1h", "slow/job", "--", "echo", "ran"];
    run(&job).exits(0).prints("ran\n");
    let others = [run(&job), run(&["who"]), run(&["init"]), run(&["prune"])];
    for command in commands.into_iter().chain(others) {
        command.exits(0).omits("ran\n");
    }
}

#[test]
fn every_command_gets_its_lock() {
    let setup = Setup::new();
    let Stores { postgres, mariadb, etcd, zookeeper, cluster } = setup.stores();
    let cluster = cluster.server().address();
    let stores = [
        (setup.bare_url(), setup.server.address()),
        (format!("redis+cluster://{cluster}"), cluster),
        (postgres.url(), postgres.address()),
        (mariadb.url(), mariadb.address()),
        (format!("etcd://{}", etcd.address()), etcd.address()),
        (format!("zk://{}/locks", zookeeper.address()), zookeeper.address()),
    ];
    std::thread::scope(|scope| {
        for (url, server) in &stores {
            scope.spawn(|| commands_take_turns(url, *server));
        }
    });
}

#[test]
fn a_fast_postgres_host_overtakes_a_slow_one() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure(&["init", &server.url()]).exits(0);
    let slow = Proxy::beside(server.address(), Opaque).unwrap();
    slow.delay(Direction::Reply, Duration::from_millis(800));
    let hosts = format!("{},{}", slow.address(), server.address());
    let url = server.url().replace(&server.address().to_string(), &hosts);
    // The slow host would lose a lease that is this short.
    tenure(&["run", "--engine", &url, "--ttl", "3s", "key", "--", "sleep", "4"]).exits(0);
    assert_eq!(slow.connections(), 1);
}
