//! The servers of a `--local` run. They can be crashed, or put through the operations that are routine for their store.

pub(super) mod cloud;
pub(super) mod etcd;
pub(super) mod redis;
pub(super) mod sql;
pub(super) mod sqlite;
pub(super) mod zookeeper;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use tenure_lab::proxy::Proxy;
use tenure_lab::server::{
    Data, EtcdServer, KubernetesServer, MariadbServer, MinioServer, OperationError, PostgresServer,
    RedisServer, ZookeeperServer,
};

use super::faults::Fault;
use super::operator::Workload;
use super::worker;

/// A store that was started for the run. Dropping it stops its servers.
pub(super) trait Deployment: Send + Sync {
    /// The URL for clients.
    fn url(&self) -> String;

    /// Starts a proxy for a worker, and returns it with the variant of the run's `url` that leads through it.
    fn by_proxy(&self, url: &str) -> io::Result<(Option<Proxy>, String)> {
        worker::by_proxy(url)
    }

    /// The servers that may be paused and killed.
    fn servers(&self) -> Vec<&dyn Server>;

    /// Performs one of the deployment's [operations](super::local::Local::operations), and blocks until the store is
    /// healthy.
    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError>;

    /// A file that exists while the workers must act as if their disk were full.
    fn disk_full_flag(&self) -> Option<PathBuf> {
        None
    }
}

/// A server that can be paused and killed.
pub(super) trait Server {
    fn addr(&self) -> SocketAddr;
    fn freeze(&self) -> io::Result<()>;
    fn thaw(&self) -> io::Result<()>;
    fn crash(&self);
    /// Restarts the server.
    fn start_again(&self, data: Data) -> io::Result<()>;
}

macro_rules! servers {
    ($($server:ident),+) => {$(
        impl Server for $server {
            fn addr(&self) -> SocketAddr {
                self.address()
            }

            fn freeze(&self) -> io::Result<()> {
                self.pause()
            }

            fn thaw(&self) -> io::Result<()> {
                self.resume()
            }

            fn crash(&self) {
                self.kill();
            }

            fn start_again(&self, data: Data) -> io::Result<()> {
                self.restart(data)
            }
        }
    )+};
}

servers!(
    RedisServer,
    EtcdServer,
    ZookeeperServer,
    PostgresServer,
    MariadbServer,
    KubernetesServer,
    MinioServer
);

fn erased<S: Server>(servers: &[S]) -> Vec<&dyn Server> {
    servers.iter().map(|server| server as &dyn Server).collect()
}

/// A URL that names all servers.
fn url_of<S: Server>(scheme: &str, servers: &[S]) -> String {
    let addresses: Vec<String> = servers.iter().map(|server| server.addr().to_string()).collect();
    format!("{scheme}://{}", addresses.join(","))
}

/// Pauses a server for longer than any lease lasts and any request waits, so that its clients' requests arrive late.
fn pause(server: &dyn Server, workload: &Workload) -> io::Result<()> {
    server.freeze()?;
    workload.run_for_ttls(2.0);
    server.thaw()?;
    workload.run_for_ttls(0.5);
    Ok(())
}

/// The indexes of all members except the leader.
fn followers(members: usize, leader: usize) -> impl Iterator<Item = usize> {
    (0..members).filter(move |member| *member != leader)
}

fn unsupported(operation: Fault) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, format!("this store does not have the operation {operation}"))
}
