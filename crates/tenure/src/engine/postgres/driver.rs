//! The pool's driver for PostgreSQL, which sets up connections and executes calls on them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row, SimpleQueryMessage, Statement};

use super::connection::{Connection, dial, drive, drive_while};
use super::failure::{CONFLICT, failure};
use super::options::Options;
use super::statements::Call;
use super::subscription::{Listener, Subscription};
use crate::base::error::{Error, Result};
use crate::base::unpoisoned::Mutex;
use crate::engine_common::sql::errors::unavailable;
use crate::engine_common::sql::identity::CurrentServer;
use crate::engine_common::sql::pool::{CallError, Role, Rows, SqlDriver};
use crate::engine_common::sql::timeouts::lock_timeout;

/// Returns the setup of a direct connection. Its last statement identifies the server process, which differs after a
/// restart and after a failover.
fn setup(role: Role, timeout: Duration) -> String {
    // The statement timeout ends requests that the client has abandoned. A slow renewal is useful for as long as its
    // lease is valid, so only its waits for locks are limited.
    let statement_timeout = match role {
        Role::Requests | Role::RowWaits | Role::EntryWaits => timeout * 3 / 2,
        Role::Renewals | Role::Both => Duration::ZERO,
    };
    format!(
        "set default_transaction_isolation = 'read committed'; set statement_timeout = {}; set lock_timeout = {}; \
         set client_min_messages = warning; select extract(epoch from pg_postmaster_start_time())",
        statement_timeout.as_millis(),
        lock_timeout(timeout).as_millis(),
    )
}

/// Executes calls to the schema's functions.
pub(super) struct PostgresDriver {
    pub(super) options: Options,
    pub(super) role: Role,
    /// The comment that begins each call, by which the driver finds its calls at the server. Behind a pooler, it cannot
    /// know their backends.
    pub(super) marker: Arc<str>,
    /// The most frequent call, which is prepared on each new connection. It is `None` behind a pooler, where the
    /// session may pass to another client and is therefore not set up at all.
    pub(super) prepared: Option<Call>,
    /// The connection that was opened to detect a pooler. It becomes the pool's first connection.
    pub(super) first: Mutex<Option<Connection>>,
    /// `None` behind a pooler, and for a pool that serves only requests.
    pub(super) subscription: Option<Arc<Subscription>>,
    /// All drivers of a client share this. It stays unknown behind a pooler, which can change servers unnoticed.
    pub(super) server: Arc<CurrentServer>,
}

#[async_trait]
impl SqlDriver for PostgresDriver {
    type Connection = PooledConnection;
    type Call = Call;
    type Row = Row;

    /// The connection's task notices a close immediately, so a ping is needed only to detect a cut route.
    const PING_AFTER_IDLE: Duration = Duration::from_secs(1);

    fn address(&self) -> String {
        self.options.address()
    }

    async fn connect(&self) -> Result<PooledConnection> {
        let connected = self.first.lock().take();
        let Connection { client, mut messages } = match connected {
            Some(connected) => connected,
            None => dial(&self.options).await?,
        };
        let listener = self.subscription.clone().map(Listener::new).map(Arc::new);
        let mut prepared = None;
        if let Some(call) = &self.prepared {
            let listen = listener.as_ref().and_then(|listener| listener.subscribe());
            let settings = setup(self.role, self.options.timeout);
            let setup = listen.map_or_else(|| settings.clone(), |listen| format!("{settings}; {listen}"));
            let types = call.types();
            let sql = format!("{}{}", self.marker, call.sql);
            // Pipelining saves a round trip to a distant server.
            let both = join(client.simple_query(&setup), client.prepare_typed(&sql, &types));
            let (done, statement) = drive_while(&mut messages, both.map(Ok)).await?;
            for message in done.map_err(failure)? {
                if let SimpleQueryMessage::Row(row) = message {
                    self.server.connected_to(row.get(0).unwrap_or_default());
                }
            }
            // If the function does not exist yet, the first request reports the error.
            prepared = statement.ok().map(|statement| (call.sql.clone(), statement));
        }
        let weak = listener.as_ref().map(Arc::downgrade);
        let deliver = move |payload: &str| {
            if let Some(listener) = &listener {
                listener.deliver(payload);
            }
        };
        let is_unreplicated = Arc::new(AtomicBool::new(false));
        let flag = is_unreplicated.clone();
        let watch = move |message: &Result<AsyncMessage, _>| {
            flag.fetch_or(message.as_ref().is_ok_and(ends_wait_for_standby), Ordering::SeqCst);
        };
        let task = tokio::spawn(async move { drive(&mut messages.inspect(watch).boxed(), deliver).await });
        Ok(PooledConnection {
            client,
            marker: self.marker.clone(),
            prepared,
            listener: weak,
            is_unreplicated,
            task: task.abort_handle(),
        })
    }

    async fn count_running_calls(&self, pooled: &mut PooledConnection) -> usize {
        // A backend that waits for its client is behind a cut route, and may stay active for hours.
        let query = "select from pg_stat_activity where state = 'active' and starts_with(query, $1) \
                     and wait_event_type is distinct from 'Client'";
        let marker = &*self.marker;
        pooled.client.query_typed(query, &[(&marker, Type::TEXT)]).await.map_or(0, |rows| rows.len())
    }

    async fn is_alive(&self, pooled: &mut PooledConnection, ping: bool) -> bool {
        !pooled.client.is_closed() && (!ping || pooled.client.check_connection().await.is_ok())
    }

    async fn execute(
        &self,
        mut pooled: PooledConnection,
        call: &Call,
        _prepared: &Notify,
    ) -> (Option<PooledConnection>, Rows<Self>) {
        // The connection that was listening may have closed, in which case this one takes over.
        if let Some(listener) = pooled.listener.as_ref().and_then(Weak::upgrade)
            && let Some(listen) = listener.subscribe()
            && pooled.client.batch_execute(&listen).await.is_err()
        {
            listener.unsubscribe();
        }
        let reply = pooled.query(call).await;
        let code = reply.as_ref().err().and_then(tokio_postgres::Error::code).map(SqlState::code);
        // A demoted server rejects writes, and only a new connection can reach the new primary.
        let is_demoted = code == Some(SqlState::READ_ONLY_SQL_TRANSACTION.code());
        let is_conflict = code.is_some_and(|code| CONFLICT.contains(&code));
        let call_error = if is_conflict { CallError::Conflict } else { CallError::Failed };
        let reply = reply.map_err(|error| call_error(failure(error)));
        let is_unreplicated = pooled.is_unreplicated.swap(false, Ordering::SeqCst);
        let reply = if is_unreplicated { Err(CallError::Failed(unreplicated())) } else { reply };
        let is_reusable = !is_demoted && !pooled.client.is_closed();
        (is_reusable.then_some(pooled), reply)
    }
}

/// A connection that a dedicated task drives.
pub(super) struct PooledConnection {
    client: Arc<Client>,
    marker: Arc<str>,
    /// The prepared statement and its SQL text.
    prepared: Option<(String, Statement)>,
    /// The task owns the listener, so that the subscription ends with the connection.
    listener: Option<Weak<Listener>>,
    /// Whether the current call was committed without its standby. The task sets this before it passes on the reply.
    is_unreplicated: Arc<AtomicBool>,
    task: AbortHandle,
}

impl PooledConnection {
    async fn query(&mut self, call: &Call) -> Result<Vec<Row>, tokio_postgres::Error> {
        match self.send_with_follow_up(call).await {
            Err(error) if self.prepared_for(call).is_some() && is_statement_stale(&error) => {
                self.prepared = None;
                self.send_with_follow_up(call).await
            }
            reply => reply,
        }
    }

    fn prepared_for(&self, call: &Call) -> Option<&Statement> {
        self.prepared.as_ref().filter(|(sql, _)| *sql == call.sql).map(|(_, statement)| statement)
    }

    async fn send_with_follow_up(&self, call: &Call) -> Result<Vec<Row>, tokio_postgres::Error> {
        let Some(follow_up) = &call.follow_up else { return self.send(call).await };
        // The driver sends statements in the order in which their futures are first polled.
        let (reply, _) = join(self.send(call), self.send(follow_up)).await;
        reply
    }

    async fn send(&self, call: &Call) -> Result<Vec<Row>, tokio_postgres::Error> {
        let values = || call.values.iter().map(|(value, _)| &**value as &(dyn ToSql + Sync));
        if let Some(statement) = self.prepared_for(call) {
            return self.client.query(statement, &values().collect::<Vec<_>>()).await;
        }
        let typed: Vec<_> = values().zip(call.types()).collect();
        self.client.query_typed(&format!("{}{}", self.marker, call.sql), &typed).await
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns whether a message is the warning with which the server reports success, although its wait for a synchronous
/// standby was cancelled. That warning has no code of its own, and its text may be translated.
fn ends_wait_for_standby(message: &AsyncMessage) -> bool {
    matches!(message, AsyncMessage::Notice(notice) if notice.routine() == Some("SyncRepWaitForLSN"))
}

fn unreplicated() -> Error {
    unavailable("the wait for the synchronous standby was cancelled, so a failover could undo the request")
        .advice("check that the standby is available")
        .maybe()
}

/// Returns whether a prepared statement is unknown or outdated, because the session was reset or the schema was
/// recreated.
fn is_statement_stale(error: &tokio_postgres::Error) -> bool {
    let codes = [SqlState::INVALID_SQL_STATEMENT_NAME, SqlState::FEATURE_NOT_SUPPORTED];
    error.code().is_some_and(|code| codes.contains(code))
}
