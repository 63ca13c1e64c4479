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
//! caller's task. `Connection::current` is held while the channel is pinged or replaced, so it is taken before the
//! channel's ping lock. The other mutexes are held only to read or replace their values.
//!
//! # Cancellation
//!
//! Dropping the future of [`Connection::send`] does not cancel the request, which continues until its response arrives
//! or it times out. Dropping a [`Stream`] cancels its call.

mod channel;
mod failure;
pub(super) mod framing;
mod login;
pub(super) mod proto;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::Handle;
use tokio::time::timeout;

pub(super) use self::channel::Stream;
use self::channel::{Channel, RequestStream};
pub(super) use self::failure::Failure;
use self::framing::{decode, encode};
use self::login::{Login, Token};
use self::proto::{RangeRequest, Rpc};
use super::options::{Member, Options};
use crate::base::background::Background;
use crate::base::callback::catch_tls_panic;
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::engine_common::dial::{dial, speaks_tls};
use crate::engine_common::renewal_connections::{Reconnecting, RenewalConnections};
use crate::engine_common::tls;

const LOG_TARGET: &str = module_path!();
/// The connect timeout is divided among the members, but each member gets at least this long.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the main connection for renewals waits for the reply to a login.
const MAIN_LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a cluster, which fails over between the members.
pub(super) struct Connection {
    options: Options,
    role: Role,
    /// The timeout of a request. The timeout of connecting is in `options`.
    pub(super) request_timeout: Duration,
    runtime: Handle,
    pub(super) background: Background,
    current: tokio::sync::Mutex<CurrentChannel>,
    /// Lets a channel be closed without waiting for `current`.
    latest_channel: Mutex<Weak<Channel>>,
    /// Counts the attempts to connect, which go to the members in turn.
    next_member: Arc<AtomicUsize>,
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
    /// The generation of the request's channel, or 0 if it had no channel yet.
    generation: u64,
    token: Option<Token>,
    may_be_sent: AtomicBool,
}

#[derive(Default)]
struct CurrentChannel {
    channel: Option<Arc<Channel>>,
    /// Counts the channels, so that a late failure of an old channel does not discard its replacement.
    generation: u64,
}

impl Connection {
    /// Creates the connection for requests. It connects on first use.
    pub(super) fn for_requests(options: &Options, background: &Background) -> Arc<Connection> {
        Connection::new(options, Role::Requests, Arc::default(), background)
    }

    /// Creates the connections for renewals. They take turns with the members, so that the spare starts with another.
    pub(super) fn for_renewals(
        options: &Options,
        background: &Background,
    ) -> RenewalConnections<Arc<Connection>> {
        let next_member = Arc::<AtomicUsize>::default();
        let main = Connection::new(options, Role::MainRenewals, next_member.clone(), background);
        let spare = Connection::new(options, Role::SpareRenewals, next_member, background);
        RenewalConnections::new(main, spare, options.timeout / 2, background)
    }

    fn new(
        options: &Options,
        role: Role,
        next_member: Arc<AtomicUsize>,
        background: &Background,
    ) -> Arc<Connection> {
        let (request_timeout, runtime) = match role {
            Role::Requests => (options.timeout, background.requests()),
            // A renewal can be repeated at any time, so it fails sooner.
            Role::MainRenewals | Role::SpareRenewals => (options.timeout / 2, background.renewals()),
        };
        Arc::new(Connection {
            options: options.clone(),
            role,
            request_timeout,
            runtime: runtime.clone(),
            background: background.clone(),
            current: tokio::sync::Mutex::default(),
            latest_channel: Mutex::default(),
            next_member,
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

    async fn send_with_timeout(&self, method: &'static str, message: Bytes) -> Result<Bytes, Failure> {
        let mut progress = Progress::default();
        let sending = self.send_with_retry(method, message, &mut progress);
        if let Some(reply) = Interest::current().timeout(self.request_timeout, sending).await {
            return reply;
        }
        if self.role != Role::MainRenewals {
            // The connection or the member is unresponsive, so the next request goes to another member.
            self.discard_channel(progress.generation).await;
            // A recreated cluster also stays silent when it receives an auth token of the old cluster.
            if let Some(token) = &progress.token {
                self.login.discard(token);
            }
        }
        let what = format!("the server did not answer within {:?}", self.request_timeout);
        Err(if progress.may_be_sent.into_inner() { Failure::unanswered(what) } else { Failure::unsent(what) })
    }

    /// Retries once if the first attempt certainly had no effect, and a new channel or a new login may help.
    async fn send_with_retry(
        &self,
        method: &str,
        message: Bytes,
        progress: &mut Progress,
    ) -> Result<Bytes, Failure> {
        let mut is_retry = false;
        loop {
            // Only a reply is worth a longer wait. Requests that all need a channel would try one after another.
            let timeout_error =
                |_| Failure::unsent(format!("the server did not answer within {:?}", self.options.timeout));
            let (channel, generation) =
                timeout(self.options.timeout, self.channel()).await.map_err(timeout_error)??;
            progress.generation = generation;
            let token = self.token(&channel, generation, self.request_timeout).await?;
            progress.token = Some(token.clone());
            let failure = match channel.send(method, message.clone(), &token, &progress.may_be_sent).await {
                Ok(reply) => {
                    channel.record_activity(self.background.now());
                    return Ok(reply);
                }
                Err(failure) => failure,
            };
            let retry_may_help = self.discard_cause_of(&failure, generation, &token).await;
            if failure.may_have_taken_effect || !retry_may_help || is_retry {
                return Err(failure);
            }
            is_retry = true;
            progress.may_be_sent.store(false, Ordering::Release);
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
        let log_in = || login::start(self.options.clone(), channel.clone(), within, reply_timeout);
        let token = self.login.token(generation, log_in).await;
        if token.as_ref().is_err_and(Failure::is_member_failure) {
            self.discard_channel(generation).await;
        }
        token
    }

    /// Discards the auth token or the channel if it caused `failure`. Returns whether one of them was the cause.
    async fn discard_cause_of(&self, failure: &Failure, generation: u64, token: &Token) -> bool {
        if failure.is_stale_login() {
            self.login.discard(token);
            return true;
        }
        if failure.is_member_failure() {
            self.discard_channel(generation).await;
            return true;
        }
        false
    }

    /// Opens a streaming call and sends its first message.
    pub(super) async fn open_stream<R: Rpc>(&self, first: &R) -> Result<Stream, Failure> {
        let (channel, generation) = self.channel().await?;
        let token = self.token(&channel, generation, self.request_timeout).await?;
        let may_be_sent = AtomicBool::new(false);
        let opening = channel.open(R::METHOD, encode(first), RequestStream::StaysOpen, &token, &may_be_sent);
        let opened = timeout(self.request_timeout, opening).await;
        let opened = opened.unwrap_or_else(|_| Err(Failure::unanswered("the server did not answer in time")));
        if let Err(failure) = &opened {
            self.discard_cause_of(failure, generation, &token).await;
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
        // The timeout runs inside the task, because the caller's runtime may have no timer.
        let connecting = self.runtime.spawn(async move {
            let connect_timeout = this.options.timeout;
            let connect_and_log_in = async {
                let (channel, generation) = this.channel().await?;
                this.token(&channel, generation, connect_timeout).await.map(drop)
            };
            timeout(connect_timeout, connect_and_log_in).await.unwrap_or_else(|_| {
                Err(Failure::unsent(format!("connecting timed out after {connect_timeout:?}")))
            })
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

    /// Returns the current channel and its generation. If there is no live channel, tries each member once.
    async fn channel(&self) -> Result<(Arc<Channel>, u64), Failure> {
        let mut current = self.current.lock().await;
        current.channel.take_if(|channel| !channel.is_open());
        if let Some(channel) = current.channel.clone() {
            // An automatic renewal needs no ping, because a second attempt covers a dead connection.
            let is_automatic = self.role == Role::MainRenewals && Interest::current().kind().is_some();
            if is_automatic || channel.is_alive(self.request_timeout / 4, self.background.now()).await {
                return Ok((channel, current.generation));
            }
            current.channel.take_if(|_| self.role != Role::MainRenewals);
        }
        let members = &self.options.members;
        let member_count = u32::try_from(members.len()).unwrap_or(1);
        let member_timeout = (self.options.timeout / member_count).max(MIN_CONNECT_TIMEOUT);
        let mut last_failure = Failure::unsent("the URL must list at least one member");
        for _ in members {
            let member = &members[self.next_member.fetch_add(1, Ordering::Relaxed) % members.len()];
            last_failure = match timeout(member_timeout, self.connect_to(member, member_timeout)).await {
                Ok(Ok(channel)) => {
                    current.generation += 1;
                    let channel = current.channel.insert(Arc::new(channel)).clone();
                    *self.latest_channel.lock() = Arc::downgrade(&channel);
                    return Ok((channel, current.generation));
                }
                Ok(Err(failure)) => failure.with_context(member),
                Err(_) => Failure::unsent(format!("{member} did not answer within {member_timeout:?}")),
            };
        }
        Err(last_failure)
    }

    async fn connect_to(&self, member: &Member, member_timeout: Duration) -> Result<Channel, Failure> {
        let socket = dial(&member.host, member.port).await;
        let socket = socket.map_err(|error| Failure::unsent(error.to_string()))?;
        let now = self.background.now();
        let Some(config) = &self.options.tls else {
            let channel = Channel::handshake(socket, format!("http://{member}"), now).await;
            return match channel {
                Err(_) if speaks_tls(&member.host, member.port).await => {
                    Err(Failure::tls(tls::Refusal::PlainToTls.error()))
                }
                channel => channel,
            };
        };
        let name = ServerName::try_from(member.host.clone());
        let name = name.map_err(|_| Failure::unsent("the host name is not a valid TLS server name"))?;
        let mut config = Arc::unwrap_or_clone(config.current(member_timeout).await);
        // A server that offers several protocols on one port selects HTTP/2 through ALPN.
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let socket = catch_tls_panic(connector.connect(name.clone(), socket)).await;
        let socket = socket.map_err(|error| Failure::from_tls_handshake(&error))?;
        let failure = match Channel::handshake(socket, format!("https://{member}"), now).await {
            Err(failure) if !failure.is_tls() => failure,
            channel => return channel,
        };
        // With TLS 1.3 the server rejects a client certificate after the handshake, so a client that writes first may
        // see only a broken pipe. A second connection that only reads receives the server's alert.
        let read_alert =
            async { connector.connect(name, dial(&member.host, member.port).await?).await?.read_u8().await };
        let alert =
            timeout(self.request_timeout / 4, catch_tls_panic(read_alert)).await.ok().and_then(Result::err);
        Err(alert.and_then(|alert: std::io::Error| tls::refusal(&alert)).map_or(failure, Failure::tls))
    }

    /// Stops using the channel of this generation. It stays open for the requests that are in flight on it.
    async fn discard_channel(&self, generation: u64) {
        let mut current = self.current.lock().await;
        if generation == current.generation {
            current.channel = None;
        }
    }
}

impl Reconnecting for Arc<Connection> {
    fn close_socket(&self) {
        if let Some(channel) = self.latest_channel.lock().upgrade() {
            channel.close();
        }
        // A recreated cluster stays silent when it receives an auth token of the old cluster.
        self.login.discard_current();
    }
}
