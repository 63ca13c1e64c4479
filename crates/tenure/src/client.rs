//! The client: how it connects to a store, and how it ends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::background::Background;
use crate::core::Core;
use crate::engine::{Engine, Mode, registry};
use crate::error::{Error, ErrorKind, Result};
use crate::lazy::Lazy;
use crate::lock::Lock;
use crate::login::check_login;
use crate::promises::Promises;
use crate::retry::Retry;
use crate::time::{DEFAULT_TERM, check_term, read_span};

/// How long dropping the last handle waits for releases that are under way.
const DROP_PATIENCE: Duration = Duration::from_millis(500);
/// How long `close` waits for what is under way.
const CLOSE_PATIENCE: Duration = Duration::from_secs(5);

/// Connects to the store that a URL names.
///
/// | URL | engine | feature |
/// | --- | --- | --- |
/// | `memory:` | this client only, for tests and examples | always there |
/// | `redis://` `rediss://[user:password@]host[:port][/database]` | one Redis server | `redis` |
/// | `redis+unix://[user:password@]/path` | one Redis server, over its socket on this machine | `redis` |
/// | `redis+sentinel://` `rediss+sentinel://[user:password@]host[:port],host[:port]…[/database]?master=NAME` | the Redis server that its sentinels name | `redis` |
/// | `redis+cluster://` `rediss+cluster://[user:password@]host[:port][,host[:port]…]` | a Redis Cluster | `redis` |
/// | `redlock://` `redlocks://[user:password@]host[:port],host[:port],host[:port]…` | several independent Redis servers | `redis` |
/// | `sqlite:PATH` | a file, shared by the processes of one machine | `sqlite` |
/// | `postgres://[user[:password]@]host[:port]/database` | PostgreSQL | `postgres` |
/// | `mysql://[user[:password]@]host[:port]/database` | MySQL or MariaDB | `mysql` |
/// | `etcd://` `etcds://[user:password@]host[:port][,host[:port]…]` | etcd | `etcd` |
/// | `zk://` `zks://[user:password@]host[:port][,host[:port]...][/path]` | a ZooKeeper ensemble | `zookeeper` |
///
/// Valkey is written as Redis is, or with `valkey` in place of `redis`. Parameters follow a `?`. `ttl=10s` is known to all engines: the term of this client's locks where
/// [`Lock::ttl`] says nothing. `timeout=500ms` is how long a server may take to answer. The others are on each engine's page.
///
/// # Errors
/// `Invalid` for a URL that is not understood or a `ttl` that the engine cannot keep, `Denied` if the
/// store refuses the login or a right that is needed, `Unsupported` if the store is too old,
/// `Unavailable` if it cannot be reached.
///
/// # Cancel safety
/// Nothing is stored by connecting; dropping the future closes what was opened.
pub async fn connect(url: impl AsRef<str>) -> Result<Tenure> {
    let url = url.as_ref();
    connect_on(url, Background::threads, Some(&Retry::ONCE)).await.map_err(|error| error.operation("connect"))
}

/// As [`connect`], again as `retry` says while the store is `Unavailable`: for a service that may start
/// before its store.
///
/// # Errors
/// As [`connect`]: what the last try met, with how many there were. All but `Unavailable` ends it at once, as
/// does a policy that is out of bounds (`Invalid`).
///
/// # Cancel safety
/// As [`connect`].
pub async fn connect_retrying(url: impl AsRef<str>, retry: &Retry) -> Result<Tenure> {
    let connecting = connect_on(url.as_ref(), Background::threads, Some(retry));
    connecting.await.map_err(|error| error.operation("connect"))
}

/// As [`connect`], but a store that cannot be reached is no failure: for a service that must start while its store is down.
/// The client goes on connecting, and until it has, whoever acquires meets an outage: `Unavailable` at once, or what the
/// lock's [policy](Lock::policy) says.
///
/// [`Tenure::promises`] are those of the kind of store then, whatever the server itself would say.
///
/// # Errors
/// As [`connect`], but for `Unavailable`: no waiting mends a wrong URL or password.
///
/// # Cancel safety
/// As [`connect`].
pub async fn connect_lazy(url: impl AsRef<str>) -> Result<Tenure> {
    let connecting = connect_on(url.as_ref(), Background::threads, None);
    connecting.await.map_err(|error| error.operation("connect"))
}

/// As [`connect`], with requests on the tokio runtime it is called in: faster on a current-thread runtime,
/// at a price that [`Background::beside_the_caller`] tells.
///
/// # Errors
/// As [`connect`]; `Internal` outside a tokio runtime.
///
/// # Cancel safety
/// As [`connect`].
pub async fn connect_beside(url: impl AsRef<str>) -> Result<Tenure> {
    let connecting = connect_on(url.as_ref(), Background::beside_the_caller, Some(&Retry::ONCE));
    connecting.await.map_err(|error| error.operation("connect"))
}

/// A URL with our name for its scheme, where Valkey, MariaDB, JDBC, SQLAlchemy, Django or Rails have their own.
#[must_use]
pub fn spelled(url: &str) -> String {
    // The name of a file may end with a blank.
    let url = if url.starts_with("sqlite:") { url } else { bare(url) };
    let url = url.strip_prefix("jdbc:").unwrap_or(url);
    let Some((scheme, rest)) = url.split_once(':') else { return url.to_owned() };
    match scheme.split('+').next().unwrap_or_default() {
        "valkey" | "valkeys" => url.replacen("valkey", "redis", 1),
        "postgresql" | "postgis" => format!("postgresql:{rest}"),
        "mysql" | "mysql2" | "mariadb" => format!("mysql:{rest}"),
        "zookeeper" => format!("zk:{rest}"),
        _ => url.to_owned(),
    }
}

/// Without blanks around it, and without the quotes that some readers of env files keep.
pub(crate) fn bare(text: &str) -> &str {
    let text = text.trim();
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}

/// Without `retry` a store that is away is connected to later.
async fn connect_on(
    url: &str,
    background: fn() -> Result<Background>,
    retry: Option<&Retry>,
) -> Result<Tenure> {
    let url = &*spelled(url);
    check_login(url)?;
    let (ttl, mut tries) = (ttl_of(url)?, retry.map(Retry::begin).transpose()?);
    let background = background()?;
    let engine = loop {
        match registry::open(url, &background).await {
            Ok(engine) => break engine,
            Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error),
            Err(error) => {
                let Some(tries) = &mut tries else { break Lazy::open(url, &background, error)? };
                if !tries.again(&background).await {
                    return Err(tries.in_vain(error));
                }
            }
        }
    };
    let promises = engine.promises();
    let named = ttl.map(|ttl| check_term(ttl, &promises)).transpose();
    let named = named.map_err(|error| error.engine(promises.engine).advice("change ttl in the URL"))?;
    Ok(Tenure::assemble(engine, background, named))
}

/// What the URL says of the client's default term.
fn ttl_of(url: &str) -> Result<Option<Duration>> {
    let query = url.split('#').next().and_then(|url| url.split_once('?')).map_or("", |(_, query)| query);
    let ttl = query.split('&').filter_map(|part| part.strip_prefix("ttl=")).next_back();
    ttl.map(|text| read_span("ttl", text)).transpose()
}

/// A client of one store. Cheap to clone; all clones share its connections, renewer and queues.
///
/// Dropping the last handle (leases and locks are handles too) waits up to 500 ms for releases
/// that are under way; [`close`](Tenure::close) waits longer and reports.
#[derive(Clone)]
pub struct Tenure(Arc<Handle>);

struct Handle(Arc<Core>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.renewer.close();
        if !self.0.background.drain_blocking(DROP_PATIENCE) {
            tracing::warn!("a release was still under way when the last handle was dropped");
        }
        // Where the runtime of requests is not ours it goes on, and so does what nobody has begun yet.
        for job in self.0.work.close() {
            self.0.background.requests().spawn(job);
        }
        self.0.background.stop();
    }
}

impl Tenure {
    /// A client of an engine that is open already, with two threads of its own.
    ///
    /// # Errors
    /// `Internal` if the threads cannot be started.
    pub fn with_engine(engine: Arc<dyn Engine>) -> Result<Tenure> {
        Ok(Tenure::with_background(engine, Background::threads()?))
    }

    /// A client of an engine, working where `background` says. Give it the one that the engine was
    /// opened with; it ends with the client.
    #[must_use]
    pub fn with_background(engine: Arc<dyn Engine>, background: Background) -> Tenure {
        Tenure::assemble(engine, background, None)
    }

    /// Where nobody named a term, it is as near to the usual one as the engine allows.
    fn assemble(engine: Arc<dyn Engine>, background: Background, named: Option<Duration>) -> Tenure {
        let Promises { shortest_term, longest_term, .. } = engine.promises();
        let default_term = named.unwrap_or(DEFAULT_TERM.min(longest_term).max(shortest_term));
        Tenure(Arc::new(Handle(Core::new(engine, background, default_term))))
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.0.0
    }

    /// Whether both are handles of one client.
    pub(crate) fn is_same(&self, other: &Tenure) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// A lock that one holder has at a time. Nothing is sent until it is acquired; a key that is not
    /// allowed is refused then.
    pub fn mutex(&self, key: impl AsRef<str>) -> Lock {
        Lock::new(self.clone(), key.as_ref(), Mode::Exclusive)
    }

    /// The term of this client's locks where [`Lock::ttl`] says nothing: the `ttl`
    /// of the URL, or 30 s, or what is nearest to that within the engine's bounds.
    #[must_use]
    pub fn default_term(&self) -> Duration {
        self.core().default_term
    }

    /// The engine, to ask it directly.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.core().engine
    }

    /// What the engine promises.
    #[must_use]
    pub fn promises(&self) -> &Promises {
        &self.core().promises
    }

    /// Ends the client: waiting tasks get `Closed`, leases are lost (told so first) and given back.
    ///
    /// # Errors
    /// `Unavailable` if something could not be given back within 5 s; it ends with its term.
    ///
    /// # Cancel safety
    /// What was begun goes on in the background.
    pub async fn close(self) -> Result<()> {
        let core = self.core();
        core.close();
        let patience = core.background.now() + CLOSE_PATIENCE;
        while !core.background.is_idle() {
            if core.background.now() > patience {
                return Err(Error::new(ErrorKind::Unavailable, "something could not be given back in time")
                    .operation("close")
                    .engine(core.promises.engine)
                    .advice("it ends with its term"));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

impl fmt::Debug for Tenure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tenure").field("engine", &self.core().engine).finish_non_exhaustive()
    }
}
