//! A pipelined connection to one Redis server. It matches replies to requests by their order, and replaces its socket
//! when that breaks.
//!
//! # Parts
//!
//! | Type | Role |
//! | --- | --- |
//! | [`Connection`] | The owner's handle. It starts the task, and dropping it closes the connection. |
//! | [`Shared`] | What callers share with the task: the pipeline behind a mutex, and the task's waker. |
//! | [`Pipeline`](pipeline::Pipeline) | The queued and in-flight requests. Its module describes their states. |
//! | [`Task`] | Reads replies, enforces timeouts and reconnects. Its module describes the socket's states. |
//! | [`Reader`], [`Writer`] | The two halves of the current socket. |
//! | [`ConnectionGroup`] | Keeps all connections of one client on the same server. |
//!
//! # Threads
//!
//! Callers run on any thread. The task runs on the runtime that was passed to [`Connection::new`], and only the task
//! reads from the socket. Both write to it:
//!
//! - A caller writes its own request if nothing is in flight, which saves a thread switch. It also writes a batch
//!   that its request has filled, so that the server works on that batch while the next one fills.
//! - The task writes everything else, and everything on a TLS socket. It yields once before it writes, so that all
//!   ready callers can add their requests to the batch.
//!
//! A thread that writes takes the [`Writer`] out of the pipeline and puts it back afterwards. At most one thread
//! therefore writes at a time, and no mutex is held during the write.
//!
//! # Lock order
//!
//! The mutex of the [`ConnectionGroup`] is locked before that of a pipeline, and no thread locks two pipelines at
//! once. The pipeline must be unlocked before a result is sent to a caller or a message is delivered to a mailbox,
//! because either can cause another request on this connection.
//!
//! # Cancellation
//!
//! [`Shared::request`] enqueues its request before it returns the future. If that future is dropped while the request
//! is queued, the request is skipped, unless it is marked [`must_send`](Request::must_send). A request that is in
//! flight cannot be recalled: its reply is read and discarded, and the caller must undo its effect.

#![allow(
    clippy::disallowed_methods,
    reason = "request timeouts use the clock of the runtime that runs their timers, and no simulation opens a socket"
)]

mod group;
mod meters;
mod pipeline;
mod request;
mod shared;
mod socket;
mod task;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

pub(super) use self::group::ConnectionGroup;
pub(super) use self::pipeline::{MAX_OUTSTANDING_REQUESTS, node_unavailable};
pub(super) use self::request::Request;
pub(super) use self::shared::Shared;
pub(super) use self::socket::{Reader, WriteAccess, Writer, halves};
use self::task::Task;
use super::ENGINE;
use super::handshake::{Established, establish};
use super::options::Options;
use super::server_error::RetryHint;
use crate::base::background::Background;
use crate::base::error::{Error, Result, closed};
use crate::engine_common::mailboxes::Mailboxes;
use crate::engine_common::renewal_connections::{Reconnecting, RenewalConnections};

/// The tracing target of all events in this module tree. Users filter logs by it, so it does not follow the module
/// path.
const LOG_TARGET: &str = "tenure::engine::redis::client";

/// The delay between attempts to connect to a server that is loading its data.
const LOADING_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long the main connection for renewals keeps a socket whose overdue reply no lease waits for. A hung socket is
/// normally closed much sooner, when the spare connection overtakes it.
const MAIN_RENEWAL_GRACE: Duration = Duration::from_secs(60);

/// Where a connection delivers the pub/sub messages that it receives.
#[derive(Clone)]
pub(super) struct Subscriber {
    /// The channel that the handshake subscribes to. It is `None` on a cluster, which has one channel per slot.
    pub(super) channel: Option<Vec<u8>>,
    pub(super) mailboxes: Arc<Mailboxes>,
}

/// The handle that owns a connection. After it is dropped, the task finishes the pending requests and then exits.
pub(super) struct Connection {
    shared: Arc<Shared>,
    group: Arc<ConnectionGroup>,
    options: Arc<Options>,
    runtime: Handle,
    /// How long [`connect`](Connection::connect) retries while the server is loading its data.
    loading_timeout: Duration,
    pub(super) subscriber: Option<Subscriber>,
}

impl Deref for Connection {
    type Target = Arc<Shared>;

    fn deref(&self) -> &Arc<Shared> {
        &self.shared
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.lock().closed = true;
        self.task_waker.wake();
    }
}

impl Reconnecting for Connection {
    fn close_socket(&self) {
        let mut pipeline = self.lock();
        let reason = "it was replaced, because it had stopped responding";
        pipeline.broken = Some(std::io::Error::new(std::io::ErrorKind::TimedOut, reason));
        pipeline.repl_id = None;
        drop(pipeline);
        self.task_waker.wake();
    }
}

impl Connection {
    /// Creates a connection without a socket. It accepts requests immediately, and sends them after
    /// [`start`](Connection::start) or [`connect`](Connection::connect).
    pub(super) fn new(options: Options, group: &Arc<ConnectionGroup>, runtime: &Handle) -> Connection {
        let shared = Shared::default();
        shared.lock().timeout = options.timeout;
        // A slightly late reply still shows that the socket works, and keeping the socket benefits later requests.
        shared.lock().grace = options.timeout / 2;
        Connection {
            shared: Arc::new(shared),
            group: group.clone(),
            loading_timeout: options.timeout,
            options: Arc::new(options),
            runtime: runtime.clone(),
            subscriber: None,
        }
    }

    /// Creates the connections for renewals, and starts the spare. A renewal can be repeated at any time, so both give
    /// up on a silent address after half of the request timeout, and so does a request on the spare.
    pub(super) fn for_renewals(
        options: &Options,
        group: &Arc<ConnectionGroup>,
        background: &Background,
    ) -> RenewalConnections<Connection> {
        let halved = Options { timeout: options.timeout / 2, is_for_renewals: true, ..options.clone() };
        let limits = [(options.timeout, MAIN_RENEWAL_GRACE), (halved.timeout, Duration::ZERO)];
        let [main, spare] = limits.map(|(timeout, grace)| {
            let mut connection = Connection::new(halved.clone(), group, background.renewals());
            connection.lock().timeout = timeout;
            connection.lock().grace = grace;
            // No lease can be lost before the first socket is open, so the full timeout applies.
            connection.loading_timeout = options.timeout;
            connection
        });
        spare.start(None);
        RenewalConnections::new(main, spare, halved.timeout, background)
    }

    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    /// Fails until a server of this connection's group has been found not to evict locks.
    pub(super) async fn require_no_eviction(&self) -> Result<()> {
        self.group.eviction_check.require(self).await
    }

    /// Pings an idle socket, so that it is replaced before a request needs it. Call this when another socket to the
    /// same server has hung.
    pub(super) fn check_socket(&self) {
        if self.lock().is_empty() {
            // An error means that the connection is closed.
            let _ = self.send(Request::command(&[b"PING"]));
        }
    }

    /// On a cluster, opens a socket if there is none. The handshake provides the replication id.
    ///
    /// A client connects to a node only when it needs that node, so this waits for the first login as `connect` does.
    pub(super) async fn ensure_repl_id(&self) -> Result<()> {
        let has_socket = || self.lock().repl_id.is_some();
        if has_socket() {
            return Ok(());
        }
        // The notification counts from here, so no socket is missed after the second check.
        let installed = self.socket_installed.notified();
        if has_socket() {
            return Ok(());
        }
        let error = tokio::select! {
            biased;
            () = installed => return Ok(()),
            // The task opens a socket only for a request.
            reply = self.request(Request::command(&[b"PING"])) => match reply {
                Ok(_) => return Ok(()),
                Err(error) => error,
            },
        };
        self.has_tried_to_connect.wait().await;
        if has_socket() { Ok(()) } else { Err(error) }
    }

    /// Opens the first socket and returns the server's run id. Retries while the server is loading its data. The task
    /// is started even if no socket could be opened.
    pub(super) async fn connect(&self) -> Result<String> {
        let options = self.options.clone();
        let loading_timeout = self.loading_timeout;
        let channel = self.subscriber.as_ref().and_then(|subscriber| subscriber.channel.clone());
        // A socket belongs to the runtime that opens it, so it is opened on the task's runtime.
        let connecting = self.runtime.spawn(async move {
            let deadline = Instant::now() + loading_timeout;
            loop {
                match establish(&options, channel.as_deref(), options.connect_timeout).await {
                    Err(error)
                        if RetryHint::cause_of(&error) == Some(&RetryHint::Loading)
                            && Instant::now() < deadline =>
                    {
                        tokio::time::sleep(LOADING_RETRY_DELAY).await;
                    }
                    result => return result,
                }
            }
        });
        let Ok(first) = connecting.await else {
            // The runtime has shut down or lacks the I/O or time driver, so it cannot run the task either.
            self.lock().closed = true;
            return Err(closed().engine(ENGINE));
        };
        let run_id = first.as_ref().map(|first| first.server.run_id.clone()).map_err(Error::clone);
        self.start(first.ok());
        run_id
    }

    /// Spawns the connection's task. Without a `first` socket, the task opens one when it is needed.
    pub(super) fn start(&self, first: Option<Established>) {
        let _runtime = self.runtime.enter();
        // The task's state is created before it is spawned. If the runtime shuts down before the first poll, dropping
        // that state still fails the pending requests.
        let mut task = Task::new(self);
        // The socket is installed here and not in the task. A task that started late would present an old socket as
        // the newest one, and displace the group's sockets to a new primary.
        let reader = first.map(|first| task.install(first));
        self.runtime.spawn(task.run(reader));
    }
}
