//! The worker processes: starting, pausing and killing them, and collecting their logs.

use std::collections::HashMap;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tenure::engine::Moment;
use tenure_lab::judge::leases::leases;
use tenure_lab::judge::{Event, History, MachineClock, Recorder, What, saved};
use tenure_lab::proxy::Proxy;
use tenure_lab::server::{Process, set_clock, use_clock};

use super::deployment::Deployment;
use super::full_disk::LogRelay;
use super::worker::{self, Job};
use crate::supervisor::process::current_executable;

/// How long workers may take to begin, to finish their turns, and to exit.
const WORKER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct WorkerPool {
    url: String,
    /// The servers of a `--local` run.
    store: Option<Arc<dyn Deployment>>,
    folder: TempDir,
    pub(super) members: Vec<Member>,
    /// How many workers have been started, including replacements.
    started: u32,
    /// Whether the workers log through pipes.
    relays_logs: bool,
    recorder: Recorder,
}

pub(super) struct Member {
    pub(super) number: u32,
    process: Process,
    pub(super) proxy: Option<Proxy>,
    // Declared after `process`, so that it is dropped after it.
    _relay: Option<LogRelay>,
}

impl WorkerPool {
    pub(super) fn start(
        url: &str,
        store: Option<Arc<dyn Deployment>>,
        job: &Job,
        workers: usize,
    ) -> io::Result<WorkerPool> {
        let folder = tempfile::Builder::new().prefix("tenure-torture-").tempdir()?;
        std::fs::write(folder.path().join(worker::JOB), serde_json::to_vec(job)?)?;
        for key in 0..job.keys.len() {
            std::fs::create_dir(worker::protected(folder.path(), key))?;
        }
        let recorder = Recorder::new(Arc::new(MachineClock));
        let relays_logs = job.disk_full_flag.is_some();
        let mut pool = WorkerPool {
            url: url.to_owned(),
            store,
            folder,
            members: Vec::new(),
            started: 0,
            relays_logs,
            recorder,
        };
        for _ in 0..workers {
            let member = pool.spawn_worker()?;
            pool.members.push(member);
        }
        Ok(pool)
    }

    fn spawn_worker(&mut self) -> io::Result<Member> {
        let number = self.started;
        self.started += 1;
        let (proxy, url) = match &self.store {
            Some(store) => store.by_proxy(&self.url)?,
            None => worker::by_proxy(&self.url)?,
        };
        let clock = self.clock_of(number);
        std::fs::create_dir(&clock)?;
        set_clock(&clock, 0)?;
        let mut command = current_executable();
        command.arg("torture-worker").arg(self.folder.path()).arg(number.to_string());
        // The URL is not passed as an argument, because it may contain a password.
        command.env("TENURE_URL", url);
        if let Some(proxy) = &proxy {
            command.env(worker::PROXY, proxy.address().to_string());
        }
        use_clock(&mut command, &clock);
        let log_path = worker::log_path(self.folder.path(), number);
        let relay = self.relays_logs.then(|| LogRelay::start(&log_path)).transpose()?;
        let process = Process::start(command, &self.folder.path().join("log"), None)?;
        Ok(Member { number, process, proxy, _relay: relay })
    }

    fn clock_of(&self, number: u32) -> std::path::PathBuf {
        self.folder.path().join(format!("clock-{number}"))
    }

    pub(super) fn record(&self, client: u32, what: What) {
        self.recorder.record_plain(client, what);
    }

    pub(super) fn pause(&self, member: usize) -> io::Result<()> {
        let Member { number, process, .. } = &self.members[member];
        self.record(*number, What::StandsStill);
        process.pause()
    }

    pub(super) fn resume(&self, member: usize) -> io::Result<()> {
        let Member { number, process, .. } = &self.members[member];
        process.resume()?;
        self.record(*number, What::GoesOn);
        Ok(())
    }

    /// Whether a worker holds a lock at this moment, according to its last log line.
    pub(super) fn is_holding(&self, member: usize) -> bool {
        let log_path = worker::log_path(self.folder.path(), self.members[member].number);
        last_line(&log_path).is_ok_and(|line| line.contains(r#""what":"acquired""#))
    }

    /// Kills a worker, and starts a new one.
    pub(super) fn replace(&mut self, member: usize) -> io::Result<()> {
        let replacement = self.spawn_worker()?;
        let old = std::mem::replace(&mut self.members[member], replacement);
        let number = old.number;
        // Recorded before the kill: the worker may not have logged its last actions.
        self.record(number, What::Died);
        drop(old);
        Ok(())
    }

    pub(super) fn set_clock(&self, member: usize, ahead: i64) -> io::Result<()> {
        set_clock(&self.clock_of(self.members[member].number), ahead)
    }

    pub(super) fn recorder(&self) -> Recorder {
        self.recorder.clone()
    }

    /// Waits until every worker has connected and begun to work.
    pub(super) async fn wait_until_working(&mut self) -> io::Result<()> {
        let is_working = |folder: &Path, number| {
            worker::log_path(folder, number).metadata().is_ok_and(|file| file.len() > 0)
        };
        self.wait_for_all("begin", is_working).await
    }

    /// Tells the workers to finish their turns, and waits for that. They keep their clients open.
    pub(super) async fn stop_working(&mut self) -> io::Result<()> {
        std::fs::write(self.folder.path().join(worker::STOP), "")?;
        self.wait_for_all("finish its turn", |folder, number| worker::idle_flag(folder, number).exists())
            .await
    }

    /// Tells the workers to close their clients and exit, and waits for that.
    pub(super) async fn exit(&mut self) -> io::Result<()> {
        std::fs::write(self.folder.path().join(worker::EXIT), "")?;
        self.wait_for_all("exit", |_, _| false).await
    }

    /// Waits until each worker is done or has exited. Fails if one has failed or hangs.
    async fn wait_for_all(&mut self, action: &str, is_done: impl Fn(&Path, u32) -> bool) -> io::Result<()> {
        let deadline = Instant::now() + WORKER_TIMEOUT;
        let folder = self.folder.path();
        for Member { number, process, .. } in &mut self.members {
            while !is_done(folder, *number) {
                match process.ended()? {
                    Some(status) if status.success() => break,
                    Some(status) => {
                        let log = std::fs::read_to_string(folder.join("log")).unwrap_or_default();
                        let last = log.lines().last().unwrap_or_default();
                        return Err(io::Error::other(format!("worker {number} failed ({status}): {last}")));
                    }
                    None if Instant::now() > deadline => {
                        let what = format!("worker {number} did not {action} within {WORKER_TIMEOUT:?}");
                        return Err(io::Error::other(what));
                    }
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        }
        Ok(())
    }

    /// Kills the workers that are left, and returns the events of all workers, and the faults.
    pub(super) fn history(&mut self) -> io::Result<History> {
        self.members.clear();
        let mut lines: Vec<String> = saved::lines(&self.recorder.history()).collect();
        for number in 0..self.started {
            lines.extend(whole_lines(&worker::log_path(self.folder.path(), number))?);
        }
        saved::read(lines.iter().map(String::as_str))
            .map(release_for_killed_workers)
            .map_err(io::Error::other)
    }
}

/// Adds a release for each lease of a killed worker, because some stores detect the death immediately.
fn release_for_killed_workers(history: History) -> History {
    let mut events = history.events().to_vec();
    let died = |event: &Event| (event.what == What::Died).then_some((event.client, event.at));
    let died: HashMap<u32, Moment> = events.iter().filter_map(died).collect();
    for lease in leases(&history).into_iter().filter(|lease| lease.given_back.is_none()) {
        let Some(at) = died.get(&lease.client).map(|at| lease.acquired.max(*at)) else { continue };
        let what = What::ReleaseBegins { lease: lease.id };
        events.push(Event { at, client: lease.client, key: Some(lease.key), what });
    }
    events.sort_by_key(|event| event.at);
    History::new(events).annotated(history.annotations().to_vec())
}

/// The last line of a file of short lines, without reading all of it.
fn last_line(path: &Path) -> io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(io::SeekFrom::Start(length.saturating_sub(600)))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end)?;
    Ok(String::from_utf8_lossy(&end).trim_end().lines().last().unwrap_or_default().to_owned())
}

/// Drops a partial last line, which a killed worker may have left.
fn whole_lines(log_path: &Path) -> io::Result<Vec<String>> {
    let text = match std::fs::read_to_string(log_path) {
        // The worker died before it created the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text?,
    };
    let whole = &text[..text.rfind('\n').map_or(0, |end| end + 1)];
    Ok(whole.lines().map(str::to_owned).collect())
}
