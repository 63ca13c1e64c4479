//! Stores that are started for the run, from what is installed: they can be stopped and killed, too.

use std::any::Any;
use std::io;
use std::net::SocketAddr;

use clap::ValueEnum;
use tenure::engine::sqlite;
use tenure_testkit::harness::RedlockHarness;
use tenure_testkit::server::{
    Data, EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer,
    RedisCluster, RedisOptions, RedisServer, WatchedRedis, ZookeeperOptions, ZookeeperServer,
};

/// What can be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Local {
    /// One Redis server.
    Redis,
    /// Three Redis servers that vote.
    Redlock,
    /// A Redis server, two replicas, and three Sentinels.
    Sentinel,
    /// A Redis Cluster of three servers, each with a replica.
    Cluster,
    /// One server of etcd.
    Etcd,
    /// A cluster of three.
    Etcd3,
    /// One ZooKeeper server.
    Zookeeper,
    /// An ensemble of three.
    Zookeeper3,
    /// PostgreSQL.
    Postgres,
    /// MariaDB.
    Mariadb,
    /// A file.
    Sqlite,
}

/// A server that can be broken.
pub(super) trait Server {
    fn addr(&self) -> SocketAddr;
    fn stop(&self) -> io::Result<()>;
    fn go_on(&self) -> io::Result<()>;
    fn die(&self);
    /// Starts it again.
    fn start_again(&self, data: Data) -> io::Result<()>;
}

macro_rules! servers {
    ($($server:ident),+) => {$(
        impl Server for $server {
            fn addr(&self) -> SocketAddr {
                self.address()
            }

            fn stop(&self) -> io::Result<()> {
                self.pause()
            }

            fn go_on(&self) -> io::Result<()> {
                self.resume()
            }

            fn die(&self) {
                self.kill();
            }

            fn start_again(&self, data: Data) -> io::Result<()> {
                self.restart(data)
            }
        }
    )+};
}

servers!(RedisServer, EtcdServer, ZookeeperServer, PostgresServer, MariadbServer);

/// A store of its own. Its servers end with it.
pub(super) struct Store {
    pub(super) url: String,
    pub(super) servers: Vec<Box<dyn Server>>,
    /// What else has to last as long.
    _rest: Option<Box<dyn Any>>,
}

/// A grant counts when a replica has it: without that a failover may lose it, as the engine's page says.
const ACKNOWLEDGED: &str = "min_replicas=1&ack_timeout=300ms";

impl Local {
    /// Why it cannot be started here.
    fn missing(self) -> Option<String> {
        match self {
            Local::Redis | Local::Redlock | Local::Sentinel | Local::Cluster => RedisServer::missing(),
            Local::Etcd | Local::Etcd3 => EtcdServer::missing(),
            Local::Zookeeper | Local::Zookeeper3 => ZookeeperServer::missing(),
            Local::Postgres => PostgresServer::missing(),
            Local::Mariadb => MariadbServer::missing(),
            Local::Sqlite => None,
        }
    }

    /// `term`: the longest that the run uses.
    pub(super) async fn start(self, term: std::time::Duration) -> super::Result<Store> {
        if let Some(why) = self.missing() {
            return Err(why.into());
        }
        let store = |url: String, servers| Ok(Store { url, servers, _rest: None });
        let at_all = |scheme: &str, servers: Vec<Box<dyn Server>>, parameters: &str| {
            let addrs: Vec<String> = servers.iter().map(|server| server.addr().to_string()).collect();
            store(format!("{scheme}://{}{parameters}", addrs.join(",")), servers)
        };
        match self {
            Local::Redis => at_all("redis", boxed([RedisServer::start(RedisOptions::default())?]), ""),
            Local::Redlock => {
                // A restarted server does not vote for this long.
                let silent = format!("?max_ttl={}ms", term.as_millis());
                at_all("redlock", boxed(RedlockHarness::of(3).into_servers()), &silent)
            }
            Local::Sentinel => {
                let watched = WatchedRedis::start()?;
                let url = format!("{}&{ACKNOWLEDGED}", watched.url());
                let (servers, sentinels) = watched.into_parts();
                Ok(Store { _rest: Some(Box::new(sentinels)), ..store(url, boxed(servers))? })
            }
            Local::Cluster => {
                let cluster = RedisCluster::start(3)?;
                store(format!("{}?{ACKNOWLEDGED}", cluster.url()), boxed(cluster.into_nodes()))
            }
            Local::Etcd | Local::Etcd3 => {
                let count = if self == Local::Etcd { 1 } else { 3 };
                at_all("etcd", boxed(EtcdServer::start_cluster(count, &EtcdOptions::default())?), "")
            }
            Local::Zookeeper => {
                at_all("zk", boxed([ZookeeperServer::start(ZookeeperOptions::default())?]), "")
            }
            Local::Zookeeper3 => {
                at_all("zk", boxed(ZookeeperServer::ensemble(&ZookeeperOptions::default(), 3)?), "")
            }
            Local::Postgres => {
                let server = PostgresServer::start(PostgresOptions::default())?;
                tenure::init(server.url()).await?;
                store(server.url(), boxed([server]))
            }
            Local::Mariadb => {
                let server = MariadbServer::start(MariadbOptions::default())?;
                tenure::init(server.url()).await?;
                store(server.url(), boxed([server]))
            }
            Local::Sqlite => {
                let folder = tempfile::Builder::new().prefix("tenure-torture-store-").tempdir()?;
                let url = sqlite::url_of(&folder.path().join("locks.sqlite"));
                Ok(Store { _rest: Some(Box::new(folder)), ..store(url, Vec::new())? })
            }
        }
    }
}

fn boxed<S: Server + 'static>(servers: impl IntoIterator<Item = S>) -> Vec<Box<dyn Server>> {
    servers.into_iter().map(|server| Box::new(server) as Box<dyn Server>).collect()
}
