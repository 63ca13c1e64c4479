//! A server, clients of Tenure, and running peers.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tenure::Tenure;
use tenure_lab::server::{EtcdOptions, EtcdServer, ZookeeperOptions, ZookeeperServer};

use crate::programs::{Peer, Store};
use crate::support::{Killed, connect, etcd, wait_for};

/// How long the locks of a dead program last.
pub(crate) const SECONDS: u64 = 2;
/// The timeout of a quick step on a busy machine.
pub(crate) const SOON: Duration = Duration::from_secs(30);

enum Server {
    Etcd(EtcdServer),
    Zookeeper(ZookeeperServer),
}

pub(crate) struct Setup {
    pub(crate) peer: &'static Peer,
    runtime: tokio::runtime::Runtime,
    server: Server,
    folder: TempDir,
}

impl Setup {
    pub(crate) fn new(peer: &'static Peer) -> Setup {
        let server = match peer.store {
            Store::Etcd => EtcdServer::start(EtcdOptions::default()).map(Server::Etcd),
            Store::Zookeeper => ZookeeperServer::start(ZookeeperOptions::default()).map(Server::Zookeeper),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let folder = TempDir::new().expect("a folder");
        Setup { peer, runtime, server: server.unwrap_or_else(|error| panic!("{error}")), folder }
    }

    pub(crate) fn run(&self, work: impl Future<Output = ()>) {
        self.runtime.block_on(work);
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn address(&self) -> String {
        match &self.server {
            Server::Etcd(server) => server.address().to_string(),
            Server::Zookeeper(server) => server.address().to_string(),
        }
    }

    pub(crate) fn url(&self, parameters: &str) -> String {
        match self.peer.store {
            Store::Etcd => format!("etcd://{}?ttl={SECONDS}s{parameters}", self.address()),
            Store::Zookeeper => format!("zk://{}/locks?ttl={SECONDS}s{parameters}", self.address()),
        }
    }

    pub(crate) async fn tenure(&self, parameters: &str) -> Tenure {
        connect(self.url(parameters)).await
    }

    /// Returns the peer's name for one of Tenure's keys.
    pub(crate) fn theirs(&self, key: &str) -> String {
        match self.peer.store {
            Store::Etcd => key.to_owned(),
            Store::Zookeeper => format!("/locks/{key}"),
        }
    }

    /// Waits until a key has this many holders and waiters.
    pub(crate) fn until_entries(&self, key: &str, count: usize) {
        wait_for(&format!("{count} entries of {key}"), SOON, || (self.entries(key) == count).then_some(()));
    }

    fn entries(&self, key: &str) -> usize {
        match &self.server {
            Server::Etcd(server) => etcd::leases(server, key).len(),
            Server::Zookeeper(server) => {
                let mut raw = server.raw().expect("it answers");
                raw.children(&self.theirs(key)).map_or(0, |names| names.len())
            }
        }
    }

    /// Starts another process of the peer.
    pub(crate) fn start(&self) -> Running {
        let mut command = (self.peer.command)();
        command.args([self.address(), SECONDS.to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let input = child.stdin.take().expect("piped");
        let output = child.stdout.take().expect("piped");
        let (sender, answers) = channel();
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Running { _child: Killed(child), input, answers }
    }
}

/// A running program. It is killed when this is dropped.
pub(crate) struct Running {
    _child: Killed,
    input: ChildStdin,
    answers: Receiver<String>,
}

impl Running {
    pub(crate) fn ask(&mut self, request: &Value) {
        writeln!(self.input, "{request}").expect("it reads");
    }

    pub(crate) fn answer(&mut self) -> Value {
        let line = self.answers.recv_timeout(SOON * 2).expect("an answer in time");
        let answer: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        assert!(answer["error"].is_null(), "{answer}");
        answer
    }

    /// Returns whether the program has not replied yet.
    pub(crate) fn is_silent(&self) -> bool {
        matches!(self.answers.try_recv(), Err(TryRecvError::Empty))
    }
}
