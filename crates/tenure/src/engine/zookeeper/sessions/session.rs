//! The handle of a session, through which requests are sent to its [task](super::task).
//!
//! The task enforces all timeouts, so these methods need no timer and work on any runtime. If the future of a request
//! is dropped before the task has encoded it, the request is skipped. Otherwise it is executed and its result
//! discarded.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};

use super::task::{OnEnd, Request, SessionTask};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::engine::zookeeper::client::failure::{Failure, malformed_reply};
use crate::engine::zookeeper::client::proto::{
    CreateMode, Read, ReadResult, SessionParams, Write, WriteResult, code,
};
use crate::engine::zookeeper::client::{Connection, Connector};
use crate::engine::zookeeper::names::ancestors;

/// How a step is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dispatch {
    /// The step shares a transaction with other steps that are ready.
    Batched,
    /// The step gets its own transaction, because the server may reject it.
    Alone,
    /// The step overtakes the queued ones. This is for renewals and reads.
    Immediate,
}

/// Writes that are applied atomically, and the reads that follow them in the same round trip.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) dispatch: Dispatch,
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
}

impl Step {
    /// The directory in which the step creates a queue entry, if it does.
    pub(super) fn entry_directory(&self) -> Option<&str> {
        self.writes.iter().find_map(|write| match write {
            Write::Create(path, _, CreateMode::EphemeralSequential) => {
                path.rsplit_once('/').map(|(directory, _)| directory)
            }
            _ => None,
        })
    }
}

/// The results of a step's writes and reads, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepResult {
    /// The id of the transaction that contained the writes.
    pub(crate) zxid: i64,
    pub(crate) writes: Vec<WriteResult>,
    pub(crate) reads: Vec<ReadResult>,
}

pub(crate) type Outcome<T> = Result<T, Failure>;

/// Resolves when a watched node may have changed. The task signals that by dropping the sender, so the result is an
/// error and has no meaning.
pub(crate) type Changed = oneshot::Receiver<()>;

/// A session. It outlives its connections, and ends when it is dropped or closed, or the server expires it.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: i64,
    /// The timeout that the server granted when the session was opened.
    pub(crate) timeout: Duration,
    /// The offset that turns a transaction id into a raw token.
    pub(super) token_offset: OnceLock<u64>,
    /// The sum of all reservations on the session.
    reserved_bytes: Arc<AtomicUsize>,
    /// The task closes this channel when the session ends. It is `None` after [`close`](Session::close). No other lock
    /// is taken under this one.
    requests: Mutex<Option<mpsc::UnboundedSender<Request>>>,
}

impl Session {
    /// Starts the task of a session that has just been established on `connection`. `tick` is the server's tick time.
    pub(super) fn start(
        connector: &Arc<Connector>,
        connection: Connection,
        params: SessionParams,
        tick: Duration,
        on_end: OnEnd,
    ) -> Session {
        let (requests, receiver) = mpsc::unbounded_channel();
        let reserved_bytes = Arc::<AtomicUsize>::default();
        let id = params.id;
        let timeout = params.timeout();
        let task = SessionTask::new(connector.clone(), reserved_bytes.clone(), params, tick, receiver);
        // The task runs on the renewal runtime, so that a blocked request runtime cannot stop the pings.
        connector.background.renewals().spawn(task.run(connection, on_end));
        Session {
            id,
            timeout,
            token_offset: OnceLock::new(),
            reserved_bytes,
            requests: Mutex::new(Some(requests)),
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.requests.lock().as_ref().is_none_or(mpsc::UnboundedSender::is_closed)
    }

    /// Ends the session as if it had been dropped, which deletes all its nodes.
    pub(crate) fn close(&self) {
        *self.requests.lock() = None;
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes.load(Ordering::Relaxed)
    }

    async fn request(&self, step: Step, watcher: Option<oneshot::Sender<()>>) -> Outcome<StepResult> {
        let (reply_to, reply) = oneshot::channel();
        let request =
            Request { step, watcher, result: StepResult::default(), reply_to, interest: Interest::current() };
        // If the task has ended, the request is dropped, which closes the reply channel.
        let _ = self.requests.lock().as_ref().ok_or(Failure::SessionEnded)?.send(request);
        reply.await.unwrap_or(Err(Failure::SessionEnded))
    }

    pub(crate) async fn execute(&self, step: Step) -> Outcome<StepResult> {
        self.request(step, None).await
    }

    pub(crate) async fn write(&self, dispatch: Dispatch, writes: Vec<Write>) -> Outcome<StepResult> {
        self.execute(Step { dispatch, writes, reads: Vec::new() }).await
    }

    /// Reads from the connected server's copy, which may lag behind the writes of other sessions.
    pub(crate) async fn read(&self, reads: Vec<Read>) -> Outcome<Vec<ReadResult>> {
        if reads.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.execute(Step { dispatch: Dispatch::Immediate, writes: Vec::new(), reads }).await?.reads)
    }

    pub(crate) async fn read_one(&self, read: Read) -> Outcome<ReadResult> {
        self.read(vec![read]).await?.pop().ok_or_else(|| Failure::Broken(malformed_reply()))
    }

    /// Creates a node, and its ancestors as containers. Nodes that already exist are not an error.
    pub(crate) async fn create_with_ancestors(
        &self,
        path: &str,
        mode: CreateMode,
        data: &[u8],
    ) -> Outcome<()> {
        /// How often the creation is repeated because the server has deleted an empty ancestor meanwhile.
        const MAX_RETRIES: usize = 10;

        for _ in 0..MAX_RETRIES {
            match self.try_create_with_ancestors(path, mode, data).await {
                Err(failure) if failure.is(code::NO_NODE) => {}
                outcome => return outcome,
            }
        }
        self.try_create_with_ancestors(path, mode, data).await
    }

    async fn try_create_with_ancestors(&self, path: &str, mode: CreateMode, data: &[u8]) -> Outcome<()> {
        let steps = ancestors(path).map(|ancestor| {
            let create = if ancestor == path {
                Write::Create(path.to_owned(), data.to_vec(), mode)
            } else {
                Write::Create(ancestor.to_owned(), Vec::new(), CreateMode::Container)
            };
            self.write(Dispatch::Alone, vec![create])
        });
        let mut outcomes = join_all(steps).await;
        let failure = match outcomes.pop() {
            Some(Err(failure)) if !failure.is(code::NODE_EXISTS) => failure,
            _ => return Ok(()),
        };
        // The server checks the permissions of the parent first, so it may reject the creation of a node that exists.
        if failure.is(code::NO_AUTH) && self.exists(path).await? {
            return Ok(());
        }
        // A missing parent is explained by the deepest ancestor that was rejected for another reason.
        let cause = outcomes.into_iter().rev().filter_map(Result::err).find(|above| !above.is(code::NO_NODE));
        match cause {
            Some(cause) if failure.is(code::NO_NODE) && !cause.is(code::NODE_EXISTS) => Err(cause),
            _ => Err(failure),
        }
    }

    /// Whether a node exists now. This needs no permission.
    pub(crate) async fn exists(&self, path: &str) -> Outcome<bool> {
        match self.write(Dispatch::Alone, vec![Write::Check(path.to_owned())]).await {
            Err(failure) if failure.is(code::NO_NODE) => Ok(false),
            Err(failure) if !failure.is(code::NO_AUTH) => Err(failure),
            _ => Ok(true),
        }
    }

    /// Reads a node and watches it for its next change.
    pub(crate) async fn watch(&self, read: Read) -> Outcome<(ReadResult, Changed)> {
        let (watcher, changed) = oneshot::channel();
        let step = Step { dispatch: Dispatch::Immediate, writes: Vec::new(), reads: vec![read] };
        let result = self.request(step, Some(watcher)).await?.reads.pop();
        Ok((result.ok_or_else(|| Failure::Broken(malformed_reply()))?, changed))
    }
}

/// Room on a session for one node's path. It keeps the session open, and is returned when it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    session: Arc<Session>,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(session: &Arc<Session>, bytes: usize) -> Reservation {
        session.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { session: session.clone(), bytes }
    }
}

impl std::ops::Deref for Reservation {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.session.reserved_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
