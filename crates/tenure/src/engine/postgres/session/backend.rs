//! One session on the server: its setup, and the statements that a worker runs in it.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Statement};

use super::worker::{Renewal, queue_entry_ttl};
use super::{Shared, Value};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::contract::AcquireRequest;
use crate::engine::postgres::connection::{Connection, Messages, dial, drive_while};
use crate::engine::postgres::failure::failure;
use crate::engine_common::batch::Blocker;
use crate::engine_common::sql::codec::{Columns as _, MAX_QUEUE_LENGTH, micros, owner_bytes};

/// The settings of a session.
///
/// Sequential scans are disabled because plans are cached while queues grow, so a plan made for an empty table must
/// still use its indexes. That makes queries without an index look expensive. JIT is therefore disabled too, since
/// compiling them would take longer than running them.
///
/// With an inherited `synchronous_commit = off`, a crash could lose run records and the latest fencing tokens.
const SETUP: &str = "set default_transaction_isolation = 'read committed'; set statement_timeout = 1500; \
    set lock_timeout = 1000; set idle_in_transaction_session_timeout = 0; set enable_seqscan = off; set jit = off; \
    select set_config('synchronous_commit', 'on', false) where current_setting('synchronous_commit') = 'off'";

/// A session and its connection, which makes progress only while `messages` is polled.
pub(super) struct SessionConnection {
    pub(super) session: Arc<Session>,
    pub(super) messages: Messages,
}

/// Sends statements to one session. A statement is written when its future is first polled.
pub(super) struct Session {
    client: Arc<Client>,
    shared: Arc<Shared>,
    pub(super) backend: Backend,
    /// The value of the token counter when the session was opened. Every valid grant has a higher token.
    minimum: i64,
    // The frequent calls are prepared, so that the server parses them only once per session.
    acquire: Statement,
    release: Statement,
    renew: Statement,
    refresh: Statement,
}

/// A server process. The start time distinguishes it from a later process with the same pid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) pid: i32,
    /// This is `None` if the session's role may not see it, as when the login has a default role. `session_end` then
    /// matches no process, and only the idle timeout ends an abandoned session.
    pub(super) started: Option<i64>,
}

/// What an acquire request does if the lock is busy. The values are the codes that `session_claim` expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// Tries once, and leaves nothing behind.
    Try = 0,
    /// Joins the queue.
    Join = 1,
    /// Retries from an existing queue entry.
    Retry = 2,
}

/// What an owner has on the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    Held,
    Queued,
}

/// The server's reply to an acquire request.
#[derive(Debug)]
pub(super) enum AcquireReply {
    Granted {
        raw: u64,
    },
    Busy(Blocker),
    /// The queue is full.
    Full,
    /// The owner's queue entry no longer exists.
    EntryGone,
    /// The token was not above the session's minimum, so the server released the lock again.
    TokenTooLow,
}

impl SessionConnection {
    /// Opens and sets up a session. This raises the token counter to the server's clock, so that tokens keep increasing
    /// after a loss of data.
    pub(super) async fn open(shared: &Arc<Shared>, idle_timeout: Duration) -> Result<Self> {
        shared
            .with_open_timeout(async { Self::over(shared, dial(&shared.options).await?, idle_timeout).await })
            .await
    }

    /// Sets up a session on a connection that is already open.
    pub(super) async fn over(shared: &Arc<Shared>, made: Connection, idle_timeout: Duration) -> Result<Self> {
        let Connection { client, mut messages } = made;
        let session =
            Arc::new(drive_while(&mut messages, set_up(shared.clone(), client, idle_timeout)).await?);
        Ok(SessionConnection { session, messages })
    }
}

impl Session {
    /// Sends an acquire request. `may_take` must be false if another owner in this session has the lock, because the
    /// server would grant it to the same session again.
    pub(super) async fn acquire(
        self: Arc<Self>,
        lock: i64,
        request: AcquireRequest,
        attempt: Attempt,
        may_take: bool,
        ttl: Duration,
    ) -> Result<AcquireReply> {
        let Shared { options, channel, host, .. } = &*self.shared;
        let row = options.row(&request.key);
        let owner = owner_bytes(request.owner);
        let value = request.value;
        let attempt = attempt as i16;
        let liveness_lock = self.shared.liveness_lock();
        let minimum = self.minimum;
        let max_queue_length = i32::from(MAX_QUEUE_LENGTH);
        let ttl = micros(ttl);
        let entry_ttl = micros(queue_entry_ttl(request.ttl));
        let values: [&(dyn ToSql + Sync); 13] = [
            &attempt,
            &may_take,
            &lock,
            &row,
            &owner,
            &liveness_lock,
            &channel,
            &host,
            &ttl,
            &value,
            &minimum,
            &entry_ttl,
            &max_queue_length,
        ];
        let row = self.call(&self.acquire, &values).await?;
        Ok(match get::<Option<i16>>(&row, "verdict")? {
            Some(1) => AcquireReply::Granted { raw: unsigned(get(&row, "raw")?)? },
            Some(2) => AcquireReply::Busy(row.blocker(3, 4, 5)?),
            Some(3) => AcquireReply::Full,
            Some(4) => AcquireReply::EntryGone,
            Some(5) => AcquireReply::TokenTooLow,
            other => return Err(unexpected(&format!("the result code {other:?}"))),
        })
    }

    /// Releases a lock or leaves the queue, and returns whether the owner had either.
    pub(super) async fn release(
        self: Arc<Self>,
        lock: i64,
        key: Key,
        owner: Owner,
        kind: EntryKind,
    ) -> Result<bool> {
        let held = kind == EntryKind::Held;
        let row = self.shared.options.row(&key);
        get(&self.call(&self.release, &[&lock, &row, &owner_bytes(owner), &held]).await?, "was")
    }

    /// Proves that this session is alive, and therefore that it still has all of its locks. Also publishes the new
    /// expiry of `holds` for other clients to see.
    pub(super) async fn renew(&self, holds: &[Renewal]) -> Result<()> {
        let Arrays { locks, owners, ttls } = Arrays::of(holds);
        let rows: Vec<String> = holds.iter().map(|hold| self.shared.options.row(&hold.key)).collect();
        self.call(&self.renew, &[&locks, &rows, &owners, &ttls]).await.map(drop)
    }

    /// Refreshes queue entries. Returns what blocks each of them, or `None` for an entry that has expired.
    pub(super) async fn refresh(&self, entries: &[Renewal]) -> Result<Vec<Option<Blocker>>> {
        let Arrays { locks, owners, ttls } = Arrays::of(entries);
        let liveness_lock = self.shared.liveness_lock();
        let channel = &*self.shared.channel;
        let reply =
            self.client.query(&self.refresh, &[&locks, &owners, &ttls, &liveness_lock, &channel]).await;
        let mut blockers = vec![None; entries.len()];
        for row in &reply.map_err(failure)? {
            self.check_pid(row)?;
            let index = usize::try_from(get::<i64>(row, "at")? - 1).ok();
            let slot = index.and_then(|index| blockers.get_mut(index));
            let slot = slot.ok_or_else(|| unexpected("a queue entry that was not requested"))?;
            *slot = Some(row.blocker(2, 3, 4)?);
        }
        Ok(blockers)
    }

    /// Updates the holder's value and issues it a new token. Returns `None` if the owner no longer holds the lock.
    pub(super) async fn reissue_token(
        self: Arc<Self>,
        lock: i64,
        request: AcquireRequest,
    ) -> Result<Option<u64>> {
        let text = self.shared.options.sql("select pid, raw from @.session_again($1, $2, $3)");
        let values: [Value<'_>; 3] =
            [(&lock, Type::INT8), (&owner_bytes(request.owner), Type::BYTEA), (&request.value, Type::BYTEA)];
        let rows = self.client.query_typed(&text, &values).await.map_err(failure)?;
        let Some(row) = rows.first() else { return Ok(None) };
        if get::<Option<i32>>(row, "pid")?.is_none() {
            return Ok(None);
        }
        self.check_pid(row)?;
        get::<Option<i64>>(row, "raw")?.map(unsigned).transpose()
    }

    /// Stores a run record if this session holds the lock, and returns whether it did.
    pub(super) async fn write_record(
        self: Arc<Self>,
        lock: i64,
        key: Key,
        owner: Owner,
        record: Vec<u8>,
    ) -> Result<bool> {
        let text = self.shared.options.sql("select pid, stored from @.session_note($1, $2, $3, $4)");
        let owner = owner_bytes(owner);
        let row = self.shared.options.row(&key);
        let values: [Value<'_>; 4] =
            [(&lock, Type::INT8), (&owner, Type::BYTEA), (&row, Type::TEXT), (&record, Type::BYTEA)];
        let rows = self.client.query_typed(&text, &values).await.map_err(failure)?;
        let row = rows.first().ok_or_else(|| unexpected("no row"))?;
        self.check_pid(row)?;
        get(row, "stored")
    }

    /// Raises the token counter after it produced a token that was not above the minimum.
    pub(super) async fn raise(self: Arc<Self>) -> Result<()> {
        self.execute(&self.shared.options.sql("select @.session_raise(true)")).await
    }

    /// Sets how long the server keeps the session after its last request.
    pub(super) async fn set_idle_timeout(self: Arc<Self>, idle_timeout: Duration) -> Result<()> {
        self.execute(&idle_timeout_sql(idle_timeout)).await
    }

    /// Disables the idle timeout, so that a session without locks needs no heartbeats.
    pub(super) async fn disable_idle_timeout(self: Arc<Self>) -> Result<()> {
        self.execute("set idle_session_timeout = 0").await
    }

    async fn execute(&self, text: &str) -> Result<()> {
        self.client.batch_execute(text).await.map_err(failure)
    }

    async fn call(&self, statement: &Statement, values: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        let row = self.client.query_one(statement, values).await.map_err(failure)?;
        self.check_pid(&row).map(|()| row)
    }

    /// Checks the server process that every reply names. A different process proves that a pooler shares the
    /// connection.
    fn check_pid(&self, row: &Row) -> Result<()> {
        if get::<i32>(row, "pid")? == self.backend.pid { Ok(()) } else { Err(pooler_detected()) }
    }
}

/// A batch of renewals or refreshes, as parallel arrays.
struct Arrays {
    locks: Vec<i64>,
    owners: Vec<Vec<u8>>,
    /// In microseconds.
    ttls: Vec<i64>,
}

impl Arrays {
    fn of(renewals: &[Renewal]) -> Arrays {
        Arrays {
            locks: renewals.iter().map(|renewal| renewal.lock).collect(),
            owners: renewals.iter().map(|renewal| owner_bytes(renewal.owner)).collect(),
            ttls: renewals.iter().map(|renewal| micros(renewal.ttl)).collect(),
        }
    }
}

fn unsigned(raw: i64) -> Result<u64> {
    u64::try_from(raw)
        .map_err(|_| Error::new(ErrorKind::Internal, "the database returned a negative fencing token"))
}

async fn set_up(shared: Arc<Shared>, client: Arc<Client>, idle_timeout: Duration) -> Result<Session> {
    let setup = format!("{SETUP}; {}", idle_timeout_sql(idle_timeout));
    client.batch_execute(&setup).await.map_err(failure)?;
    let (backend, minimum) = backend_of(&client, &shared.options.sql("@.session_raise(false)")).await?;
    let call = async |text| client.prepare(&shared.options.sql(text)).await.map_err(failure);
    let acquire = call(
        "select * from @.session_claim($1::int2, $2::bool, $3::int8, $4::text, $5::bytea, $6::int8, $7::text, \
         $8::text, $9::int8, $10::bytea, $11::int8, $12::int8, $13::int4)",
    );
    let release = call("select * from @.session_release($1::int8, $2::text, $3::bytea, $4::bool)");
    let renew = call("select @.session_renew($1::int8[], $2::text[], $3::bytea[], $4::int8[]) as pid");
    let refresh =
        call("select * from @.session_refresh($1::int8[], $2::bytea[], $3::int8[], $4::int8, $5::text)");
    let (acquire, release, renew, refresh) = tokio::try_join!(acquire, release, renew, refresh)?;
    Ok(Session { client, shared, backend, minimum, acquire, release, renew, refresh })
}

/// Identifies the server process of a connection, and evaluates the SQL expression `number` in the same query.
pub(super) async fn backend_of(client: &Client, number: &str) -> Result<(Backend, i64)> {
    let text = format!(
        "select pid, (extract(epoch from backend_start) * 1000000)::bigint as started, {number} as number \
         from pg_stat_activity where pid = pg_backend_pid()"
    );
    let rows = client.query_typed(&text, &[]).await.map_err(failure)?;
    let row = rows.first().ok_or_else(|| unexpected("no row for this session in pg_stat_activity"))?;
    Ok((Backend { pid: get(row, "pid")?, started: get(row, "started")? }, get(row, "number")?))
}

/// Returns the statements that make the server end this session after it has been idle for `idle_timeout`.
///
/// That happens if the client has stalled or the connection is half-open. The timeout must exceed the TTL of every lock
/// in the session, so that no lease is still valid when the session ends.
fn idle_timeout_sql(idle_timeout: Duration) -> String {
    let millis = idle_timeout.as_millis();
    let seconds = idle_timeout.as_secs() + 1;
    format!(
        "set idle_session_timeout = {millis}; set tcp_user_timeout = {millis}; \
         set tcp_keepalives_idle = {seconds}; set tcp_keepalives_interval = 1; set tcp_keepalives_count = 3"
    )
}

pub(super) fn get<'a, T: tokio_postgres::types::FromSql<'a>>(row: &'a Row, column: &str) -> Result<T> {
    row.try_get(column).map_err(failure)
}

pub(super) fn pooler_detected() -> Error {
    Error::new(
        ErrorKind::Unsupported,
        "a pooler stands between this client and PostgreSQL, so requests on one connection can run in \
         different sessions, and a session lock could pass to another client",
    )
    .advice("connect directly to the server, or remove hold=session from the URL to use row locks")
}

fn unexpected(what: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the database sent an unexpected reply: {what}"))
}
