//! The store that serves the requests: the configured one, or that of `--test-store`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tenure::engine::Moment;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Tenure, testing};
use tokio::time;

use super::connector::{Connector, Patience};
use super::event::Problem;
use crate::args::engine_url::{EngineArgs, OPTION, request_timeout};
use crate::exit::Failure;

/// The timeout for closing a client, after all requests have ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum Store {
    Configured {
        connector: Arc<Connector>,
        /// Where the URL came from.
        source: &'static str,
    },
    /// The store of `--test-store`, with its clients by number.
    Test { store: testing::Store, clients: Mutex<HashMap<u32, Tenure>> },
}

impl Store {
    pub(super) fn configured(engine: &EngineArgs) -> Result<Store, Failure> {
        let url = engine.resolve_for_library()?;
        let connector = Connector::new(url.builder(url.secret()), request_timeout(url.secret()));
        Ok(Store::Configured { connector, source: url.source })
    }

    pub(super) fn for_tests() -> Store {
        Store::Test { store: testing::Store::new(), clients: Mutex::default() }
    }

    pub(super) fn test_store(&self) -> Result<&testing::Store, Problem> {
        match self {
            Store::Test { store, .. } => Ok(store),
            Store::Configured { .. } => Err(Problem::invalid("this request needs the option --test-store")),
        }
    }

    /// Returns the client for a request. Only the test store has more than one.
    pub(super) async fn client(&self, number: u32, patience: Patience) -> Result<Tenure, Problem> {
        match self {
            Store::Configured { connector, source } => {
                if let Some(tenure) = connector.ready() {
                    return Ok(tenure);
                }
                // Boxed, so that the task of every request does not reserve memory for connecting.
                let connected = Box::pin(connector.client(patience)).await;
                // A user who passed no URL needs to know where an invalid one came from.
                let origin = if *source == OPTION { String::new() } else { format!("{source}: ") };
                connected.map_err(|error| Problem::from(error).prefixed(&origin))
            }
            Store::Test { store, clients } => {
                let mut clients = clients.lock();
                Ok(clients.entry(number).or_insert_with(|| store.client().with_full_handoffs()).clone())
            }
        }
    }

    /// Returns whether the store is being connected again after an outage. That time counts toward a request's wait.
    pub(super) fn is_reconnecting(&self) -> bool {
        matches!(self, Store::Configured { connector, .. } if connector.is_retrying())
    }

    /// The end of a lease's validity on the boot clock. The test store's clock has another origin.
    pub(super) fn on_boot_clock(&self, valid_until: Moment, remaining: impl FnOnce() -> Duration) -> Moment {
        match self {
            Store::Configured { .. } => valid_until,
            Store::Test { .. } => Moment::now() + remaining(),
        }
    }

    /// Waits a bounded time for the releases that continue in the background.
    pub(super) async fn close(&self) {
        let Store::Configured { connector, .. } = self else { return };
        for tenure in connector.clients() {
            let _ = time::timeout(CLOSE_TIMEOUT, tenure.close()).await;
        }
    }
}
