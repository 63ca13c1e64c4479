//! The connections that use one set of credentials.
//!
//! The pool of `hyper` cannot be told that a connection is unusable. Each request therefore borrows a client of its
//! own, and dropping that client closes its connection.

use std::sync::Arc;

use tenure::internals::unpoisoned::Mutex;

pub(crate) struct Pool {
    new_client: Box<dyn Fn() -> kube::Client + Send + Sync>,
    /// The most recently used one is last. The engine's limit on concurrent requests bounds their number.
    idle: Mutex<Vec<kube::Client>>,
}

/// The connection of one request.
///
/// If the request is abandoned, dropping this also closes all idle connections. The server may have vanished without
/// closing them, and each would cost a renewal a whole timeout. The connections of other requests are kept if they
/// answer, because new handshakes would add to the load of a server that is merely slow.
pub(crate) struct Connection {
    pub(crate) client: kube::Client,
    pool: Arc<Pool>,
    is_finished: bool,
}

impl Pool {
    pub(crate) fn new(new_client: impl Fn() -> kube::Client + Send + Sync + 'static) -> Arc<Pool> {
        Arc::new(Pool { new_client: Box::new(new_client), idle: Mutex::default() })
    }

    pub(crate) fn take(self: &Arc<Pool>) -> Connection {
        let idle = self.idle.lock().pop();
        Connection { client: idle.unwrap_or_else(&self.new_client), pool: self.clone(), is_finished: false }
    }
}

impl Connection {
    /// Keeps the connection for a later request.
    pub(crate) fn finish(mut self) {
        self.is_finished = true;
        self.pool.idle.lock().push(self.client.clone());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_finished {
            self.pool.idle.lock().clear();
        }
    }
}
