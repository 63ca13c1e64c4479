//! Connects to the store when the first request needs it, and again after each failure.

use std::collections::HashMap;
use std::time::Duration;

use tenure::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Moment, Tenure, testing};
use tokio::sync::OnceCell;
use tokio::time;

use super::event::Problem;
use crate::args::engine_url::{EngineArgs, EngineUrl, OPTION};
use crate::exit::Failure;

/// The timeout for closing a client, after all requests have ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a request does if the first connection fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfUnavailable {
    Fail,
    /// The request has its own rule for outages, and needs a client to apply it.
    Continue,
}

pub(super) enum Store {
    Configured(Box<Configured>),
    /// The store of `--test-store`, with its clients by number.
    Test {
        store: testing::Store,
        clients: Mutex<HashMap<u32, Tenure>>,
    },
}

pub(super) struct Configured {
    url: EngineUrl,
    connected: OnceCell<Tenure>,
    /// Locked during an attempt to connect. It holds the last failure and its time, which the requests that waited for
    /// that attempt share.
    last_failure: tokio::sync::Mutex<Option<(Moment, Error)>>,
    /// A client that connects in the background, for [`IfUnavailable::Continue`].
    lazy: OnceCell<Tenure>,
}

impl Store {
    pub(super) fn configured(engine: &EngineArgs) -> Result<Store, Failure> {
        Ok(Store::Configured(Box::new(Configured {
            url: engine.resolve_for_library()?,
            connected: OnceCell::new(),
            last_failure: tokio::sync::Mutex::default(),
            lazy: OnceCell::new(),
        })))
    }

    pub(super) fn for_tests() -> Store {
        Store::Test { store: testing::Store::new(), clients: Mutex::default() }
    }

    pub(super) fn test_store(&self) -> Result<&testing::Store, Problem> {
        match self {
            Store::Test { store, .. } => Ok(store),
            Store::Configured(_) => Err(Problem::invalid("this request needs the option --test-store")),
        }
    }

    /// Returns the client for a request. Only the test store has more than one.
    pub(super) async fn client(&self, number: u32, if_unavailable: IfUnavailable) -> Result<Tenure, Problem> {
        match self {
            Store::Configured(configured) => match configured.connected.get() {
                // A request must not overtake those that have waited for the connection.
                Some(tenure) if configured.last_failure.try_lock().is_ok() => Ok(tenure.clone()),
                // Boxed, so that the task of every request does not reserve memory for connecting.
                _ => Box::pin(configured.client(if_unavailable)).await,
            },
            Store::Test { store, clients } => {
                let mut clients = clients.lock();
                Ok(clients.entry(number).or_insert_with(|| store.client().with_full_handoffs()).clone())
            }
        }
    }

    /// The end of a lease's validity on the boot clock. The test store's clock has another origin.
    pub(super) fn on_boot_clock(&self, valid_until: Moment, remaining: impl FnOnce() -> Duration) -> Moment {
        match self {
            Store::Configured(_) => valid_until,
            Store::Test { .. } => Moment::now() + remaining(),
        }
    }

    /// Waits a bounded time for the releases that continue in the background.
    pub(super) async fn close(&self) {
        let Store::Configured(configured) = self else { return };
        for tenure in [configured.connected.get(), configured.lazy.get()].into_iter().flatten() {
            let _ = time::timeout(CLOSE_TIMEOUT, tenure.clone().close()).await;
        }
    }
}

impl Configured {
    async fn open(&self, if_unavailable: IfUnavailable) -> tenure::Result<Tenure> {
        // Requests run on this thread, which never blocks. That saves two thread switches per request.
        let builder = self.url.builder(self.url.secret()).current_runtime();
        let builder = if if_unavailable == IfUnavailable::Continue { builder.lazy() } else { builder };
        builder.connect().await.map(Tenure::with_full_handoffs)
    }

    async fn client(&self, if_unavailable: IfUnavailable) -> Result<Tenure, Problem> {
        // That client's circuit breakers must not wait for another attempt to connect.
        if let (IfUnavailable::Continue, Some(lazy)) = (if_unavailable, self.lazy.get()) {
            return Ok(lazy.clone());
        }
        let connected = match self.connect().await {
            Err(error)
                if error.kind() == ErrorKind::Unavailable && if_unavailable == IfUnavailable::Continue =>
            {
                self.lazy.get_or_try_init(|| self.open(IfUnavailable::Continue)).await.cloned()
            }
            connected => connected,
        };
        // A user who passed no URL needs to know where an invalid one came from.
        let origin = if self.url.source == OPTION { String::new() } else { format!("{}: ", self.url.source) };
        connected.map_err(|error| Problem::from(error).prefixed(&origin))
    }

    async fn connect(&self) -> tenure::Result<Tenure> {
        let arrived = Moment::now();
        let mut last_failure = self.last_failure.lock().await;
        if let Some((failed, error)) = &*last_failure
            && *failed > arrived
        {
            return Err(error.clone());
        }
        let connected = self.connected.get_or_try_init(|| self.open(IfUnavailable::Fail)).await;
        *last_failure = connected.as_ref().err().map(|error| (Moment::now(), error.clone()));
        connected.cloned()
    }
}
