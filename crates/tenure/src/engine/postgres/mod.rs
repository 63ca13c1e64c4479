//! The PostgreSQL engine, which stores locks as rows or as session-level advisory locks. It needs the feature
//! `postgres`.
//!
//! By default, holders and waiters are rows. Functions in the database execute each batch of requests in one call and
//! one commit. A release hands the lock to the first waiter and notifies it with `NOTIFY`. With `hold=session`, a lock
//! lasts only as long as the connection that holds it (see [`Hold`]).
//!
//! Run `tenure init URL` or [`init`](crate::init()) once to create the schema. Most programs then pass a `postgres://`
//! URL to [`connect`](crate::connect), and need [`Options`] only for settings that a URL cannot express. The manual
//! describes the engine in `docs/engines/postgres.md`.

pub(crate) mod admin;
mod connection;
mod driver;
mod failure;
#[cfg(feature = "sqlx-postgres")]
mod for_sqlx;
mod options;
mod passfile;
mod permits;
mod prune;
mod rate;
mod revision;
mod row;
mod schema;
pub(crate) mod session;
mod statements;
mod subscription;
mod tables;

use std::sync::Arc;

use self::connection::{Connection, ECHO_TIMEOUT};
use self::driver::PostgresDriver;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Hold, Options};
use self::statements::Statements;
use self::subscription::Subscription;
use self::tables::Tables;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Guarantees, Wakes};
use crate::base::unpoisoned::Mutex;
use crate::contract::Engine;
use crate::engine_common::batch::Batched;
pub use crate::engine_common::credentials::Credentials;
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within, while_answered};
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::settings::Settings;
use crate::engine_common::sql::errors::connect_timed_out;
use crate::engine_common::sql::options as common;
use crate::engine_common::sql::pool::{self, Pools, Role, Sharing};
use crate::engine_common::sql::rate_limits::RateLimits;

const ENGINE: &str = "postgres";

/// The syntax of this engine's URLs.
pub(crate) const URLS: &[&str] = &["postgres://[user[:password]@]host[:port]/database"];

/// Creates the schema that the engine needs, or updates its outdated functions. Sends no DDL if the schema is current.
pub(crate) async fn init(url: &str, settings: &Settings, background: &Background) -> Result<()> {
    let options = Options::with_settings(url, settings).map_err(with_context("init"))?;
    let run = revision::init(options.clone());
    let done = match pool::run_on(background.requests(), run).await {
        // A user who may not create the schema still succeeds if the existing one is usable and current.
        Err(error)
            if error.kind() == ErrorKind::Denied && options.clone().connect(background).await.is_ok() =>
        {
            pool::run_on(background.requests(), revision::require_current(options, error)).await
        }
        done => done,
    };
    done.map_err(with_context("init"))
}

/// Returns the SQL script that [`init`] runs, for use in your own migrations.
///
/// # Errors
/// `Invalid` if the URL is malformed.
pub(crate) fn script(url: &str) -> Result<String> {
    Ok(schema::script(&Options::from_url(url).map_err(with_context("init"))?.schema))
}

/// The entry point for connecting with settings that a URL cannot express. See [`Options`] for an example.
#[derive(Debug)]
pub struct Postgres(());

impl Postgres {
    /// Parses a URL into options, which you can adjust before you connect.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    #[doc(alias = "builder", alias = "from_url")]
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(with_context("connect"))
    }
}

impl Options {
    /// Connects to the database. Requests and renewals run on `background`, so pass the same value to
    /// `Tenure::with_background`.
    ///
    /// # Errors
    /// - `Denied` if the login is rejected or a permission is missing.
    /// - `Unsupported` if the server is too old, if the schema is missing (`tenure init URL` creates it), or if a
    ///   pooler makes `hold=session` unsafe.
    /// - `Unavailable` if the server is unreachable or does not accept writes.
    pub async fn connect(self, background: &Background) -> Result<Arc<dyn Engine>> {
        let redactor = self.redactor.clone();
        // Behind a pooler, the wait for a notification has its own limit, however short the timeout is.
        let limit = (self.timeout * MAX_TIMEOUTS).max(ECHO_TIMEOUT * 2);
        let opening = async {
            match self.hold {
                Hold::Rows => {
                    let task_background = background.clone();
                    let connecting = async move {
                        Ok(Arc::new(self.connect_rows(&task_background).await?) as Arc<dyn Engine>)
                    };
                    pool::run_on(background.requests(), connecting).await
                }
                Hold::Session => session::open(self, background).await,
            }
        };
        let opened = connect_within(limit, background, opening).await;
        opened.map_err(|error| redactor.error(error)).map_err(with_context("connect"))
    }

    async fn connect_rows(self, background: &Background) -> Result<Batched> {
        let channel = format!("tenure_{}", background.owner());
        let FirstConnection { connection, is_notified } =
            pool::run_on(background.renewals(), FirstConnection::open(self.clone(), channel.clone())).await?;
        let subscription = is_notified.then(|| Arc::new(Subscription::new(channel.clone())));
        let statements = Statements {
            options: self.clone(),
            channel: if is_notified { channel.clone() } else { String::new() },
            host: crate::base::process::label(),
        };
        let mut first = Some(connection);
        let server = Arc::default();
        let driver = |role: Role| {
            // The pool that renews also listens, so it takes over the first connection.
            let listens = role.renews_in_batches();
            PostgresDriver {
                options: self.clone(),
                role,
                marker: format!("/* {channel} {role:?} */ ").into(),
                // Behind a transaction pooler, the next request may run in a session that lacks the prepared statement.
                prepared: is_notified.then(|| match role {
                    Role::Renewals => statements.renew(&[]),
                    Role::RowWaits | Role::EntryWaits => statements.renew_alone(&[]),
                    Role::Requests | Role::Both => statements.empty_batch(),
                }),
                first: Mutex::new(if listens { first.take() } else { None }),
                subscription: if listens { subscription.clone() } else { None },
                server: Arc::clone(&server),
            }
        };
        let sharing = if self.connections == 1 {
            Sharing::OneConnection
        } else {
            Sharing::Separate(tables::REQUEST_CONNECTIONS)
        };
        let pools = Pools::new(sharing, driver, self.timeout, background);
        let rate_limits = RateLimits::new(pools.is_one_connection(), background);
        let tables =
            Arc::new(Tables { pools, statements, rate_limits, renewal_check: RenewalCheck::default() });
        // Connect before the first renewal is due, because connecting to a distant server can outlast a short TTL.
        tables.pools.renewals.open().await?;
        if !tables.pools.is_one_connection() {
            tables.pools.requests.open().await?;
        }
        tables.check_schema().await?;
        // A failure is reported by the first acquire, because inspection works regardless.
        let _ = tables.check_routines().await;
        let rows = Batched::new(tables, &self.prefix, background);
        if let Some(subscription) = subscription {
            subscription.set_mailboxes(rows.mailboxes());
        }
        Ok(rows)
    }
}

/// A client's first connection, which is used to detect a pooler.
struct FirstConnection {
    connection: Connection,
    /// Whether the connection receives notifications. If it does not, a pooler is between the client and the server.
    is_notified: bool,
}

impl FirstConnection {
    async fn open(options: Options, channel: String) -> Result<FirstConnection> {
        let mut connection = connection::dial(&options).await?;
        let listen = format!("listen \"{channel}\"");
        let no_reply = || connect_timed_out(options.timeout).prefixed(&format!("{}: ", options.address()));
        let listening = while_answered(options.timeout, connection.execute(&listen), no_reply);
        let ((), mut other) = tokio::try_join!(biased; listening, connection::dial(&options))?;
        let is_notified = connection.receives_notification(&mut other, &channel, options.timeout).await?;
        drop(other);
        if !is_notified {
            // A failure is harmless: one of the pooler's connections then receives notifications that nobody reads.
            let _ = tokio::time::timeout(options.timeout, connection.execute("unlisten *")).await;
            tracing::warn!(
                "a pooler stands between this client and PostgreSQL, so waiters poll instead of being notified of \
                 a release; connect directly to the server for faster handoffs"
            );
        }
        Ok(FirstConnection { connection, is_notified })
    }
}

/// Returns the engine's guarantees for a direct connection, before `max_ttl` is applied.
pub(crate) fn guarantees() -> Guarantees {
    let exclusion = "a database clock that steps forward; the promotion of a replica or the restore of a \
                     backup that lacks the latest commits; a machine failure while fsync is off; manual changes \
                     to the tables; another client locking the same key with hold=session";
    common::guarantees(ENGINE, Wakes::Push, exclusion)
}

fn with_context(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).engine(ENGINE)
}
