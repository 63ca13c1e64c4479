//! The side session: it listens, answers questions that concern no hold, and ends sessions that were given up.
//!
//! It also holds the lock of the client's life, by which others tell whether its places count still.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio_postgres::types::Type;
use tokio_postgres::{AsyncMessage, Client, Row};

use super::lane::{Command, Request};
use super::link::{Backend, pooled, who};
use super::{Shared, Value, gone};
use crate::engine::postgres::connection::{Connection, Messages, dial, driven, failure};
use crate::error::{Error, Result};
use crate::key::Owner;

/// How soon a session that may be dead has to answer.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);
/// How soon another session is tried when one is not to be had.
const AGAIN: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_millis(150);

/// What the side is told.
pub(super) enum Word {
    /// End this session: its client has given it up.
    End(Backend),
    /// It may be dead.
    Suspect,
}

/// A side session that is open.
pub(super) struct Side {
    connection: Connection,
    backend: Backend,
    life: i64,
}

impl Side {
    /// Opens it. With `probe`, another connection proves that no pooler stands between.
    pub(super) async fn open(shared: &Shared, mut probe: Option<&mut Connection>) -> Result<Side> {
        let mut connection = dial(&shared.options).await?;
        let backend = process(&mut connection).await?;
        if let Some(probe) = &mut probe
            && process(probe).await?.pid == backend.pid
        {
            return Err(pooled());
        }
        connection.say(&format!("listen \"{}\"", shared.channel)).await?;
        if let Some(probe) = probe
            && !connection.hears(probe, &shared.channel).await?
        {
            return Err(pooled());
        }
        // A random number of 62 bits, which nobody else has.
        let life = i64::try_from(shared.background.owner().id() >> 66).unwrap_or_default();
        let setup = format!(
            "set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 1; set tcp_keepalives_count = 3; \
             set statement_timeout = 1500; set lock_timeout = 1000; \
             set default_transaction_isolation = 'read committed'; \
             select pg_advisory_lock(({life}::bigint >> 31)::int, ({life}::bigint & 2147483647)::int)"
        );
        connection.say(&setup).await?;
        Ok(Side { connection, backend, life })
    }

    /// Makes it known: places are taken in its name, and questions go down its connection.
    pub(super) fn introduce(&self, shared: &Shared) {
        shared.life.store(self.life, Ordering::Release);
        shared.client.send_replace(Some(self.connection.client.clone()));
    }
}

/// Which process of the server answers.
async fn process(connection: &mut Connection) -> Result<Backend> {
    Ok(driven(&mut connection.messages, who(&connection.client, "0::bigint")).await?.0)
}

/// Listens, over one session after another, as long as the engine is there.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut words: mpsc::UnboundedReceiver<Word>,
    lanes: Vec<mpsc::UnboundedSender<Command>>,
    first: Side,
) {
    let (mut next, mut to_end) = (Some(first), VecDeque::new());
    loop {
        if let Some(side) = next.take() {
            let backend = side.backend;
            if !serve(&shared, &mut words, &lanes, side, &mut to_end).await {
                return;
            }
            shared.client.send_replace(None);
            to_end.push_back(backend);
        }
        match shared.in_time(Side::open(&shared, None)).await {
            Ok(side) => {
                side.introduce(&shared);
                // Places are kept under the name of a life that is over.
                for lane in &lanes {
                    let _ = lane.send(Command::Rewake);
                }
                next = Some(side);
            }
            Err(error) => {
                tracing::warn!(%error, "the session that listens could not be made anew; waiters ask");
                let background = &shared.background;
                let again = background.now() + background.jitter(AGAIN) * 5;
                loop {
                    tokio::select! {
                        biased;
                        word = words.recv() => match word {
                            None => return,
                            Some(Word::End(backend)) => to_end.push_back(backend),
                            Some(Word::Suspect) => {}
                        },
                        () = background.sleep_until(again) => break,
                    }
                }
            }
        }
    }
}

/// Serves until the session ends (true) or the engine does (false).
async fn serve(
    shared: &Shared,
    words: &mut mpsc::UnboundedReceiver<Word>,
    lanes: &[mpsc::UnboundedSender<Command>],
    side: Side,
    to_end: &mut VecDeque<Backend>,
) -> bool {
    let Connection { client, mut messages } = side.connection;
    loop {
        while let Some(backend) = to_end.front().copied() {
            let ending = end(shared, &client, backend);
            if !driven_in_time(shared, &mut messages, lanes, ending).await {
                return true;
            }
            to_end.pop_front();
        }
        tokio::select! {
            biased;
            message = messages.next() => match message {
                Some(Ok(message)) => pass_on(message, lanes),
                _ => return true,
            },
            word = words.recv() => match word {
                None => return false,
                Some(Word::End(backend)) => to_end.push_back(backend),
                Some(Word::Suspect) => {
                    let ping = async { client.batch_execute("").await.is_ok() };
                    if !driven_in_time(shared, &mut messages, lanes, ping).await {
                        return true;
                    }
                }
            },
        }
    }
}

async fn end(shared: &Shared, client: &Client, backend: Backend) -> bool {
    let text = format!("select {}.session_end($1, $2)", shared.names.quoted);
    let parameters: [Value<'_>; 2] = [(&backend.pid, Type::INT4), (&backend.started, Type::INT8)];
    // Refused or not: it is this session that is asked for.
    match client.query_typed(&text, &parameters).await {
        Ok(_) => true,
        Err(error) => error.as_db_error().is_some(),
    }
}

/// Waits for an answer and passes on what comes meanwhile. False: it did not come.
async fn driven_in_time(
    shared: &Shared,
    messages: &mut Messages,
    lanes: &[mpsc::UnboundedSender<Command>],
    work: impl Future<Output = bool>,
) -> bool {
    let mut work = std::pin::pin!(work);
    let until = shared.background.now() + SIGN_OF_LIFE;
    loop {
        tokio::select! {
            biased;
            answered = &mut work => return answered,
            message = messages.next() => match message {
                Some(Ok(message)) => pass_on(message, lanes),
                _ => return false,
            },
            () = shared.background.sleep_until(until) => return false,
        }
    }
}

/// Reads a notice: `wake LOCK OWNER` or `revoke LOCK OWNER`.
fn pass_on(message: AsyncMessage, lanes: &[mpsc::UnboundedSender<Command>]) {
    let AsyncMessage::Notification(notice) = message else { return };
    let mut words = notice.payload().split(' ');
    let (Some(kind), Some(lock), Some(owner)) = (words.next(), words.next(), words.next()) else { return };
    let (Ok(lock), Ok(owner)) = (lock.parse::<i64>(), owner.parse::<Owner>()) else { return };
    let request = match kind {
        "wake" => Request::Wake,
        "revoke" => Request::Revoke,
        _ => return,
    };
    let _ = lanes[super::lane_of(lock, lanes.len())].send(Command::For(lock, owner, request));
}

/// Asks a question that concerns no hold.
pub(super) async fn ask(shared: &Shared, text: &str, parameters: &[Value<'_>]) -> Result<Vec<Row>> {
    let background = &shared.background;
    let until = background.now() + shared.options.limit;
    let asked = async {
        let client = shared.client().await;
        client.query_typed(text, parameters).await.map_err(|error| failure(&error))
    };
    tokio::select! {
        biased;
        answer = asked => answer,
        () = background.sleep_until(until) => {
            shared.suspect();
            Err(Error::maybe(gone("the database did not answer in time")))
        }
    }
}
