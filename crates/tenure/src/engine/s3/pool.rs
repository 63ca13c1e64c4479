//! The connections of one client.
//!
//! The pool of `reqwest` cannot be told that a connection is unusable. Each request therefore borrows a
//! `reqwest::Client` of its own, which keeps at most one connection per server. Dropping it closes that connection.
//!
//! A client reconnects by itself, but its TLS configuration is fixed. It therefore fails to connect once the
//! certificate files have changed, and the request takes a new client.

use std::error::Error as StdError;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tower_service::Service;

use crate::base::lookup;
use crate::base::unpoisoned::Mutex;
use crate::engine_common::tls::TlsConfig;

/// How long an unused connection is kept. It covers the renewals at the default TTL.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum time after which an attempt to connect ends. Requests for credentials have no shorter timeout.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Pool {
    tls: TlsConfig,
    /// The request timeout.
    timeout: Duration,
    /// The most recently used one is last. The engine's limit on concurrent requests bounds their number.
    idle: Mutex<Vec<Idle>>,
}

#[derive(Debug)]
struct Idle {
    client: reqwest::Client,
    tls: Arc<rustls::ClientConfig>,
}

/// The connection of one request.
///
/// If the request ends without a reply, dropping this also closes all idle connections. Whatever broke this one has
/// probably broken them too, and each of them would cost another request its timeout.
pub(super) struct Connection<'a> {
    pub(super) client: reqwest::Client,
    /// The configuration with which the client was built.
    tls: Arc<rustls::ClientConfig>,
    pool: &'a Pool,
    was_answered: bool,
}

impl Pool {
    pub(super) fn new(tls: TlsConfig, timeout: Duration) -> Pool {
        Pool { tls, timeout, idle: Mutex::default() }
    }

    pub(super) fn take(&self) -> reqwest::Result<Connection<'_>> {
        let idle = self.idle().pop();
        let Idle { client, tls } = idle.map_or_else(|| self.new_client(), Ok)?;
        Ok(Connection { client, tls, pool: self, was_answered: false })
    }

    fn new_client(&self) -> reqwest::Result<Idle> {
        let tls = self.tls.last();
        let mut config = rustls::ClientConfig::clone(&tls);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let check = FileCheck { source: self.tls.clone(), used: tls.clone(), timeout: self.timeout };
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .connector_layer(tower_layer::layer_fn(move |inner| Checked { inner, check: check.clone() }))
            .dns_resolver(Resolver)
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .connect_timeout(self.timeout.max(MIN_CONNECT_TIMEOUT))
            .pool_max_idle_per_host(1)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .user_agent(concat!("tenure/", env!("CARGO_PKG_VERSION")))
            .build()?;
        Ok(Idle { client, tls })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock()
    }
}

impl Connection<'_> {
    /// Whether the certificate files have changed since the client was built.
    pub(super) fn is_outdated(&self) -> bool {
        !Arc::ptr_eq(&self.tls, &self.pool.tls.last())
    }

    /// Keeps the connection for a later request.
    pub(super) fn reuse(mut self) {
        self.was_answered = true;
        self.pool.idle().push(Idle { client: self.client.clone(), tls: self.tls.clone() });
    }

    /// Closes only this connection.
    pub(super) fn close(mut self) {
        self.was_answered = true;
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if !self.was_answered {
            self.pool.idle().clear();
        }
    }
}

/// Uses the lookups that outlive a request.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(lookup::resolve(name.as_str(), 0).await?.into_iter()) as Addrs) })
    }
}

#[derive(Clone)]
struct FileCheck {
    source: TlsConfig,
    used: Arc<rustls::ClientConfig>,
    timeout: Duration,
}

/// A connector that reads the certificate files first, and fails if they have changed.
#[derive(Clone)]
struct Checked<S> {
    inner: S,
    check: FileCheck,
}

impl<S, Target> Service<Target> for Checked<S>
where
    S: Service<Target, Error = Box<dyn StdError + Send + Sync>, Future: Send> + Clone + Send + 'static,
    Target: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Target) -> Self::Future {
        let Checked { mut inner, check } = self.clone();
        Box::pin(async move {
            if !Arc::ptr_eq(&check.source.current(check.timeout).await, &check.used) {
                return Err("the certificate files have changed".into());
            }
            std::future::poll_fn(|context| inner.poll_ready(context)).await?;
            inner.call(target).await
        })
    }
}
