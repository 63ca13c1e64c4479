//! The builder, in which all choices for a client combine.

use std::collections::BTreeMap;
use std::fmt;
#[cfg(feature = "_tls")]
use std::sync::Arc;
use std::time::Duration;

use super::Tenure;
use super::init::{Ready, init_with};
use super::lazy::Lazy;
use super::retry_once::retry_once;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::lookup::after_lookups;
use crate::base::time::{DEFAULT_TIMEOUT, check_ttl};
use crate::base::url::environment::url_from_env;
use crate::base::url::password::check_login;
use crate::base::url::query::{duration_in, with_parameters};
use crate::base::url::schemes::spelled;
#[cfg(feature = "_servers")]
use crate::engine_common::credentials::{Credentials, Provider};
use crate::engine_common::settings::Settings;
#[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx-postgres")))]
use crate::engine_common::sqlx_pool::Pool;
use crate::policy::Retry;
use crate::registry;

/// The settings of a client. Create them with [`Tenure::builder`], and finish with [`connect`](Builder::connect).
///
/// Name the store with [`url`](Builder::url), [`url_from_env`](Builder::url_from_env), or the settings of an sqlx pool.
/// The last of these calls counts. All other choices are optional, and combine in any order on every engine. If an
/// engine cannot honor a choice, connecting fails with an error that names it.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tenure::{Retry, Tenure};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = Tenure::builder()
///     .url("memory:")
///     .default_ttl(Duration::from_secs(10))
///     .retry(Retry::default())
///     .connect()
///     .await?;
/// assert_eq!(tenure.default_ttl(), Duration::from_secs(10));
/// # tenure.close().await }
/// ```
#[doc(alias("Config", "Options", "ClientBuilder"))]
#[derive(Clone)]
#[must_use]
pub struct Builder {
    store: Option<Store>,
    parameters: Vec<(String, String)>,
    /// The name of each parameter, with the call that last set it.
    setters: BTreeMap<String, String>,
    settings: Settings,
    retry: Option<Retry>,
    is_lazy: bool,
    /// The error of an attempt that the program has made, which replaces the first attempt of a lazy client.
    earlier_failure: Option<Error>,
    background: fn() -> Result<Background>,
}

/// Where the store's address comes from.
#[derive(Clone)]
enum Store {
    Url(String),
    Environment,
    #[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx-postgres")))]
    Pool(Box<Pool>),
}

impl Tenure {
    /// Starts building a client, for choices that [`connect`](crate::connect()) and its URL cannot express. See
    /// [`Builder`] for an example.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Default for Builder {
    fn default() -> Builder {
        Builder {
            store: None,
            parameters: Vec::new(),
            setters: BTreeMap::new(),
            settings: Settings::default(),
            retry: None,
            is_lazy: false,
            earlier_failure: None,
            background: Background::threads,
        }
    }
}

impl Builder {
    /// Sets the store's URL. [`connect`](crate::connect()) documents the syntax.
    pub fn url(mut self, url: impl AsRef<str>) -> Builder {
        self.store = Some(Store::Url(url.as_ref().to_owned()));
        self
    }

    /// Takes the URL from `TENURE_URL` when connecting. If that variable is unset or empty, the URL is read from the
    /// file that `TENURE_URL_FILE` names.
    ///
    /// Put a URL that has a password in the file, because other programs of the same user and crash reports can see the
    /// environment. A warning is logged if such a file is readable by every user. Each new connection reads the login
    /// in that file again, so a password can be rotated.
    pub fn url_from_env(mut self) -> Builder {
        self.store = Some(Store::Environment);
        self
    }

    /// Follows a rotated login, for a program that has itself read `url` from the file at `path`.
    #[doc(hidden)]
    pub fn url_file(self, path: Option<&str>, url: &str) -> Builder {
        Builder { settings: self.settings.with_url_file(path, url), ..self }
    }

    /// Uses the server, login, database, startup options and TLS settings of an application's PostgreSQL pool. The
    /// client opens its own connections, so that an exhausted pool cannot delay a renewal.
    ///
    /// The TLS mode means what it means in sqlx: `Prefer` and `Require` do not verify the server. In the modes that do,
    /// a root certificate replaces the system's certificates. Without one, they all verify the host name.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(pool: sqlx::PgPool) -> tenure::Result<()> {
    /// let builder = tenure::Tenure::builder().sqlx_postgres(&pool.connect_options()).parameter("schema", "locks");
    /// builder.init().await?;
    /// let tenure = builder.connect().await?;
    /// # tenure.close().await }
    /// ```
    #[cfg(all(feature = "postgres", feature = "sqlx-postgres"))]
    #[doc(alias("PgPool", "pool"))]
    pub fn sqlx_postgres(mut self, options: &sqlx::postgres::PgConnectOptions) -> Builder {
        self.store = Some(Store::Pool(Box::new(Pool::postgres(options))));
        self
    }

    /// Uses the server, login, database and TLS settings of an application's MySQL pool, which
    /// `MySqlPool::connect_options` returns. The client opens its own connections, so that an exhausted pool cannot
    /// delay a renewal.
    ///
    /// The TLS mode means what it means in sqlx: `Preferred` and `Required` do not verify the server. In the modes that
    /// do, a root certificate replaces the system's certificates. Without one, they all verify the host name.
    #[cfg(feature = "mysql")]
    #[doc(alias("MySqlPool", "pool"))]
    pub fn sqlx_mysql(mut self, options: &sqlx::mysql::MySqlConnectOptions) -> Builder {
        self.store = Some(Store::Pool(Box::new(Pool::mysql(options))));
        self
    }

    /// Sets a parameter of the URL, such as `schema`, and replaces any value that the URL has for it. Pass the value
    /// without percent-encoding. An unknown parameter is rejected when connecting.
    #[doc(alias = "schema")]
    pub fn parameter(self, name: impl Into<String>, value: impl Into<String>) -> Builder {
        let name = name.into();
        let setter = format!("Builder::parameter({name:?})");
        self.set_parameter(setter, name, value.into())
    }

    /// Sets the text that precedes every key in the store, and replaces `prefix` in the URL. Clients with different
    /// prefixes do not exclude each other. SQLite and the memory engine have no prefix, and reject it when connecting.
    #[doc(alias = "namespace")]
    pub fn prefix(self, prefix: impl Into<String>) -> Builder {
        self.set_parameter("Builder::prefix".to_owned(), "prefix".to_owned(), prefix.into())
    }

    /// Sets the timeout of a request or a step of a login, and replaces `timeout` in the URL. It must be from 10 ms
    /// to 1 h, and is 2 s by default. SQLite and the memory engine have no server, and reject it when connecting.
    #[doc(alias = "timeout")]
    pub fn request_timeout(self, timeout: Duration) -> Builder {
        let millis = timeout.as_nanos().div_ceil(1_000_000).min(u64::MAX.into());
        self.set_parameter("Builder::request_timeout".to_owned(), "timeout".to_owned(), format!("{millis}ms"))
    }

    fn set_parameter(mut self, setter: String, name: String, value: String) -> Builder {
        self.setters.insert(name.clone(), setter);
        self.parameters.push((name, value));
        self
    }

    /// Sets the TTL of locks that do not set [`Lock::ttl`](crate::Lock::ttl). It takes precedence over `ttl` in the
    /// URL. Without either, the TTL is 30 s, clamped to the engine's bounds.
    pub fn default_ttl(mut self, ttl: Duration) -> Builder {
        self.settings.default_ttl = Some(ttl);
        self
    }

    /// Retries connecting while the store is unavailable, for a service that may start before its store. Other errors
    /// are returned immediately. By default, an attempt that fails within the request timeout is repeated once.
    pub fn retry(mut self, retry: Retry) -> Builder {
        self.retry = Some(retry);
        self
    }

    /// Returns a client even if the store is still unavailable after the last attempt, for a service that must start
    /// while its store is down. The same goes for a database that [lacks Tenure's tables](Error::is_schema_missing). A
    /// malformed URL or a rejected password still fails, because waiting cannot fix it.
    ///
    /// The client keeps connecting in the background. Until it succeeds, an acquire fails with the last error of
    /// connecting, or follows the lock's [policy](crate::Lock::policy). After such a start, [`Tenure::guarantees`]
    /// returns the general guarantees of the engine rather than those of the particular server.
    pub fn lazy(mut self) -> Builder {
        self.is_lazy = true;
        self
    }

    /// Like [`lazy`](Builder::lazy), for a program whose own attempt has just failed with `error`. Connecting then
    /// continues only in the background.
    #[doc(hidden)]
    pub fn lazy_after(self, error: Error) -> Builder {
        Builder { earlier_failure: Some(error), ..self.lazy() }
    }

    /// Runs requests on the Tokio runtime that calls [`connect`](Builder::connect), which needs I/O and time enabled.
    /// Renewals keep their dedicated thread.
    ///
    /// On a current-thread runtime, this saves two thread switches per request. In return, requests stall while that
    /// runtime is blocked or idle. After it has shut down, calls fail with `Closed`, and a lock expires one TTL after
    /// its lease was dropped. On SQLite and in memory, later calls move to the renewal thread. The runtime of
    /// [`blocking::wait`](crate::blocking::wait) cannot serve a client.
    #[doc(alias = "runtime")]
    pub fn current_runtime(mut self) -> Builder {
        self.background = Background::current_runtime;
        self
    }

    /// Requires TLS with this configuration, whatever the scheme of the URL.
    ///
    /// Connecting fails if the URL or the pool names certificates or disables TLS, because one of the two would be
    /// ignored. Code in the configuration, such as a certificate verifier, runs on the client's threads and must not
    /// block. A panic in it fails one attempt to connect.
    #[cfg(feature = "_tls")]
    #[doc(alias("ssl", "mtls", "rustls"))]
    pub fn tls(mut self, config: impl Into<Arc<rustls::ClientConfig>>) -> Builder {
        self.settings.tls = Some(config.into());
        self
    }

    /// Calls `provider` for the credentials of each attempt to connect, and on etcd for each login. They replace the
    /// password in the URL, and its user too if they name one. Sentinels still use `sentinel_password` from the URL.
    ///
    /// An error, a panic or a hang fails one attempt with `Unavailable`, and the next attempt calls the provider again.
    /// The message repeats the provider's error, which therefore must not contain a secret.
    ///
    /// A client has several connections, so calls can overlap, and an expensive provider should cache its token. A call
    /// has three quarters of the request timeout. If it answers later, its answer serves the attempts of the next 10 s.
    /// Each call runs on its own thread within the client's Tokio runtime, so it cannot delay a renewal by blocking.
    ///
    /// On S3, the user is the access key ID and the password is its secret. They replace the credentials of the AWS
    /// configuration. The provider is called when connecting, every 5 minutes, and after the store has rejected the
    /// keys.
    ///
    /// # Examples
    /// ```no_run
    /// use tenure::{Credentials, Tenure};
    ///
    /// # async fn example() -> tenure::Result<()> {
    /// let tenure = Tenure::builder()
    ///     .url("rediss://orders@cache.internal")
    ///     .credentials(|| async {
    ///         let token = tokio::fs::read_to_string("/run/secrets/token").await?;
    ///         Ok(Credentials::password(token.trim_end()))
    ///     })
    ///     .connect()
    ///     .await?;
    /// # tenure.close().await }
    /// ```
    #[cfg(feature = "_servers")]
    #[doc(alias("password", "auth", "iam"))]
    pub fn credentials<F>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Builder
    where
        F: Future<Output = Result<Credentials, Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        use futures_util::TryFutureExt as _;

        self.settings.provider = Some(Provider::new(move || provider().map_ok(Some)));
        self
    }

    /// Connects to the store.
    ///
    /// # Errors
    /// - `Invalid` if no store is named, the URL is malformed, two choices conflict, or the TTL or the retry policy is
    ///   out of bounds.
    /// - `Denied` if the store rejects the login, or a required permission is missing.
    /// - `Unsupported` if the engine cannot honor a choice, the store's version is too old, or a database lacks the
    ///   tables that [`init`](Builder::init) creates and the client is not lazy.
    /// - `Unavailable` if the store cannot be reached or the credentials provider fails, unless the client is
    ///   [`lazy`](Builder::lazy).
    ///
    /// # Cancel safety
    /// Connecting acquires nothing. Dropping the future closes any connections that it opened.
    #[doc(alias = "build")]
    pub async fn connect(self) -> Result<Tenure> {
        self.start().await.map_err(|error| self.naming_setters(error).operation("connect"))
    }

    /// Creates the SQL schema as [`init`](crate::init()) does, with this builder's store, parameters, TLS configuration
    /// and credentials. It follows the [`retry`](Builder::retry) policy, but is never lazy.
    ///
    /// # Errors
    /// As for [`init`](crate::init()) and [`connect`](Builder::connect).
    ///
    /// # Cancel safety
    /// A request that was sent is executed as a whole or not at all.
    #[doc(alias("migrate", "create_schema"))]
    pub async fn init(&self) -> Result<Ready> {
        self.create_schema().await.map_err(|error| self.naming_setters(error).operation("init"))
    }

    /// Makes a message about a parameter name the call that set it, because the user's URL does not have that value.
    fn naming_setters(&self, error: Error) -> Error {
        self.setters.iter().fold(error, |error, (name, setter)| {
            // The space keeps `ttl` from matching `max_ttl`.
            let in_the_url = format!(" {name} in the URL");
            let setter = format!(" {setter}");
            error.reworded(|text| format!(" {text}").replace(&in_the_url, &setter).split_off(1))
        })
    }

    async fn start(&self) -> Result<Tenure> {
        let (url, settings) = self.resolve()?;
        let url_ttl = duration_in(&url, "ttl")?;
        let background = (self.background)()?;
        prepare_runtime(&url, &background)?;
        let open = || registry::open(&url, &settings, &background);
        let attempt = || async {
            // A lazy client must start without delay, and its later attempts use the lookups.
            if self.is_lazy { open().await } else { after_lookups(&background, open).await }
        };
        let opened = match &self.earlier_failure {
            Some(error) => Err(error.clone()),
            None => self.retrying(&url, &background, attempt).await,
        };
        let engine = match opened {
            Err(error) if self.is_lazy && (error.is_unavailable() || error.is_schema_missing()) => {
                tracing::warn!(%error, "the client has started without its store, and keeps connecting");
                Lazy::open(&url, settings.clone(), &background, error)?
            }
            opened => opened?,
        };
        let guarantees = engine.guarantees();
        let advice = if settings.default_ttl.is_some() {
            "change Builder::default_ttl"
        } else {
            "change ttl in the URL"
        };
        let ttl = settings.default_ttl.or(url_ttl).map(|ttl| check_ttl(ttl, &guarantees)).transpose();
        let ttl = ttl.map_err(|error| error.engine(guarantees.engine).advice(advice))?;
        Ok(Tenure::assemble(engine, background, ttl))
    }

    async fn create_schema(&self) -> Result<Ready> {
        let (url, settings) = self.resolve()?;
        let background = Background::threads()?;
        let init = || init_with(&url, &settings, &background);
        self.retrying(&url, &background, || after_lookups(&background, init)).await
    }

    /// Repeats `attempt` according to the retry policy while the store is unavailable.
    async fn retrying<T, F>(&self, url: &str, background: &Background, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let Some(retry) = self.retry else {
            // The engine reports an invalid timeout.
            let timeout = duration_in(url, "timeout").ok().flatten().unwrap_or(DEFAULT_TIMEOUT);
            return retry_once(background, timeout, attempt).await;
        };
        let mut tries = retry.begin()?;
        loop {
            let error = match attempt().await {
                Err(error) if error.kind() == ErrorKind::Unavailable => error,
                result => return result,
            };
            if !tries.wait_for_next(background).await {
                return Err(tries.final_error(error));
            }
        }
    }

    /// Returns the complete URL, and the settings that the engine gets with it.
    fn resolve(&self) -> Result<(String, Settings)> {
        let settings = self.settings.clone();
        let (url, settings) = match &self.store {
            Some(Store::Url(url)) => (spelled(url), settings),
            Some(Store::Environment) => {
                let (url, path) = url_from_env()?;
                (spelled(&url), settings.with_url_file(path.as_deref(), &url))
            }
            #[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx-postgres")))]
            Some(Store::Pool(pool)) => (
                with_parameters(&pool.url, &pool.parameters),
                Settings { pool_tls: pool.tls.clone(), ..settings },
            ),
            None => {
                return Err(Error::new(ErrorKind::Invalid, "the builder names no store")
                    .advice("call url or url_from_env"));
            }
        };
        check_login(&url)?;
        Ok((with_parameters(&url, &self.parameters), settings))
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URL and the parameters may contain secrets.
        f.debug_struct("Builder")
            .field("default_ttl", &self.settings.default_ttl)
            .field("retry", &self.retry)
            .field("lazy", &self.is_lazy)
            .finish_non_exhaustive()
    }
}

/// Rejects the runtime of `blocking::wait` for an engine with a server. That runtime has no I/O, and ends with the
/// call. An engine without a server outlives any other runtime.
fn prepare_runtime(url: &str, background: &Background) -> Result<()> {
    let has_server = !["memory:", "sqlite:", "local:"].iter().any(|scheme| url.starts_with(scheme));
    if has_server && background.callers_runtime().is_some() && crate::blocking::is_inside_wait() {
        let what = "the runtime that was given to `current_runtime` shuts down when `blocking::wait` returns";
        return Err(Error::new(ErrorKind::Closed, what).advice("connect without `current_runtime`"));
    }
    if !has_server && !crate::blocking::is_inside_wait() {
        background.enable_fallback();
    }
    Ok(())
}
