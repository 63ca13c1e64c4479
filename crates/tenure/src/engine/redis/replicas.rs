//! With `min_replicas`, a grant counts only once replicas have acknowledged it.
//!
//! WAIT blocks its connection, so it has its own. A write to confirm joins the next round: a small write, then WAIT for it.
//! Replicas apply writes in order, so a replica that has this write has all earlier ones.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::Redis;
use super::client::{Connection, MOST_OUTSTANDING, Request, Sockets, closed, soon};
use super::handshake::Established;
use super::lock::{self, Names};
use super::options::Options;
use super::resp::{Elsewhere, Encoder, Value, refusal, unexpected};
use crate::background::Background;
use crate::engine::{Claim, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::time::millis;

/// A caller that waits for the end of a round.
pub(super) struct AckWaiter {
    /// A small write for the round: on a cluster a node accepts only writes to its own slots.
    write: Vec<u8>,
    answer: oneshot::Sender<Result<()>>,
}

struct Rounds {
    connection: Connection,
    replicas: u32,
    within: Duration,
}

/// Starts the task that collects acknowledgements; `None` if none are required.
pub(super) fn start(
    options: &Options,
    sockets: &Arc<Sockets>,
    background: &Background,
    first: Option<Established>,
) -> Option<mpsc::Sender<AckWaiter>> {
    if options.min_replicas == 0 {
        return None;
    }
    let options = Arc::new(options.for_acks());
    let connection = Connection::new(&options);
    let (replicas, within) = (options.min_replicas, options.ack_timeout);
    // On the runtime of the renewals, which need it too: other code may block the runtime of the requests.
    connection.start(background.renewals(), sockets, options, None, first);
    let (waiters, incoming) = mpsc::channel(MOST_OUTSTANDING);
    background.renewals().spawn(Rounds { connection, replicas, within }.run(incoming));
    Some(waiters)
}

impl Rounds {
    async fn run(self, mut incoming: mpsc::Receiver<AckWaiter>) {
        let mut waiters = Vec::new();
        while incoming.recv_many(&mut waiters, MOST_OUTSTANDING).await > 0 {
            let answer = self.round(&waiters[0].write).await;
            for waiter in waiters.drain(..) {
                // A caller that cancelled undoes its own request.
                let _ = waiter.answer.send(answer.clone());
            }
        }
    }

    async fn round(&self, write: &[u8]) -> Result<()> {
        let mut out = Encoder::default();
        out.raw(write);
        out.command(3).word(b"WAIT").number(self.replicas.into()).number(millis(self.within));
        match self.connection.request(Request::several(out.into_bytes(), 2)).await?.list()? {
            [Value::Int(_), Value::Int(have)] if *have >= self.replicas.into() => Ok(()),
            [Value::Int(_), Value::Int(have)] => {
                let what = format!(
                    "{have} of the {} replicas that must have it acknowledged it within {:?}",
                    self.replicas, self.within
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
}

impl Redis {
    /// Waits until replicas have the writes to a key, if that is required. `changes`: [`Sockets::changes`] before those writes
    /// were sent.
    pub(super) async fn acknowledged(&self, changes: u64, key: &Key) -> Result<()> {
        let Some(waiters) = &self.acks else { return Ok(()) };
        let write = lock::step(&self.counter(&Names::new(&self.prefix, key)?, &self.commands));
        let (answer, answered) = oneshot::channel();
        waiters.send(AckWaiter { write, answer }).await.map_err(|_| closed())?;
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
