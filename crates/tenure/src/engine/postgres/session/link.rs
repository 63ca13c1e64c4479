//! One session at the server: made, set up, and asked.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Statement};

use super::lane::{Place, Prolonged, linger};
use super::{Shared, Value};
use crate::engine::Claim;
use crate::engine::batch::Way;
use crate::engine::postgres::connection::{Connection, Messages, dial, driven, failure};
use crate::engine::sql::codec::{Columns as _, LONGEST_QUEUE, micros, owner_bytes};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Owner;

/// What holds for a session. Plans are kept while queues grow: made for an empty table, they keep to its indexes. What
/// has no index seems dear then, and would be compiled for longer than it runs.
const SETUP: &str = "set default_transaction_isolation = 'read committed'; set statement_timeout = 1500; \
    set lock_timeout = 1000; set idle_in_transaction_session_timeout = 0; set enable_seqscan = off; set jit = off";

/// A session and its connection, which moves only while the messages are polled.
pub(super) struct Link {
    pub(super) session: Arc<Session>,
    pub(super) messages: Messages,
}

/// What requests are written to. They are written when their future is first polled.
pub(super) struct Session {
    client: Arc<Client>,
    shared: Arc<Shared>,
    pub(super) backend: Backend,
    /// What the numbers stood at when it was made: no grant is below it.
    floor: i64,
    calls: Calls,
}

/// A process of the server, by its number and when it began, so that no other is taken for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) pid: i32,
    pub(super) started: i64,
}

/// The calls that are made often, prepared: the server takes them to pieces once for each session.
struct Calls {
    claim: Statement,
    release: Statement,
    renew: Statement,
    refresh: Statement,
}

/// How a claim is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum How {
    /// Once; nothing is left if it is busy.
    Try = 0,
    /// With a place in the queue if it is busy.
    Join = 1,
    /// From a place in the queue.
    Again = 2,
}

/// What the server answers to a claim.
#[derive(Debug)]
pub(super) enum Told {
    /// It is held.
    Granted { raw: i64 },
    /// Somebody is in the way.
    Busy(Way),
    /// The queue is full.
    Full,
    /// The place is not there.
    Gone,
    /// The number was not above the floor, and the lock was given back.
    Low,
}

impl Link {
    /// Opens a session, sets it up, and raises the numbers (R6).
    pub(super) async fn open(shared: &Arc<Shared>, patience: Duration) -> Result<Link> {
        shared.in_time(async { Link::over(shared, dial(&shared.options).await?, patience).await }).await
    }

    /// Sets up a session over a connection that is there.
    pub(super) async fn over(shared: &Arc<Shared>, made: Connection, patience: Duration) -> Result<Link> {
        let Connection { client, mut messages } = made;
        let set_up = set_up(&client, &shared.names.quoted, patience);
        let (backend, floor, calls) = driven(&mut messages, set_up).await?;
        Ok(Link {
            session: Arc::new(Session { client, shared: shared.clone(), backend, floor, calls }),
            messages,
        })
    }
}

impl Session {
    /// Asks a claim. `takes`: whether the lock may be taken, which is not so where another owner of this session has it.
    pub(super) async fn claim(
        &self,
        lock: i64,
        claim: Claim,
        how: How,
        takes: bool,
        term: Duration,
    ) -> Result<Told> {
        let Shared { names, channel, host, .. } = &*self.shared;
        let (row, owner, value) = (names.row(&claim.key), owner_bytes(claim.owner), claim.value);
        let (how, life, floor, most) = (how as i16, self.shared.life(), self.floor, i32::from(LONGEST_QUEUE));
        let (term, linger) = (micros(term), micros(linger(claim.term)));
        let values: [&(dyn ToSql + Sync); 13] = [
            &how, &takes, &lock, &row, &owner, &life, &channel, &host, &term, &value, &floor, &linger, &most,
        ];
        let answer = self.client.query_one(&self.calls.claim, &values).await;
        let row = answer.map_err(|error| failure(&error))?;
        self.gave(&row)?;
        Ok(match get::<Option<i16>>(&row, "verdict")? {
            Some(1) => Told::Granted { raw: get(&row, "raw")? },
            Some(2) => Told::Busy(row.way(3, 4, 5)?),
            Some(3) => Told::Full,
            Some(4) => Told::Gone,
            Some(5) => Told::Low,
            other => return Err(unexpected(&format!("the verdict {other:?}"))),
        })
    }

    /// Gives back what is held, or leaves the queue. True if there was something.
    pub(super) async fn release(&self, lock: i64, row: String, owner: Owner, held: bool) -> Result<bool> {
        let answer =
            self.client.query_one(&self.calls.release, &[&lock, &row, &owner_bytes(owner), &held]).await;
        let row = answer.map_err(|error| failure(&error))?;
        self.gave(&row)?;
        get(&row, "was")
    }

    /// Proves that this session is there, and with it all that it holds; others are told of `those`.
    pub(super) async fn renew(&self, those: &[Prolonged]) -> Result<()> {
        let locks: Vec<i64> = those.iter().map(|one| one.lock).collect();
        let rows: Vec<&str> = those.iter().map(|one| &*one.row).collect();
        let owners: Vec<Vec<u8>> = those.iter().map(|one| owner_bytes(one.owner)).collect();
        let terms: Vec<i64> = those.iter().map(|one| micros(one.term)).collect();
        let answer = self.client.query_one(&self.calls.renew, &[&locks, &rows, &owners, &terms]).await;
        self.gave(&answer.map_err(|error| failure(&error))?)
    }

    /// Refreshes places. Answers who is in the way of each; `None` where the place is over.
    pub(super) async fn refresh(&self, places: &[Place]) -> Result<Vec<Option<Way>>> {
        let locks: Vec<i64> = places.iter().map(|place| place.lock).collect();
        let owners: Vec<Vec<u8>> = places.iter().map(|place| owner_bytes(place.owner)).collect();
        let lingers: Vec<i64> = places.iter().map(|place| micros(place.linger)).collect();
        let (life, channel) = (self.shared.life(), &*self.shared.channel);
        let answer =
            self.client.query(&self.calls.refresh, &[&locks, &owners, &lingers, &life, &channel]).await;
        let rows = answer.map_err(|error| failure(&error))?;
        let mut ways: Vec<Option<Way>> = places.iter().map(|_| None).collect();
        for row in &rows {
            self.gave(row)?;
            let at = usize::try_from(get::<i64>(row, "at")? - 1).ok();
            let place = at.and_then(|at| ways.get_mut(at)).ok_or_else(|| unexpected("what was not asked"))?;
            *place = Some(row.way(2, 3, 4)?);
        }
        Ok(ways)
    }

    /// Asks as the holder for another number. `None`: it holds nothing any more.
    pub(super) async fn again(&self, lock: i64, owner: Owner, value: Vec<u8>) -> Result<Option<i64>> {
        let text = format!("select pid, raw from {}.session_again($1, $2, $3)", self.shared.names.quoted);
        let values: [Value<'_>; 3] =
            [(&lock, Type::INT8), (&owner_bytes(owner), Type::BYTEA), (&value, Type::BYTEA)];
        let rows = self.client.query_typed(&text, &values).await.map_err(|error| failure(&error))?;
        let Some(row) = rows.first() else { return Ok(None) };
        if get::<Option<i32>>(row, "pid")?.is_none() {
            return Ok(None);
        }
        self.gave(row)?;
        get(row, "raw")
    }

    /// Stores a record in the session that holds the key. False if it does not.
    pub(super) async fn note(&self, lock: i64, owner: Owner, row: String, record: Vec<u8>) -> Result<bool> {
        let schema = &self.shared.names.quoted;
        let text = format!("select pid, stored from {schema}.session_note($1, $2, $3, $4)");
        let values: [Value<'_>; 4] = [
            (&lock, Type::INT8),
            (&owner_bytes(owner), Type::BYTEA),
            (&row, Type::TEXT),
            (&record, Type::BYTEA),
        ];
        let rows = self.client.query_typed(&text, &values).await.map_err(|error| failure(&error))?;
        let row = rows.first().ok_or_else(|| unexpected("no row"))?;
        self.gave(row)?;
        get(row, "stored")
    }

    /// Raises the numbers again: one was not above the floor.
    pub(super) async fn raise(&self) -> Result<()> {
        self.say(&format!("select {}.session_raise(true)", self.shared.names.quoted)).await
    }

    /// How long the server keeps the session from its last request on, from now on.
    pub(super) async fn patience(&self, patience: Duration) -> Result<()> {
        self.say(&patience_of(patience)).await
    }

    /// Nothing is held: the server need not hear of the client.
    pub(super) async fn sleep(&self) -> Result<()> {
        self.say("set idle_session_timeout = 0").await
    }

    async fn say(&self, text: &str) -> Result<()> {
        self.client.batch_execute(text).await.map_err(|error| failure(&error))
    }

    /// Every answer says which process gave it: another one proves that the connection is shared.
    fn gave(&self, row: &Row) -> Result<()> {
        if get::<i32>(row, "pid")? == self.backend.pid { Ok(()) } else { Err(pooled()) }
    }
}

async fn set_up(client: &Client, schema: &str, patience: Duration) -> Result<(Backend, i64, Calls)> {
    let setup = format!("{SETUP}; {}", patience_of(patience));
    client.batch_execute(&setup).await.map_err(|error| failure(&error))?;
    let (backend, floor) = who(client, &format!("{schema}.session_raise(false)")).await?;
    let call = |text: &str| {
        let text = text.replace('@', schema);
        async move { client.prepare(&text).await.map_err(|error| failure(&error)) }
    };
    let claim = call(
        "select * from @.session_claim($1::int2, $2::bool, $3::int8, $4::text, $5::bytea, $6::int8, $7::text, \
         $8::text, $9::int8, $10::bytea, $11::int8, $12::int8, $13::int4)",
    );
    let release = call("select * from @.session_release($1::int8, $2::text, $3::bytea, $4::bool)");
    let renew = call("select @.session_renew($1::int8[], $2::text[], $3::bytea[], $4::int8[]) as pid");
    let refresh =
        call("select * from @.session_refresh($1::int8[], $2::bytea[], $3::int8[], $4::int8, $5::text)");
    let (claim, release, renew, refresh) = tokio::try_join!(claim, release, renew, refresh)?;
    Ok((backend, floor, Calls { claim, release, renew, refresh }))
}

/// Which process of the server answers, and a number that it is asked for.
pub(super) async fn who(client: &Client, number: &str) -> Result<(Backend, i64)> {
    let text = format!(
        "select pid, (extract(epoch from backend_start) * 1000000)::bigint as started, {number} as number \
         from pg_stat_activity where pid = pg_backend_pid()"
    );
    let rows = client.query_typed(&text, &[]).await.map_err(|error| failure(&error))?;
    let row = rows.first().ok_or_else(|| unexpected("a session that is not there"))?;
    Ok((Backend { pid: get(row, "pid")?, started: get(row, "started")? }, get(row, "number")?))
}

/// The server ends a session that has said nothing for so long: its client stands still, or the connection is
/// half-open. Longer than every term of a hold in it, so that no validity outlives the session (R1).
fn patience_of(patience: Duration) -> String {
    let millis = patience.as_millis();
    let seconds = patience.as_secs() + 1;
    format!(
        "set idle_session_timeout = {millis}; set tcp_user_timeout = {millis}; \
         set tcp_keepalives_idle = {seconds}; set tcp_keepalives_interval = 1; set tcp_keepalives_count = 3"
    )
}

pub(super) fn get<'a, T: tokio_postgres::types::FromSql<'a>>(row: &'a Row, column: &str) -> Result<T> {
    row.try_get(column).map_err(|error| failure(&error))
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
