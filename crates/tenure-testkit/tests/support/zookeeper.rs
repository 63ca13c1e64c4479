//! A ZooKeeper of a test's own, and clients of it. Not every test binary uses all of it.

#![allow(dead_code)]

use std::time::{Duration, Instant};

use tenure::Tenure;
use tenure_testkit::patience::HANG;
use tenure_testkit::raw::zookeeper::{Lives, Zk};
use tenure_testkit::server::{ZookeeperOptions, ZookeeperServer};

pub(crate) fn server() -> ZookeeperServer {
    ZookeeperServer::start(ZookeeperOptions::default()).unwrap()
}

pub(crate) async fn connect(server: &ZookeeperServer, login: &str, rest: &str) -> Tenure {
    tenure::connect(format!("zk://{login}{}{rest}", server.address())).await.unwrap()
}

/// Creates another program's entry in the queue of a key. The server may remove the empty directory just before that.
pub(crate) async fn beside(tenure: &Tenure, key: &str, entry: &str, raw: &mut Zk, lives: Lives) -> String {
    for _ in 0..20 {
        let _ = tenure.mutex(key).acquire().await.unwrap().release().await.unwrap();
        if let Ok(path) = raw.create(&format!("/locks/{key}/{entry}"), b"", lives) {
            return path;
        }
    }
    panic!("{key}: its directory is removed again and again");
}

pub(crate) fn url(servers: &[ZookeeperServer]) -> String {
    let hosts: Vec<String> = servers.iter().map(|server| server.address().to_string()).collect();
    format!("zk://{}/locks", hosts.join(","))
}

/// Which server leads.
pub(crate) fn leader(servers: &[ZookeeperServer]) -> usize {
    let begun = Instant::now();
    loop {
        if let Some(leads) = servers.iter().position(ZookeeperServer::is_leader) {
            return leads;
        }
        assert!(begun.elapsed() < HANG, "there is no leader");
        std::thread::sleep(Duration::from_millis(20));
    }
}
