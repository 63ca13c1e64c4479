//! One session at the server: its setup, and the statements that run in it.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Statement};

use super::worker::{Renewal, linger};
use super::{Shared, Value};
use crate::engine::Claim;
use crate::engine::batch::Blocker;
use crate::engine::postgres::connection::{Connection, Messages, dial, driven, failure};
use crate::engine::sql::codec::{Columns as _, LONGEST_QUEUE, micros, owner_bytes};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};

/// The settings of a session. Plans are cached while queues grow, so those made for an empty table must use its indexes. A query
/// without an index then seems expensive, and JIT would compile it for longer than it runs.
const SETUP: &str = "set default_transaction_isolation = 'read committed'; set statement_timeout = 1500; \
    set lock_timeout = 1000; set idle_in_transaction_session_timeout = 0; set enable_seqscan = off; set jit = off";

/// A session and its connection, which makes progress only while the messages are polled.
pub(super) struct SessionConnection {
    pub(super) session: Arc<Session>,
    pub(super) messages: Messages,
}

/// Sends requests. A request is written when its future is first polled.
pub(super) struct Session {
    client: Arc<Client>,
    shared: Arc<Shared>,
    pub(super) backend: Backend,
    /// The counter's value when the session was opened: no grant is below it.
    minimum: i64,
    // The frequent calls, prepared: the server parses them once per session.
    claim: Statement,
    release: Statement,
    renew: Statement,
    refresh: Statement,
}

/// A server process, by pid and start time, so that no other is taken for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) pid: i32,
    pub(super) started: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum How {
    /// Try once; leave nothing behind if the key is busy.
    Try = 0,
    /// Join the queue if the key is busy.
    Join = 1,
    /// Retry from the queue.
    Again = 2,
}

/// `Gone`: the queue entry is gone. `Low`: the number was not above the minimum, and the lock was released.
#[derive(Debug)]
pub(super) enum ClaimReply {
    Granted { raw: u64 },
    Busy(Blocker),
    Full,
    Gone,
    Low,
}

impl SessionConnection {
    /// Opens a session, sets it up, and raises the numbers (R6).
    pub(super) async fn open(shared: &Arc<Shared>, idle_timeout: Duration) -> Result<Self> {
        shared.in_time(async { Self::over(shared, dial(&shared.options).await?, idle_timeout).await }).await
    }

    /// Sets up a session over an open connection.
    pub(super) async fn over(shared: &Arc<Shared>, made: Connection, idle_timeout: Duration) -> Result<Self> {
        let Connection { client, mut messages } = made;
        let session = Arc::new(driven(&mut messages, set_up(shared.clone(), client, idle_timeout)).await?);
        Ok(SessionConnection { session, messages })
    }
}

impl Session {
    /// `takes`: whether the lock may be taken; false if another owner in this session has it.
    pub(super) async fn claim(
        self: Arc<Self>,
        lock: i64,
        claim: Claim,
        how: How,
        takes: bool,
        term: Duration,
    ) -> Result<ClaimReply> {
        let Shared { options, channel, host, .. } = &*self.shared;
        let (row, owner, value) = (options.row(&claim.key), owner_bytes(claim.owner), claim.value);
        let (how, life, minimum, most) =
            (how as i16, self.shared.life(), self.minimum, i32::from(LONGEST_QUEUE));
        let (term, linger) = (micros(term), micros(linger(claim.term)));
        let values: [&(dyn ToSql + Sync); 13] = [
            &how, &takes, &lock, &row, &owner, &life, &channel, &host, &term, &value, &minimum, &linger,
            &most,
        ];
        let row = self.call(&self.claim, &values).await?;
        Ok(match get::<Option<i16>>(&row, "verdict")? {
            Some(1) => ClaimReply::Granted { raw: unsigned(get(&row, "raw")?)? },
            Some(2) => ClaimReply::Busy(row.blocker(3, 4, 5)?),
            Some(3) => ClaimReply::Full,
            Some(4) => ClaimReply::Gone,
            Some(5) => ClaimReply::Low,
            other => return Err(unexpected(&format!("the verdict {other:?}"))),
        })
    }

    /// Releases a hold, or leaves the queue. True if there was a hold or a queue entry.
    pub(super) async fn release(
        self: Arc<Self>,
        lock: i64,
        key: Key,
        owner: Owner,
        held: bool,
    ) -> Result<bool> {
        let row = self.shared.options.row(&key);
        get(&self.call(&self.release, &[&lock, &row, &owner_bytes(owner), &held]).await?, "was")
    }

    /// Proves that this session is alive, and with it all its holds; writes the new expiry of `holds` for other clients.
    pub(super) async fn renew(&self, holds: &[Renewal]) -> Result<()> {
        let (locks, owners, terms) = arrays(holds);
        let rows: Vec<String> = holds.iter().map(|hold| self.shared.options.row(&hold.key)).collect();
        self.call(&self.renew, &[&locks, &rows, &owners, &terms]).await.map(drop)
    }

    /// Refreshes queue entries. Returns what blocks each; `None` for one that has expired.
    pub(super) async fn refresh(&self, entries: &[Renewal]) -> Result<Vec<Option<Blocker>>> {
        let (locks, owners, lingers) = arrays(entries);
        let (life, channel) = (self.shared.life(), &*self.shared.channel);
        let reply = self.client.query(&self.refresh, &[&locks, &owners, &lingers, &life, &channel]).await;
        let mut blockers = vec![None; entries.len()];
        for row in &reply.map_err(failure)? {
            self.check_pid(row)?;
            let at = usize::try_from(get::<i64>(row, "at")? - 1).ok();
            let slot =
                at.and_then(|at| blockers.get_mut(at)).ok_or_else(|| unexpected("what was not asked"))?;
            *slot = Some(row.blocker(2, 3, 4)?);
        }
        Ok(blockers)
    }

    /// Gets another number for the holder. `None`: the owner no longer holds the key.
    pub(super) async fn again(self: Arc<Self>, lock: i64, claim: Claim) -> Result<Option<u64>> {
        let text = self.shared.options.sql("select pid, raw from @.session_again($1, $2, $3)");
        let values: [Value<'_>; 3] =
            [(&lock, Type::INT8), (&owner_bytes(claim.owner), Type::BYTEA), (&claim.value, Type::BYTEA)];
        let rows = self.client.query_typed(&text, &values).await.map_err(failure)?;
        let Some(row) = rows.first() else { return Ok(None) };
        if get::<Option<i32>>(row, "pid")?.is_none() {
            return Ok(None);
        }
        self.check_pid(row)?;
        get::<Option<i64>>(row, "raw")?.map(unsigned).transpose()
    }

    /// Stores a record in the session that holds the key. False if it does not.
    pub(super) async fn note(
        self: Arc<Self>,
        lock: i64,
        key: Key,
        owner: Owner,
        record: Vec<u8>,
    ) -> Result<bool> {
        let text = self.shared.options.sql("select pid, stored from @.session_note($1, $2, $3, $4)");
        let (owner, row) = (owner_bytes(owner), self.shared.options.row(&key));
        let values: [Value<'_>; 4] =
            [(&lock, Type::INT8), (&owner, Type::BYTEA), (&row, Type::TEXT), (&record, Type::BYTEA)];
        let rows = self.client.query_typed(&text, &values).await.map_err(failure)?;
        let row = rows.first().ok_or_else(|| unexpected("no row"))?;
        self.check_pid(row)?;
        get(row, "stored")
    }

    /// Raises the counter again, after a number that was not above the minimum.
    pub(super) async fn raise(self: Arc<Self>) -> Result<()> {
        self.execute(&self.shared.options.sql("select @.session_raise(true)")).await
    }

    /// Sets how long the server keeps the session after its last request.
    pub(super) async fn idle_timeout(self: Arc<Self>, idle_timeout: Duration) -> Result<()> {
        self.execute(&idle_timeout_sql(idle_timeout)).await
    }

    /// Nothing is held, so the server needs no heartbeats.
    pub(super) async fn sleep(self: Arc<Self>) -> Result<()> {
        self.execute("set idle_session_timeout = 0").await
    }

    async fn execute(&self, text: &str) -> Result<()> {
        self.client.batch_execute(text).await.map_err(failure)
    }

    async fn call(&self, statement: &Statement, values: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        let row = self.client.query_one(statement, values).await.map_err(failure)?;
        self.check_pid(&row).map(|()| row)
    }

    /// Every reply names its server process: a different one proves that the connection is shared.
    fn check_pid(&self, row: &Row) -> Result<()> {
        if get::<i32>(row, "pid")? == self.backend.pid { Ok(()) } else { Err(pooled()) }
    }
}

/// The locks, owners and terms of renewals.
fn arrays(renewals: &[Renewal]) -> (Vec<i64>, Vec<Vec<u8>>, Vec<i64>) {
    renewals.iter().map(|renewal| (renewal.lock, owner_bytes(renewal.owner), micros(renewal.term))).collect()
}

fn unsigned(raw: i64) -> Result<u64> {
    u64::try_from(raw).map_err(|_| Error::new(ErrorKind::Internal, "a negative number"))
}

async fn set_up(shared: Arc<Shared>, client: Arc<Client>, idle_timeout: Duration) -> Result<Session> {
    let setup = format!("{SETUP}; {}", idle_timeout_sql(idle_timeout));
    client.batch_execute(&setup).await.map_err(failure)?;
    let (backend, minimum) = backend_of(&client, &shared.options.sql("@.session_raise(false)")).await?;
    let call = async |text| client.prepare(&shared.options.sql(text)).await.map_err(failure);
    let claim = call(
        "select * from @.session_claim($1::int2, $2::bool, $3::int8, $4::text, $5::bytea, $6::int8, $7::text, \
         $8::text, $9::int8, $10::bytea, $11::int8, $12::int8, $13::int4)",
    );
    let release = call("select * from @.session_release($1::int8, $2::text, $3::bytea, $4::bool)");
    let renew = call("select @.session_renew($1::int8[], $2::text[], $3::bytea[], $4::int8[]) as pid");
    let refresh =
        call("select * from @.session_refresh($1::int8[], $2::bytea[], $3::int8[], $4::int8, $5::text)");
    let (claim, release, renew, refresh) = tokio::try_join!(claim, release, renew, refresh)?;
    Ok(Session { client, shared, backend, minimum, claim, release, renew, refresh })
}

/// The server process of a connection, and the value of the expression `number`.
pub(super) async fn backend_of(client: &Client, number: &str) -> Result<(Backend, i64)> {
    let text = format!(
        "select pid, (extract(epoch from backend_start) * 1000000)::bigint as started, {number} as number \
         from pg_stat_activity where pid = pg_backend_pid()"
    );
    let rows = client.query_typed(&text, &[]).await.map_err(failure)?;
    let row = rows.first().ok_or_else(|| unexpected("a session that is not there"))?;
    Ok((Backend { pid: get(row, "pid")?, started: get(row, "started")? }, get(row, "number")?))
}

/// The server ends a session that is idle for this long: its client has stalled, or the connection is half-open. The timeout
/// exceeds every term of a hold in it, so that no validity outlives the session (R1).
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

pub(super) fn pooled() -> Error {
    Error::new(
        ErrorKind::Unsupported,
        "a pooler stands between: requests of one connection do not go to one session of the server, \
         so a session lock would be another client's",
    )
    .advice("connect to the server itself, or use lease rows (leave hold=session out)")
}

fn unexpected(what: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the database answered {what}"))
}
