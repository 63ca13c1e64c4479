//! With `min_replicas`, a grant counts only after enough replicas have acknowledged it.
//!
//! `WAIT` blocks its connection, so it has a dedicated one. A single task on the renewal runtime runs one *round* at
//! a time: a small write, followed by `WAIT` for that write. Replicas apply writes in order, so a replica that has
//! this write also has all earlier ones.
//!
//! # Invariants
//!
//! - A caller joins a round only after the reply to its own write, and never joins a round that has started. The
//!   round's write is therefore later than the caller's.
//! - A round counts only if the client stayed on one server from the caller's write until the end of the round.
//!
//! # Cancellation
//!
//! A caller that cancels does not affect its round, and must undo its own write. The task exits when [`Acks`] is
//! dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::Redis;
use super::connection::{
    Connection, ConnectionGroup, MAX_OUTSTANDING_REQUESTS, Request, Shared, node_unavailable,
};
use super::lock::requests;
use super::options::Options;
use super::resp::{Encoder, Value};
use super::server_error::{RetryHint, server_error, unexpected};
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::key::Key;
use crate::base::time::millis;
use crate::contract::interest::Interest;
use crate::contract::{AcquireRequest, Engine, Grant};

/// A caller that waits for the end of a round.
struct Waiter {
    /// A small write that the round may use. Each caller supplies one, because a cluster node accepts writes only to
    /// its own slots.
    write: Vec<u8>,
    result: oneshot::Sender<Result<()>>,
}

/// The connection that runs `WAIT`, and the queue of the task that uses it.
pub(super) struct Acks {
    pub(super) connection: Connection,
    waiters: mpsc::Sender<Waiter>,
}

impl Acks {
    pub(super) fn new(options: &Options, group: &Arc<ConnectionGroup>, runtime: &Handle) -> Acks {
        let replicas = options.min_replicas;
        let within = options.ack_timeout.min(options.timeout);
        // The reply to WAIT may take the whole acknowledgment timeout, plus a round trip.
        let options = Options { timeout: within + round_trip_allowance(options), ..options.clone() };
        let connection = Connection::new(options, group, runtime);
        let (waiters, mut incoming) = mpsc::channel(MAX_OUTSTANDING_REQUESTS);
        let shared = Arc::clone(&connection);
        runtime.spawn(async move {
            let mut waiters: Vec<Waiter> = Vec::new();
            while incoming.recv_many(&mut waiters, MAX_OUTSTANDING_REQUESTS).await > 0 {
                let result = run_round(&shared, &waiters[0].write, replicas, within).await;
                for waiter in waiters.drain(..) {
                    // A caller that has cancelled undoes its own request.
                    let _ = waiter.result.send(result.clone());
                }
            }
        });
        Acks { connection, waiters }
    }
}

fn round_trip_allowance(options: &Options) -> Duration {
    options.timeout / 4
}

async fn run_round(connection: &Shared, write: &[u8], replicas: u32, within: Duration) -> Result<()> {
    let mut out = Encoder::default();
    out.raw(write);
    out.command(3).word(b"WAIT").number(replicas.into()).number(millis(within));
    let request = Request { interest: Interest::current(), ..Request::several(out.into_bytes(), 2) };
    match connection.request(request).await?.list()? {
        [Value::Int(_), Value::Int(acknowledged)] if *acknowledged >= replicas.into() => Ok(()),
        [Value::Int(_), Value::Int(acknowledged)] => {
            let what = format!(
                "only {acknowledged} of the {replicas} required replicas acknowledged the write within {within:?}"
            );
            Err(Error::new(ErrorKind::Unavailable, what).advice("check the replicas: INFO replication"))
        }
        [Value::Error(text), _] | [_, Value::Error(text)] => match server_error(text) {
            // A redirection applies to the slot of this write, and not to the slots of the other callers.
            error if RetryHint::cause_of(&error).is_some() => Err(node_unavailable()),
            error => Err(error),
        },
        other => Err(unexpected(other)),
    }
}

impl Redis {
    /// Waits until the required replicas have the earlier writes to a key. Without `min_replicas`, it returns
    /// immediately.
    ///
    /// `server_changes` is the value of [`ConnectionGroup::server_changes`] from before those writes were sent.
    pub(super) async fn await_replicas(&self, server_changes: u64, key: &Key) -> Result<()> {
        let Some(acks) = &self.acks else { return Ok(()) };
        let write = requests::touch_counter(&self.counter(&self.names(key)?, &self.commands));
        let (result, received) = oneshot::channel();
        acks.waiters.send(Waiter { write, result }).await.map_err(|_| closed())?;
        received.await.unwrap_or_else(|_| Err(closed()))?;
        self.check_same_server(server_changes)
    }

    /// Like [`await_replicas`](Redis::await_replicas), for a renewal whose reply took `latency`. If the server is so
    /// slow that a shared round would time out, the renewal runs its own round on its own connection.
    pub(super) async fn confirm_renewal(
        &self,
        connection: &Connection,
        latency: Duration,
        server_changes: u64,
        key: &Key,
    ) -> Result<()> {
        let options = &self.options;
        if self.acks.is_none() || latency < round_trip_allowance(options) || !Interest::current().is_active()
        {
            return self.await_replicas(server_changes, key).await;
        }
        let write = requests::touch_counter(&self.counter(&self.names(key)?, connection));
        run_round(connection, &write, options.min_replicas, options.ack_timeout.min(options.timeout)).await?;
        self.check_same_server(server_changes)
    }

    /// Acknowledgments from the replicas of a different server prove nothing about the earlier writes.
    fn check_same_server(&self, server_changes: u64) -> Result<()> {
        if self.group.server_changes() != server_changes {
            let what = "another server became the primary before replicas had acknowledged the write";
            return Err(Error::new(ErrorKind::Unavailable, what));
        }
        Ok(())
    }

    /// Waits until replicas have a grant, and undoes the grant if they do not acknowledge it in time.
    pub(super) async fn confirm_grant(
        &self,
        request: &AcquireRequest,
        grant: Grant,
        server_changes: u64,
    ) -> Result<()> {
        let Err(error) = self.await_replicas(server_changes, &request.key).await else { return Ok(()) };
        // A lock that existed before this request must not be released. If the server has changed, the former primary
        // may still have the grant.
        let undone = grant.made
            && self.release(&request.lock_entry()).await.is_ok()
            && self.group.server_changes() == server_changes;
        if undone {
            // The owner is finished, so the error must not carry a hint that makes a cluster repeat the request.
            return Err(error.prefixed("the grant was undone: ").surely().without_source());
        }
        Err(error.maybe())
    }
}
