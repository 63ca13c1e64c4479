//! `seckill serve`: runs one node of the service.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tenure::internals::redact;
use tenure_seckill::admission::{Admission, Network, Rules};
use tenure_seckill::cache::{Cache, MemoryCache, RedisCache};
use tenure_seckill::database::{Database, Guard};
use tenure_seckill::http::{Api, App};
use tenure_seckill::reconcile;
use tenure_seckill::service::{Layers, Service};
use tenure_seckill::turns::{Locks, Turns};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use super::process::{open_file_limit, reload_signal, shutdown_signal};
use super::threads::Frontend;
use super::{blocklist, listen, schema, secrets};
use crate::Result;

/// An acquire request that gets no reply must time out before its order does.
const MIN_PATIENCE_WITH_LOCK: u64 = 5;
/// How long releasing the locks may take at shutdown, even if the timeout is used up.
const MIN_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The database connections beyond `--writers`. Half are for buyers' other requests, and half for the operator.
const SPARE_CONNECTIONS: u32 = 8;
/// The open files that are kept from clients for the cache, the lock store and the process itself.
const SPARE_FILES: u64 = 64;
const DEV_DATABASE: &str = "sqlite:seckill.sqlite";

#[derive(Args)]
pub(crate) struct Serve {
    /// Listen on ADDRESS.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,

    /// Trust the identity that each client states, and serve a buyer's page. SECKILL_SECRET and SECKILL_ADMIN_TOKEN
    /// must not be set. By default, both are required, must differ, and must have at least 16 bytes.
    #[arg(long)]
    dev: bool,

    /// Reject unused input in reads too. By default, only lists and the calls that change something reject it.
    #[arg(long)]
    strict: bool,

    /// Store the orders in this database: postgres://, mysql:// or sqlite:PATH. It may start after the service. It is
    /// required, except that --dev defaults to sqlite:seckill.sqlite.
    #[arg(long, help_heading = "Stores", value_name = "URL", env = "SECKILL_DB", hide_env_values = true)]
    db: Option<String>,

    /// Count the stock in this cache: memory, none, or a redis:// URL that all nodes share.
    #[arg(long, help_heading = "Stores", value_name = "URL", env = "SECKILL_CACHE", hide_env_values = true)]
    #[arg(default_value = "memory")]
    cache: String,

    /// Take a Tenure lock for each buyer in this store. By default, no lock is taken.
    #[arg(long, help_heading = "Stores", value_name = "URL", env = "SECKILL_LOCK", hide_env_values = true)]
    lock: Option<String>,

    /// Deduct the stock in the database by this method.
    #[arg(long, help_heading = "Stores", value_enum, default_value_t)]
    guard: Guard,

    /// Reject the buyers that FILE lists, one per line or in a column of a CSV file. SIGHUP reloads FILE.
    #[arg(long, help_heading = "Rules", value_name = "FILE")]
    denied: Option<PathBuf>,

    /// Read the buyers of --denied from the column with this HEADING. By default, a table must have the column `buyer`.
    #[arg(long, help_heading = "Rules", value_name = "HEADING", requires = "denied")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    denied_column: Option<String>,

    /// Allow each buyer RATE orders per second. By default, there is no limit.
    #[arg(long, help_heading = "Rules", value_name = "RATE")]
    per_buyer: Option<NonZeroU32>,

    /// Allow each IPv4 address or IPv6 /64 network RATE orders and RATE reads per second. By default, there is no
    /// limit.
    #[arg(long, help_heading = "Rules", value_name = "RATE")]
    per_address: Option<NonZeroU32>,

    /// Trust the proxy at ADDRESS, which may be a network such as 10.0.0.0/8, to name its clients. May be repeated.
    #[arg(long, help_heading = "Rules", value_name = "ADDRESS")]
    trusted_proxy: Vec<Network>,

    /// Remember for MS milliseconds, at most 500, that an item is sold out or a sale is closed. 0 asks the cache every
    /// time.
    #[arg(long, help_heading = "Capacity", value_name = "MS", default_value_t = 300)]
    sold_out_for: u64,

    /// Write the batches of up to N sales concurrently. A node keeps N + 8 connections to the database.
    #[arg(long, help_heading = "Capacity", value_name = "N", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    writers: u32,

    /// Let up to N further orders wait for the database. Buyers beyond that are told to retry.
    #[arg(long, help_heading = "Capacity", value_name = "N", default_value_t = 2000)]
    queue: usize,

    /// Time out an order, and the shutdown, after SECONDS. It must be the same on all nodes, and at least 5 with
    /// --lock.
    #[arg(long, help_heading = "Capacity", value_name = "SECONDS", default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    patience: u64,
}

impl Serve {
    pub(crate) async fn run(self) -> Result<()> {
        // This comes first, because the start can take long and SIGHUP must not end it.
        let reloads = reload_signal()?;
        if self.lock.is_some() && self.patience < MIN_PATIENCE_WITH_LOCK {
            return Err(format!(
                "with --lock, --patience must be at least {MIN_PATIENCE_WITH_LOCK}, because it can take that long to \
                 detect an outage of the lock store"
            )
            .into());
        }
        let secrets = if self.dev { secrets::for_development()? } else { secrets::from_environment()? };
        let database_url = self.database_url()?;
        self.log_stores(database_url);
        let metrics = PrometheusBuilder::new().install_recorder()?;
        tokio::spawn(run_metrics_upkeep(metrics.clone()));
        let admission = self.admission()?;
        let database = Database::later(database_url, self.guard, self.writers + SPARE_CONNECTIONS)?;
        let prepared = schema::prepare(database.clone()).await?;
        let cache = self.connect_cache().await?;
        if cache.is_none() && self.lock.is_some() {
            tracing::warn!("without a cache, orders take no lock, so --lock has no effect on them");
        }
        let locks = Locks::connect(self.lock.as_deref().unwrap_or("memory:")).await;
        let locks = locks.map_err(|error| format!("--lock or SECKILL_LOCK: {error}"))?;
        let service = Service::new(Layers {
            admission,
            cache,
            sold_out_for: Duration::from_millis(self.sold_out_for),
            turns: self.lock.as_ref().map(|_| Turns::new(locks.clone())),
            database,
            writers: (self.writers as usize, self.queue),
            patience: Duration::from_secs(self.patience),
        });
        service.run_on(Handle::current());
        tokio::spawn(blocklist::reload_on(reloads, self.blocklist(), service.clone()));
        let node_locks = locks.clone();
        let node = service.clone();
        let reconciler = tokio::spawn(async move {
            if prepared.await.is_ok() {
                tokio::join!(reconcile::run(node.clone(), node_locks), node.database().follow());
            }
        });

        let frontend = Frontend::start()?;
        let app = App { service: service.clone(), secrets, metrics };
        let api = if self.strict { Api::strict(app) } else { Api::new(app) };
        let connections = self.accept_until_shutdown(&frontend, api).await?;
        reconciler.abort();
        self.shut_down(&connections, &service, &locks).await;
        Ok(())
    }

    async fn accept_until_shutdown(&self, frontend: &Frontend, api: Api) -> Result<TaskTracker> {
        let listener = {
            let _runtime = frontend.handle().enter();
            listen::bind(self.listen).map_err(|error| format!("--listen {}: {error}", self.listen))?
        };
        // Each SQLite connection has several files open.
        let reserved_files = SPARE_FILES + 3 * u64::from(self.writers + SPARE_CONNECTIONS);
        let max_connections = open_file_limit().saturating_sub(reserved_files).max(open_file_limit() / 2);
        let shutdown = shutdown_signal()?;
        let address = listener.local_addr()?;
        tracing::info!(%address, max_connections, "serving");
        tracing::info!("the dashboard is at http://{address}/operator");
        if self.dev {
            tracing::info!("the buyer's page is at http://{address}/");
        }
        Ok(frontend.handle().spawn(listen::serve(listener, api, max_connections, shutdown)).await?)
    }

    async fn shut_down(&self, connections: &TaskTracker, service: &Service, locks: &Locks) {
        tracing::info!("finishing the requests in flight");
        let start = Instant::now();
        let limit = Duration::from_secs(self.patience);
        let finish = async {
            connections.wait().await;
            // A buyer who has disconnected may still have an order in flight.
            service.finish().await;
        };
        if timeout(limit, finish).await.is_err() {
            tracing::warn!(
                "some requests did not finish in time; a client that retries learns their outcome"
            );
        }
        if let Some(tenure) = locks.get() {
            let remaining = limit.saturating_sub(start.elapsed()).max(MIN_CLOSE_TIMEOUT);
            let _ = timeout(remaining, tenure.clone().close()).await;
        }
    }

    async fn connect_cache(&self) -> Result<Option<Arc<dyn Cache>>> {
        match self.cache.as_str() {
            "none" => Ok(None),
            "memory" => Ok(Some(Arc::new(MemoryCache::default()))),
            url => match RedisCache::connect(url).await {
                Ok(cache) => Ok(Some(Arc::new(cache))),
                Err(error) => Err(format!("{error}; check --cache or SECKILL_CACHE").into()),
            },
        }
    }

    /// A production node has no default, because each node would sell the whole stock from its own file.
    fn database_url(&self) -> Result<&str> {
        self.db.as_deref().or(self.dev.then_some(DEV_DATABASE)).ok_or_else(|| {
            format!(
                "no database is set; pass --db or set SECKILL_DB to the database that all nodes share, or to \
                 {DEV_DATABASE} for a single node with a file"
            )
            .into()
        })
    }

    fn log_stores(&self, database: &str) {
        let shown = |store: &str| match store {
            "memory" | "none" => store.to_owned(),
            url => redact::url(&tenure::internals::spelled(url)),
        };
        tracing::info!(
            database = %shown(database),
            cache = %shown(&self.cache),
            lock = %shown(self.lock.as_deref().unwrap_or("none")),
            "using these stores"
        );
    }

    fn blocklist(&self) -> Option<blocklist::Source> {
        self.denied.clone().map(|path| blocklist::Source { path, column: self.denied_column.clone() })
    }

    fn admission(&self) -> Result<Admission> {
        let denied =
            self.blocklist().as_ref().map(blocklist::read).transpose()?.flatten().unwrap_or_default();
        let rules = Rules { denied, per_buyer: self.per_buyer, per_address: self.per_address };
        Ok(Admission::new(rules).behind(self.trusted_proxy.clone()))
    }
}

/// The exporter buffers histogram samples until a scrape or an upkeep.
async fn run_metrics_upkeep(metrics: PrometheusHandle) {
    loop {
        sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}
