//! A minimal gRPC client for etcd.
//!
//! A general-purpose client does not report whether a request had been sent when its connection failed. A lock needs
//! to know: an acquire request that may have arrived must be undone, and only a request that certainly had no effect
//! may be retried. Every [`Failure`] of this client carries that information. The few messages that the engine needs
//! are declared in [`proto`], so building Tenure does not require `protoc`.
//!
//! # States
//!
//! A [`Connection`] has at most one current [`Channel`], which is an HTTP/2 connection to one member. The channel is
//! discarded when it fails, when a request times out, or when the member cannot serve requests. The next request then
//! connects to the next member. The auth token is independent of the channel. It is discarded when the server rejects
//! it or a request that used it times out. On the main connection for renewals, [`RenewalConnections`] decides in place
//! of the timeouts.
//!
//! # Threads and lock order
//!
//! Unary calls run as tasks on the runtime that belongs to the connection's [`Role`]. A streaming call runs in its
//! caller's task. One further task pings an idle channel or opens a new one. All requests that need a channel wait for
//! that task, and it outlives their timeouts. No mutex is held across an `await`, except the channel's ping lock.
//!
//! # Cancellation
//!
//! Dropping the future of [`Connection::send`] does not cancel the request, which continues until its response arrives
//! or it times out. Dropping a [`Stream`] cancels its call.

mod channel;
mod connector;
mod failure;
pub(super) mod framing;
mod login;
pub(super) mod proto;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::runtime::Handle;
use tokio::time::timeout;

pub(super) use self::channel::Stream;
use self::channel::{Channel, RequestStream};
use self::connector::Connector;
pub(super) use self::failure::Failure;
use self::framing::{decode, encode};
use self::login::{Login, Token};
use self::proto::{RangeRequest, Rpc};
use super::options::Options;
use crate::base::background::Background;
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::engine_common::renewal_connections::{Reconnecting, RenewalConnections};

const LOG_TARGET: &str = module_path!();
/// How long the main connection for renewals waits for the reply to a login.
const MAIN_LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How many learners a request passes over. A cluster has one by default, which may have several addresses.
const MAX_LEARNERS: usize = 4;

/// A connection to a cluster, which fails over between the members.
pub(super) struct Connection {
    connector: Connector,
    role: Role,
    /// The timeout of a request, and separately of its wait for a channel.
    pub(super) request_timeout: Duration,
    runtime: Handle,
    pub(super) background: Background,
    current: Mutex<CurrentChannel>,
    login: Login,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Requests,
    /// It keeps a silent channel until it has another, because a slow cluster may not accept a new one in time.
    MainRenewals,
    SpareRenewals,
}

/// How far a request had progressed when it timed out.
#[derive(Default)]
struct Progress {
    /// The generation of the request's channel.
    generation: u64,
    token: Option<Token>,
    may_be_sent: AtomicBool,
}

/// A channel and its generation.
type NumberedChannel = (Arc<Channel>, u64);

#[derive(Default)]
struct CurrentChannel {
    channel: Option<Arc<Channel>>,
    /// The same channel, also after it has been discarded.
    latest: Weak<Channel>,
    /// The task that is checking or replacing the channel.
    refreshing: Option<Shared<BoxFuture<'static, Result<NumberedChannel, Failure>>>>,
    /// Counts the channels, so that a late failure of an old channel does not discard its replacement.
    generation: u64,
}

impl Connection {
    /// Creates the connection for requests. It connects on first use.
    pub(super) fn for_requests(options: &Options, background: &Background) -> Arc<Connection> {
        Connection::new(Connector::new(options, background), Role::Requests, background)
    }

    /// Creates the connections for renewals. They take turns with the members, so that the spare starts with another.
    pub(super) fn for_renewals(
        options: &Options,
        background: &Background,
    ) -> RenewalConnections<Arc<Connection>> {
        let connector = Connector::new(options, background);
        let main = Connection::new(connector.clone(), Role::MainRenewals, background);
        let spare = Connection::new(connector, Role::SpareRenewals, background);
        RenewalConnections::new(main, spare, options.timeout / 2, background)
    }

    fn new(connector: Connector, role: Role, background: &Background) -> Arc<Connection> {
        let timeout = connector.options.timeout;
        let (request_timeout, runtime) = match role {
            Role::Requests => (timeout, background.requests()),
            Role::MainRenewals => (timeout, background.renewals()),
            // The spare looks for a member that answers, so it moves on sooner.
            Role::SpareRenewals => (timeout / 2, background.renewals()),
        };
        Arc::new(Connection {
            connector,
            role,
            request_timeout,
            runtime: runtime.clone(),
            background: background.clone(),
            current: Mutex::default(),
            login: Login::default(),
        })
    }

    /// Sends a request and waits for its response, until both the request timeout and the current [`Interest`] end.
    pub(super) async fn send<R: Rpc>(self: &Arc<Self>, request: &R) -> Result<R::Response, Failure> {
        let this = self.clone();
        let message = encode(request);
        let sending = async move { this.send_with_timeout(R::METHOD, message).await };
        let task = self.runtime.spawn(Interest::current().scope(sending));
        let reply = task.await.unwrap_or_else(|_| Err(Failure::unanswered("the client was closed")))?;
        decode(reply)
    }

    async fn send_with_timeout(
        self: &Arc<Self>,
        method: &'static str,
        message: Bytes,
    ) -> Result<Bytes, Failure> {
        let interest = Interest::current();
        let no_answer = || format!("the server did not answer within {:?}", self.request_timeout);
        let channel = interest.timeout(self.request_timeout, self.channel()).await;
        let channel = channel.ok_or_else(|| Failure::unsent(no_answer()))??;
        let mut progress = Progress::default();
        let sending = self.send_with_retry(channel, method, message, &mut progress);
        if let Some(reply) = interest.timeout(self.request_timeout, sending).await {
            return reply;
        }
        if self.role != Role::MainRenewals {
            // The connection or the member is unresponsive, so the next request goes to another member.
            self.discard_channel(progress.generation);
            // A recreated cluster also stays silent when it receives an auth token of the old cluster.
            if let Some(token) = &progress.token {
                self.login.discard(token);
            }
        }
        let what = no_answer();
        Err(if progress.may_be_sent.into_inner() { Failure::unanswered(what) } else { Failure::unsent(what) })
    }

    /// Retries once if the first attempt certainly had no effect, and a new channel or a new login may help. An attempt
    /// at a learner does not count.
    async fn send_with_retry(
        self: &Arc<Self>,
        (mut channel, mut generation): NumberedChannel,
        method: &str,
        message: Bytes,
        progress: &mut Progress,
    ) -> Result<Bytes, Failure> {
        let mut is_retry = false;
        let mut learners = 0;
        loop {
            progress.generation = generation;
            let token = match self.token(&channel, generation, self.request_timeout).await {
                Err(failure) if failure.is_from_learner() && learners < MAX_LEARNERS => {
                    learners += 1;
                    (channel, generation) = self.channel().await?;
                    continue;
                }
                token => token?,
            };
            progress.token = Some(token.clone());
            let failure = match channel.send(method, message.clone(), &token, &progress.may_be_sent).await {
                Ok(reply) => {
                    channel.record_activity(self.background.now());
                    return Ok(reply);
                }
                Err(failure) => failure,
            };
            let retry_may_help = self.discard_cause_of(&failure, generation, &token);
            if failure.is_from_learner() && learners < MAX_LEARNERS {
                learners += 1;
            } else if failure.may_have_taken_effect || !retry_may_help || is_retry {
                return Err(failure);
            } else {
                is_retry = true;
            }
            progress.may_be_sent.store(false, Ordering::Release);
            (channel, generation) = self.channel().await?;
        }
    }

    /// Returns the auth token. If the login fails because of the member, the next request goes to another one.
    async fn token(
        &self,
        channel: &Arc<Channel>,
        generation: u64,
        within: Duration,
    ) -> Result<Token, Failure> {
        // A lease may come to wait for a login that another request has started.
        let reply_timeout =
            if self.role == Role::MainRenewals { within.max(MAIN_LOGIN_TIMEOUT) } else { within };
        let log_in = || login::start(self.connector.options.clone(), channel.clone(), within, reply_timeout);
        let token = self.login.token(generation, log_in).await;
        if token.as_ref().is_err_and(Failure::is_member_failure) {
            self.discard_channel(generation);
        }
        token
    }

    /// Discards the auth token or the channel if it caused `failure`. Returns whether one of them was the cause.
    fn discard_cause_of(&self, failure: &Failure, generation: u64, token: &Token) -> bool {
        if failure.is_stale_login() {
            self.login.discard(token);
            return true;
        }
        if failure.is_member_failure() {
            self.discard_channel(generation);
            return true;
        }
        false
    }

    /// Opens a streaming call and sends its first message.
    pub(super) async fn open_stream<R: Rpc>(self: &Arc<Self>, first: &R) -> Result<Stream, Failure> {
        let (channel, generation) = self.channel().await?;
        let token = self.token(&channel, generation, self.request_timeout).await?;
        let may_be_sent = AtomicBool::new(false);
        let opening = channel.open(R::METHOD, encode(first), RequestStream::StaysOpen, &token, &may_be_sent);
        let opened = timeout(self.request_timeout, opening).await;
        let opened = opened.unwrap_or_else(|_| Err(Failure::unanswered("the server did not answer in time")));
        if let Err(failure) = &opened {
            self.discard_cause_of(failure, generation, &token);
        }
        opened
    }

    /// Makes the next request log in again.
    pub(super) fn forget_login(&self) {
        self.login.discard_current();
    }

    /// Connects and logs in, unless that has already happened.
    pub(super) async fn connect(self: &Arc<Self>) -> Result<(), Failure> {
        let this = self.clone();
        // The timeouts run inside the task, because the caller's runtime may have no timer.
        let connecting = self.runtime.spawn(async move {
            let limit = this.connector.options.timeout;
            let mut learners = 0;
            loop {
                let (channel, generation) = this.channel().await?;
                match timeout(limit, this.token(&channel, generation, limit)).await {
                    Ok(Err(failure)) if failure.is_from_learner() && learners < MAX_LEARNERS => learners += 1,
                    Ok(token) => return token.map(drop),
                    Err(_) => return Err(Failure::unsent(format!("connecting timed out after {limit:?}"))),
                }
            }
        });
        connecting.await.unwrap_or_else(|_| Err(Failure::unsent("the client was closed")))
    }

    /// Checks that the server accepts the login or needs none. A missing permission shows only when a key is used.
    pub(super) async fn check_login(self: &Arc<Self>) -> Result<(), Failure> {
        match self.send(&RangeRequest::name(b"\0")).await {
            Err(failure) if !failure.is_denied() => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns a channel that appears to be alive. It is cancel safe.
    async fn channel(self: &Arc<Self>) -> Result<NumberedChannel, Failure> {
        let refreshing = {
            let mut current = self.current.lock();
            current.channel.take_if(|channel| !channel.is_open());
            // An automatic renewal needs no ping, because a second attempt covers a dead connection.
            let is_automatic = self.role == Role::MainRenewals && Interest::current().kind().is_some();
            let idle = match current.channel.clone() {
                Some(channel) if is_automatic || !channel.is_idle(self.background.now()) => {
                    return Ok((channel, current.generation));
                }
                idle => idle,
            };
            let closed = |_| Err(Failure::unsent("the client was closed"));
            let start = || {
                self.runtime.spawn(self.clone().refresh(idle)).map(move |ended| ended.unwrap_or_else(closed))
            };
            current.refreshing.get_or_insert_with(|| start().boxed().shared()).clone()
        };
        refreshing.await
    }

    /// Makes a live channel the current one.
    async fn refresh(self: Arc<Self>, idle: Option<Arc<Channel>>) -> Result<NumberedChannel, Failure> {
        let live = self.ping_or_connect(idle).await;
        let mut current = self.current.lock();
        current.refreshing = None;
        let live =
            live.inspect_err(|_| drop(current.channel.take_if(|_| self.role != Role::MainRenewals)))?;
        live.record_activity(self.background.now());
        if !current.channel.as_ref().is_some_and(|channel| Arc::ptr_eq(channel, &live)) {
            current.generation += 1;
            current.latest = Arc::downgrade(&live);
            current.channel = Some(live.clone());
        }
        Ok((live, current.generation))
    }

    async fn ping_or_connect(&self, idle: Option<Arc<Channel>>) -> Result<Arc<Channel>, Failure> {
        let connect = async { self.connector.connect().await.map(Arc::new) };
        let Some(idle) = idle else { return connect.await };
        let mut ping = pin!(idle.ping());
        match timeout(self.request_timeout / 4, &mut ping).await {
            Ok(true) => Ok(idle.clone()),
            Ok(false) => connect.await,
            // The ping is late, so the connection is dead or the member is slow. Race it against a new connection.
            Err(_) => tokio::select! {
                biased;
                true = ping => Ok(idle.clone()),
                connected = connect => connected,
            },
        }
    }

    /// Stops using the channel of this generation. It stays open for the requests that are in flight on it.
    fn discard_channel(&self, generation: u64) {
        let mut current = self.current.lock();
        if generation == current.generation {
            current.channel = None;
        }
    }
}

impl Reconnecting for Arc<Connection> {
    fn close_socket(&self) {
        let latest = self.current.lock().latest.upgrade();
        if let Some(channel) = latest {
            channel.close();
        }
        // A recreated cluster stays silent when it receives an auth token of the old cluster.
        self.login.discard_current();
    }
}
