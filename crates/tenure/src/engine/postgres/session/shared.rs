//! The state that the engine, its workers and its control session share.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tokio::sync::{Notify, mpsc, watch};
use tokio_postgres::{Client, Row};

use super::Value;
use super::backend::Backend;
use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::request_slots::RequestSlots;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::engine::postgres::Options;
use crate::engine::postgres::failure::{failure, is_read_only};
use crate::engine_common::events::EventSender;
use crate::engine_common::login::while_answered;
use crate::engine_common::sql::errors::unavailable;

/// How many queries the control session pipelines. The server executes them in turn, within one timeout.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// What all sessions of one client have in common.
pub(super) struct Shared {
    pub(super) options: Options,
    /// The channel on which the client receives notifications.
    pub(super) channel: String,
    pub(super) host: String,
    pub(super) background: Background,
    /// The ID of the advisory lock that shows other clients that this one is alive.
    pub(super) liveness_lock: AtomicI64,
    /// The core's callback for loss hints.
    pub(super) events: EventSender,
    /// The connection of the control session, or `None` while that session is being replaced.
    pub(super) client: watch::Sender<Option<Arc<Client>>>,
    queries: RequestSlots,
    /// Why the last attempt to replace the control session failed, until one succeeds.
    reopen_error: Mutex<Option<Error>>,
    /// Asks the control session to check that it is alive and that its server still accepts writes.
    pub(super) health_check: Notify,
    /// Abandoned sessions, which the control session must terminate.
    abandoned: mpsc::UnboundedSender<Backend>,
}

impl Shared {
    pub(super) fn new(
        options: Options,
        background: &Background,
        abandoned: mpsc::UnboundedSender<Backend>,
    ) -> Shared {
        Shared {
            channel: format!("tenure_{}", background.owner()),
            host: crate::base::process::label(),
            background: background.clone(),
            options,
            liveness_lock: AtomicI64::new(0),
            events: EventSender::default(),
            client: watch::Sender::new(None),
            queries: RequestSlots::new(MAX_CONCURRENT_QUERIES, background),
            reopen_error: Mutex::default(),
            health_check: Notify::new(),
            abandoned,
        }
    }

    /// Runs `work`, and returns `None` if it has not finished by the deadline.
    pub(super) async fn with_deadline<T>(
        &self,
        deadline: Moment,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.background.sleep_until(deadline) => None,
        }
    }

    /// Applies the request timeout to each step of `work`, which opens a session.
    pub(super) async fn with_open_timeout<T: Send>(
        &self,
        work: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        while_answered(self.options.timeout, work, not_opened).await
    }

    pub(super) fn liveness_lock(&self) -> i64 {
        self.liveness_lock.load(Ordering::Acquire)
    }

    /// Runs a query in the control session, and waits for that session if it is being replaced. `@` stands for the
    /// schema.
    pub(super) async fn query(&self, text: &str, values: &[Value<'_>]) -> Result<Vec<Row>> {
        self.query_verbatim(&self.options.sql(text), values).await
    }

    pub(super) async fn query_verbatim(&self, sql: &str, values: &[Value<'_>]) -> Result<Vec<Row>> {
        self.queries.run(self.send_query(sql, values)).await
    }

    async fn send_query(&self, sql: &str, values: &[Value<'_>]) -> Result<Vec<Row>> {
        let running = async {
            let client = self.client.subscribe().wait_for(Option::is_some).await.ok()?.clone()?;
            Some(client.query_typed(sql, values).await.map_err(failure))
        };
        let reply = self.with_deadline(self.background.now() + self.options.timeout, running).await.flatten();
        if reply.as_ref().is_none_or(|reply| reply.as_ref().is_err_and(is_read_only)) {
            self.health_check.notify_one();
        }
        reply.ok_or_else(|| self.no_reply().maybe())?
    }

    /// Returns the error for a query that timed out, with its cause if the query had no session.
    fn no_reply(&self) -> Error {
        match &*self.reopen_error.lock() {
            Some(cause) => unavailable(format!("no session could be opened: {}", cause.what())),
            None => unavailable("the database did not reply in time"),
        }
    }

    pub(super) fn set_reopen_error(&self, error: Option<Error>) {
        *self.reopen_error.lock() = error;
    }

    /// Asks the control session to terminate an abandoned session.
    pub(super) fn terminate(&self, backend: Backend) {
        let _ = self.abandoned.send(backend);
    }
}

pub(super) fn not_opened() -> Error {
    unavailable("no session could be opened in time")
}
