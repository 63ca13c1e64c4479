//! The control session: it listens, runs queries that concern no hold, and terminates sessions that were given up.
//!
//! It also holds the client's liveness lock, by which other clients tell whether its queue entries still count.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::backend::{Backend, backend_of, pooled};
use super::worker::{Command, Request};
use super::{Shared, Value, dispatch};
use crate::engine::postgres::connection::{Connection, dial, drive, driven};
use crate::error::Result;

/// How soon a session that may be dead has to reply.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);
/// The delay before a failed connect is retried.
const AGAIN: std::ops::Range<Duration> = Duration::from_millis(250)..Duration::from_millis(750);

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
    mut control: Control,
) {
    let mut to_end = VecDeque::new();
    loop {
        let Connection { client, mut messages } = control.connection;
        tokio::select! {
            biased;
            _ = drive(&mut messages, |payload| forward(payload, &workers)) => {}
            is_wanted = serve(&shared, &client, &mut commands, &mut to_end) => if !is_wanted {
                return;
            },
        }
        drop(messages);
        shared.client.send_replace(None);
        to_end.push_back(control.backend);
        let Some(next) = reopen(&shared, &mut commands, &mut to_end).await else { return };
        control = next;
        control.introduce(&shared);
        // Queue entries still name the liveness lock of the old session.
        for worker in &workers {
            let _ = worker.send(Command::Rewake);
        }
    }
}

/// Tries until a session is open. `None`: the engine was dropped.
async fn reopen(
    shared: &Shared,
    commands: &mut mpsc::UnboundedReceiver<ControlCommand>,
    to_end: &mut VecDeque<Backend>,
) -> Option<Control> {
    loop {
        match shared.in_time(Control::open(shared, None)).await {
            Ok(control) => return Some(control),
            Err(error) => {
                tracing::warn!(%error, "the session that listens could not be reopened; waiters poll")
            }
        }
        let again = shared.background.now() + shared.background.jitter(AGAIN);
        while let Some(command) = shared.before(again, commands.recv()).await {
            if let ControlCommand::End(backend) = command? {
                to_end.push_back(backend);
            }
        }
    }
}

/// Executes commands until the session fails (true) or the engine is dropped (false).
async fn serve(
    shared: &Shared,
    client: &Client,
    commands: &mut mpsc::UnboundedReceiver<ControlCommand>,
    to_end: &mut VecDeque<Backend>,
) -> bool {
    let soon = || shared.background.now() + SIGN_OF_LIFE;
    let end = shared.names.sql("select @.session_end($1, $2)");
    loop {
        while let Some(Backend { pid, started }) = to_end.front().copied() {
            let values: [Value<'_>; 2] = [(&pid, Type::INT4), (&started, Type::INT8)];
            let reply = shared.before(soon(), client.query_typed(&end, &values)).await;
            // A refusal will do, too: it shows that the control session is alive.
            if reply.is_none_or(|reply| reply.is_err_and(|error| error.as_db_error().is_none())) {
                return true;
            }
            to_end.pop_front();
        }
        match commands.recv().await {
            None => return false,
            Some(ControlCommand::End(backend)) => to_end.push_back(backend),
            Some(ControlCommand::Suspect) => {
                let Some(Ok(())) = shared.before(soon(), client.batch_execute("")).await else { return true };
            }
        }
    }
}

/// Reads a notification: `wake LOCK OWNER` or `revoke LOCK OWNER`.
fn forward(payload: &str, workers: &[mpsc::UnboundedSender<Command>]) {
    let mut parts = payload.split(' ');
    let (Some(kind), Some(lock), Some(owner)) = (parts.next(), parts.next(), parts.next()) else { return };
    let (Ok(lock), Ok(owner)) = (lock.parse(), owner.parse()) else { return };
    match kind {
        "wake" => dispatch(workers, lock, owner, Request::Wake),
        "revoke" => dispatch(workers, lock, owner, Request::Revoke),
        _ => {}
    }
}
