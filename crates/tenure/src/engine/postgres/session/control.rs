//! The control session, which listens for notifications, runs queries that involve no lock, and terminates abandoned
//! sessions.
//!
//! It also holds the client's *liveness lock*, an advisory lock by which other clients tell whether this client's queue
//! entries still count.
//!
//! One task owns the control session. It replaces the session if the connection ends or a health check fails. Until it
//! has a new one, queries wait and waiters rely on polling. The new session has a new liveness lock, so all queue
//! entries are then refreshed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::backend::{Backend, backend_of, pooler_detected};
use super::worker::{Command, Request};
use super::{Shared, Value, dispatch};
use crate::base::background::log_off_renewal_thread;
use crate::base::error::Result;
use crate::engine::postgres::connection::{Connection, check_server, dial, drive, drive_while};
use crate::engine_common::sql::timeouts::lock_timeout;

/// How long the control session has to reply after a query has failed, before it is considered dead.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before a failed connection attempt is retried.
const RECONNECT_DELAY: std::ops::Range<Duration> = Duration::from_millis(250)..Duration::from_millis(750);

/// An open control session.
pub(super) struct Control {
    connection: Connection,
    backend: Backend,
}

impl Control {
    /// Opens a control session. If a second connection is given as `probe`, it is used to verify that there is no
    /// pooler.
    pub(super) async fn open(shared: &Shared, mut probe: Option<&mut Connection>) -> Result<Control> {
        let mut connection = dial(&shared.options).await?;
        let backend = identify_backend(&mut connection).await?;
        if let Some(probe) = &mut probe
            && identify_backend(probe).await?.pid == backend.pid
        {
            return Err(pooler_detected());
        }
        connection.execute(&format!("listen \"{}\"", shared.channel)).await?;
        if let Some(probe) = probe
            && !connection.receives_notification(probe, &shared.channel, shared.options.timeout).await?
        {
            return Err(pooler_detected());
        }
        // The lock's ID is a random 62-bit number, so it is unique to this session.
        let liveness_lock = i64::try_from(shared.background.owner().id() >> 66).unwrap_or_default();
        // Queries share this session, so one that is stuck must end before those behind it time out.
        let statement_timeout = lock_timeout(shared.options.timeout).as_millis();
        let lock_wait = (shared.options.timeout / 2).as_millis();
        let setup = format!(
            "set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 1; set tcp_keepalives_count = 3; \
             set statement_timeout = {statement_timeout}; set lock_timeout = {lock_wait}; \
             set default_transaction_isolation = 'read committed'; \
             select pg_advisory_lock(({liveness_lock}::bigint >> 31)::int, ({liveness_lock}::bigint & 2147483647)::int)"
        );
        connection.execute(&setup).await?;
        // From now on, queue entries refer to this session's liveness lock, and queries use its connection.
        shared.liveness_lock.store(liveness_lock, Ordering::Release);
        shared.client.send_replace(Some(connection.client.clone()));
        Ok(Control { connection, backend })
    }
}

async fn identify_backend(connection: &mut Connection) -> Result<Backend> {
    Ok(drive_while(&mut connection.messages, backend_of(&connection.client, "0::bigint")).await?.0)
}

/// Keeps a control session open until all workers have ended.
pub(super) async fn run(
    shared: Arc<Shared>,
    abandoned: mpsc::UnboundedReceiver<Backend>,
    workers: Vec<mpsc::UnboundedSender<Command>>,
    control: Control,
) {
    tokio::select! {
        biased;
        () = listen(shared, abandoned, &workers, control) => {}
        _ = join_all(workers.iter().map(mpsc::UnboundedSender::closed)) => {}
    }
}

/// Forwards notifications to the workers, and replaces the control session whenever it fails.
async fn listen(
    shared: Arc<Shared>,
    mut abandoned: mpsc::UnboundedReceiver<Backend>,
    workers: &[mpsc::UnboundedSender<Command>],
    mut control: Control,
) {
    // The session that is being terminated. It is kept here so that a new control session can finish the job.
    let mut terminating = None;
    loop {
        let Connection { client, mut messages } = control.connection;
        tokio::select! {
            biased;
            _ = drive(&mut messages, |payload| forward(payload, workers)) => {}
            () = serve(&shared, &client, &mut abandoned, &mut terminating) => {}
        }
        // Closing the connection fails its queries. Their callers' next queries must wait for the new session.
        shared.client.send_replace(None);
        drop(messages);
        shared.terminate(control.backend);
        control = reopen(&shared).await;
        // Queue entries still refer to the liveness lock of the old session.
        for worker in workers {
            let _ = worker.send(Command::RefreshWaiters);
        }
    }
}

async fn reopen(shared: &Shared) -> Control {
    let background = &shared.background;
    loop {
        let opened = shared.with_open_timeout(Control::open(shared, None)).await;
        shared.set_reopen_error(opened.as_ref().err().cloned());
        match opened {
            Ok(control) => return control,
            Err(error) => log_off_renewal_thread(move || {
                tracing::warn!(%error, "the session that listens for notifications could not be reopened; waiters poll until it is");
            }),
        }
        background.sleep_until(background.now() + background.jitter(RECONNECT_DELAY)).await;
    }
}

/// Terminates abandoned sessions and runs health checks. Returns when the server fails to reply or has become
/// read-only.
async fn serve(
    shared: &Shared,
    client: &Client,
    abandoned: &mut mpsc::UnboundedReceiver<Backend>,
    terminating: &mut Option<Backend>,
) {
    let after = |timeout| shared.background.now() + timeout;
    let terminate = shared.options.sql("select @.session_end($1, $2)");
    loop {
        if let Some(Backend { pid, started }) = *terminating {
            let values: [Value<'_>; 2] = [(&pid, Type::INT4), (&started, Type::INT8)];
            let terminating_backend = client.query_typed(&terminate, &values);
            let reply = shared.with_deadline(after(shared.options.timeout), terminating_backend).await;
            // An error from the server also shows that the control session is alive.
            if reply.is_none_or(|reply| reply.is_err_and(|error| error.as_db_error().is_none())) {
                return;
            }
            *terminating = None;
        }
        tokio::select! {
            biased;
            Some(backend) = abandoned.recv() => *terminating = Some(backend),
            () = shared.health_check.notified() => {
                let check = check_server(client, shared.options.hold);
                let Some(Ok(())) = shared.with_deadline(after(HEALTH_CHECK_TIMEOUT), check).await else { return };
            }
        }
    }
}

/// Parses a notification, which is `wake LOCK OWNER` or `revoke LOCK OWNER`, and passes it to the lock's worker.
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
