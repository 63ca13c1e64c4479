//! etcd.
//!
//! Whoever holds or wants a key has an entry below it, on a lease; the oldest is first in the queue. That is the layout of
//! Go's package `concurrency`, so programs in Go and Tenure exclude each other and wait in one queue. What is asked at
//! the same time is one transaction. See `docs/engines/etcd.md`.

mod client;
mod leases;
mod messages;
mod names;
mod store;
mod watches;

use std::fmt;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use rustls::pki_types::ServerName;

use self::client::Connection;
use self::store::Store;
pub use super::Credentials;
use super::batch::Batched;
use super::credentials::Ask;
use super::tls::tls_settings;
use super::url::{self, Url, invalid};
use super::{Answer, Claim, Cursor, Doubt, Engine, Page, Record, Released, Renewed, Stake, View};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::promises::{Ends, Promises, Wakes};

const ENGINE: &str = "etcd";
/// What servers grant at least where nothing is configured; each client asks its own.
const SHORTEST_TERM: Duration = Duration::from_secs(2);
const LONGEST_TERM: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long a request may take, unless said otherwise.
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);
/// The port of clients, unless said otherwise.
const PORT: u16 = 2379;
/// The most members that may be named.
const MOST_MEMBERS: usize = 32;
/// Clients that may wait for one key: each that joins reads the whole queue.
const LONGEST_QUEUE: usize = 512;
/// How many of a queue one who joins reads: enough to know who is in.
const LOOK: i64 = 12;
/// Flights on their way at the same time.
const LANES: usize = 4;
/// The most questions in one flight. The server counts those that are nested, too, and takes 128 unless it is told.
const MOST: usize = 120;
/// Names that are read for one page of a listing.
const PAGE: i64 = 1000;
/// The most bytes of values in one flight. Each is in it twice, and the server takes a request of 1.5 MiB, unless it is
/// told.
const MOST_BYTES: usize = 512 << 10;

/// How its URLs are written.
pub(super) const URLS: &[&str] = &["etcd://[user:password@]host[:port][,host[:port]]", "etcds://…"];

/// Connects to the cluster of a URL: `etcd://` or `etcds://[user:password@]host[:port][,host[:port]…]`, with `?prefix=…`,
/// `max_ttl=…` and, for a private certificate authority, `ca=PATH`.
///
/// # Errors
/// `Invalid` for a bad URL, `Denied` for a wrong password, `Unavailable` if no member can be reached or there is no leader.
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(Etcd::options(url)?.connect(background).await?))
}

/// What it promises, unless `max_ttl` makes the longest term shorter, or the server has another shortest one.
pub(super) fn promises() -> Promises {
    Promises {
        engine: ENGINE,
        shared: true,
        permits: true,
        converts: false,
        fifo: true,
        wakes: Wakes::Watch,
        notes: false,
        ends: Ends::Term,
        token: "the revision of the cluster when the place in the queue was taken. Tokens grow as long as the cluster keeps its \
                data; one that is restored from a backup, or made anew, must begin at a higher revision",
        exclusion: "whoever deletes entries by hand, or writes into them; a backup that is restored",
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: LONGEST_QUEUE,
    }
}

/// The engine for a cluster of etcd.
pub struct Etcd {
    store: Arc<Store>,
    batched: Batched,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl Etcd {
    /// How to reach a cluster, from a URL; more can be said before connecting.
    ///
    /// # Errors
    /// `Invalid` for a bad URL.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(named("connect"))
    }
}

fn named(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).engine(ENGINE)
}

#[async_trait]
impl Engine for Etcd {
    fn promises(&self) -> Promises {
        self.batched.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        self.batched.claim(claim).await
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.batched.renew(stakes).await
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.batched.release(stake).await
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.batched.note(stake, record).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.batched.look(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.batched.list(starts_with, after).await
    }

    fn on_doubt(&self, doubt: Doubt) {
        *self.store.on_doubt.lock().unwrap_or_else(PoisonError::into_inner) = Some(doubt);
    }
}

/// How to reach a cluster of etcd. Made by [`Etcd::options`].
#[derive(Clone)]
#[must_use]
pub struct Options {
    members: Vec<Member>,
    tls: Option<Arc<rustls::ClientConfig>>,
    credentials: Ask,
    prefix: String,
    limit: Duration,
    /// How long a connect may take at most: many round trips to a server that may be far away.
    connect_limit: Duration,
    longest_term: Duration,
}

/// Where one member listens for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    host: String,
    port: u16,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl Member {
    fn server_name(&self) -> Result<ServerName<'static>> {
        ServerName::try_from(self.host.clone()).map_err(|error| {
            invalid(format!("\"{}\" cannot be verified by TLS", self.host)).source_error(error)
        })
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("place", &self.place())
            .field("tls", &self.tls.is_some())
            .field("prefix", &self.prefix)
            .field("request_limit", &self.limit)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Reads `etcd://` or `etcds://[user:password@]host[:port][,host[:port]…][?prefix=…&ttl=…&max_ttl=…&ca=…]`.
    fn from_url(text: &str) -> Result<Options> {
        let url = Url::of(text, &["etcd", "etcds"], &[], &[])?;
        if url.path.len() > 1 {
            return Err(invalid("the URL has a path behind its members").advice("write ?prefix=PATH"));
        }
        let members: Vec<_> =
            url.servers(PORT)?.into_iter().map(|(host, port)| Member { host, port }).collect();
        if members.len() > MOST_MEMBERS {
            return Err(invalid(format!("the URL names more than {MOST_MEMBERS} members")));
        }
        if url.user.is_empty() != url.password.is_none() {
            return Err(
                invalid("the URL has a login without user or password").advice("write user:password@")
            );
        }
        let login =
            url.password.clone().map(|password| Credentials { user: Some(url.user.clone()), password });
        let options = Options {
            members,
            tls: None,
            credentials: Arc::new(move || login.clone()),
            prefix: url::checked_prefix(url.prefix())?,
            limit: url.limit()?,
            connect_limit: url.limit()?,
            longest_term: url.longest_term(Duration::from_secs(1), LONGEST_TERM)?,
        };
        Ok(tls_settings(&url)?.into_iter().fold(options, Options::tls))
    }

    /// Speaks TLS with these settings.
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Options {
        let mut config = rustls::ClientConfig::clone(&config);
        // Servers that speak more than one protocol on a port ask which one is wanted.
        config.alpn_protocols = vec![b"h2".to_vec()];
        self.tls = Some(Arc::new(config));
        self
    }

    /// Asks for user and password at each login, so that they may change.
    pub fn credentials(mut self, ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Options {
        self.credentials = Arc::new(ask);
        self
    }

    /// Puts a text before every name on the server.
    ///
    /// # Errors
    /// `Invalid` for control characters or more than 256 bytes.
    pub fn prefix(mut self, prefix: &str) -> Result<Options> {
        self.prefix = url::checked_prefix(prefix)?;
        Ok(self)
    }

    /// How long a request, or a connect, may take: two seconds unless said. At least 10 ms.
    pub fn request_limit(mut self, limit: Duration) -> Options {
        self.limit = url::request_limit(limit);
        self.connect_limit = self.limit;
        self
    }

    /// Connects. Requests and renewals run where `background` says; give it to the client, too.
    ///
    /// # Errors
    /// As [`open`], without those about URLs.
    pub async fn connect(self, background: &Background) -> Result<Etcd> {
        // What is asked here leaves nothing behind.
        self.connect_inner(background).await.map_err(|error| named("connect")(error.surely()))
    }

    async fn connect_inner(self, background: &Background) -> Result<Etcd> {
        let (prefix, longest_term) = (self.prefix.clone(), self.longest_term);
        let renewals = Connection::new(self.for_renewals(), background.renewals(), background);
        let requests = Connection::new(self, background.requests(), background);
        requests.connect().await?;
        requests.check_login().await?;
        // Before it is needed: to a distant server it takes longer than a short term.
        renewals.connect().await?;
        // What a server grants to one who asks for less. It ends by itself.
        let shortest_term = leases::grant(1, &requests, background).await?.term;
        if longest_term < shortest_term {
            let what = format!(
                "max_ttl in the URL is shorter than the shortest term of this server, {shortest_term:?}"
            );
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        let promises = Promises { shortest_term, longest_term, ..promises() };
        let store = Store::new(background, &prefix, promises, (requests, renewals));
        let batched = Batched::new(store.clone(), &prefix, background);
        // It is new, so nothing is there yet.
        let _ = store.mailboxes.set(batched.mailboxes());
        Ok(Etcd { store, batched })
    }

    /// For the connection of renewals: half of the time limit. A renewal can be repeated at any time, so
    /// a silent connection is given up early, before it costs the leases; but not before a slow server has answered.
    fn for_renewals(&self) -> Options {
        Options { limit: self.limit / 2, ..self.clone() }
    }

    /// Where the cluster is, for people.
    fn place(&self) -> String {
        self.members.iter().map(Member::to_string).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read() {
        let url = "etcd://u%40x:p%3Aw@one,two.example:7000,[::1]:5/?prefix=app%2F&ttl=10s&max_ttl=1h";
        let options = Options::from_url(url).unwrap();
        assert_eq!(options.place(), "one:2379,two.example:7000,[::1]:5");
        assert_eq!((options.prefix.as_str(), options.longest_term), ("app/", Duration::from_secs(3600)));
        let login = (options.credentials)().unwrap();
        assert_eq!((login.user.as_deref(), login.password.as_str()), (Some("u@x"), "p:w"));
        assert!(options.tls.is_none() && !format!("{options:?}").contains("p:w"));
        assert!((Options::from_url("etcd://h").unwrap().credentials)().is_none());
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("http://u:secret@h", "etcd://"),
            ("etcd:u:secret@h", "etcd://"),
            ("etcd://u:secret@", "host"),
            ("etcd://u:secret@h,", "host"),
            ("etcd://u:secret@h:99999", "port"),
            ("etcd://u:secret@h/path", "member"),
            ("etcd://secret@h", "without user"),
            ("etcd://:secret@h", "without user"),
            ("etcd://u:secret@h?prefx=a", "prefx"),
            ("etcd://u:secret@h?ca=/x", "etcds"),
            ("etcds://u:secret@h?ca=/does/not/exist", "/does/not/exist"),
            ("etcd://u:secret@h?max_ttl=5", "duration"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            let message = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(message.contains(part), "{url}: {message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
