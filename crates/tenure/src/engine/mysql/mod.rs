//! The engine for MySQL and MariaDB, which stores locks as rows. It needs the feature `mysql`.
//!
//! Holders and waiters are rows. Stored procedures execute each batch of requests in one call and one transaction. The
//! server cannot send notifications, so waiters poll.
//!
//! Run `tenure init URL` or [`init`](crate::init()) once to create the tables and procedures. Most programs then pass a
//! `mysql://` URL to [`connect`](crate::connect), and need [`Options`] only for settings that a URL cannot express. The
//! manual describes the engine in `docs/engines/mysql.md`.

pub(crate) mod connection;
mod failure;
mod maintenance;
mod options;
mod retry;
pub(crate) mod revision;
mod schema;
mod tables;
mod tunnel;
pub(crate) mod unique_keys;
pub(crate) mod writable;

use std::sync::Arc;

use self::connection::MysqlDriver;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Options};
use self::tables::{BATCH, RENEW, RENEW_ALONE, Tables};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Guarantees, Wakes};
use crate::base::unpoisoned::Mutex;
pub use crate::engine_common::batch::Batched;
use crate::engine_common::batch::OptionalRoutine;
pub use crate::engine_common::credentials::Credentials;
use crate::engine_common::login::{MAX_TIMEOUTS, connect_within};
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::settings::Settings;
use crate::engine_common::sql::options as common;
use crate::engine_common::sql::pool::{self, Pools, Role, Sharing};
use crate::engine_common::sql::rate_limits::RateLimits;

const ENGINE: &str = "mysql";

/// The syntax of this engine's URLs.
pub(crate) const URLS: &[&str] = &["mysql://[user[:password]@]host[:port]/database"];

/// Creates the tables and procedures that the engine needs, or updates outdated procedures. Sends no DDL if all are
/// current.
pub(crate) async fn init(url: &str, settings: &Settings, background: &Background) -> Result<()> {
    let options = Options::with_settings(url, settings).map_err(with_context("init"))?;
    let run = maintenance::init(options.clone());
    let done = match pool::run_on(background.requests(), run).await {
        // A user who may neither create nor inspect the tables still succeeds if the schema is usable and current.
        Err(error)
            if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Unsupported)
                && options.clone().connect(background).await.is_ok() =>
        {
            pool::run_on(background.requests(), maintenance::require_current(options, error)).await
        }
        done => done.and_then(|missing| missing.require_none()),
    };
    done.map_err(with_context("init"))
}

/// Returns the equivalent of [`init`] as a script for the `mysql` command-line client.
///
/// # Errors
/// `Invalid` if the URL is malformed.
pub(crate) fn script(url: &str) -> Result<String> {
    let _checked = Options::from_url(url).map_err(with_context("init"))?;
    Ok(schema::script())
}

/// The entry point for connecting with settings that a URL cannot express. See [`Options`] for an example.
#[doc(alias = "MariaDB")]
#[derive(Debug)]
pub struct Mysql(());

impl Mysql {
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
    /// - `Unsupported` if the server is too old, or if the tables are missing (`tenure init URL` creates them).
    /// - `Unavailable` if the server is unreachable or does not accept writes.
    pub async fn connect(self, background: &Background) -> Result<Batched> {
        let server = Arc::default();
        let driver = |role| {
            let statement = match role {
                Role::Requests | Role::Both => BATCH,
                Role::Renewals => RENEW,
                Role::RowWaits | Role::EntryWaits => RENEW_ALONE,
            };
            MysqlDriver {
                options: self.clone(),
                statement,
                server: Arc::clone(&server),
                unanswered: Mutex::default(),
            }
        };
        let sharing = if self.has_one_connection {
            Sharing::OneConnection
        } else {
            Sharing::Separate(tables::REQUEST_CONNECTIONS)
        };
        let tables = Tables {
            pools: Pools::new(sharing, driver, self.timeout, background),
            host: crate::base::process::label(),
            prefix: self.prefix.clone(),
            max_ttl: self.max_ttl,
            rate_limits: RateLimits::new(self.has_one_connection, background),
            renewal_check: RenewalCheck::default(),
            poll_routine: OptionalRoutine::new(background),
        };
        let connected = connect_within(self.timeout * MAX_TIMEOUTS, background, tables.open()).await;
        connected.map_err(with_context("connect"))?;
        Ok(Batched::new(Arc::new(tables), &self.prefix, background))
    }
}

/// Returns the engine's guarantees, before `max_ttl` is applied.
pub(crate) fn guarantees() -> Guarantees {
    let exclusion = "a database clock that steps forward; the promotion of a replica or the restore of a \
                     backup that lacks the latest commits; a crash while innodb_flush_log_at_trx_commit is \
                     not 1, or while the binary log is on and sync_binlog is not 1; clients using two servers \
                     that both accept writes; manual changes to the tables";
    common::guarantees(ENGINE, Wakes::Poll, exclusion)
}

fn with_context(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).engine(ENGINE)
}
