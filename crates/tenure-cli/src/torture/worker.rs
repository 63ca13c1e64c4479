//! A worker of `tenure torture`. It is a separate process, so that it can be stopped and killed, and it has its own proxy if the
//! connections to the store can go through one.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use rand::Rng;
use serde::{Deserialize, Serialize};
use tenure::engine::Engine;
use tenure::engine::redis::{Redis, cluster::Cluster, redlock::Redlock};
use tenure::{Background, ErrorKind, Lock, Tenure};
use tenure_testkit::judge::{Recorder, saved};
use tenure_testkit::proxy::{Opaque, Proxy, through};
use tenure_testkit::register::{Counter, Journal, Register};
use tenure_testkit::work::{Protected, Worker, longest_term};
use tokio::task::JoinSet;

use super::{Kind, Result};
use crate::engine_url::{plain, with_hosts};
use crate::exit::{Exit, Failure};

/// The variable that says where its proxy listens, if it has one.
pub(super) const PROXY: &str = "TENURE_TORTURE_PROXY";
/// The file with the [`Job`], and the one that makes the workers exit.
pub(super) const JOB: &str = "job";
pub(super) const STOP: &str = "stop";
/// The interval and the number of connection attempts: a worker may start while its connections are cut.
const AGAIN: Duration = Duration::from_millis(100);
const TRIES: u32 = 600;

/// The schemes whose URL names the proxy instead of the hosts, and their default ports.
const PORTS: [(&str, u16); 5] =
    [("postgres", 5432), ("postgresql", 5432), ("mysql", 3306), ("etcd", 2379), ("zk", 2181)];

/// How many permits a key has.
const PERMITS: u32 = 3;

/// `tenure torture-worker`, which `tenure torture` starts.
#[derive(Args)]
pub(crate) struct WorkerArgs {
    /// Where its job is, and where it writes what it saw.
    folder: PathBuf,
    /// Its number.
    number: u32,
}

/// What all workers of a run do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) keys: Vec<String>,
    /// What the keys are, in turns.
    pub(super) kinds: Vec<Kind>,
    pub(super) term_ms: u64,
    pub(super) fenced: bool,
}

/// Where a worker writes what it saw.
pub(super) fn tape(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("worker-{number}"))
}

/// What a key protects.
pub(super) fn protected(folder: &Path, key: usize) -> PathBuf {
    folder.join(format!("key-{key}"))
}

fn is_stopped(folder: &Path) -> bool {
    folder.join(STOP).exists()
}

/// Works until the stop file exists, or the process is killed.
pub(crate) async fn work(WorkerArgs { folder, number }: WorkerArgs) -> Result<Exit, Failure> {
    let _ = rustix::thread::set_name(c"tenure-worker");
    let worked = work_on(&folder, number).await;
    worked.map(|()| Exit::OK).map_err(|error| Exit::CouldNotRun.because(format!("worker {number}: {error}")))
}

async fn work_on(folder: &Path, number: u32) -> Result<()> {
    let job: Job = serde_json::from_slice(&std::fs::read(folder.join(JOB))?)?;
    let url = std::env::var("TENURE_URL")?;
    let mut tape = Journal::open(&tape(folder, number))?;
    let recorder = Recorder::of_process(number, move |event| {
        if let Some(line) = saved::line(event) {
            // The run cannot be judged without this log. The parent reports a worker that panics.
            tape.note(&line).unwrap_or_else(|error| panic!("what was seen cannot be written: {error}"));
        }
    });
    let proxy = std::env::var(PROXY).ok().map(|address| address.parse()).transpose()?;
    let mut tries = 1;
    let tenure = loop {
        match connect(&url, proxy).await {
            Ok(tenure) => break tenure,
            Err(_) if is_stopped(folder) => return Ok(()),
            Err(error) if error.kind() != ErrorKind::Unavailable || tries == TRIES => {
                return Err(error.into());
            }
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
        tries += 1;
    };
    let mut tasks = JoinSet::new();
    for (number_of_key, key) in job.keys.iter().enumerate() {
        let home = protected(folder, number_of_key);
        let protected = match job.fenced {
            true => Protected::Fenced(Register::within(&home)),
            false => Protected::Plain(Counter::within(&home)),
        };
        let term = Duration::from_millis(job.term_ms);
        let worker = Worker { client: number, longest_term: longest_term(term), recorder: recorder.clone() };
        let (tenure, key, folder) = (tenure.clone(), key.clone(), folder.to_owned());
        let kind = job.kinds[number_of_key % job.kinds.len()];
        tasks.spawn(async move {
            worker.work(|| kind.lock(&tenure, &key).ttl(term), &protected, || is_stopped(&folder)).await
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(tenure.close().await?)
}

impl Kind {
    /// The lock of one turn.
    fn lock(self, tenure: &Tenure, key: &str) -> Lock {
        match self {
            Kind::Mutex | Kind::Mixed => tenure.mutex(key),
            Kind::Rw if rand::rng().random_bool(0.7) => tenure.rw_lock(key).read(),
            Kind::Rw => tenure.rw_lock(key).write(),
            Kind::Permits => tenure.semaphore(key, PERMITS).permits(rand::rng().random_range(1..PERMITS)),
            Kind::Election => tenure.election(key).lock().clone(),
        }
    }
}

/// Whether a proxy can break the connections to this store.
pub(super) fn can_be_broken(url: &str) -> bool {
    is_dialed(url) || servers(url).is_some()
}

/// A new proxy, if the store allows one, and the URL with which [`connect`] gets to the same store through it.
pub(super) fn by_proxy(url: &str) -> io::Result<(Option<Proxy>, String)> {
    if is_dialed(url) {
        return Ok((Some(Proxy::to_anywhere(Opaque)?), url.to_owned()));
    }
    let Some(servers) = servers(url) else { return Ok((None, url.to_owned())) };
    let proxy = Proxy::in_front_of(&servers, Opaque)?;
    let url = with_hosts(url, proxy.addresses()).map_err(io::Error::other)?;
    Ok((Some(proxy), url))
}

/// Connects a worker. `proxy`: where its own one listens.
async fn connect(url: &str, proxy: Option<SocketAddr>) -> tenure::Result<Tenure> {
    let Some(proxy) = proxy.filter(|_| is_dialed(url)) else { return tenure::connect(url).await };
    let dial = move |host: String, port| async move { through(proxy, &host, port).await };
    let background = Background::threads()?;
    let engine: Arc<dyn Engine> = match url.split_once("://").map_or("", |(scheme, _)| scheme) {
        "redlock" | "redlocks" => Arc::new(Redlock::options(url)?.dialer(dial).connect(&background).await?),
        scheme if scheme.ends_with("+cluster") => {
            Arc::new(Cluster::options(url)?.dialer(dial).connect(&background).await?)
        }
        _ => Arc::new(Redis::options(url)?.dialer(dial).connect(&background).await?),
    };
    Ok(Tenure::with_background(engine, background))
}

/// Whether the engine accepts a custom dialer, which passes each connection's destination to the proxy.
fn is_dialed(url: &str) -> bool {
    url.starts_with("redis") && !url.starts_with("redis+unix:") || url.starts_with("redlock")
}

/// The servers of a URL in which a proxy can take their place. Not with TLS: the certificate would not match the proxy's
/// address, and a database that seems to be on this machine would be reached in plain text.
fn servers(url: &str) -> Option<Vec<SocketAddr>> {
    let url = plain(url)?;
    let (_, port) = PORTS.iter().find(|(known, _)| *known == url.scheme)?;
    // An unknown host name is left for the engine to report.
    let address = |server: &(String, u16)| server.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6);
    url.servers(*port).ok()?.iter().map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_found_in_urls() {
        let url = "etcd://u:p@127.0.0.1,127.0.0.2:7000/2?prefix=a";
        let addresses: Vec<String> = servers(url).unwrap().iter().map(SocketAddr::to_string).collect();
        assert_eq!(addresses, ["127.0.0.1:2379", "127.0.0.2:7000"]);
        for (url, breaks) in [
            ("rediss+cluster://db.example:7000", true),
            ("redis+sentinel://h?master=m", true),
            ("sqlite:/x", false),
            ("etcds://127.0.0.1", false),
            ("postgres://localhost/d", true),
            // In capitals the name resolves to this machine, but counts as a remote host, which gets TLS.
            ("postgres://LOCALHOST/d", false),
            ("mysql://localhost/d?sslmode=verify-full", false),
            ("memory:", false),
            ("redis+unix:///x", false),
        ] {
            assert_eq!(can_be_broken(url), breaks, "{url}");
        }
    }
}
