//! Opens a channel to whichever member answers first.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::Failure;
use super::channel::Channel;
use crate::base::background::Background;
use crate::base::callback::catch_tls_panic;
use crate::base::error::{Error, ErrorKind};
use crate::base::unpoisoned::Mutex;
use crate::engine::etcd::options::{Member, Options};
use crate::engine_common::dial::{HEAD_START, address_error, dial, dial_address, race, speaks_tls};
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::login::Steps;
use crate::engine_common::members::HostCursor;
use crate::engine_common::tls;

/// The members' head starts add up to the timeout, but each is at least this long.
const MIN_HEAD_START: Duration = Duration::from_millis(100);

/// Why a member has failed. It is known as soon as one of its addresses has answered.
type MemberFailure = Mutex<Option<Failure>>;

/// Connects to the members in turn. Clones share their position.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) options: Options,
    background: Background,
    /// The position at which the next attempt begins. It follows the one that was connected to last.
    next_position: Arc<AtomicUsize>,
}

impl Connector {
    pub(super) fn new(options: &Options, background: &Background) -> Connector {
        Connector { options: options.clone(), background: background.clone(), next_position: Arc::default() }
    }

    /// Tries each member once. A slow member's attempt continues alongside that of the next.
    pub(super) async fn connect(&self) -> Result<Channel, Failure> {
        let Options { members, timeout, .. } = &self.options;
        let steps = &Steps::new();
        let first = self.next_position.fetch_add(1, Ordering::Relaxed);
        let failures: &Vec<MemberFailure> = &members.iter().map(|_| MemberFailure::default()).collect();
        let attempt = |number| {
            let cursor = HostCursor::new(number, members.len());
            self.connect_to(&members[cursor.host()], cursor, steps, &failures[cursor.host()])
        };
        let attempts = (first..first + members.len()).map(attempt).collect();
        let attempts = async { Ok(race(attempts, self.head_start()).await) };
        let no_reply =
            || Error::new(ErrorKind::Unavailable, format!("the member did not answer within {timeout:?}"));
        let last = match steps.limit(*timeout, attempts, no_reply).await {
            Ok(Ok(channel)) => return Ok(channel),
            Ok(Err(mut failed)) => {
                failed.pop().unwrap_or_else(|| Failure::unsent("the URL must list at least one member"))
            }
            Err(error) => Failure::unsent(error.what()),
        };
        Err(self.describe(last, failures))
    }

    /// Names each member with its own failure. `last` is that of the last member to fail, or the timeout of the members
    /// that have none.
    fn describe(&self, last: Failure, failures: &[MemberFailure]) -> Failure {
        let failures: Vec<Failure> =
            failures.iter().map(|failure| failure.lock().take().unwrap_or_else(|| last.clone())).collect();
        let mut errors = HostErrors::default();
        for (position, (member, failure)) in self.options.members.iter().zip(&failures).enumerate() {
            errors.insert(position, &member.to_string(), &failure.clone().into());
        }
        // With one host, a server's answer also takes precedence over an address that is silent.
        let decisive = if let [only] = &failures[..] { only.clone() } else { last };
        decisive.reworded(|error| errors.describe(error))
    }

    /// Connects to whichever address of a host answers first.
    async fn connect_to(
        &self,
        member: &Member,
        cursor: HostCursor,
        steps: &Steps,
        failure: &MemberFailure,
    ) -> Result<Channel, Failure> {
        let attempt = |(cursor, address): (HostCursor, _)| async move {
            let socket = dial_address(address).await?;
            // The kernel of a frozen member accepts connections too, so only its replies count as progress.
            match steps.observe(self.handshake(member, socket)).await {
                Ok(channel) => {
                    self.next_position.store(cursor.position() + 1, Ordering::Relaxed);
                    Ok(channel)
                }
                Err(failed) => {
                    *failure.lock() = Some(failed);
                    Err(io::Error::other("the handshake failed"))
                }
            }
        };
        let connecting = async {
            let addresses = cursor.addresses(&member.host, member.port).await?;
            race(addresses.into_iter().map(attempt).collect(), HEAD_START).await.map_err(address_error)
        };
        // A failed handshake says more than an address at which nothing listens.
        let connected = connecting.await;
        connected
            .map_err(|error| failure.lock().get_or_insert_with(|| Failure::unsent(error.to_string())).clone())
    }

    fn head_start(&self) -> Duration {
        let member_count = u32::try_from(self.options.members.len()).unwrap_or(1);
        (self.options.timeout / member_count).max(MIN_HEAD_START)
    }

    async fn handshake(&self, member: &Member, socket: TcpStream) -> Result<Channel, Failure> {
        let Some(config) = &self.options.tls else {
            return match Channel::handshake(socket, format!("http://{member}"), &self.background).await {
                Err(_) if speaks_tls(&member.host, member.port).await => {
                    Err(Failure::tls(tls::Refusal::PlainToTls.error()))
                }
                channel => channel,
            };
        };
        let name = ServerName::try_from(member.host.clone());
        let name = name.map_err(|_| Failure::unsent("the host name is not a valid TLS server name"))?;
        let mut config = Arc::unwrap_or_clone(config.current(self.head_start()).await);
        // A server that offers several protocols on one port selects HTTP/2 through ALPN.
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let socket = catch_tls_panic(connector.connect(name.clone(), socket)).await;
        let socket = socket.map_err(|error| Failure::from_tls_handshake(&error))?;
        let failure = match Channel::handshake(socket, format!("https://{member}"), &self.background).await {
            Err(failure) if !failure.is_tls() => failure,
            channel => return channel,
        };
        // With TLS 1.3 the server rejects a client certificate after the handshake, so a client that writes first may
        // see only a broken pipe. A second connection that only reads receives the server's alert.
        let read_alert =
            async { connector.connect(name, dial(&member.host, member.port).await?).await?.read_u8().await };
        let alert = tokio::time::timeout(self.options.timeout / 4, catch_tls_panic(read_alert)).await;
        let alert = alert.ok().and_then(Result::err);
        Err(alert.and_then(|alert: io::Error| tls::refusal(&alert)).map_or(failure, Failure::tls))
    }
}
