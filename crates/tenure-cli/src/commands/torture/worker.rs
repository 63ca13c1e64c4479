//! A worker of `tenure torture`. It is a separate process, so that it can be paused and killed. If possible, it reaches
//! the store through its own proxy.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tenure::engine::Engine;
use tenure::engine::redis::{Redis, cluster::Cluster, redlock::Redlock};
use tenure::{Background, ErrorKind, Key, Lock, Tenure};
use tenure_lab::judge::{Recorder, saved};
use tenure_lab::proxy::{Opaque, Proxy, through};
use tenure_lab::register::{Counter, Journal, Register};
use tenure_lab::work::{FailedRuns, Pace, Protected, Worker, longest_term};
use tenure_lab::{patience, stalls};
use tokio::task::JoinSet;

use super::kind::Kind;
use super::{Result, full_disk};
use crate::args::engine_url::{parse_without_tls, with_hosts, with_parameter};
use crate::cloud;
use crate::exit::{Exit, Failure};

/// The environment variable with the address of the worker's proxy.
pub(super) const PROXY: &str = "TENURE_TORTURE_PROXY";
/// The file with the [`Job`].
pub(super) const JOB: &str = "job";
/// The file that makes the workers finish their turns.
pub(super) const STOP: &str = "stop";
/// The file that then makes them close their clients and exit.
pub(super) const EXIT: &str = "exit";
/// The delay between connection attempts, and between checks for the [`EXIT`] file.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A worker may start while its connections are cut, so it makes many attempts.
const MAX_CONNECT_ATTEMPTS: u32 = 600;

/// The schemes whose URL names the proxy instead of the hosts, and their default ports.
const PORTS: [(&str, u16); 5] =
    [("postgres", 5432), ("postgresql", 5432), ("mysql", 3306), ("etcd", 2379), ("zk", 2181)];

/// How many permits a key has.
const PERMITS: u32 = 3;

/// `tenure torture-worker`, which `tenure torture` starts.
#[derive(Args)]
pub(crate) struct WorkerArgs {
    /// The directory that contains the job and receives the worker's log.
    folder: PathBuf,
    /// The worker's number.
    number: u32,
}

/// What all workers of a run do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) keys: Vec<String>,
    /// The kinds that are assigned to the keys in rotation.
    pub(super) kinds: Vec<Kind>,
    pub(super) ttl_ms: u64,
    /// How much later than usual a worker may be served.
    pub(super) slack: Duration,
    pub(super) fenced: bool,
    /// Whether the store goes through operations.
    pub(super) has_operations: bool,
    /// Whether the store loses locks while they are held.
    pub(super) loses_locks: bool,
    /// The file that exists while the disk is [full](full_disk).
    pub(super) disk_full_flag: Option<PathBuf>,
}

/// The path of a worker's event log.
pub(super) fn log_path(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("worker-{number}"))
}

/// The file that a worker creates when it has finished its turns.
pub(super) fn idle_flag(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("idle-{number}"))
}

/// The directory of the resource that a key protects.
pub(super) fn protected(folder: &Path, key: usize) -> PathBuf {
    folder.join(format!("key-{key}"))
}

fn is_stopped(folder: &Path) -> bool {
    folder.join(STOP).exists()
}

/// Works until it is told to stop, or the process is killed.
pub(crate) async fn work(WorkerArgs { folder, number }: WorkerArgs) -> Result<Exit, Failure> {
    let _ = rustix::thread::set_name(c"tenure-worker");
    let worked = work_on(&folder, number).await;
    worked.map(|()| Exit::OK).map_err(|error| Exit::Unavailable.because(format!("worker {number}: {error}")))
}

async fn work_on(folder: &Path, number: u32) -> Result<()> {
    let job: Job = serde_json::from_slice(&std::fs::read(folder.join(JOB))?)?;
    let ttl = Duration::from_millis(job.ttl_ms);
    let recorder = recorder(&job, folder, number)?;
    // Only the nightly run reads the stalls, and released versions cannot load a history that has them.
    if patience::figures_count() {
        tokio::spawn(stalls::record(recorder.clone(), number..number + 1));
    }
    let worker = Worker { client: number, longest_term: longest_term(ttl), recorder };
    if let Some(flag) = job.disk_full_flag.clone() {
        tokio::spawn(full_disk::follow(flag));
    }
    // A client with many keys notices a change of the store immediately. A client with one key may be idle on an old
    // connection.
    let has_client_per_key = job.has_operations && number % 2 == 1;
    let mut clients: Vec<Tenure> = Vec::new();
    while clients.len() < if has_client_per_key { job.keys.len() } else { 1 } {
        let Some(client) = connect_with_retries(&job, folder).await? else { return Ok(()) };
        clients.push(client);
    }
    let mut tasks = JoinSet::new();
    for (index, key) in job.keys.iter().enumerate() {
        let resource = protected(folder, index);
        let protected = if job.fenced {
            Protected::Fenced(Register::within(&resource))
        } else {
            Protected::Plain(Counter::within(&resource))
        };
        let task = Task {
            worker: worker.clone(),
            tenure: clients[index % clients.len()].clone(),
            key: Key::new(key)?,
            kind: job.kinds[index % job.kinds.len()],
            ttl,
            slack: job.slack,
            loses_locks: job.loses_locks,
        };
        tasks.spawn(task.run(protected, folder.to_owned()));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    std::fs::write(idle_flag(folder, number), "")?;
    while !folder.join(EXIT).exists() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    for client in clients {
        client.close().await?;
    }
    Ok(())
}

/// A recorder that appends to the worker's log.
fn recorder(job: &Job, folder: &Path, number: u32) -> io::Result<Recorder> {
    // The run cannot be judged without this log. The parent reports a worker that panics.
    fn append(log: &mut Journal, line: &str) {
        log.note(line).unwrap_or_else(|error| panic!("the worker's log cannot be written: {error}"));
    }
    let mut path = log_path(folder, number);
    if job.disk_full_flag.is_some() {
        path = full_disk::pipe_of(&path);
    }
    let mut events = Journal::open(&path)?;
    let recorder = Recorder::of_process(number, move |event| {
        if let Some(line) = saved::line(event) {
            append(&mut events, &line);
        }
    });
    let mut annotations = Journal::open(&path)?;
    recorder
        .send_annotations_to(move |annotation| append(&mut annotations, &saved::annotation_line(annotation)));
    if job.has_operations {
        recorder.report_permanent_errors();
    }
    Ok(recorder)
}

/// Connects, and retries during an outage. Returns `None` if the run ends meanwhile.
async fn connect_with_retries(job: &Job, folder: &Path) -> Result<Option<Tenure>> {
    let url = std::env::var("TENURE_URL")?;
    let proxy = std::env::var(PROXY).ok().map(|address| address.parse()).transpose()?;
    // During a switchover the address may lead to a read-only server, which a new client treats as a permanent error.
    // Signatures and certificates are rejected for as long as the worker's clock is shifted.
    let may_be_denied = job.has_operations || cloud::name_of(&url).is_some();
    let is_transient = |error: &tenure::Error| error.kind() == ErrorKind::Unavailable || may_be_denied;
    let mut tries = 1;
    loop {
        match connect(&url, proxy).await {
            Ok(tenure) => return Ok(Some(tenure)),
            Err(_) if is_stopped(folder) => return Ok(None),
            Err(error) if !is_transient(&error) || tries == MAX_CONNECT_ATTEMPTS => return Err(error.into()),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
        tries += 1;
    }
}

/// A worker's work on one key.
struct Task {
    worker: Worker,
    tenure: Tenure,
    key: Key,
    kind: Kind,
    ttl: Duration,
    slack: Duration,
    loses_locks: bool,
}

impl Task {
    async fn run(self, protected: Protected, folder: PathBuf) -> io::Result<()> {
        let is_over = || is_stopped(&folder);
        let failed_runs = match self.kind {
            Kind::Once => FailedRuns::Count,
            Kind::OnceRetried => FailedRuns::AreRetried,
            kind => {
                let pace = match kind {
                    // A holder that finishes during the outage cannot be overtaken.
                    Kind::Slow if self.loses_locks => Pace::Lasting,
                    Kind::Slow => Pace::Slow,
                    _ => Pace::Restless,
                };
                return self.worker.work(pace, || self.lock().ttl(self.ttl), &protected, is_over).await;
            }
        };
        let job = self.tenure.once(self.key.as_str()).ttl(self.ttl);
        self.worker.run_jobs(&job, &self.key, failed_runs, self.slack, is_over).await;
        Ok(())
    }

    /// The lock of one turn.
    fn lock(&self) -> Lock {
        let key = self.key.as_str();
        match self.kind {
            Kind::Rw if rand::rng().random_bool(0.7) => self.tenure.rw_lock(key).read_lock(),
            Kind::Rw => self.tenure.rw_lock(key).write_lock(),
            Kind::Permits => {
                self.tenure.semaphore(key, PERMITS).permits(rand::rng().random_range(1..PERMITS))
            }
            Kind::Election => self.tenure.election(key).lock().clone(),
            _ => self.tenure.mutex(key),
        }
    }
}

/// Whether a proxy can break the connections to this store.
pub(super) fn can_use_proxy(url: &str) -> bool {
    is_dialed(url) || servers(url).is_some() || s3_endpoint(url).is_some()
}

/// Starts a proxy if the store allows one. Also returns the URL with which [`connect`] reaches the store through it.
pub(super) fn by_proxy(url: &str) -> io::Result<(Option<Proxy>, String)> {
    if is_dialed(url) {
        return Ok((Some(Proxy::to_anywhere(Opaque)?), url.to_owned()));
    }
    if let Some(endpoint) = s3_endpoint(url) {
        let proxy = Proxy::start(endpoint, Opaque)?;
        let url = with_parameter(url, "endpoint", &format!("http://{}", proxy.address()));
        return Ok((Some(proxy), url));
    }
    let Some(servers) = servers(url) else { return Ok((None, url.to_owned())) };
    let proxy = Proxy::in_front_of(&servers, Opaque)?;
    let url = with_hosts(url, proxy.addresses()).map_err(io::Error::other)?;
    Ok((Some(proxy), url))
}

/// Connects a worker. `proxy` is the address of its proxy.
async fn connect(url: &str, proxy: Option<SocketAddr>) -> tenure::Result<Tenure> {
    let proxy = match proxy {
        Some(proxy) if is_dialed(url) => proxy,
        _ => return tenure::connect(url).await,
    };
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

/// The servers of a URL, if a proxy can replace them. That is impossible with TLS: the certificate would not match the
/// proxy's address, and a database that appears to be local would be reached in plain text.
fn servers(url: &str) -> Option<Vec<SocketAddr>> {
    let url = parse_without_tls(url)?;
    let (_, port) = PORTS.iter().find(|(known, _)| *known == url.scheme)?;
    // An unknown host name is left for the engine to report.
    let address = |server: &(String, u16)| server.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6);
    url.servers(*port).ok()?.iter().map(address).collect()
}

/// The endpoint that an S3 URL names, if a proxy can replace it. It must be an address without TLS: a server that has
/// a name may route its requests by that name.
fn s3_endpoint(url: &str) -> Option<SocketAddr> {
    let endpoint = cloud::parameter(url, "endpoint").filter(|_| cloud::name_of(url) == Some("s3"))?;
    endpoint.strip_prefix("http://")?.trim_end_matches('/').parse().ok()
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
            ("s3://locks?endpoint=http%3A%2F%2F127.0.0.1:9000", true),
            ("s3://locks?endpoint=https://127.0.0.1:9000", false),
            ("s3://locks", false),
            ("kubernetes:", false),
            ("memory:", false),
            ("redis+unix:///x", false),
        ] {
            assert_eq!(can_use_proxy(url), breaks, "{url}");
        }
    }
}
