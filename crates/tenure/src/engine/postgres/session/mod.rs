//! Session locks: a key is an advisory lock that a session of the server's holds (`?hold=session`).
//!
//! The sessions are the engine's own, a few of them, and each key has its session by its number. A hold ends
//! with its session: when the process dies the server lets go at once, and when the session dies the holder is
//! told at once. Terms are kept by the client, which gives back what is not renewed; a client that stands
//! still is ended by the server, which waits for a sign of life for longer than the longest term.
//!
//! Waiting never blocks in the server: a statement that waits there has a snapshot, and holds up whoever waits
//! for old snapshots to end, such as `CREATE INDEX CONCURRENTLY`. Whoever waits has a row in a queue, and whoever
//! gives the key back notifies the first of it; the head of the queue also asks by itself, since a client that
//! dies notifies nobody.

mod lane;
mod link;
mod names;
mod side;

use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use self::lane::{Command, Lane, PATIENCE, Request};
use self::link::{Backend, Link, get};
use self::names::Names;
use self::side::{Side, Word};
use super::connection::dial;
use crate::background::Background;
use crate::engine::driver;
use crate::engine::sql::codec::{self, LONGEST_QUEUE, PAGE, owner_bytes};
use crate::engine::sql::pool::on;
use crate::engine::{
    Answer, Claim, Cursor, Doubt, Engine, Mode, Page, Record, Released, Renewed, Stake, View, Wake,
};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::{Ends, Promises, Wakes};

pub(super) const NAME: &str = "postgres-session";
const SHORTEST_TERM: Duration = Duration::from_millis(100);
/// What the server's timeouts can be set to is 24 days.
const LONGEST_TERM: Duration = Duration::from_secs(20 * 24 * 3600);

/// How its URLs are written.
pub(in crate::engine) const URLS: &[&str] =
    &["postgres://[user[:password]@]host[:port]/database?hold=session"];

/// What session locks promise.
pub(in crate::engine) fn promises() -> Promises {
    Promises {
        engine: NAME,
        shared: false,
        permits: false,
        converts: false,
        fifo: true,
        wakes: Wakes::Push,
        notes: true,
        ends: Ends::Connection,
        token: "the server's clock does not step back while its numbers are lost; a promoted server's clock is at \
                most 10 s behind; no proxy fails over behind an open connection; restored backups need a token reset",
        exclusion: "a session that the server ends by itself (an operator, a restart) frees its keys some \
                    milliseconds before the holder is told, or, if the connection is broken too, before its next renewal",
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: usize::from(LONGEST_QUEUE),
    }
}

/// One value of a request, and its type.
type Value<'a> = (&'a (dyn ToSql + Sync), Type);

/// What all sessions of a client have in common.
struct Shared {
    options: super::Options,
    names: Names,
    /// Where the client is told of things.
    channel: String,
    host: String,
    background: Background,
    /// The lock that says that this client is there.
    life: AtomicI64,
    doubt: OnceLock<Doubt>,
    client: watch::Sender<Option<Arc<Client>>>,
    side: mpsc::UnboundedSender<Word>,
}

impl Shared {
    /// Opens something, or gives up.
    async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let until = self.background.now() + self.options.limit;
        tokio::select! {
            biased;
            done = work => done,
            () = self.background.sleep_until(until) => Err(gone("no session could be opened in time")),
        }
    }

    fn life(&self) -> i64 {
        self.life.load(Ordering::Acquire)
    }

    fn doubt(&self, owner: Owner) {
        if let Some(doubt) = self.doubt.get() {
            doubt.tell(owner);
        }
    }

    /// The client of the side session, once there is one.
    async fn client(&self) -> Arc<Client> {
        let mut clients = self.client.subscribe();
        loop {
            if let Some(client) = &*clients.borrow_and_update() {
                return client.clone();
            }
            if clients.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// A session may be dead.
    fn suspect(&self) {
        let _ = self.side.send(Word::Suspect);
    }

    fn end(&self, backend: Backend) {
        self.suspect();
        let _ = self.side.send(Word::End(backend));
    }
}

/// A client of a database, holding by sessions.
pub(in crate::engine::postgres) struct Sessions {
    shared: Arc<Shared>,
    lanes: Vec<mpsc::UnboundedSender<Command>>,
    promises: Promises,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sessions({} connections, {})", self.lanes.len(), self.shared.channel)
    }
}

/// Opens the sessions of a client.
pub(super) async fn open(options: super::Options, background: &Background) -> Result<Arc<dyn Engine>> {
    let promises = Promises { longest_term: LONGEST_TERM.min(options.longest_term), ..promises() };
    let (side, words) = mpsc::unbounded_channel();
    let shared = Arc::new(Shared {
        names: Names::new(&options.schema, &options.prefix),
        channel: format!("tenure_{}", background.owner()),
        host: crate::engine::host(),
        background: background.clone(),
        options,
        life: AtomicI64::new(0),
        doubt: OnceLock::new(),
        client: watch::Sender::new(None),
        side,
    });
    // Holds are renewed where they are claimed: the connection is the proof.
    let requests = background.requests();
    let (links, side) = on(requests, open_all(shared.clone())).await?;
    let mut lanes = Vec::new();
    for link in links {
        let (lane, commands) = mpsc::unbounded_channel();
        lanes.push(lane);
        requests.spawn(Lane::new(shared.clone(), commands, link).run());
    }
    requests.spawn(side::run(shared.clone(), words, lanes.clone(), side));
    Ok(Arc::new(Sessions { shared, lanes, promises }))
}

async fn open_all(shared: Arc<Shared>) -> Result<(Vec<Link>, Side)> {
    let mut first = shared.in_time(dial(&shared.options)).await?;
    let side = shared.in_time(Side::open(&shared, Some(&mut first))).await?;
    side.introduce(&shared);
    let mut links = vec![shared.in_time(Link::over(&shared, first, PATIENCE)).await?];
    let others = (1..shared.options.connections).map(|_| Link::open(&shared, PATIENCE));
    links.extend(futures_util::future::try_join_all(others).await?);
    Ok((links, side))
}

/// The session of a lock.
fn lane_of(lock: i64, lanes: usize) -> usize {
    usize::try_from(lock.unsigned_abs() % lanes as u64).unwrap_or_default()
}

/// Nobody knows what becomes of it.
fn gone(what: &str) -> Error {
    Error::new(ErrorKind::Unavailable, what)
}

/// The server said that it was not ours to give back.
fn unlock_refused() {
    tracing::warn!("the server had no lock to give back: something else unlocked it in this session");
    crate::observe::Counter::new("tenure_session_unlocks_refused_total", &[("engine", NAME)]).increment(1);
}

impl Sessions {
    fn send(&self, key: &Key, owner: Owner, request: Request) {
        let lock = self.shared.names.lock(key);
        // A lane ends with the background only; then the answer does not come, which is told below.
        let _ = self.lanes[lane_of(lock, self.lanes.len())].send(Command::For(lock, owner, request));
    }
}

/// Takes what is not this client's from an owner: a place at once, a hold by asking its client.
async fn revoke(shared: Arc<Shared>, stake: Stake) -> Result<Released> {
    let (lock, owner) = (shared.names.lock(&stake.key), owner_bytes(stake.owner));
    let text = format!("select verdict, pid from {}.session_revoke($1, $2, $3)", shared.names.quoted);
    let background = shared.background.clone();
    let until = background.now() + shared.options.limit * 3 / 4;
    let (mut asks, mut pause) = (true, Duration::from_millis(2));
    loop {
        let parameters: [Value<'_>; 3] = [(&lock, Type::INT8), (&owner, Type::BYTEA), (&asks, Type::BOOL)];
        let rows = side::ask(&shared, &text, &parameters).await.map_err(Error::maybe)?;
        let row = rows.first().ok_or_else(|| Error::new(ErrorKind::Internal, "no answer"))?;
        match get::<i16>(row, "verdict")? {
            0 if asks => return Ok(Released::WasLost),
            0 | 1 => return Ok(Released::Released),
            _ if background.now() >= until => {
                let pid: i32 = get(row, "pid")?;
                return Err(gone("the client that holds it was asked to let go and did not").maybe().advice(
                    format!(
                        "end its session: select pg_terminate_backend({pid}); what else that holds is lost too"
                    ),
                ));
            }
            _ => {}
        }
        asks = false;
        background.sleep_until(background.now() + pause).await;
        pause = (pause * 2).min(Duration::from_millis(20));
    }
}

fn not_promised(what: &str) -> Error {
    Error::new(ErrorKind::Unsupported, format!("session locks know no {what}"))
        .advice("use lease rows: leave hold=session out of the URL")
}

fn unanswered<T>(_: T) -> Error {
    gone("the client's connection ended before the answer came").maybe()
}

impl driver::Driver for Sessions {
    fn promises(&self) -> Promises {
        self.promises.clone()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        match claim.mode {
            Mode::Exclusive => {}
            Mode::Shared => return Err(not_promised("shared holds")),
            Mode::Permits { .. } => return Err(not_promised("permits")),
        }
        let (done, answer) = oneshot::channel();
        self.send(&claim.key, claim.owner, Request::Claim(claim.clone(), done));
        answer.await.map_err(unanswered)?
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Renewed>> {
        let background = &self.shared.background;
        let until = background.now() + self.shared.options.limit / 2;
        let mut answers = Vec::with_capacity(stakes.len());
        for stake in stakes {
            let (done, answer) = oneshot::channel();
            self.send(&stake.key, stake.owner, Request::Renew(stake.term, done));
            answers.push(answer);
        }
        let mut renewed = Vec::with_capacity(stakes.len());
        for answer in answers {
            renewed.push(tokio::select! {
                biased;
                // Without an answer its lane has ended, and the session with it.
                answer = answer => answer.unwrap_or(Renewed::Lost),
                () = background.sleep_until(until) => Renewed::Unknown(gone("the session did not answer in time")),
            });
        }
        Ok(renewed)
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        let (done, answer) = oneshot::channel();
        self.send(&stake.key, stake.owner, Request::Release(Some(done)));
        let answer = answer.await.map_err(unanswered)??;
        if let Some(released) = answer {
            return Ok(released);
        }
        // It goes on, whatever becomes of the caller.
        let asked = self.shared.background.requests().spawn(revoke(self.shared.clone(), stake.clone()));
        asked.await.map_err(unanswered)?
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        let (done, answer) = oneshot::channel();
        let row = self.shared.names.row(&stake.key);
        self.send(&stake.key, stake.owner, Request::Note(row, record.clone(), done));
        answer.await.map_err(unanswered)??.then_some(()).ok_or_else(driver::not_held)
    }

    async fn look(&self, key: &Key) -> Result<View> {
        let names = &self.shared.names;
        let (lock, row) = (names.lock(key), names.row(key));
        let text = format!(
            "select kind, owner, 1, 0, 0, left_us, raw, host, since_ms, value from {}.session_look($1, $2)",
            names.quoted
        );
        let rows = side::ask(&self.shared, &text, &[(&lock, Type::INT8), (&row, Type::TEXT)]).await?;
        Ok(codec::seen(&rows, names.physical(key))?.view(Wake::never()))
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let names = &self.shared.names;
        let starts = format!("{}{starts_with}", names.prefix);
        let after = after.map(|cursor| format!("{}{}", names.prefix, cursor.0)).unwrap_or_default();
        let text = format!("select session_list from {}.session_list($1, $2, $3)", names.quoted);
        let values: [Value<'_>; 3] =
            [(&starts, Type::TEXT), (&after, Type::TEXT), (&(i32::from(PAGE) + 1), Type::INT4)];
        codec::page(&side::ask(&self.shared, &text, &values).await?, &names.prefix)
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        let text = format!("select {}.session_now()", self.shared.names.quoted);
        codec::only(&side::ask(&self.shared, &text, &[]).await?).map(codec::span)
    }

    fn on_doubt(&self, doubt: Doubt) {
        let _ = self.shared.doubt.set(doubt);
    }
}
