//! The SQLite engine, which coordinates the processes of one machine through a file. It needs the feature `sqlite`, and
//! does not exist on Windows.
//!
//! Locks and queues are rows in a SQLite database, and concurrent requests share one transaction. A release hands the
//! lock to the first waiter and notifies it through a pipe. In addition to its TTL, a lock is tied to its client's
//! process by a `flock(2)` lock, which the kernel releases when the process exits.
//!
//! Most programs pass a `sqlite:` URL to [`connect`](crate::connect). The manual describes the engine in
//! `docs/engines/sqlite.md`.

mod clients;
mod clock;
mod database;
mod failure;
mod filesystem;
pub(crate) mod local;
mod options;
mod queue;
mod shared;
#[cfg(test)]
mod tests;
mod transaction;
mod worker;

use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use self::clock::Boot;
use self::failure::Step;
use self::local::expand_local;
use self::options::Options;
pub use self::options::url_of;
use self::queue::Priority;
use self::shared::Shared;
use self::transaction::Transaction;
use self::worker::Worker;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::Key;
use crate::base::time::{MAX_TTL, MIN_TTL, since_1970};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Busy, Cursor, Engine, Grant, LockEntry, Page, PrunePage, RateReply, RateRequest,
    Record, RecordPage, Released, RenewRequest, Renewed, View, Wake, update,
};
use crate::engine_common::rate_queue::RateQueue;
use crate::engine_common::renewal;
use crate::engine_common::requests::Waiters;

const ENGINE: &str = "sqlite";
/// The maximum number of clients that can wait for one key.
const MAX_QUEUE_LENGTH: usize = 4096;
/// How long a request waits for the database. Only other writers can delay it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an extension or a queue refresh waits for the database. It is short because both can be retried at any
/// time.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long dropping a client waits for its worker thread.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Opens the engine that a URL names.
///
/// # Errors
/// `Invalid` if the URL is malformed, and otherwise as for [`Sqlite::at`].
pub(crate) async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    let options = expand_local(url).and_then(|url| Options::from_url(&url)).map_err(connect_error)?;
    Ok(Arc::new(Sqlite::connect(options, background).await?))
}

/// One client of a SQLite lock database.
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
/// use tenure::engine::sqlite::Sqlite;
/// use tenure::Tenure;
/// use tenure::engine::Background;
///
/// # async fn example() -> tenure::Result<()> {
/// let background = Background::threads()?;
/// let engine = Sqlite::at("/var/lib/shop/locks.sqlite", &background).await?;
/// let tenure = Tenure::with_background(Arc::new(engine), background);
/// # Ok(()) }
/// ```
#[doc(alias = "file lock", alias = "flock")]
pub struct Sqlite {
    path: PathBuf,
    max_ttl: Duration,
    shared: Arc<Shared>,
    rate_limits: RateQueue<Vec<RateReply>>,
    background: Background,
    /// The file whose lock shows that this client is alive. It is `None` only during drop.
    liveness: Option<OwnedFd>,
    /// Disconnects when the worker thread ends.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl fmt::Debug for Sqlite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqlite").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Sqlite {
    /// Opens the database at `path`, and creates it if it does not exist.
    ///
    /// # Errors
    /// - `Invalid` if the path names a directory or another application's file.
    /// - `Denied` if the file or its directory is not writable.
    /// - `Unsupported` on a network file system, or if the file has a newer format.
    /// - `Unavailable` if the disk is full or failing.
    #[doc(alias = "open", alias = "from_path")]
    pub async fn at(path: impl AsRef<Path>, background: &Background) -> Result<Sqlite> {
        let options = Options::at(path.as_ref().to_owned());
        Sqlite::connect(options, background).await
    }

    async fn connect(options: Options, background: &Background) -> Result<Sqlite> {
        Sqlite::start(Boot::current().map_err(connect_error)?, options, background)
            .await
            .map_err(connect_error)
    }

    /// Starts the worker thread and waits until it has opened the database. Tests pass their own `boot` to simulate a
    /// reboot.
    async fn start(boot: Boot, options: Options, background: &Background) -> Result<Sqlite> {
        let Options { path, max_ttl, if_missing } = options;
        let (opened, answer) = oneshot::channel();
        let (end_signal, ended) = mpsc::channel::<()>();
        let worker_background = background.clone();
        let work = move || {
            // Dropped when the thread ends, which disconnects `ended`.
            let _end_signal = end_signal;
            worker_background.mark_renewal_thread();
            match Worker::open(&path, if_missing, &boot, worker_background) {
                Ok((worker, liveness)) => {
                    let ready = (worker.database.path.clone(), worker.shared.clone(), liveness);
                    if opened.send(Ok(ready)).is_ok() {
                        worker.run();
                    }
                }
                Err(error) => {
                    let _ = opened.send(Err(error));
                }
            }
        };
        std::thread::Builder::new().name("tenure-sqlite".to_owned()).spawn(work).map_err(|error| {
            Error::new(ErrorKind::Internal, "the SQLite worker thread could not be started")
                .source_error(error)
        })?;
        let thread_ended =
            |_| Err(Error::new(ErrorKind::Internal, "the SQLite worker thread ended unexpectedly"));
        let (path, shared, liveness) = answer.await.unwrap_or_else(thread_ended)?;
        Ok(Sqlite {
            path,
            max_ttl,
            shared,
            rate_limits: RateQueue::pipelined(background),
            background: background.clone(),
            liveness: Some(liveness),
            ended: Mutex::new(ended),
        })
    }

    /// Returns the file descriptor whose `flock(2)` lock shows that this client is alive.
    ///
    /// If another process inherits a duplicate, the client's locks stay held until they expire or every duplicate is
    /// closed. The descriptor is closed on `exec`, unless you clear that flag on the duplicate.
    ///
    /// # Panics
    /// This method never panics, because the file stays open as long as the engine exists.
    pub fn liveness(&self) -> BorrowedFd<'_> {
        self.liveness.as_ref().map(AsFd::as_fd).expect("the file is closed only during drop")
    }

    /// Returns the canonical path of the database, which is the same for all of its clients.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Renews each lock for its `lifetime`, and refreshes the queue entries.
    async fn renew_for(
        &self,
        entries: &[LockEntry],
        lifetime: fn(&LockEntry) -> Duration,
    ) -> Result<Vec<Renewed>> {
        let request = entries.to_vec();
        let renew = move |transaction: &mut Transaction<'_>| {
            request.iter().map(|entry| transaction.renew(entry, lifetime(entry))).collect::<Step<Vec<_>>>()
        };
        let answers = self.submit(Priority::Renewal, renew).await?;
        let track = |(entry, (renewed, blockers)): (&LockEntry, _)| {
            match &renewed {
                Renewed::Waiting(_) => self.shared.watch(entry.owner, blockers),
                Renewed::Lost => self.shared.forget(entry.owner),
                Renewed::Kept(_) | Renewed::Unknown(_) => {}
            }
            renewed
        };
        Ok(entries.iter().zip(answers).map(track).collect())
    }

    /// Sends a request to the worker thread and waits for its reply. Dropping the future does not cancel the request.
    ///
    /// The timer of a renewal runs on the renewal runtime, so that a blocked request runtime cannot delay it.
    async fn submit<T: Send + 'static>(
        &self,
        priority: Priority,
        work: impl FnMut(&mut Transaction<'_>) -> Step<T> + Send + 'static,
    ) -> Result<T> {
        let (runtime, timeout) = match priority {
            Priority::Renewal => (self.background.renewals(), RENEWAL_TIMEOUT),
            Priority::Normal => (self.background.requests(), REQUEST_TIMEOUT),
        };
        let (taken, answer) = self.shared.queue.submit(priority, work)?;
        let interest = Interest::current();
        tokio::select! {
            biased;
            answer = answer => answer.unwrap_or_else(|_| {
                if taken.load(Ordering::Acquire) {
                    Err(Error::new(ErrorKind::Internal, "the SQLite worker thread failed").maybe())
                } else {
                    Err(closed())
                }
            }),
            () = interest.outlast(sleep_on(runtime, timeout)) => {
                let what = format!("{} could not be written within {timeout:?}", self.path.display());
                let error = Error::new(ErrorKind::Unavailable, what)
                    .advice("look for a slow disk, or for a process that was stopped in the middle of a write");
                // If the worker has not taken the request yet, setting the flag ensures that it never will.
                Err(if taken.swap(true, Ordering::AcqRel) { error.maybe() } else { error })
            }
        }
    }

    /// Makes all committed transactions durable. Commits do not flush, because a power failure ends every holder of a
    /// lock anyway. A run record must survive it.
    ///
    /// The flush happens outside the write lock, so it delays no renewal. SQLite keeps no POSIX lock on the log, so
    /// closing this descriptor releases none.
    async fn flush_log(&self) -> Result<()> {
        let mut log = self.path.clone().into_os_string();
        log.push("-wal");
        let runtime = self.background.requests();
        let flushing = runtime.spawn_blocking(move || std::fs::File::open(log)?.sync_data());
        let unavailable = |cause: String| {
            let what = format!("the log of {} could not be flushed: {cause}", self.path.display());
            Error::new(ErrorKind::Unavailable, what)
        };
        tokio::select! {
            biased;
            flushed = flushing => flushed.map_err(|_| closed())?.map_err(|error| unavailable(error.to_string())),
            () = sleep_on(runtime, REQUEST_TIMEOUT) => Err(unavailable("the disk is too slow".to_owned())),
        }
    }

    async fn view(&self, key: &Key, waiters: Waiters) -> Result<View> {
        let key = key.clone();
        let view = self.submit(Priority::Normal, move |transaction| transaction.view(&key, waiters)).await?;
        Ok(View { wake: crate::engine_common::polling::poll_again(&self.background), ..view })
    }
}

impl Drop for Sqlite {
    fn drop(&mut self) {
        self.shared.queue.leave();
        // From now on other clients see this one as dead, unless a duplicate of the descriptor is still open.
        self.liveness = None;
        self.shared.nudge();
        self.shared.queue.close();
        // If the program exits before the worker finishes, the next client removes the remaining rows.
        let _ = self.ended.get_mut().recv_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Sleeps on one of the client's own runtimes, because the caller's runtime may have no timer. If that runtime has shut
/// down, the future never resolves, and only SQLite's own timeouts apply.
async fn sleep_on(runtime: &Handle, timeout: Duration) {
    let mut timer = JoinSet::new();
    timer.spawn_on(async move { tokio::time::sleep(timeout).await }, runtime);
    if !matches!(timer.join_next().await, Some(Ok(()))) {
        std::future::pending().await
    }
}

fn connect_error(error: Error) -> Error {
    error.operation("connect").engine(ENGINE)
}

pub(crate) const URLS: &[&str] = &["sqlite:PATH", "local:"];

/// Returns the engine's guarantees, before `max_ttl` is applied.
pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: ENGINE,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes: Wakes::Push,
        run_records: true,
        rate_limits: true,
        ends: Ends::Process,
        token: "the wall clock does not step back across a loss of data (the file is deleted or restored, or a \
                power failure loses its latest writes)",
        exclusion: "another program deleting, replacing or changing the file while a lock is held; two machines sharing \
                    the file through a file system that is not recognized as a network file system",
        shortest_term: MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: MAX_QUEUE_LENGTH,
    }
}

#[async_trait]
impl Engine for Sqlite {
    fn guarantees(&self) -> Guarantees {
        Guarantees { longest_term: self.max_ttl, ..guarantees() }
    }

    async fn acquire(&self, acquire: &AcquireRequest) -> Result<Answer> {
        acquire.check(&self.guarantees())?;
        let mailbox = acquire.join.then(|| self.shared.register(&acquire.key, acquire.owner));
        let request = acquire.clone();
        let owner = acquire.owner;
        let shared = self.shared.clone();
        let work = move |transaction: &mut Transaction<'_>| {
            // The check is inside the transaction, so another client's cleanup runs entirely before or after this
            // request.
            if shared.queue.is_leaving() {
                return Err(closed().into());
            }
            transaction.acquire(&request, || shared.listen())
        };
        match self.submit(Priority::Normal, work).await? {
            (Answer::Busy(busy), blockers) => {
                self.shared.watch(owner, blockers);
                let mailbox = if busy.ahead.is_some() {
                    mailbox
                } else {
                    drop(mailbox);
                    None
                };
                Ok(Answer::Busy(Busy { wake: mailbox.unwrap_or_else(Wake::never), ..busy }))
            }
            (granted, _) => {
                // This grant supersedes any pending notification of an earlier one.
                self.shared.forget(owner);
                Ok(granted)
            }
        }
    }

    /// The new token protects the lock from the release of an unwanted handoff, which compares the handoff's token.
    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let request = update::as_request(self, entry, value)?;
        let grant =
            self.submit(Priority::Normal, move |transaction| transaction.update_lock(&request)).await?;
        self.shared.forget(entry.owner);
        grant.ok_or_else(not_held)
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        // The engine detects a client's death directly, so a renewed lock need not expire, and a suspended machine
        // keeps its locks. `max_ttl` does not apply here, because it limits only the TTL that a client may request.
        let lifetime: fn(&LockEntry) -> Duration =
            if request.is_repeated { |_| MAX_TTL } else { |entry| entry.term };
        renewal::run(self, request, self.renew_for(&request.entries, lifetime)).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let request = entry.clone();
        let shared = self.shared.clone();
        let release = move |transaction: &mut Transaction<'_>| {
            // The waiter must not be forgotten earlier. A grant to an unknown owner is released immediately, and this
            // release would then report the lock as lost.
            shared.forget(request.owner);
            transaction.release(&request)
        };
        self.submit(Priority::Normal, release).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let request = entry.clone();
        let record = record.clone();
        self.submit(Priority::Normal, move |transaction| transaction.write_record(&request, &record)).await?;
        self.flush_log().await.map_err(Error::maybe)
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Listed).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.view(key, Waiters::Omitted).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let starts_with = starts_with.to_owned();
        self.submit(Priority::Normal, move |transaction| transaction.list(&starts_with, after.as_ref())).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let starts_with = starts_with.to_owned();
        self.submit(Priority::Normal, move |transaction| {
            transaction.list_records(&starts_with, after.as_ref())
        })
        .await
    }

    async fn prune(&self, _idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.submit(Priority::Normal, move |transaction| transaction.prune(after.as_ref())).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        request.check()?;
        let owned = request.clone();
        let submit = || self.submit(Priority::Normal, move |transaction| transaction.rate_limit(&owned));
        self.rate_limits.run_alone(request, submit).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        Ok(since_1970())
    }
}
