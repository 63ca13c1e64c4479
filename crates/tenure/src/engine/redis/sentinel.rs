//! Finding the primary through sentinels.
//!
//! Each connect queries all sentinels, and the newest configuration wins: a partitioned sentinel may still name a replaced
//! server. Between connects the client subscribes to each sentinel, so that it leaves a replaced primary even if that still
//! replies.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

use super::client::Sockets;
use super::handshake::{Dialog, needs};
use super::options::Options;
use super::resp::{Value, command};
use crate::engine::credentials::{Ask, Credentials};
use crate::engine::url::Url;
use crate::error::{Error, ErrorKind, Result};

/// How often a sentinel is polled while it sends nothing: a notification may be lost with the socket.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Host and port.
pub(super) type Address = (String, u16);

/// The sentinels of a URL, and their name for the primary.
pub(super) struct Sentinels {
    pub(super) addresses: Vec<Address>,
    pub(super) master: String,
    /// Their own login, not that of the servers.
    user: Option<String>,
    password: Option<String>,
}

/// The primary, as a sentinel names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Primary {
    pub(super) host: String,
    pub(super) port: u16,
    /// The epoch of the configuration that names it.
    pub(super) epoch: u64,
}

impl Sentinels {
    pub(super) fn of(url: &Url) -> Result<Arc<Sentinels>> {
        let parameter = |name| url.parameter(name).map(str::to_owned);
        let (user, password) = (parameter("sentinel_user"), parameter("sentinel_password"));
        let Some(master) = parameter("master").filter(|master| !master.is_empty()) else {
            let what = "the URL does not say which primary of the sentinels is meant";
            return Err(Error::new(ErrorKind::Invalid, what).advice("add master=NAME"));
        };
        if user.is_some() && password.is_none() {
            let what = "the URL names a user for the sentinels without a password";
            return Err(Error::new(ErrorKind::Invalid, what).advice("add sentinel_password=…"));
        }
        Ok(Arc::new(Sentinels { addresses: url.servers(26379)?, master, user, password }))
    }

    pub(super) fn login(&self) -> Option<Credentials> {
        self.password.clone().map(|password| Credentials { user: self.user.clone(), password })
    }

    /// The options for connecting to each sentinel.
    fn each(&self, options: &Options) -> Vec<Options> {
        let login = self.login();
        let credentials: Ask = Arc::new(move || login.clone());
        let at = |(host, port): &Address| Options {
            host: host.clone(),
            port: *port,
            sentinels: None,
            credentials: credentials.clone(),
            ..options.clone()
        };
        self.addresses.iter().map(at).collect()
    }

    /// Queries all sentinels, until a majority has named a primary or the time is up.
    pub(super) async fn primary(&self, options: &Options, within: Duration) -> Result<Primary> {
        let sentinels = self.each(options);
        let mut asked: FuturesUnordered<_> = sentinels.iter().map(|at| self.connect_and_query(at)).collect();
        let (mut named, mut trouble) = (Vec::new(), Vec::new());
        let asking = async {
            while named.len() <= sentinels.len() / 2
                && let Some(answer) = asked.next().await
            {
                match answer {
                    Ok(primary) => named.push(primary),
                    Err(error) => trouble.push(error),
                }
            }
        };
        if timeout(within, asking).await.is_err() {
            let what = format!("{} did not answer within {within:?}", asked.len());
            trouble.push(Error::new(ErrorKind::Unavailable, what));
        }
        let votes = |primary: &Primary| named.iter().filter(|other| *other == primary).count();
        let newest = named.iter().max_by_key(|primary| (primary.epoch, votes(primary)));
        newest.cloned().ok_or_else(|| self.no_primary(&trouble))
    }

    fn no_primary(&self, trouble: &[Error]) -> Error {
        let passes = |error: &&Error| error.kind() == ErrorKind::Unavailable;
        let kind = match trouble.iter().find(passes).or(trouble.first()) {
            Some(error) => error.kind(),
            None => ErrorKind::Unavailable,
        };
        let messages: Vec<&str> = trouble.iter().map(Error::what).collect();
        let what = format!("no sentinel names the primary \"{}\": {}", self.master, messages.join(", "));
        Error::new(kind, what).advice(match kind {
            ErrorKind::Invalid if messages.iter().any(|what| what.contains("does not speak as Redis")) => {
                "check hosts and ports, and whether the sentinels speak TLS"
            }
            ErrorKind::Invalid if messages.iter().any(|what| what.contains("is no sentinel")) => {
                "name the sentinels' ports, or write redis://"
            }
            ErrorKind::Invalid => "say master=NAME as the sentinels call it",
            ErrorKind::Denied => "say sentinel_user and sentinel_password in the URL",
            _ => "check the hosts, and that the sentinels run",
        })
    }

    async fn connect_and_query(&self, at: &Options) -> Result<Primary> {
        let asking = async { self.query(&mut Dialog::open(at).await?).await };
        // Not every error names its sentinel.
        asking.await.map_err(|error| match error.what().contains(&at.address()) {
            true => error,
            false => error.prefixed(&format!("{}: ", at.address())),
        })
    }

    /// The epoch is read first: an address that is newer than the epoch does no harm.
    async fn query(&self, dialog: &mut Dialog<'_>) -> Result<Primary> {
        let about = match dialog.request(&command(&[b"SENTINEL", b"MASTER", self.master.as_bytes()])).await? {
            Value::Error(text) if text.contains("No such master") => return self.unknown(dialog).await,
            Value::Error(text) if text.contains("unknown command") => {
                return Err(Error::new(ErrorKind::Invalid, "this is no sentinel"));
            }
            answer => needs(dialog.options, answer, "SENTINEL")?,
        };
        let epoch = about.get(b"config-epoch").and_then(|epoch| epoch.parse().ok());
        let address = command(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", self.master.as_bytes()]);
        let address = dialog.must("SENTINEL", &address).await?;
        if let (Some(epoch), Ok([host @ Value::Text(_), port])) = (epoch, address.list())
            && let Some(port) = port.parse()
        {
            return Ok(Primary { host: host.lossy(), port, epoch });
        }
        Err(Error::new(ErrorKind::Unavailable, "the sentinel names no primary"))
    }

    /// The error for an unknown primary, which lists the known ones.
    async fn unknown(&self, dialog: &mut Dialog<'_>) -> Result<Primary> {
        let known = match dialog.request(&command(&[b"SENTINEL", b"MASTERS"])).await? {
            Value::List(all) => all.iter().filter_map(|about| about.get(b"name")).collect(),
            _ => Vec::new(),
        };
        let what = match &known[..] {
            [] => "it knows none".to_owned(),
            known => format!("it knows \"{}\"", known.join("\", \"")),
        };
        Err(Error::new(ErrorKind::Invalid, what))
    }

    /// Listens to each sentinel until the client's sockets are dropped.
    pub(super) async fn follow(self: Arc<Self>, options: Options, sockets: Weak<Sockets>) {
        join_all(self.each(&options).iter().map(|at| self.listen(at, &sockets))).await;
    }

    async fn listen(&self, at: &Options, sockets: &Weak<Sockets>) {
        while sockets.strong_count() > 0 {
            if let Err(error) = self.attend(at, sockets).await {
                tracing::debug!(%error, "listening to a sentinel failed");
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    async fn attend(&self, at: &Options, sockets: &Weak<Sockets>) -> Result<()> {
        let silent = |_| Error::new(ErrorKind::Unavailable, format!("{} is silent", at.address()));
        let opening = async {
            let mut dialog = Dialog::open(at).await?;
            dialog.subscribe(b"+switch-master").await?;
            Ok::<_, Error>(dialog)
        };
        let mut dialog = timeout(at.connect_limit, opening).await.map_err(silent)??;
        loop {
            let primary = timeout(at.connect_limit, self.query(&mut dialog)).await.map_err(silent)??;
            let Some(sockets) = sockets.upgrade() else { return Ok(()) };
            sockets.epoch_is(primary.epoch);
            drop(sockets);
            // A notification may be about another primary, so it only triggers the next query.
            if dialog.early.drain(..).next().is_none()
                && let Ok(received) = timeout(LOOK_AGAIN, dialog.receive()).await
            {
                received?;
            }
        }
    }
}
