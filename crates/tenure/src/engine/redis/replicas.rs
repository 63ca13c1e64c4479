//! With `min_replicas`, a grant counts only once replicas have acknowledged it.
//!
//! WAIT blocks its connection, so it has its own. A write to confirm joins the next round: a small write, then WAIT for it.
//! Replicas apply writes in order, so a replica that has this write has all earlier ones.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::Redis;
use super::client::{Connection, MOST_OUTSTANDING, Request, Shared, Sockets, soon};
use super::lock;
use super::options::Options;
use super::resp::{Elsewhere, Encoder, Value, refusal, unexpected};
use crate::engine::{Claim, Engine};
use crate::error::{Error, ErrorKind, Result, closed};
use crate::key::Key;
use crate::time::millis;

/// A caller that waits for the end of a round.
struct Waiter {
    /// A small write for the round: on a cluster a node accepts only writes to its own slots.
    write: Vec<u8>,
    answer: oneshot::Sender<Result<()>>,
}

/// The connection that runs WAIT, and the queue of the task that collects acknowledgements on it.
pub(super) struct Acks {
    pub(super) connection: Connection,
    waiters: mpsc::Sender<Waiter>,
}

impl Acks {
    pub(super) fn new(options: &Options, sockets: &Arc<Sockets>, runtime: &Handle) -> Acks {
        let (replicas, within) = (options.min_replicas, options.ack_timeout.min(options.limit));
        // A reply may take as long as the replicas may.
        let options = Options { limit: within + options.limit / 4, ..options.clone() };
        let connection = Connection::new(options, sockets, runtime);
        let (waiters, mut incoming) = mpsc::channel(MOST_OUTSTANDING);
        let shared = Arc::clone(&connection);
        runtime.spawn(async move {
            let mut waiters: Vec<Waiter> = Vec::new();
            while incoming.recv_many(&mut waiters, MOST_OUTSTANDING).await > 0 {
                let answer = round(&shared, &waiters[0].write, replicas, within).await;
                for waiter in waiters.drain(..) {
                    // A caller that cancelled undoes its own request.
                    let _ = waiter.answer.send(answer.clone());
                }
            }
        });
        Acks { connection, waiters }
    }
}

async fn round(connection: &Shared, write: &[u8], replicas: u32, within: Duration) -> Result<()> {
    let mut out = Encoder::default();
    out.raw(write);
    out.command(3).word(b"WAIT").number(replicas.into()).number(millis(within));
    match connection.request(Request::several(out.into_bytes(), 2)).await?.list()? {
        [Value::Int(_), Value::Int(have)] if *have >= replicas.into() => Ok(()),
        [Value::Int(_), Value::Int(have)] => {
            let what = format!(
                "{have} of the {replicas} replicas that must have it acknowledged it within {within:?}"
            );
            Err(Error::new(ErrorKind::Unavailable, what).advice("check the replicas: INFO replication"))
        }
        [Value::Error(text), _] | [_, Value::Error(text)] => match refusal(text) {
            // The redirection is for the slot of this write, not for the slots of all waiting callers.
            error if Elsewhere::cause_of(&error).is_some() => Err(soon()),
            error => Err(error),
        },
        other => Err(unexpected(other)),
    }
}

impl Redis {
    /// Waits until replicas have the writes to a key, if that is required. `changes`: [`Sockets::changes`] before those writes
    /// were sent.
    pub(super) async fn acknowledged(&self, changes: u64, key: &Key) -> Result<()> {
        let Some(acks) = &self.acks else { return Ok(()) };
        let write = lock::step(&self.counter(&self.names(key)?, &self.commands));
        let (answer, answered) = oneshot::channel();
        acks.waiters.send(Waiter { write, answer }).await.map_err(|_| closed())?;
        answered.await.unwrap_or_else(|_| Err(closed()))?;
        // The replicas of another server say nothing about this one.
        if self.sockets.changes() != changes {
            let what = "another server became the primary before replicas had acknowledged it";
            return Err(Error::new(ErrorKind::Unavailable, what));
        }
        Ok(())
    }

    /// Undoes a grant that replicas do not have in time.
    pub(super) async fn confirm(&self, claim: &Claim, made: bool, changes: u64) -> Result<()> {
        let Err(error) = self.acknowledged(changes, &claim.key).await else { return Ok(()) };
        // A hold that existed before this claim must not be released. And a former primary may still have the grant.
        let undone = made && self.release(&claim.stake()).await.is_ok() && self.sockets.changes() == changes;
        if undone {
            return Err(error.prefixed("the grant was undone: ").surely());
        }
        Err(error.maybe())
    }
}
