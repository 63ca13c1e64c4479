//! The control session: it listens, runs queries that concern no hold, and terminates sessions that were given up.
//!
//! It also holds the client's liveness lock, by which other clients tell whether its queue entries still count.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio_postgres::types::Type;
use tokio_postgres::{AsyncMessage, Client, Row};

use super::backend::{Backend, backend_of, pooled};
use super::worker::{Command, Request};
use super::{Shared, Value};
use crate::engine::postgres::connection::{Connection, Messages, dial, driven, failure};
use crate::engine::sql::codec::unavailable;
use crate::error::{Error, Result};
use crate::key::Owner;

/// How soon a session that may be dead has to reply.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);
/// The base of the delay before a failed connect is retried.
const AGAIN: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_millis(150);

pub(super) enum ControlCommand {
    /// Terminate this session: the client has given it up.
    End(Backend),
    /// The control session may be dead.
    Suspect,
}

/// An open control session.
pub(super) struct Control {
    connection: Connection,
    backend: Backend,
    life: i64,
}

impl Control {
    /// With `probe`, another connection proves that no pooler is in between.
    pub(super) async fn open(shared: &Shared, mut probe: Option<&mut Connection>) -> Result<Control> {
        let mut connection = dial(&shared.options).await?;
        let backend = process(&mut connection).await?;
        if let Some(probe) = &mut probe
            && process(probe).await?.pid == backend.pid
        {
            return Err(pooled());
        }
        connection.execute(&format!("listen \"{}\"", shared.channel)).await?;
        if let Some(probe) = probe
            && !connection.receives(probe, &shared.channel).await?
        {
            return Err(pooled());
        }
        // A random number of 62 bits, which no other client has.
        let life = i64::try_from(shared.background.owner().id() >> 66).unwrap_or_default();
        let setup = format!(
            "set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 1; set tcp_keepalives_count = 3; \
             set statement_timeout = 1500; set lock_timeout = 1000; \
             set default_transaction_isolation = 'read committed'; \
             select pg_advisory_lock(({life}::bigint >> 31)::int, ({life}::bigint & 2147483647)::int)"
        );
        connection.execute(&setup).await?;
        Ok(Control { connection, backend, life })
    }

    /// From now on queue entries name this session's liveness lock, and queries use its connection.
    pub(super) fn introduce(&self, shared: &Shared) {
        shared.life.store(self.life, Ordering::Release);
        shared.client.send_replace(Some(self.connection.client.clone()));
    }
}

async fn process(connection: &mut Connection) -> Result<Backend> {
    Ok(driven(&mut connection.messages, backend_of(&connection.client, "0::bigint")).await?.0)
}

/// Listens, over one session after another, until the engine is dropped.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut commands: mpsc::UnboundedReceiver<ControlCommand>,
    workers: Vec<mpsc::UnboundedSender<Command>>,
    first: Control,
) {
    let (mut next, mut to_end) = (Some(first), VecDeque::new());
    loop {
        if let Some(control) = next.take() {
            let backend = control.backend;
            if !serve(&shared, &mut commands, &workers, control, &mut to_end).await {
                return;
            }
            shared.client.send_replace(None);
            to_end.push_back(backend);
        }
        match shared.in_time(Control::open(&shared, None)).await {
            Ok(control) => {
                control.introduce(&shared);
                // Queue entries still name the liveness lock of the old session.
                for worker in &workers {
                    let _ = worker.send(Command::Rewake);
                }
                next = Some(control);
            }
            Err(error) => {
                tracing::warn!(%error, "the session that listens could not be reopened; waiters poll");
                let background = &shared.background;
                let again = background.now() + background.jitter(AGAIN) * 5;
                loop {
                    tokio::select! {
                        biased;
                        command = commands.recv() => match command {
                            None => return,
                            Some(ControlCommand::End(backend)) => to_end.push_back(backend),
                            Some(ControlCommand::Suspect) => {}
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
    commands: &mut mpsc::UnboundedReceiver<ControlCommand>,
    workers: &[mpsc::UnboundedSender<Command>],
    control: Control,
    to_end: &mut VecDeque<Backend>,
) -> bool {
    let Connection { client, mut messages } = control.connection;
    loop {
        while let Some(backend) = to_end.front().copied() {
            let ending = end(shared, &client, backend);
            if !driven_in_time(shared, &mut messages, workers, ending).await {
                return true;
            }
            to_end.pop_front();
        }
        tokio::select! {
            biased;
            message = messages.next() => match message {
                Some(Ok(message)) => forward(message, workers),
                _ => return true,
            },
            command = commands.recv() => match command {
                None => return false,
                Some(ControlCommand::End(backend)) => to_end.push_back(backend),
                Some(ControlCommand::Suspect) => {
                    let ping = async { client.batch_execute("").await.is_ok() };
                    if !driven_in_time(shared, &mut messages, workers, ping).await {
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
    // A refusal will do, too: the result says whether the control session is alive.
    match client.query_typed(&text, &parameters).await {
        Ok(_) => true,
        Err(error) => error.as_db_error().is_some(),
    }
}

/// Waits for a reply and forwards notifications meanwhile. False: no reply came.
async fn driven_in_time(
    shared: &Shared,
    messages: &mut Messages,
    workers: &[mpsc::UnboundedSender<Command>],
    work: impl Future<Output = bool>,
) -> bool {
    let mut work = std::pin::pin!(work);
    let until = shared.background.now() + SIGN_OF_LIFE;
    loop {
        tokio::select! {
            biased;
            answered = &mut work => return answered,
            message = messages.next() => match message {
                Some(Ok(message)) => forward(message, workers),
                _ => return false,
            },
            () = shared.background.sleep_until(until) => return false,
        }
    }
}

/// Reads a notification: `wake LOCK OWNER` or `revoke LOCK OWNER`.
fn forward(message: AsyncMessage, workers: &[mpsc::UnboundedSender<Command>]) {
    let AsyncMessage::Notification(notification) = message else { return };
    let mut parts = notification.payload().split(' ');
    let (Some(kind), Some(lock), Some(owner)) = (parts.next(), parts.next(), parts.next()) else { return };
    let (Ok(lock), Ok(owner)) = (lock.parse::<i64>(), owner.parse::<Owner>()) else { return };
    let request = match kind {
        "wake" => Request::Wake,
        "revoke" => Request::Revoke,
        _ => return,
    };
    let _ = workers[super::worker_of(lock, workers.len())].send(Command::For(lock, owner, request));
}

/// Runs a query that concerns no hold.
pub(super) async fn query(shared: &Shared, text: &str, parameters: &[Value<'_>]) -> Result<Vec<Row>> {
    let background = &shared.background;
    let until = background.now() + shared.options.limit;
    let running = async {
        let client = shared.client().await;
        client.query_typed(text, parameters).await.map_err(|error| failure(&error))
    };
    tokio::select! {
        biased;
        answer = running => answer,
        () = background.sleep_until(until) => {
            shared.suspect();
            Err(Error::maybe(unavailable("the database did not answer in time")))
        }
    }
}
