//! The connection to the cache, which is replaced when its server stops replying or becomes a replica, and when it
//! breaks after the certificate files have changed.

use std::fmt::Display;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::{
    Client, ClientTlsConfig, Cmd, FromRedisValue, RedisError, Script, ScriptInvocation, TlsCertificates,
};
use tenure::internals::certificate_files::{File, Files, Reloading};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind};
use url::Url;

use crate::cache::CacheError;

/// The timeout of a request, unless the URL sets another one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two reconnections while the address still leads to a replica.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// A key that is written only to see whether the server accepts that. A replica and a full server do not.
const PROBE_KEY: &str = "seckill:{none}:probe";
static PROBE: LazyLock<Script> =
    LazyLock::new(|| Script::new("return redis.call('SET', KEYS[1], '', 'PX', 1)"));

pub(super) struct Connection {
    clients: Reloading<Client>,
    timeout: Duration,
    current: Mutex<Current>,
}

struct Current {
    /// Reconnects by itself if the server closes the socket.
    manager: ConnectionManager,
    /// The client with which the manager connects.
    client: Arc<Client>,
    created: Instant,
}

impl From<RedisError> for CacheError {
    fn from(error: RedisError) -> CacheError {
        CacheError(error.to_string())
    }
}

impl Connection {
    /// Connects. Only a wrong URL or login fails, because a later request connects again.
    pub(super) async fn open(url: &str) -> Result<Connection, CacheError> {
        let (url, timeout) = crate::timeout_parameter::split_off(url);
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let clients = clients_of(&url)?;
        let client = clients.last();
        let current = Current::new(client.clone(), timeout)?;
        let mut manager = current.manager.clone();
        match redis::cmd("PING").exec_async(&mut manager).await {
            Err(error) if !is_wrong_url_or_login(&error) || cannot_serve(&client, timeout).await => {
                tracing::warn!(%error, "the cache is not available yet");
            }
            result => result?,
        }
        // A Sentinel also answers PING.
        let read = redis::cmd("HGET").arg(PROBE_KEY).arg("#filled").exec_async(&mut manager).await;
        if read.is_err_and(|error| error.detail().is_some_and(|reply| reply.starts_with("unknown command"))) {
            return Err(CacheError("this server keeps no data; it may be a Sentinel".to_owned()));
        }
        Ok(Connection { clients, timeout, current: Mutex::new(current) })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, CacheError> {
        Ok(self.send(|mut manager| async move { command.query_async(&mut manager).await }).await?)
    }

    pub(super) async fn invoke<T: FromRedisValue>(
        &self,
        call: &ScriptInvocation<'_>,
    ) -> Result<T, RedisError> {
        self.send(|mut manager| async move { call.invoke_async(&mut manager).await }).await
    }

    /// Like [`invoke`](Connection::invoke), for a script that must not run twice.
    pub(super) async fn invoke_at_most_once<T: FromRedisValue>(
        &self,
        call: &ScriptInvocation<'_>,
    ) -> Result<T, CacheError> {
        Ok(self.send_to_primary(|mut manager| async move { call.invoke_async(&mut manager).await }).await?)
    }

    /// Fails unless the server runs a script that writes. Otherwise it may still answer reads, with stale counts.
    pub(super) async fn check_writable(&self) -> Result<(), CacheError> {
        Ok(self.invoke(&PROBE.key(PROBE_KEY)).await?)
    }

    /// Sends a request, and repeats it once on a new connection if the old one turns out to be closed.
    pub(super) async fn send<T, F>(&self, request: impl Fn(ConnectionManager) -> F) -> Result<T, RedisError>
    where
        F: Future<Output = Result<T, RedisError>>,
    {
        match self.send_to_primary(&request).await {
            Err(error) if error.is_io_error() && !error.is_timeout() => self.send_to_primary(&request).await,
            result => result,
        }
    }

    async fn send_to_primary<T, F>(&self, request: impl Fn(ConnectionManager) -> F) -> Result<T, RedisError>
    where
        F: Future<Output = Result<T, RedisError>>,
    {
        match request(self.manager()).await {
            // The address may lead to the new primary by now. A replica writes nothing, so the request can be repeated.
            Err(error) if is_from_replica(&error) => {
                self.replace_if_older_than(MIN_RECONNECT_INTERVAL).await?;
                request(self.manager()).await
            }
            // A socket that is open but unresponsive would stay so.
            Err(error) if error.is_timeout() => {
                self.replace_if_older_than(self.timeout).await?;
                Err(error)
            }
            // The manager reconnects after these errors, but always with the same certificates.
            Err(error) if error.is_io_error() || error.is_unrecoverable_error() => {
                self.replace_if_certificates_changed().await?;
                Err(error)
            }
            result => result,
        }
    }

    async fn replace_if_certificates_changed(&self) -> Result<(), RedisError> {
        self.clients.current(self.timeout).await;
        let mut current = self.current.lock();
        // Another request may have found even newer files meanwhile.
        let client = self.clients.last();
        if !Arc::ptr_eq(&client, &current.client) {
            *current = Current::new(client, self.timeout)?;
        }
        Ok(())
    }

    fn manager(&self) -> ConnectionManager {
        self.current.lock().manager.clone()
    }

    /// The age keeps the other requests that failed on the old connection from replacing the new one.
    async fn replace_if_older_than(&self, age: Duration) -> Result<(), RedisError> {
        let client = self.clients.current(self.timeout).await;
        let mut current = self.current.lock();
        if current.created.elapsed() > age {
            *current = Current::new(client, self.timeout)?;
        }
        Ok(())
    }
}

impl Current {
    fn new(client: Arc<Client>, timeout: Duration) -> Result<Current, RedisError> {
        let config = ConnectionManagerConfig::new()
            .set_connection_timeout(Some(timeout))
            .set_response_timeout(Some(timeout))
            .set_number_of_retries(1);
        let manager = ConnectionManager::new_lazy_with_config(Client::clone(&client), config)?;
        Ok(Current { manager, client, created: Instant::now() })
    }
}

/// The driver drops the code of an error while it selects a database, so this asks without selecting one.
async fn cannot_serve(client: &Client, timeout: Duration) -> bool {
    let address = client.get_connection_info().clone();
    let settings = address.redis_settings().clone().set_db(0);
    let ping = async {
        let client = Client::open(address.set_redis_settings(settings))?;
        redis::cmd("PING").exec_async(&mut Current::new(Arc::new(client), timeout)?.manager).await
    };
    ping.await.is_err_and(|error| error.code().is_some() && !is_wrong_url_or_login(&error))
}

fn is_wrong_url_or_login(error: &RedisError) -> bool {
    match error.code() {
        // The connection limit has no code of its own.
        _ if error.detail().is_some_and(|detail| detail.contains("max number of clients")) => false,
        Some(code) => matches!(code, "ERR" | "DENIED" | "NOAUTH" | "NOPERM" | "WRONGPASS"),
        None => !error.is_io_error(),
    }
}

fn is_from_replica(error: &RedisError) -> bool {
    // Redis 6 wraps the error of a script in a generic one.
    matches!(error.code(), Some("READONLY" | "MASTERDOWN"))
        || error.detail().is_some_and(|detail| detail.contains("-READONLY"))
}

/// Creates a client that follows its certificate files. Certificates are named as in the URL of a lock store.
pub(super) fn clients_of(text: &str) -> Result<Reloading<Client>, CacheError> {
    let failed = |error: &dyn Display| CacheError(error.to_string());
    let text = tenure::internals::spelled(text);
    tenure::internals::check_login(&text).map_err(|error| failed(&error))?;
    if !text.starts_with("redis://") && !text.starts_with("rediss://") {
        return Client::open(text).map(Reloading::fixed).map_err(unusable_url);
    }
    let ours = tenure::internals::Url::read(&text).map_err(|error| failed(&error))?;
    ours.check_security().map_err(|error| failed(&error))?;
    // The same URL as the driver reads it.
    let mut url = text.parse::<Url>().map_err(|error| failed(&error))?;
    if ours.is_secure().map_err(|error| failed(&error))? {
        let _ = url.set_scheme("rediss");
    }
    if ours.parameter("verify") == Some("no") {
        tracing::warn!("verify=no: an attacker on the network can pose as the cache");
        url.set_fragment(Some("insecure"));
    }
    Reloading::new(&Files::of(&ours), move |files| client_with(url.as_str(), files))
        .map_err(|error| failed(&error))
}

fn client_with(url: &str, files: &Files) -> tenure::Result<Client> {
    files.check()?;
    let read = |file: &Option<File>| file.as_ref().map(File::contents).transpose();
    let root_cert = read(&files.ca)?;
    let cert = read(&files.cert)?;
    let key = read(&files.key)?;
    let unusable = |error| Error::new(ErrorKind::Invalid, unusable_url(error).0);
    if root_cert.is_none() && cert.is_none() {
        return Client::open(url).map_err(unusable);
    }
    // The certificate and its key may be in one file.
    let client_tls = cert.map(|client_cert| ClientTlsConfig {
        client_key: key.unwrap_or_else(|| client_cert.clone()),
        client_cert,
    });
    Client::build_with_tls(url, TlsCertificates { client_tls, root_cert }).map_err(unusable)
}

/// Returns the driver's error for a URL without its detail, which quotes the rejected part and could hold a secret.
fn unusable_url(error: RedisError) -> CacheError {
    let message = error.to_string();
    match error.detail().filter(|detail| !detail.is_empty()) {
        Some(detail) => CacheError(message.replace(detail, "***")),
        None => CacheError(message),
    }
}
