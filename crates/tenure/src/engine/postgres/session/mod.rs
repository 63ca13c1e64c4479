//! Session locks (`?hold=session`), for which each key is an advisory lock held by a session on the server.
//!
//! A lock ends with its session. If the process dies, the server releases the lock immediately. If the session dies,
//! the holder is notified immediately. The client enforces TTLs by releasing locks that are not renewed. In case the
//! client stalls, the server ends its session after an idle timeout that exceeds the longest TTL.
//!
//! A waiter never blocks in the server. A blocked statement would hold a snapshot, and would delay commands that wait
//! for old snapshots, such as `CREATE INDEX CONCURRENTLY`. Instead, each waiter has a row in a queue, and a release
//! notifies the first waiter. The first waiter also polls, because a client that dies sends no notification.
//!
//! # Tasks
//!
//! | Module | Role |
//! | --- | --- |
//! | This one | [`Sessions`] implements the engine. It routes each request to a worker, chosen by the key's lock ID. |
//! | [`worker`] | One task per session, which owns the session and the state of its locks. |
//! | [`control`] | One task for notifications, queries and the termination of abandoned sessions. |
//!
//! The tasks run on the client's renewal thread, or on the caller's runtime if requests use that. They communicate
//! through channels and the fields of [`Shared`], and use no mutex.

mod backend;
mod control;
mod names;
mod shared;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use tokio::sync::oneshot::{self, Receiver, Sender};
use tokio::sync::{mpsc, watch};
use tokio_postgres::types::{ToSql, Type};

use self::backend::{SessionConnection, get};
use self::control::Control;
use self::shared::Shared;
use self::worker::{Command, MIN_IDLE_TIMEOUT, Request, Worker};
use super::connection::dial;
use super::{rate, revision, schema, statements};
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::{Key, Owner};
use crate::contract::interest::Interest;
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, RateReply,
    RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, View, Wake, update,
};
use crate::engine_common::batch::{OptionalRoutine, optional};
use crate::engine_common::renewal;
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::sql::codec::{self, Listing, MAX_QUEUE_LENGTH, owner_bytes};
use crate::engine_common::sql::errors::unavailable;
use crate::engine_common::sql::options::MIN_TTL;
use crate::engine_common::sql::pool::run_on;
use crate::engine_common::sql::prune::run_batch;
use crate::engine_common::sql::rate_limits::RateLimits;

pub(super) const NAME: &str = "postgres-session";
/// The maximum TTL. It must stay below 24 days, which is the largest idle timeout that the server accepts.
const MAX_TTL: Duration = Duration::from_secs(20 * 24 * 3600);

/// The syntax of this engine's URLs.
pub(crate) const URLS: &[&str] = &["postgres://[user[:password]@]host[:port]/database?hold=session"];

/// Returns the guarantees of session locks, before `max_ttl` is applied.
pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: NAME,
        shared: false,
        permits: false,
        converts: false,
        fifo: true,
        wakes: Wakes::Push,
        run_records: true,
        rate_limits: true,
        ends: Ends::Connection,
        token: "the server's clock does not step back across a loss of the token counter; a promoted server's \
                clock is at most 10 s behind its predecessor's; no proxy fails over behind an open connection; \
                the counter is not lowered in a running server (restart the server after restoring a dump into \
                it)",
        exclusion: "the server ending a session (an operator, a restart), which frees its locks a few \
                    milliseconds before the holder is notified, or before its next renewal if the connection \
                    is also broken; any failover, even to a synchronous standby, which frees all locks while their \
                    holders can keep working for one TTL; another client locking the same key with hold=rows",
        shortest_term: MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: usize::from(MAX_QUEUE_LENGTH),
    }
}

/// One parameter of a statement, and its SQL type.
type Value<'a> = (&'a (dyn ToSql + Sync), Type);

/// The engine for session locks.
pub(in crate::engine::postgres) struct Sessions {
    shared: Arc<Shared>,
    workers: Arc<Workers>,
    /// Whether each worker is stalled, which means that a reply is overdue in a session that it must keep open.
    stalls: Vec<watch::Receiver<bool>>,
    guarantees: Guarantees,
    renewal_check: RenewalCheck,
    inspect_routine: OptionalRoutine,
    /// They have only the connection of the control session.
    rate_limits: RateLimits,
}

/// Keeps the sessions open. After it is dropped, each worker ends as soon as it holds no lock, and the control session
/// ends after the last worker.
struct Workers(Vec<mpsc::UnboundedSender<Command>>);

impl Drop for Workers {
    fn drop(&mut self) {
        for worker in &self.0 {
            let _ = worker.send(Command::Shutdown);
        }
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sessions({} connections, {})", self.workers.0.len(), self.shared.channel)
    }
}

/// Opens the sessions of a client and starts their tasks.
pub(super) async fn open(options: super::Options, background: &Background) -> Result<Arc<dyn Engine>> {
    let guarantees = Guarantees { longest_term: MAX_TTL.min(options.max_ttl), ..guarantees() };
    let (abandoned, to_terminate) = mpsc::unbounded_channel();
    let shared = Arc::new(Shared::new(options, background, abandoned));
    // Renewals cannot have a separate connection, because only a lock's own session can prove that it is held.
    // The sessions therefore run on the renewal thread, which no log writer blocks. A program that has chosen its own
    // runtime for requests keeps them there, because its sessions must end with that runtime and not before.
    let runtime =
        if background.callers_runtime().is_some() { background.requests() } else { background.renewals() };
    let (connections, control) = run_on(runtime, open_all(shared.clone())).await?;
    let mut workers = Vec::new();
    let mut stalls = Vec::new();
    for connection in connections {
        let (sender, commands) = mpsc::unbounded_channel();
        let worker = Worker::new(shared.clone(), commands, Some(connection));
        workers.push(sender);
        stalls.push(worker.stalls());
        runtime.spawn(worker.run());
    }
    runtime.spawn(control::run(shared.clone(), to_terminate, workers.clone(), control));
    // The engine is built before the check, so that dropping it ends the workers if the caller is cancelled.
    let sessions = Sessions {
        shared,
        workers: Arc::new(Workers(workers)),
        stalls,
        guarantees,
        renewal_check: RenewalCheck::default(),
        inspect_routine: OptionalRoutine::new(background),
        rate_limits: RateLimits::new(true, background),
    };
    // A failure is reported by the first acquire, because inspection works regardless.
    let _ = sessions.check_routines().await;
    Ok(Arc::new(sessions))
}

async fn open_all(shared: Arc<Shared>) -> Result<(Vec<SessionConnection>, Control)> {
    let dial = || shared.with_open_timeout(dial(&shared.options));
    let mut first = dial().await?;
    let control = shared.with_open_timeout(Control::open(&shared, Some(&mut first)));
    let others = try_join_all((1..shared.options.connections).map(|_| dial()));
    let (control, others) = tokio::try_join!(biased; control, others)?;
    // The sessions are set up together, because the server ends one that stays idle while others log in.
    let set_up = |made| shared.with_open_timeout(SessionConnection::over(&shared, made, MIN_IDLE_TIMEOUT));
    let connections = try_join_all(std::iter::once(first).chain(others).map(set_up)).await?;
    Ok((connections, control))
}

/// Passes a request to the worker that is responsible for the lock.
fn dispatch(workers: &[mpsc::UnboundedSender<Command>], lock: i64, owner: Owner, request: Request) {
    let _ = workers[worker_index(lock, workers.len())].send(Command::For(lock, owner, request));
}

fn worker_index(lock: i64, workers: usize) -> usize {
    usize::try_from(lock.unsigned_abs() % workers as u64).unwrap_or_default()
}

/// Logs and counts a release for which the server reported that the session did not hold the lock.
fn report_missing_lock() {
    log_off_renewal_thread(move || {
        tracing::warn!(
            "the server had no lock to release, because something else unlocked it in this session"
        );
    });
    metrics::counter!("tenure_session_unlocks_refused_total", "engine" => NAME).increment(1);
}

impl Sessions {
    /// Reads the state of a key with the call of a function.
    async fn view(&self, call: &str, key: &Key) -> Result<View> {
        let options = &self.shared.options;
        let lock = names::lock(options, key);
        let row = options.row(key);
        let text = format!("select kind, owner, 1, 0, 0, left_us, raw, host, since_ms, value from {call}");
        let rows = self.shared.query(&text, &[(&lock, Type::INT8), (&row, Type::TEXT)]).await?;
        Ok(codec::snapshot(&rows, names::physical(options, key))?.view(Wake::never()))
    }

    /// Fails if the functions are outdated, or if the account may not renew locks.
    async fn check_routines(&self) -> Result<()> {
        let probe = || async {
            let query = schema::outdated_revision_query(&self.shared.options.schema);
            revision::check_revision(self.shared.query_verbatim(&query, &[]).await)?;
            self.shared.query("select @.session_renew('{}', '{}', '{}', '{}')", &[]).await
        };
        self.renewal_check.require(probe).await
    }

    /// Sends a request to the key's worker, and returns the channel for its reply.
    fn send<T>(&self, key: &Key, owner: Owner, request: impl FnOnce(Sender<T>) -> Request) -> Receiver<T> {
        let (done, reply) = oneshot::channel();
        // While the engine exists, a worker ends only if its runtime does. The caller then sees the reply channel
        // close.
        dispatch(&self.workers.0, names::lock(&self.shared.options, key), owner, request(done));
        reply
    }

    /// Returns a channel that reports whether the key's session is stalled.
    fn stall_of(&self, key: &Key) -> watch::Receiver<bool> {
        let lock = names::lock(&self.shared.options, key);
        self.stalls[worker_index(lock, self.stalls.len())].clone()
    }

    /// Waits up to one request timeout for the key's session to recover from a stall. A stall can end at any moment,
    /// for example because the release of the session's last lock is on its way to the worker.
    async fn until_not_stalled(&self, key: &Key) -> Result<()> {
        let mut stall = self.stall_of(key);
        if !*stall.borrow() {
            return Ok(());
        }
        let deadline = self.shared.background.now() + self.shared.options.timeout;
        // If the worker has ended, the request that follows reports the error.
        let recovered = async move { drop(stall.wait_for(|is_stalled| !is_stalled).await) };
        self.shared.with_deadline(deadline, recovered).await.ok_or_else(reply_overdue)
    }

    /// Sends a request, and waits until it gets a reply or the session stalls. The worker discards a late reply and
    /// undoes a late grant.
    async fn request<T>(
        &self,
        key: &Key,
        owner: Owner,
        request: impl FnOnce(Sender<Result<T>>) -> Request,
    ) -> Result<T> {
        let mut stall = self.stall_of(key);
        let reply = self.send(key, owner, request);
        let stalled = async { stall.wait_for(|is_stalled| *is_stalled).await.is_ok() };
        tokio::select! {
            biased;
            reply = reply => reply.map_err(worker_ended)?,
            true = stalled => Err(reply_overdue().maybe()),
        }
    }

    /// Runs the query for one page of a listing.
    async fn page(
        &self,
        query: &'static str,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Result<Vec<tokio_postgres::Row>> {
        let prefix = &self.shared.options.prefix;
        let Listing { starts_with, after, limit } = Listing::new(prefix, starts_with, after);
        let values: [Value<'_>; 3] = [(&starts_with, Type::TEXT), (&after, Type::TEXT), (&limit, Type::INT4)];
        self.shared.query(query, &values).await
    }

    async fn renew_entries(&self, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        let until = self.shared.background.now() + self.shared.options.timeout;
        let send =
            |entry: &LockEntry| self.send(&entry.key, entry.owner, |done| Request::Renew(entry.term, done));
        let interest = Interest::current();
        let mut renewed = Vec::with_capacity(entries.len());
        // Send all requests before waiting for any reply, so that each worker can batch them.
        for reply in entries.iter().map(send).collect::<Vec<_>>() {
            renewed.push(tokio::select! {
                biased;
                // The channel closes if the worker has ended, in which case its session has ended too.
                reply = reply => reply.unwrap_or(Renewed::Lost),
                () = interest.outlast(self.shared.background.sleep_until(until)) => Renewed::Unknown(reply_overdue()),
            });
        }
        Ok(renewed)
    }
}

/// Releases on behalf of an owner in another client. A queue entry is deleted immediately. For a lock, the other client
/// is asked to release it, and this function polls until it has.
///
/// `_open` keeps the control session open even if the engine is dropped in the meantime.
async fn revoke(shared: Arc<Shared>, _open: Arc<Workers>, entry: LockEntry) -> Result<Released> {
    let lock = names::lock(&shared.options, &entry.key);
    let owner = owner_bytes(entry.owner);
    let background = &shared.background;
    let until = background.now() + shared.options.timeout * 3 / 4;
    // Only the first round notifies the holder's client.
    let mut notifies = true;
    let mut pause = Duration::from_millis(2);
    loop {
        let values: [Value<'_>; 3] = [(&lock, Type::INT8), (&owner, Type::BYTEA), (&notifies, Type::BOOL)];
        let rows = shared.query("select verdict, pid from @.session_revoke($1, $2, $3)", &values).await;
        let rows = rows.map_err(Error::maybe)?;
        let row = rows
            .first()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the database sent an empty reply"))?;
        match get::<i16>(row, "verdict")? {
            // 0 means that the owner has nothing, and 1 that its queue entry was deleted. Otherwise it still holds the
            // lock.
            0 if notifies => return Ok(Released::WasLost),
            0 | 1 => return Ok(Released::Released),
            _ if background.now() >= until => {
                let pid: i32 = get(row, "pid")?;
                let advice = format!(
                    "terminate its session, which also releases the session's other locks: select pg_terminate_backend({pid})"
                );
                return Err(unavailable("the holder's client was asked to release the lock but did not")
                    .maybe()
                    .advice(advice));
            }
            _ => {}
        }
        notifies = false;
        background.sleep_until(background.now() + pause).await;
        pause = (pause * 2).min(Duration::from_millis(20));
    }
}

fn reply_overdue() -> Error {
    unavailable("the session did not reply in time")
}

fn worker_ended<T>(_: T) -> Error {
    unavailable("the client's connection ended before the reply arrived").maybe()
}

#[async_trait]
impl Engine for Sessions {
    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees)?;
        self.check_routines().await?;
        self.until_not_stalled(&request.key).await?;
        self.request(&request.key, request.owner, |done| Request::Acquire(request.clone(), done)).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let update = update::as_request(self, entry, value)?;
        self.until_not_stalled(&entry.key).await?;
        let request = |done| Request::Update(update, done);
        update::grant_of(self.request(&entry.key, entry.owner, request).await?)
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, self.renew_entries(&request.entries)).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        worker_index(names::lock(&self.shared.options, &entry.key), self.stalls.len()) as u64
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let reply = self.request(&entry.key, entry.owner, |done| Request::Release(Some(done)));
        if let Some(released) = reply.await? {
            return Ok(released);
        }
        // This client does not know the owner. The revocation is spawned, so that cancelling the caller does not cancel
        // it.
        let revoking = revoke(self.shared.clone(), self.workers.clone(), entry.clone());
        self.shared.background.requests().spawn(revoking).await.map_err(worker_ended)?
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let reply = self.request(&entry.key, entry.owner, |done| Request::WriteRecord(record.clone(), done));
        let is_stored = reply.await?;
        if is_stored { Ok(()) } else { Err(not_held()) }
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.view("@.session_look($1, $2)", key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        let read =
            async { optional(self.view("@.session_inspect($1, $2, p_with_waiters => false)", key).await) };
        match self.inspect_routine.call(read).await? {
            Some(view) => Ok(view),
            None => self.inspect(key).await,
        }
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let rows = self
            .page("select session_list from @.session_list($1, $2, $3)", starts_with, after.as_ref())
            .await?;
        codec::page(&rows, &self.shared.options.prefix)
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let rows =
            self.page("select * from @.session_record_page($1, $2, $3)", starts_with, after.as_ref()).await?;
        codec::record_page(&rows, &self.shared.options.prefix)
    }

    async fn prune(&self, idle: Duration, _after: Option<Cursor>) -> Result<PrunePage> {
        run_batch(self.shared.background.requests(), super::prune::prune(self.shared.options.clone(), idle))
            .await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.rate_limits.decide(self, request).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        codec::single_number(&self.shared.query("select @.session_now()", &[]).await?).map(codec::duration)
    }

    fn subscribe(&self, listener: EventListener) {
        self.shared.events.register(listener);
    }
}

impl rate::Schema for Sessions {
    fn options(&self) -> &super::Options {
        &self.shared.options
    }

    fn has_one_connection(&self) -> bool {
        true
    }

    async fn query(&self, text: &str, values: Vec<statements::Value>) -> Result<Vec<tokio_postgres::Row>> {
        let values: Vec<Value<'_>> =
            values.iter().map(|(value, kind)| (&**value as _, kind.clone())).collect();
        self.shared.query(text, &values).await
    }
}
