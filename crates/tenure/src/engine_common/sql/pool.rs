//! A pool of database connections, each of which serves one request at a time.
//!
//! A client has one pool for requests and one for renewals, so that slow requests cannot delay renewals. With
//! `connections=1`, a single pool serves both (see [`Role`]). Further pools serve the renewals that wait for a row.
//!
//! # States of a connection
//!
//! | State | Owner | Next state |
//! | --- | --- | --- |
//! | Connecting | A separate task | In use by the call that awaits the login, idle if no call does, or closed if the login fails |
//! | In use | The task of a request | Idle after the reply, overdue after the timeout and the [`Interest`] have ended, or closed if the driver cannot reuse it |
//! | Overdue | A separate task | Idle if the reply arrives within [`LATE_REPLY_FACTOR`] timeouts. It is closed otherwise, or if too many are overdue. |
//! | Idle | [`Pool::idle`] | In use, or closed if it fails a ping, is surplus or is suspected to be dead |
//!
//! # Threads and locks
//!
//! Each call runs as a task on the client's request runtime or renewal runtime, depending on the pool's role. A task
//! takes a permit, `connect_lock` and `idle` in that order. The first two are asynchronous. The other mutexes are never
//! nested or held across an `await`, and connections are closed only after `idle` has been released.
//!
//! # Invariants
//!
//! - Only a call that has a permit and finds neither an idle connection nor an abandoned login opens one, so the number
//!   of connections is bounded.
//! - No call aborts a login that makes progress. Otherwise a slow server would never get a new connection, and MySQL
//!   would block the host.
//! - Closing a connection does not end its call at the server. After a timeout, a new connection is therefore used only
//!   if the server is running fewer of the pool's calls than the pool has permits.
//! - A call never keeps two permits, so a slow login on the spare permit does not block an open connection.
//! - A call is repeated only after a lock conflict, which is known to have changed nothing.
//! - A failure to get a connection is definite, because the call was not sent. A timeout after sending is reported as
//!   possibly having taken effect.
//! - A connection returns to the pool only after its reply has been read completely.
//! - After a timeout or a broken connection, all connections that have been idle since the call started are closed.
//!   They probably share the dead route or the demoted server.
//!
//! # Cancellation
//!
//! Dropping the future withdraws a call that still waits for a permit. Any other continues until it completes or times
//! out.

mod logins;

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::FusedFuture as _;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};

use self::logins::{Logins, PendingLogin};
use super::errors::{all_in_use, connect_timed_out, request_timed_out, still_running};
use crate::base::background::Background;
use crate::base::error::{Error, Result, closed};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::LockEntry;
use crate::contract::interest::{AttemptKind, Interest};
use crate::engine_common::batch::{ActiveOwners, are_queue_entries};
use crate::engine_common::login::while_answered;

/// How long a connection attempt excludes other attempts. A slower attempt has probably hit a dead route.
const EXCLUSIVE_CONNECT_TIME: Duration = Duration::from_millis(400);
/// How long the pool still waits for the reply to a timed-out request, as a multiple of the timeout. A new connection
/// costs the server much more than a request. If every late reply caused a reconnect, a loaded server would do nothing
/// else.
const LATE_REPLY_FACTOR: u32 = 5;
/// The maximum number of tries for a call that conflicts with another transaction.
const MAX_TRIES: usize = 3;
/// How long a connection may be idle before it is pinged, whatever the pool's role. A firewall may have dropped it by
/// then, and MySQL's driver cannot enable TCP keepalive.
const ALWAYS_PING_AFTER_IDLE: Duration = Duration::from_secs(60);

/// Connects to a database and executes calls.
#[async_trait]
pub(crate) trait SqlDriver: Send + Sync + 'static {
    type Connection: Send + 'static;
    type Call: Send + Sync + 'static;
    type Row: Send + 'static;

    /// How long a connection for requests may be idle before it is pinged ahead of its next use.
    const PING_AFTER_IDLE: Duration;

    /// Returns the server's address for error messages.
    fn address(&self) -> String;

    /// Connects to a server that accepts writes. The pool applies the timeout to each step.
    async fn connect(&self) -> Result<Self::Connection>;

    /// Returns whether a connection is alive. With `ping`, the server must reply. Otherwise only local state is
    /// checked.
    async fn is_alive(&self, connection: &mut Self::Connection, ping: bool) -> bool;

    /// Asks the server how many calls of this driver it is running. Returns zero if the server does not tell.
    async fn count_running_calls(&self, connection: &mut Self::Connection) -> usize;

    /// Executes a call once. Returns the connection if it can be reused.
    ///
    /// A driver that needs a round trip to prepare the call notifies `prepared` after it, which restarts the timeout.
    async fn execute(
        &self,
        connection: Self::Connection,
        call: &Self::Call,
        prepared: &Notify,
    ) -> (Option<Self::Connection>, Rows<Self>);
}

/// The result of a call.
pub(crate) type Rows<D> = Result<Vec<<D as SqlDriver>::Row>, CallError>;

/// Why a call failed.
pub(crate) enum CallError {
    /// The call conflicted with another transaction and changed nothing.
    Conflict(Error),
    /// The call failed for any other reason.
    Failed(Error),
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        match error {
            // The server has replied, and was busy with another client's transaction.
            CallError::Conflict(error) => error.inconclusive(),
            CallError::Failed(error) => error,
        }
    }
}

/// What to do when a call conflicts with another transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnConflict {
    /// Try up to [`MAX_TRIES`] times while enough of the timeout remains.
    Retry,
    Fail,
}

/// Whether requests and renewals use separate connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// Requests have this many connections, and renewals have another.
    Separate(usize),
    OneConnection,
}

/// The pools of one client. With [`Sharing::OneConnection`], the first two fields refer to the same pool.
pub(crate) struct Pools<D: SqlDriver> {
    pub(crate) requests: Arc<Pool<D>>,
    pub(crate) renewals: Arc<Pool<D>>,
    row_waits: Arc<Pool<D>>,
    entry_waits: Arc<Pool<D>>,
    /// Exists only with [`Sharing::OneConnection`].
    pub(crate) owners: Option<ActiveOwners>,
}

impl<D: SqlDriver> Pools<D> {
    /// Creates the pools without connecting. `driver` is called once for each distinct pool.
    pub(crate) fn new(
        sharing: Sharing,
        mut driver: impl FnMut(Role) -> D,
        timeout: Duration,
        background: &Background,
    ) -> Pools<D> {
        let mut pool = |role, size| Arc::new(Pool::new(driver(role), role, size, timeout, background));
        let (requests, renewals) = match sharing {
            Sharing::Separate(size) => (pool(Role::Requests, size), pool(Role::Renewals, 1)),
            Sharing::OneConnection => {
                let both = pool(Role::Both, 1);
                (both.clone(), both)
            }
        };
        Pools {
            requests,
            renewals,
            row_waits: pool(Role::RowWaits, 1),
            entry_waits: pool(Role::EntryWaits, 1),
            owners: (sharing == Sharing::OneConnection).then(ActiveOwners::default),
        }
    }

    pub(crate) fn is_one_connection(&self) -> bool {
        self.requests.role == Role::Both
    }

    /// Executes a request that is expected to wait for a row.
    pub(crate) async fn call_without_delaying_renewals(&self, call: D::Call) -> Rows<D> {
        let pool = if self.is_one_connection() { &self.entry_waits } else { &self.requests };
        pool.call(call, OnConflict::Retry).await
    }

    /// Executes the renewal of `entries` that waits for their row. A queue entry waits where its acquire request would,
    /// so that a crowd of waiting clients opens no further connections. However, a client's only connection must stay
    /// free if another owner may need it for a renewal.
    pub(crate) async fn renew_alone(&self, call: D::Call, entries: &[LockEntry]) -> Rows<D> {
        let now = self.requests.background.now();
        let pool = if !are_queue_entries(entries) {
            &self.row_waits
        } else if self.owners.as_ref().is_none_or(|owners| owners.are_all_in(entries, now)) {
            &self.requests
        } else {
            &self.entry_waits
        };
        pool.call(call, OnConflict::Fail).await
    }
}

impl<D: SqlDriver> fmt::Debug for Pools<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.requests.fmt(f)
    }
}

/// What the connections of a pool are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Acquire requests, releases and queries. A connection that has been idle is pinged before use.
    Requests,
    /// Renewals. They have no time for a ping, and a failed renewal is retried immediately anyway.
    Renewals,
    /// Requests and renewals, which share one connection on the renewal runtime, where nothing else can block it.
    ///
    /// Renewals detect a dead connection, so requests do not ping it. On a busy server, late pings would make many
    /// clients reconnect, which would use up the server's remaining capacity.
    Both,
    /// The renewals of locks that wait for a row. Most clients never open this connection.
    RowWaits,
    /// The queue entries and rate limits that wait for a row, if they may not occupy the client's only connection.
    EntryWaits,
}

impl Role {
    /// Returns whether the pool sends the batches of renewals.
    pub(crate) fn renews_in_batches(self) -> bool {
        matches!(self, Role::Renewals | Role::Both)
    }
}

/// Which connections a call accepts if none is idle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A new connection, or one that another call returns meanwhile.
    Any,
    /// Only a new connection, because the open one belongs to the calls that are queued for a permit.
    Login,
}

/// How long the caller of a call waits.
struct Caller {
    /// The time after which the call accepts the spare permit.
    max_wait: Duration,
    interest: Interest,
    /// Closes when the caller's future is dropped.
    presence: oneshot::Sender<()>,
}

/// Reusable connections for calls that share one timeout.
pub(crate) struct Pool<D: SqlDriver> {
    pub(crate) driver: D,
    role: Role,
    /// The timeout of a call, and separately of getting a connection.
    pub(crate) timeout: Duration,
    /// The number of connections that the pool uses while the server answers in time.
    size: usize,
    /// A call needs one of these `size` permits, or the spare one, before it takes or opens a connection.
    permits: Semaphore,
    /// Lets a call overtake one that is stuck. Only the pool for batches of renewals has such a permit.
    spare_permit: Semaphore,
    /// Limits the overdue connections to `size`.
    overdue_permits: Semaphore,
    /// How many calls the server has answered in time.
    replies: AtomicU64,
    /// Whether the server may still be running a call that has timed out.
    has_timed_out: AtomicBool,
    pub(crate) background: Background,
    /// The idle connections and the time at which each was last used, with the most recent one last.
    idle: Mutex<Vec<(D::Connection, Moment)>>,
    /// Notified when a connection becomes idle.
    returned: Notify,
    /// Serializes connection attempts.
    connect_lock: tokio::sync::Mutex<()>,
    logins: Logins<D::Connection>,
}

impl<D: SqlDriver> fmt::Debug for Pool<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pool").field(&self.driver.address()).finish()
    }
}

impl<D: SqlDriver> Pool<D> {
    fn new(driver: D, role: Role, size: usize, timeout: Duration, background: &Background) -> Pool<D> {
        Pool {
            driver,
            role,
            timeout,
            size,
            permits: Semaphore::new(size),
            spare_permit: Semaphore::new(usize::from(role.renews_in_batches())),
            overdue_permits: Semaphore::new(size),
            replies: AtomicU64::new(0),
            has_timed_out: AtomicBool::new(false),
            background: background.clone(),
            idle: Mutex::default(),
            returned: Notify::new(),
            connect_lock: tokio::sync::Mutex::default(),
            logins: Logins::default(),
        }
    }

    fn runtime(&self) -> &Handle {
        if self.role == Role::Requests { self.background.requests() } else { self.background.renewals() }
    }

    /// Opens a connection in advance and adds it to the pool.
    pub(crate) async fn open(self: &Arc<Self>) -> Result<()> {
        let pool = self.clone();
        let open = async move {
            pool.while_answered(pool.driver.connect()).await.map(|connected| pool.put_idle(connected))
        };
        run_on(self.runtime(), open).await
    }

    /// Executes a call.
    pub(crate) async fn call(self: &Arc<Self>, call: D::Call, on_conflict: OnConflict) -> Rows<D> {
        self.spawn(call, on_conflict, self.timeout).await
    }

    /// Executes the renewal of `entries`, which does not time out while the current [`Interest`] is active.
    pub(crate) async fn renew(self: &Arc<Self>, call: D::Call, entries: &[LockEntry]) -> Rows<D> {
        let max_wait = entries.iter().map(|entry| entry.term / 10).min().unwrap_or_default();
        self.spawn(call, OnConflict::Fail, max_wait).await
    }

    async fn spawn(self: &Arc<Self>, call: D::Call, on_conflict: OnConflict, max_wait: Duration) -> Rows<D> {
        let (presence, _present) = oneshot::channel();
        let caller =
            Caller { max_wait: max_wait.min(self.timeout / 2), interest: Interest::current(), presence };
        let task = self.runtime().spawn(self.clone().run(call, on_conflict, caller));
        task.await.unwrap_or_else(|_| Err(CallError::Failed(closed().maybe())))
    }

    async fn run(self: Arc<Self>, call: D::Call, on_conflict: OnConflict, mut caller: Caller) -> Rows<D> {
        let timeout = self.timeout;
        let call = Arc::new(call);
        let started = self.background.now();
        let connected = self.wait_for_connection(&mut caller).await;
        // The call has not been sent yet, so it cannot have taken effect.
        let (_permit, mut connection) = connected.map_err(|error| CallError::Failed(error.surely()))?;
        let prepared = Arc::new(Notify::new());
        let silence = async { while tokio::time::timeout(timeout, prepared.notified()).await.is_ok() {} };
        let mut timer = pin!(caller.interest.outlast(silence));
        let mut tries = 0;
        let (connection, reply) = loop {
            tries += 1;
            let pool = self.clone();
            let call = call.clone();
            let prepared = prepared.clone();
            let mut running =
                Box::pin(async move { pool.driver.execute(connection, &call, &prepared).await });
            let finished = tokio::select! {
                biased;
                finished = &mut running => finished,
                () = &mut timer => {
                    self.has_timed_out.store(true, Ordering::Relaxed);
                    self.discard_unused_since(started);
                    tokio::spawn(self.clone().await_late_reply(async { running.await.0 }));
                    return Err(CallError::Failed(request_timed_out(timeout).maybe()));
                }
            };
            // After a long wait for a row, a retry would time out and make the server look unresponsive.
            let has_time = tries < MAX_TRIES && self.background.now().since(started) < timeout / 3;
            let may_retry = on_conflict == OnConflict::Retry && has_time;
            match finished {
                (Some(reusable), Err(CallError::Conflict(_))) if may_retry => connection = reusable,
                finished => break finished,
            }
        };
        match connection {
            Some(connection) => {
                self.replies.fetch_add(1, Ordering::Relaxed);
                self.put_idle(connection);
            }
            // After a switchover, every other connection to the old primary would otherwise fail one more request.
            None => self.discard_unused_since(started),
        }
        reply
    }

    /// Returns the connection of a call that has timed out to the pool, once its reply has been read.
    async fn await_late_reply(self: Arc<Self>, reply: impl Future<Output = Option<D::Connection>>) {
        let Ok(_permit) = self.overdue_permits.try_acquire() else { return };
        if let Ok(Some(reusable)) = tokio::time::timeout(self.timeout * LATE_REPLY_FACTOR, reply).await {
            self.put_idle(reusable);
        }
    }

    /// Waits for a permit, and then gets a connection.
    ///
    /// The calls that have the permits may be waiting for a row or for a dead server. After `max_wait`, this call
    /// therefore also accepts the spare permit. It keeps its position in the queue, in case its turn comes before the
    /// spare connection is open, or the server is at its connection limit.
    async fn wait_for_connection(
        self: &Arc<Self>,
        caller: &mut Caller,
    ) -> Result<(SemaphorePermit<'_>, D::Connection)> {
        let Caller { max_wait, interest, presence } = caller;
        let earlier_replies = self.replies.load(Ordering::Relaxed);
        let mut queued = pin!(self.permits.acquire());
        let spare = async {
            match interest.kind() {
                // The spare stays free for the second attempt.
                Some(AttemptKind::First) => std::future::pending().await,
                Some(AttemptKind::Second) => {}
                None => tokio::time::sleep(*max_wait).await,
            }
            self.spare_permit.acquire().await
        };
        let either = async {
            tokio::select! {
                biased;
                permit = &mut queued => (permit.ok(), false),
                permit = spare => (permit.ok(), true),
                () = presence.closed() => (None, false),
            }
        };
        let timed_out = || {
            // If the server has answered other calls meanwhile, it is not unavailable.
            let has_replied = self.replies.load(Ordering::Relaxed) > earlier_replies;
            if has_replied { all_in_use(self.timeout).contended() } else { all_in_use(self.timeout) }
        };
        let (permit, is_spare) = interest.timeout(self.timeout, either).await.ok_or_else(timed_out)?;
        let permit = permit.ok_or_else(closed)?;
        if !is_spare {
            return Ok((permit, self.in_time(interest, self.connection(interest, Source::Any)).await?));
        }
        let spare_or_turn = async {
            let mut connecting = Box::pin(self.connection(interest, Source::Login));
            let connected = tokio::select! {
                biased;
                connected = &mut connecting => connected,
                Ok(turn) = &mut queued => {
                    queued.set(self.permits.acquire());
                    if interest.kind().is_none() {
                        drop((connecting, permit));
                        return Ok((turn, self.connection(interest, Source::Any).await?));
                    }
                    // The first attempt has ended, so the second must not keep the next renewal from the connection.
                    drop(turn);
                    connecting.await
                }
            };
            Ok((permit, connected?))
        };
        match self.in_time(interest, spare_or_turn).await {
            Err(error) if error.is_at_connection_limit() => {
                let permit =
                    interest.timeout(self.timeout, queued).await.and_then(Result::ok).ok_or(error)?;
                Ok((permit, self.in_time(interest, self.connection(interest, Source::Any)).await?))
            }
            connected => connected,
        }
    }

    /// Applies the timeout to a call's wait for a connection. A renewal waits for as long as its lease does.
    async fn in_time<T>(&self, interest: &Interest, wait: impl Future<Output = Result<T>>) -> Result<T> {
        interest.timeout(self.timeout, wait).await.ok_or_else(|| self.connect_timed_out())?
    }

    /// Applies the timeout to each step of a login.
    async fn while_answered<T: Send>(&self, login: impl Future<Output = Result<T>> + Send) -> Result<T> {
        while_answered(self.timeout, login, || self.connect_timed_out()).await
    }

    fn connect_timed_out(&self) -> Error {
        connect_timed_out(self.timeout).prefixed(&format!("{}: ", self.driver.address()))
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(D::Connection, Moment)>> {
        self.idle.lock()
    }

    /// Returns a connection to the pool, and closes the oldest idle connection if there are too many.
    fn put_idle(&self, connection: D::Connection) {
        let now = self.background.now();
        let mut idle = self.idle();
        idle.push((connection, now));
        let surplus = (idle.len() > self.size).then(|| idle.remove(0));
        drop(idle);
        drop(surplus);
        self.returned.notify_waiters();
    }

    /// Closes the idle connections that have not been used since `cutoff`. If the route is cut, all of them are dead.
    fn discard_unused_since(&self, cutoff: Moment) {
        let mut idle = self.idle();
        let (fresh, old) = std::mem::take(&mut *idle).into_iter().partition(|(_, used)| *used > cutoff);
        *idle = fresh;
        drop(idle);
        drop::<Vec<_>>(old);
    }

    /// Returns a live idle connection, or a new one.
    async fn connection(self: &Arc<Self>, interest: &Interest, source: Source) -> Result<D::Connection> {
        let started = self.background.now();
        let mut reused = pin!(self.take_idle().fuse());
        match tokio::time::timeout(self.timeout / 4, &mut reused).await {
            Ok(Some(connection)) => return Ok(connection),
            Ok(None) => {}
            // The ping is late, so the connection is dead or the server is loaded. It races a new connection.
            Err(_) => self.discard_unused_since(started),
        }
        let error = tokio::select! {
            biased;
            Some(connection) = &mut reused => return Ok(connection),
            connection = self.next_returned(), if source == Source::Any => return Ok(connection),
            connected = self.connect_or_reuse() => match connected {
                Err(error) => error,
                connected => return connected,
            },
        };
        if interest.kind() != Some(AttemptKind::First) || self.background.now().since(started) < self.timeout
        {
            return Err(error);
        }
        // A slow server may answer on an open connection although it accepts no new one in time. A renewal therefore
        // also takes the connection of an overdue call, before a queue refresh can occupy it again.
        let late = if reused.is_terminated() {
            tokio::time::timeout(self.timeout, self.next_returned()).await.ok()
        } else {
            interest.timeout(Duration::ZERO, reused).await.flatten()
        };
        late.ok_or(error)
    }

    /// Waits until another call returns a connection to the pool, and takes it.
    async fn next_returned(&self) -> D::Connection {
        loop {
            self.returned.notified().await;
            if let Some((connection, _)) = self.idle().pop() {
                return connection;
            }
        }
    }

    /// Takes the most recently used idle connection, if it is alive. The caller applies the timeout for the ping.
    async fn take_idle(&self) -> Option<D::Connection> {
        let (mut connection, used) = self.idle().pop()?;
        let unused = self.background.now().since(used);
        let ping = unused >= D::PING_AFTER_IDLE
            && (!self.role.renews_in_batches() || unused >= ALWAYS_PING_AFTER_IDLE);
        self.driver.is_alive(&mut connection, ping).await.then_some(connection)
    }

    /// Waits for a login, unless another connection becomes idle first. The login continues if this future is dropped.
    ///
    /// Connection attempts are staggered. If all retried requests connected concurrently on a loaded machine, none
    /// would finish in time.
    async fn connect_or_reuse(self: &Arc<Self>) -> Result<D::Connection> {
        let connect_guard = loop {
            if let Some(outcome) = self.inherit_login().await {
                return outcome;
            }
            let connect_guard = self.connect_lock.lock().await;
            if let Ok(Some(connection)) = tokio::time::timeout(self.timeout / 4, self.take_idle()).await {
                return Ok(connection);
            }
            if !self.logins.has_abandoned() {
                break connect_guard;
            }
        };
        let mut connecting = pin!(self.start_login().outcome());
        tokio::select! {
            biased;
            connected = &mut connecting => return connected,
            () = tokio::time::sleep(EXCLUSIVE_CONNECT_TIME) => drop(connect_guard),
        }
        connecting.await
    }

    /// Waits for the logins that earlier calls have left. Returns `None` if the caller must log in by itself.
    async fn inherit_login(&self) -> Option<Result<D::Connection>> {
        loop {
            match self.logins.take_over()?.outcome().await {
                // That login may have begun on a route that is dead by now.
                Err(error) if error.is_outage() && !error.is_at_connection_limit() => {}
                outcome => return Some(outcome),
            }
        }
    }

    fn start_login(self: &Arc<Self>) -> PendingLogin<D::Connection> {
        let (login, pending) = self.logins.begin();
        let pool = self.clone();
        tokio::spawn(async move {
            let outcome = pool.while_answered(pool.connect_within_limit()).await;
            if let Some(Ok(connection)) = pool.logins.end(login, outcome) {
                pool.put_idle(connection);
            }
        });
        pending
    }

    /// Opens a connection, and closes it again if its call would only join those that are blocked at the server.
    ///
    /// Only the server can tell that from a failover that has left silent sockets, after which a new connection is
    /// the only way to recover.
    async fn connect_within_limit(&self) -> Result<D::Connection> {
        let mut connection = self.driver.connect().await?;
        if !self.has_timed_out.load(Ordering::Relaxed) {
            return Ok(connection);
        }
        let running = self.driver.count_running_calls(&mut connection).await;
        if running == 0 {
            self.has_timed_out.store(false, Ordering::Relaxed);
        }
        if running < self.size + usize::from(self.role.renews_in_batches()) {
            return Ok(connection);
        }
        drop(connection);
        // This wait also keeps a caller that retries from flooding the server with logins.
        match tokio::time::timeout(self.timeout / 2, self.next_returned()).await {
            Ok(connection) => Ok(connection),
            Err(_) => self.take_idle().await.ok_or_else(still_running),
        }
    }
}

/// Runs `work` as a task on `runtime`. Dropping the future does not cancel the task.
pub(crate) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.spawn(work).await.unwrap_or_else(|_| Err(closed()))
}

#[cfg(test)]
mod tests;
