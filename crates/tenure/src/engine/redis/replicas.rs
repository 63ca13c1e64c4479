//! Acknowledgement: a grant counts only when replicas have it, if that was asked for.
//!
//! WAIT holds up its connection, so it has one of its own. What is to be confirmed joins the next round: a small write, then
//! WAIT for it. Replicas take in what was written in its order, so one that has this write has all before it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::Redis;
use super::client::{Connection, MOST_OUTSTANDING, Request, Sockets, closed, soon};
use super::lock::{self, Names};
use super::options::Options;
use super::resp::{Elsewhere, Encoder, Established, Value, refusal, unexpected};
use crate::background::Background;
use crate::engine::{Claim, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::time::millis;

/// Whoever waits for the end of a round.
pub(super) struct Asker {
    /// A small write that it may make: on a cluster not every node takes every one.
    write: Vec<u8>,
    answer: oneshot::Sender<Result<()>>,
}

/// What a round needs.
struct Rounds {
    connection: Connection,
    replicas: u32,
    within: Duration,
}

/// Takes in who wants to know that replicas have what it wrote; `None` if no replica has to acknowledge.
pub(super) fn start(
    options: &Options,
    sockets: &Arc<Sockets>,
    background: &Background,
    first: Option<Established>,
) -> Option<mpsc::Sender<Asker>> {
    if options.min_replicas == 0 {
        return None;
    }
    let options = Arc::new(options.for_acks());
    let connection = Connection::new(&options, false);
    let (replicas, within) = (options.min_replicas, options.ack_timeout);
    // Beside the renewals, which need it, too: where requests run somebody else may block.
    connection.start(background.renewals(), sockets, options, None, first);
    let (askers, asked) = mpsc::channel(MOST_OUTSTANDING);
    background.renewals().spawn(Rounds { connection, replicas, within }.run(asked));
    Some(askers)
}

impl Rounds {
    async fn run(self, mut asked: mpsc::Receiver<Asker>) {
        let mut askers = Vec::new();
        while asked.recv_many(&mut askers, MOST_OUTSTANDING).await > 0 {
            let answer = self.round(&askers[0].write).await;
            for asker in askers.drain(..) {
                // Who went away undoes what it asked for.
                let _ = asker.answer.send(answer.clone());
            }
        }
    }

    async fn round(&self, write: &[u8]) -> Result<()> {
        let mut out = Encoder::default();
        out.raw(write);
        out.command(3).word(b"WAIT").number(self.replicas.into()).number(millis(self.within));
        match &self.connection.ask(Request::plain(out.into_bytes(), 2)).await?[..] {
            [Value::Int(_), Value::Int(have)] if *have >= self.replicas.into() => Ok(()),
            [Value::Int(_), Value::Int(have)] => {
                let what = format!(
                    "{have} of the {} replicas that must have it acknowledged it within {:?}",
                    self.replicas, self.within
                );
                Err(Error::new(ErrorKind::Unavailable, what).advice("check the replicas: INFO replication"))
            }
            [Value::Error(text), _] | [_, Value::Error(text)] => match refusal(text) {
                // Where it went is where the slot of this write went, and not those of all who wait.
                error if Elsewhere::told_by(&error).is_some() => Err(soon()),
                error => Err(error),
            },
            other => Err(unexpected(other)),
        }
    }
}

impl Redis {
    /// Waits until replicas have what was written about a key, if that was asked for. `changes`: how often the sockets had
    /// changed before it was asked.
    pub(super) async fn acknowledged(&self, changes: u64, key: &Key) -> Result<()> {
        let Some(askers) = &self.acks else { return Ok(()) };
        let write = lock::step(&self.counter(&Names::new(&self.prefix, key)?, &self.commands));
        let (answer, answered) = oneshot::channel();
        askers.send(Asker { write, answer }).await.map_err(|_| closed())?;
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
        // What was held before is not ours to give back. And a server that is the primary no more may have it still.
        let undone = made && self.release(&claim.stake()).await.is_ok() && self.sockets.changes() == changes;
        if undone {
            return Err(error.prefixed("the grant was undone: ").surely());
        }
        Err(error.maybe())
    }
}
