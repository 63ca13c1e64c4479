//! The connections of one client.
//!
//! The pool of `reqwest` cannot be told that a connection is unusable. Each request therefore borrows a
//! `reqwest::Client` of its own, which keeps at most one connection per server. Dropping it closes that connection.

use std::sync::MutexGuard;
use std::time::Duration;

use crate::base::unpoisoned::Mutex;

/// How long an unused connection is kept. It covers the renewals at the default TTL.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum time after which an attempt to connect ends. Requests for credentials have no shorter timeout.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Pool {
    tls: rustls::ClientConfig,
    connect_timeout: Duration,
    /// The most recently used one is last. The engine's limit on concurrent requests bounds their number.
    idle: Mutex<Vec<reqwest::Client>>,
}

/// The connection of one request.
///
/// If the request ends without a reply, dropping this also closes all idle connections. Whatever broke this one has
/// probably broken them too, and each of them would cost another request its timeout.
pub(super) struct Connection<'a> {
    pub(super) client: reqwest::Client,
    pool: &'a Pool,
    was_answered: bool,
}

impl Pool {
    pub(super) fn new(mut tls: rustls::ClientConfig, timeout: Duration) -> Pool {
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Pool { tls, connect_timeout: timeout.max(MIN_CONNECT_TIMEOUT), idle: Mutex::default() }
    }

    pub(super) fn take(&self) -> reqwest::Result<Connection<'_>> {
        let idle = self.idle().pop();
        let client = idle.map_or_else(|| self.new_client(), Ok)?;
        Ok(Connection { client, pool: self, was_answered: false })
    }

    fn new_client(&self) -> reqwest::Result<reqwest::Client> {
        reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .connect_timeout(self.connect_timeout)
            .pool_max_idle_per_host(1)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .user_agent(concat!("tenure/", env!("CARGO_PKG_VERSION")))
            .build()
    }

    fn idle(&self) -> MutexGuard<'_, Vec<reqwest::Client>> {
        self.idle.lock()
    }
}

impl Connection<'_> {
    /// Keeps the connection for a later request.
    pub(super) fn reuse(mut self) {
        self.was_answered = true;
        self.pool.idle().push(self.client.clone());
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
