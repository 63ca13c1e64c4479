//! A client's sessions. The server deletes a session's ephemeral nodes when it has not heard from the session for the
//! session's timeout, and that is what frees the locks of a dead client.
//!
//! Locks with similar TTLs share a session. A session's timeout is the TTL plus a safety [margin](Sessions::margin).
//! The client opens another session for a TTL that no existing one fits, or when a session owns too many nodes.
//!
//! | module | subject |
//! | --- | --- |
//! | this one | [`Sessions`], the pool that chooses and opens sessions |
//! | [`session`] | [`Session`], the handle through which requests are sent |
//! | [`task`] | the task behind each session, with the session's states |
//! | [`probe`] | whether a silent connection is worth replacing |
//! | [`clock`] | the token offset and the server's clock |
//! | [`acl`] | the ACL of new nodes |
//! | [`attempts`] | how concurrent requests share one attempt, such as opening a session |
//!
//! # Invariants
//!
//! - A node is certain to exist for [`Sessions::guaranteed_lifetime`] after a successful write on its session was sent.
//!   A read or a ping proves nothing, because a server that is cut off from the quorum still answers those for a while.
//! - The server executes the requests of a session in order, even across connections. No order holds between sessions.
//! - The pool keeps every session until it ends or is retired, and each node holds a [`Reservation`] on its session. A
//!   session is therefore never dropped while a lock depends on it.
//!
//! # Threads and lock order
//!
//! The request thread and the renewer both use the pool. `opening` is held while a session is opened, and is taken
//! before `open`. `reading_offset` is held while the token offset is read, and is taken before `copying_acl`. `open`,
//! `acl_reading` and `clock` are never held across an `await`, and no other lock is taken under them.

mod acl;
mod attempts;
mod clock;
mod probe;
mod session;
mod task;

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use self::acl::AclReading;
pub(super) use self::attempts::SharedAttempts;
use self::clock::ClockReading;
pub(super) use self::session::{Changed, Dispatch, Outcome, Reservation, Session, Step, StepResult};
pub(super) use self::task::EndedSession;
use self::task::OnEnd;
use super::MIN_TTL;
use super::client::Connector;
use super::client::proto::{Read, ReadResult, SessionParams, Write, code};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;

const LOG_TARGET: &str = module_path!();
/// The limit on the total length of one session's paths. The server deletes them in one transaction when the session
/// ends, and it cannot read a transaction of about a megabyte back from its own log.
const MAX_SESSION_PATH_BYTES: usize = 512 << 10;
/// How often connecting tries to find out the shortest session timeout.
const MAX_PROBE_ATTEMPTS: u32 = 5;

pub(super) struct Sessions {
    pub(super) connector: Arc<Connector>,
    open: Mutex<Vec<Arc<Session>>>,
    opening: SharedAttempts,
    reading_offset: SharedAttempts,
    copying_acl: SharedAttempts,
    acl_reading: Mutex<Option<AclReading>>,
    on_end: OnEnd,
    /// The shortest session timeout that the server grants. By default it is two of the server's ticks.
    min_timeout: Duration,
    max_timeout: Duration,
    clock: Mutex<Option<ClockReading>>,
}

impl Sessions {
    /// Finds out which timeouts the server grants, and opens the session for the default TTL.
    pub(super) async fn connect(connector: Connector, on_end: OnEnd) -> Result<Sessions> {
        let open_longest =
            || connector.open(SessionParams { timeout_ms: i32::MAX, ..SessionParams::default() });
        // A client may request another timeout when it resumes a session. A second session is resumed with the shortest
        // timeout and then left to expire, because it could expire before its next reply and is unfit for use.
        let probe_shortest = async {
            let mut attempts = 1;
            loop {
                let (_, params) = open_longest().await?;
                match connector.open(SessionParams { timeout_ms: 0, ..params }).await {
                    // A slow server closes the connection if the session expires before it has sent its reply.
                    Err(error) if error.is_unavailable() && attempts < MAX_PROBE_ATTEMPTS => attempts += 1,
                    resumed => return resumed,
                }
            }
        };
        let ((_probe_connection, shortest), (_first_connection, longest)) =
            tokio::try_join!(probe_shortest, open_longest())?;
        let min_timeout = shortest.timeout();
        let max_timeout = longest.timeout();
        if min_timeout.is_zero() || max_timeout < min_timeout * 2 {
            let what =
                format!("the server allows only session timeouts from {min_timeout:?} to {max_timeout:?}");
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("set maxSessionTimeout to at least twice minSessionTimeout"));
        }
        let sessions = Sessions {
            connector: Arc::new(connector),
            open: Mutex::default(),
            opening: SharedAttempts::default(),
            reading_offset: SharedAttempts::default(),
            copying_acl: SharedAttempts::default(),
            acl_reading: Mutex::default(),
            on_end,
            min_timeout,
            max_timeout,
            clock: Mutex::default(),
        };
        let ttl = sessions.connector.options.default_ttl.min(sessions.max_ttl()).max(sessions.min_ttl());
        let session = sessions.add_session(longest, ttl).await?;
        // An ACL that cannot be copied is reported by the first acquire, because inspection creates no nodes.
        let (_, offset) =
            tokio::join!(biased; sessions.require_acl(&session), sessions.token_offset_if_any(&session));
        offset?;
        Ok(sessions)
    }

    /// Opens a session that supports `ttl`, or resumes one that owns no nodes yet, and adds it to the pool.
    async fn add_session(&self, params: SessionParams, ttl: Duration) -> Result<Arc<Session>> {
        let session = self.request_session(params, ttl).await?;
        if !self.supports(&session, ttl) {
            let what = format!("the server granted a session timeout of only {:?}", session.timeout);
            return Err(Error::new(ErrorKind::Unavailable, what)
                .advice("its settings have changed, so connect again"));
        }
        self.lock().push(session.clone());
        Ok(session)
    }

    /// Requests a session that supports `ttl`. The server may grant a shorter one.
    async fn request_session(&self, params: SessionParams, ttl: Duration) -> Result<Arc<Session>> {
        let timeout_ms = i32::try_from((ttl + self.margin()).as_millis()).unwrap_or(i32::MAX);
        let (connection, params) = self.connector.open(SessionParams { timeout_ms, ..params }).await?;
        let tick = self.margin() / 2;
        Ok(Arc::new(Session::start(&self.connector, connection, params, tick, self.on_end.clone())))
    }

    /// How much a session's timeout exceeds the TTLs that it supports.
    ///
    /// The client pings its follower every tick, and the follower reports live sessions to the leader every half tick.
    /// If the follower dies in between, the leader counts the timeout from the previous ping.
    fn margin(&self) -> Duration {
        self.min_timeout
    }

    pub(super) fn min_ttl(&self) -> Duration {
        self.min_timeout.max(MIN_TTL)
    }

    pub(super) fn max_ttl(&self) -> Duration {
        (self.max_timeout - self.margin()).min(self.connector.options.max_ttl)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Session>>> {
        self.open.lock()
    }

    /// How long a session's nodes are certain to exist after a request that proved the session alive was sent.
    pub(super) fn guaranteed_lifetime(&self, session: &Session) -> Duration {
        session.timeout.saturating_sub(self.margin())
    }

    /// Whether a session is long enough for a lock with this TTL.
    pub(super) fn supports(&self, session: &Session, ttl: Duration) -> bool {
        self.guaranteed_lifetime(session) >= ttl
    }

    /// Whether a session would keep a node much longer than `ttl` after its client has died.
    pub(super) fn is_too_long(&self, session: &Session, ttl: Duration) -> bool {
        session.timeout > (ttl + self.margin()) * 5 / 4
    }

    /// Reserves room on the shortest open session that fits `ttl`, if there is one.
    fn try_reserve(&self, ttl: Duration, path_bytes: usize) -> Option<Arc<Reservation>> {
        let mut open = self.lock();
        open.retain(|session| !session.has_ended());
        let fits = |session: &&Arc<Session>| {
            self.supports(session, ttl)
                && !self.is_too_long(session, ttl)
                && session.reserved_bytes() < MAX_SESSION_PATH_BYTES
        };
        let session = open.iter().filter(fits).min_by_key(|session| session.timeout)?;
        // The reservation is made under the lock, so that the next caller sees it.
        Some(Arc::new(Reservation::new(session, path_bytes)))
    }

    /// Reserves room for a node's path on a session that fits `ttl`, and opens such a session if necessary.
    pub(super) async fn reserve(&self, ttl: Duration, path_bytes: usize) -> Result<Arc<Reservation>> {
        if let Some(reservation) = self.try_reserve(ttl, path_bytes) {
            return Ok(reservation);
        }
        let attempt = async {
            if let Some(reservation) = self.try_reserve(ttl, path_bytes) {
                return Ok(reservation);
            }
            let session = self.add_session(SessionParams::default(), ttl).await?;
            Ok(Arc::new(Reservation::new(&session, path_bytes)))
        };
        // Without the box, the state for opening a connection would dominate the size of every request's future.
        self.opening.run(Box::pin(attempt)).await
    }

    /// Removes a session from the pool, so that it gets no further nodes.
    pub(super) fn retire(&self, session: &Session) {
        self.lock().retain(|open| open.id != session.id);
    }

    /// Returns a session for requests that do not belong to a lock of this client.
    pub(super) async fn any(&self) -> Result<Arc<Session>> {
        let find_live = || self.lock().iter().find(|session| !session.has_ended()).cloned();
        if let Some(session) = find_live() {
            return Ok(session);
        }
        let attempt = async {
            if let Some(session) = find_live() {
                return Ok(session);
            }
            let session = self.request_session(SessionParams::default(), self.max_ttl()).await?;
            self.lock().push(session.clone());
            Ok(session)
        };
        self.opening.run(Box::pin(attempt)).await
    }

    /// Executes reads whose results include every write that has completed, whichever server answers them.
    ///
    /// A server answers reads from its own copy, so a transaction that changes nothing goes first. A `sync` would not
    /// be enough: a leader that has been replaced answers it alone, whereas a transaction needs a quorum.
    pub(super) async fn read_linearizable(
        &self,
        session: &Session,
        reads: Vec<Read>,
    ) -> Outcome<Vec<ReadResult>> {
        let writes = vec![Write::Check(self.connector.options.names.home())];
        match session.execute(Step { dispatch: Dispatch::Batched, writes, reads: reads.clone() }).await {
            // A rejected transaction is committed by a quorum too.
            Err(failure) if failure.is(code::NO_NODE) => session.read(reads).await,
            outcome => Ok(outcome?.reads),
        }
    }
}
