//! A pool of database connections, each of which serves one request at a time.
//!
//! A client has one pool for requests and one for renewals, so that slow requests cannot delay renewals. With
//! `connections=1`, a single pool serves both (see [`Role`]).
//!
//! # States of a connection
//!
//! | State | Owner | Next state |
//! | --- | --- | --- |
//! | Connecting | The task of a request | In use, or closed if the login fails or times out |
//! | In use | The task of a request | Idle after the reply, overdue after the timeout, or closed if the driver cannot reuse it |
//! | Overdue | A separate task | Idle if the reply arrives within [`LATE_REPLY_FACTOR`] timeouts, and otherwise closed |
//! | Idle | [`Pool::idle`] | In use, or closed if it fails a ping, is surplus or is suspected to be dead |
//!
//! # Threads and locks
//!
//! Each call runs as a task on the client's request runtime or renewal runtime, depending on the pool's role. A task
//! takes `permits`, `connect_lock` and `idle` in that order. The first two are asynchronous. The mutex `idle` is never
//! held across an `await`, and connections are closed only after it has been released.
//!
//! # Invariants
//!
//! - A call is repeated only after a lock conflict, which is known to have changed nothing.
//! - A failure to get a connection is definite, because the call was not sent. A timeout after sending is reported as
//!   possibly having taken effect.
//! - A connection returns to the pool only after its reply has been read completely.
//! - After a timeout or a broken connection, all connections that have been idle since the call started are closed.
//!   They probably share the dead route or the demoted server.
//!
//! # Cancellation
//!
//! Dropping the future of a call only discards its reply. The task continues until the call completes or times out.

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::errors::{connect_timed_out, request_timed_out};
use crate::background::Background;
use crate::engine::Stake;
use crate::error::{Error, Result, closed};
use crate::time::Moment;

/// How long a connection attempt excludes other attempts. A slower attempt has probably hit a dead route.
const EXCLUSIVE_CONNECT_TIME: Duration = Duration::from_millis(400);
/// How long the pool still waits for the reply to a timed-out request, as a multiple of the timeout. A new connection
/// costs the server much more than a request. If every late reply caused a reconnect, a loaded server would do nothing
/// else.
const LATE_REPLY_FACTOR: u32 = 5;
/// The maximum number of idle connections.
const MAX_IDLE_CONNECTIONS: usize = 8;
/// The maximum number of tries for a call that conflicts with another transaction.
const MAX_TRIES: usize = 3;
/// How long a connection may be idle before it is pinged, whatever the pool's role. A firewall may have dropped it by
/// then, and MySQL's driver cannot enable TCP keepalive.
const ALWAYS_PING_AFTER_IDLE: Duration = Duration::from_secs(60);

/// Connects to a database and executes calls.
#[async_trait]
pub(in crate::engine) trait Driver: Send + Sync + 'static {
    type Connection: Send + 'static;
    type Call: Send + Sync + 'static;
    type Row: Send + 'static;

    /// How long a connection for requests may be idle before it is pinged ahead of its next use.
    const PING_AFTER_IDLE: Duration;

    /// Returns the server's address for error messages.
    fn address(&self) -> String;

    /// Connects to a server that accepts writes. The pool applies the timeout.
    async fn connect(&self) -> Result<Self::Connection>;

    /// Returns whether a connection is alive. With `ping`, the server must reply. Otherwise only local state is
    /// checked.
    async fn is_alive(&self, connection: &mut Self::Connection, ping: bool) -> bool;

    /// Executes a call once. Returns the connection if it can be reused.
    async fn execute(
        &self,
        connection: Self::Connection,
        call: &Self::Call,
    ) -> (Option<Self::Connection>, Rows<Self>);
}

/// The result of a call.
pub(in crate::engine) type Rows<D> = Result<Vec<<D as Driver>::Row>, CallError>;

/// Why a call failed.
pub(in crate::engine) enum CallError {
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
pub(in crate::engine) enum OnConflict {
    /// Try up to [`MAX_TRIES`] times while enough of the timeout remains.
    Retry,
    Fail,
}

/// Whether requests and renewals use separate connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Sharing {
    Separate,
    OneConnection,
}

/// The pools of one client. With [`Sharing::OneConnection`], both fields refer to the same pool.
pub(in crate::engine) struct Pools<D: Driver> {
    pub(in crate::engine) requests: Arc<Pool<D>>,
    pub(in crate::engine) renewals: Arc<Pool<D>>,
}

impl<D: Driver> Pools<D> {
    /// Creates the pools without connecting. `driver` is called once for each distinct pool.
    pub(in crate::engine) fn new(
        sharing: Sharing,
        mut driver: impl FnMut(Role) -> D,
        limit: Duration,
        background: &Background,
    ) -> Pools<D> {
        let mut pool = |role| Arc::new(Pool::new(driver(role), role, limit, background));
        match sharing {
            Sharing::Separate => Pools { requests: pool(Role::Requests), renewals: pool(Role::Renewals) },
            Sharing::OneConnection => {
                let both = pool(Role::Both);
                Pools { requests: both.clone(), renewals: both }
            }
        }
    }
}

/// What the connections of a pool are used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Role {
    /// Acquire requests, releases and queries. A connection that has been idle is pinged before use.
    Requests,
    /// Renewals. They have no time for a ping, and a failed renewal is retried immediately anyway.
    Renewals,
    /// Requests and renewals, which share one connection on the renewal runtime, where nothing else can block it.
    ///
    /// Renewals detect a dead connection, so requests do not ping it. On a busy server, late pings would make many
    /// clients reconnect, which would use up the server's remaining capacity.
    Both,
}

/// Reusable connections for calls that share one timeout.
pub(in crate::engine) struct Pool<D: Driver> {
    pub(in crate::engine) driver: D,
    role: Role,
    /// The timeout of a call, and separately of getting a connection.
    pub(in crate::engine) limit: Duration,
    /// Limits the concurrent calls to one for [`Role::Both`]. A call that has waited too long proceeds without a
    /// permit.
    permits: Semaphore,
    pub(in crate::engine) background: Background,
    /// The idle connections and the time at which each was last used, with the most recent one last.
    idle: Mutex<Vec<(D::Connection, Moment)>>,
    /// Serializes connection attempts.
    connect_lock: tokio::sync::Mutex<()>,
}

impl<D: Driver> fmt::Debug for Pool<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pool").field(&self.driver.address()).finish()
    }
}

impl<D: Driver> Pool<D> {
    fn new(driver: D, role: Role, limit: Duration, background: &Background) -> Pool<D> {
        Pool {
            driver,
            role,
            limit,
            permits: Semaphore::new(if role == Role::Both { 1 } else { Semaphore::MAX_PERMITS }),
            background: background.clone(),
            idle: Mutex::default(),
            connect_lock: tokio::sync::Mutex::default(),
        }
    }

    fn runtime(&self) -> &Handle {
        if self.role == Role::Requests { self.background.requests() } else { self.background.renewals() }
    }

    /// Opens a connection in advance and adds it to the pool.
    pub(in crate::engine) async fn open(self: &Arc<Self>) -> Result<()> {
        let pool = self.clone();
        let open = async move {
            pool.with_timeout(pool.driver.connect()).await.map(|connected| pool.put_idle(connected))
        };
        run_on(self.runtime(), open).await
    }

    /// Executes a call. Dropping the future does not cancel it.
    pub(in crate::engine) async fn call(self: &Arc<Self>, call: D::Call, on_conflict: OnConflict) -> Rows<D> {
        self.spawn(call, on_conflict, self.limit).await
    }

    /// Executes the renewal of `stakes`. It waits for a shared connection for at most a tenth of their shortest TTL.
    pub(in crate::engine) async fn renew(self: &Arc<Self>, call: D::Call, stakes: &[Stake]) -> Rows<D> {
        let max_wait = stakes.iter().map(|stake| stake.term / 10).min().unwrap_or_default();
        self.spawn(call, OnConflict::Fail, max_wait).await
    }

    async fn spawn(self: &Arc<Self>, call: D::Call, on_conflict: OnConflict, max_wait: Duration) -> Rows<D> {
        let task = self.runtime().spawn(self.clone().run(call, on_conflict, max_wait.min(self.limit / 2)));
        task.await.unwrap_or_else(|_| Err(CallError::Failed(closed().maybe())))
    }

    async fn run(self: Arc<Self>, call: D::Call, on_conflict: OnConflict, max_wait: Duration) -> Rows<D> {
        let limit = self.limit;
        let call = Arc::new(call);
        let started = self.background.now();
        let (_permit, connected) = self.wait_for_connection(max_wait).await;
        // The call has not been sent yet, so it cannot have taken effect.
        let mut connection = connected.map_err(|error| CallError::Failed(error.surely()))?;
        let mut timeout = pin!(tokio::time::sleep(limit));
        let mut tries = 0;
        let (connection, reply) = loop {
            tries += 1;
            let pool = self.clone();
            let call = call.clone();
            let mut running = Box::pin(async move { pool.driver.execute(connection, &call).await });
            let finished = tokio::select! {
                biased;
                finished = &mut running => finished,
                () = &mut timeout => {
                    self.discard_unused_since(started);
                    // The connection is unusable until its reply has been read, but it can be reused afterwards.
                    let pool = self.clone();
                    tokio::spawn(async move {
                        if let Ok((Some(reusable), _)) = tokio::time::timeout(limit * LATE_REPLY_FACTOR, running).await {
                            pool.put_idle(reusable);
                        }
                    });
                    return Err(CallError::Failed(request_timed_out(limit).maybe()));
                }
            };
            // After a long wait for a row, a retry would time out and make the server look unresponsive.
            let has_time = tries < MAX_TRIES && self.background.now().since(started) < limit / 3;
            let may_retry = on_conflict == OnConflict::Retry && has_time;
            match finished {
                (Some(reusable), Err(CallError::Conflict(_))) if may_retry => connection = reusable,
                finished => break finished,
            }
        };
        match connection {
            Some(connection) => self.put_idle(connection),
            // After a switchover, every other connection to the old primary would otherwise fail one more request.
            None => self.discard_unused_since(started),
        }
        reply
    }

    /// Waits for a permit, and then gets a connection.
    ///
    /// The call that holds the permit may be waiting for a row or for a dead server. After `max_wait`, this call
    /// therefore proceeds without a permit, on another connection. If the server is at its connection limit, the call
    /// resumes waiting, and it has kept its position in the queue.
    async fn wait_for_connection(
        &self,
        max_wait: Duration,
    ) -> (Option<SemaphorePermit<'_>>, Result<D::Connection>) {
        // The future is boxed so that the second timeout drops it. If it stayed queued, it would take a permit that
        // nobody uses.
        let mut queued = Box::pin(self.permits.acquire());
        let permit = tokio::time::timeout(max_wait, &mut queued).await.ok().and_then(|permit| permit.ok());
        let connected = self.with_timeout(self.connection()).await;
        if permit.is_some() || !connected.as_ref().is_err_and(Error::is_crowded) {
            return (permit, connected);
        }
        let permit = tokio::time::timeout(self.limit, queued).await.ok().and_then(|permit| permit.ok());
        (permit, self.with_timeout(self.connection()).await)
    }

    /// Applies the timeout to `work`, which gets a connection.
    async fn with_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let timed_out = |_| connect_timed_out(self.limit).prefixed(&format!("{}: ", self.driver.address()));
        tokio::time::timeout(self.limit, work).await.map_err(timed_out)?
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(D::Connection, Moment)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a connection to the pool, and closes the oldest idle connection if there are too many.
    fn put_idle(&self, connection: D::Connection) {
        let now = self.background.now();
        let max_idle = if self.role == Role::Both { 1 } else { MAX_IDLE_CONNECTIONS };
        let mut idle = self.idle();
        idle.push((connection, now));
        let surplus = (idle.len() > max_idle).then(|| idle.remove(0));
        drop(idle);
        drop(surplus);
    }

    /// Closes the idle connections that have not been used since `cutoff`. If the route is cut, all of them are dead.
    fn discard_unused_since(&self, cutoff: Moment) {
        let mut idle = self.idle();
        let (fresh, old) = std::mem::take(&mut *idle).into_iter().partition(|(_, used)| *used > cutoff);
        *idle = fresh;
        drop(idle);
        drop::<Vec<_>>(old);
    }

    /// Returns a live idle connection, or opens a new one.
    async fn connection(&self) -> Result<D::Connection> {
        let started = self.background.now();
        let mut reused = pin!(self.take_idle());
        match tokio::time::timeout(self.limit / 4, &mut reused).await {
            Ok(Some(connection)) => return Ok(connection),
            Ok(None) => return self.connect_or_reuse().await,
            Err(_) => self.discard_unused_since(started),
        }
        // The ping is late, so the connection is dead or the server is loaded. Race it against a new connection.
        tokio::select! {
            biased;
            Some(connection) = &mut reused => Ok(connection),
            connected = self.connect_or_reuse() => connected,
        }
    }

    /// Takes the most recently used idle connection, if it is alive. The caller applies the timeout for the ping.
    async fn take_idle(&self) -> Option<D::Connection> {
        let (mut connection, used) = self.idle().pop()?;
        let unused = self.background.now().since(used);
        let ping =
            unused >= D::PING_AFTER_IDLE && (self.role == Role::Requests || unused >= ALWAYS_PING_AFTER_IDLE);
        self.driver.is_alive(&mut connection, ping).await.then_some(connection)
    }

    /// Opens a new connection, unless another one becomes idle first.
    ///
    /// Connection attempts are staggered. If all retried requests connected concurrently on a loaded machine, none
    /// would finish in time.
    async fn connect_or_reuse(&self) -> Result<D::Connection> {
        let connect_guard = self.connect_lock.lock().await;
        if let Ok(Some(connection)) = tokio::time::timeout(self.limit / 4, self.take_idle()).await {
            return Ok(connection);
        }
        let mut connecting = pin!(self.driver.connect());
        tokio::select! {
            biased;
            connected = &mut connecting => return connected,
            () = tokio::time::sleep(EXCLUSIVE_CONNECT_TIME) => drop(connect_guard),
        }
        connecting.await
    }
}

/// Runs `work` as a task on `runtime`. Dropping the future does not cancel the task.
pub(in crate::engine) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.spawn(work).await.unwrap_or_else(|_| Err(closed()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A server behind a route that was silently cut, so that older connections never reply.
    struct Cut(AtomicUsize);

    /// The number of connections that were opened before the route was cut.
    const BEFORE: usize = 6;

    #[async_trait]
    impl Driver for Cut {
        type Connection = usize;
        type Call = ();
        type Row = usize;

        const PING_AFTER_IDLE: Duration = Duration::ZERO;

        fn address(&self) -> String {
            "here".to_owned()
        }

        async fn connect(&self) -> Result<usize> {
            Ok(self.0.fetch_add(1, Ordering::Relaxed))
        }

        async fn is_alive(&self, number: &mut usize, ping: bool) -> bool {
            if ping && *number < BEFORE {
                std::future::pending::<()>().await;
            }
            true
        }

        async fn execute(&self, number: usize, _: &()) -> (Option<usize>, Result<Vec<usize>, CallError>) {
            if number < BEFORE {
                std::future::pending::<()>().await;
            }
            (Some(number), Ok(vec![number]))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_dead_connection_discards_the_other_idle_ones() {
        let background = Background::on_this_runtime(1);
        let limit = Duration::from_secs(2);
        let pools = Pools::new(Sharing::Separate, |_| Cut(AtomicUsize::new(0)), limit, &background);
        for (pool, pings_first) in [(pools.requests, true), (pools.renewals, false)] {
            for _ in 0..BEFORE {
                pool.open().await.unwrap();
            }
            let first = pool.call((), OnConflict::Fail).await;
            assert_eq!(first.is_ok(), pings_first, "a renewal has no time for a ping");
            assert!(pool.call((), OnConflict::Fail).await.is_ok_and(|rows| rows[0] >= BEFORE));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_that_were_dropped_while_idle_fail_no_request_and_no_renewal() {
        let background = Background::on_this_runtime(1);
        let limit = Duration::from_secs(2);
        let pools = |sharing| Pools::new(sharing, |_| Cut(AtomicUsize::new(0)), limit, &background);
        let separate = pools(Sharing::Separate);
        let shared = pools(Sharing::OneConnection);
        for pool in [separate.requests, separate.renewals, shared.requests] {
            for _ in 0..BEFORE {
                pool.open().await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(60)).await;
            let started = background.now();
            assert!(pool.call((), OnConflict::Fail).await.is_ok());
            assert!(background.now().since(started) < limit / 3, "only one of them is waited for");
        }
    }
}
