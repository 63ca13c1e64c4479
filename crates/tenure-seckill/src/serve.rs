//! `seckill serve`.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tenure_seckill::admission::{Admission, Network, Rules};
use tenure_seckill::books::{Books, Guard};
use tenure_seckill::cache::{Cache, MemoryCache, RedisCache};
use tenure_seckill::http::{App, Secrets, router};
use tenure_seckill::reconcile;
use tenure_seckill::sale::Name;
use tenure_seckill::service::{Layers, Service};
use tenure_seckill::turns::{Locks, Turns};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::{Result, listen};

/// Seconds: a claim of a lock that gets no reply must time out before its request does.
const LEAST_PATIENCE: u64 = 5;

/// How often a database is looked for that was away when the service began.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// How long releasing the locks may take, even if nothing is left of the patience.
const GOODBYE: Duration = Duration::from_millis(500);

/// Serves.
#[derive(Args)]
pub(crate) struct Serve {
    /// Where to listen.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,

    /// The database that decides: postgres://, mysql:// or sqlite:PATH. It may come later than the service.
    #[arg(long, env = "SECKILL_DB", hide_env_values = true, default_value = "sqlite:seckill.sqlite")]
    db: String,

    /// What counts before it: memory, redis://, which several nodes share, or none.
    #[arg(long, env = "SECKILL_CACHE", hide_env_values = true, default_value = "memory")]
    cache: String,

    /// For how many milliseconds a node remembers what the cache called sold out; 0: not at all.
    #[arg(long, value_name = "MS", default_value_t = 300)]
    sold_out_for: u64,

    /// Turns for buyers, by a Tenure lock: its URL. Without it the database alone refuses a buyer's second order. It also elects
    /// the node that repairs; name it where there are several.
    #[arg(long, env = "SECKILL_LOCK", hide_env_values = true)]
    lock: Option<String>,

    /// How stock is taken.
    #[arg(long, value_enum, default_value_t)]
    guard: Guard,

    /// How many orders are written to the database at a time. A node keeps 8 connections more than that.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    writers: u32,

    /// How many more may wait for that, before buyers are told to come again.
    #[arg(long, default_value_t = 2000)]
    queue: usize,

    /// Requests per second of one buyer.
    #[arg(long)]
    per_buyer: Option<NonZeroU32>,

    /// Requests per second of one address. Behind a proxy that is the proxy's, unless --trusted-proxy names it.
    #[arg(long)]
    per_address: Option<NonZeroU32>,

    /// A proxy in front of the service, whose X-Forwarded-For is believed: an address, or a network as 10.0.0.0/8. May be repeated.
    #[arg(long, value_name = "ADDRESS")]
    trusted_proxy: Vec<Network>,

    /// A file with the names of those who may not buy, one a line.
    #[arg(long, value_name = "FILE")]
    denied: Option<PathBuf>,

    /// After how many seconds a request is given up; the same on all nodes. What it took from the cache is for sale again a little
    /// later. Told to end, the service takes no longer than that. With --lock it is 5 at least.
    #[arg(long, value_name = "SECONDS", default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    patience: u64,

    /// Trust the identity that each client states. Without it SECKILL_SECRET and SECKILL_ADMIN_TOKEN must be set.
    #[arg(long)]
    dev: bool,
}

impl Serve {
    pub(crate) async fn run(self) -> Result<()> {
        if self.lock.is_some() && self.patience < LEAST_PATIENCE {
            return Err(format!("with --lock, --patience is {LEAST_PATIENCE} at least: so long it may take until it is clear that the locks are away").into());
        }
        let secrets = self.secrets()?;
        let metrics = PrometheusBuilder::new().install_recorder()?;
        tokio::spawn(tidy_up(metrics.clone()));
        let rules = self.rules()?;
        let books = Books::later(&self.db, self.guard, self.writers + 8)?;
        let prepared = prepare(books.clone()).await?;
        let cache: Option<Arc<dyn Cache>> = match self.cache.as_str() {
            "none" => None,
            "memory" => Some(Arc::new(MemoryCache::default())),
            url => {
                let cache = RedisCache::connect(url).await;
                Some(Arc::new(cache.map_err(|error| format!("{error}; check --cache or SECKILL_CACHE"))?))
            }
        };
        let locks = Locks::connect(self.lock.as_deref().unwrap_or("memory:")).await;
        let locks = locks.map_err(|error| format!("--lock or SECKILL_LOCK: {error}"))?;
        let patience = Duration::from_secs(self.patience);
        let service = Service::new(Layers {
            admission: Admission::new(rules).behind(self.trusted_proxy),
            cache,
            sold_out_for: Duration::from_millis(self.sold_out_for),
            turns: self.lock.as_ref().map(|_| Turns::new(locks.clone())),
            books,
            writers: (self.writers as usize, self.queue),
            patience,
        });
        // A node with a cache or a file of its own can repair nothing for others, nor they for it.
        let is_apart = service.books().is_file() || ["memory", "none"].contains(&self.cache.as_str());
        let electing = if is_apart { Locks::connect("memory:").await? } else { locks.clone() };
        let node = service.clone();
        let repairing = tokio::spawn(async move {
            if prepared.await.is_ok() {
                tokio::join!(reconcile::run(node.clone(), electing), node.books().follow());
            }
        });

        let listener = listen::bind(self.listen);
        let listener = listener.map_err(|error| format!("--listen {}: {error}", self.listen))?;
        tracing::info!(address = %listener.local_addr()?, "serving");
        let app = router(App { service: service.clone(), secrets, metrics });
        let open = listen::serve(listener, app, shutdown_signal()?).await;
        tracing::info!("finishing what was accepted");
        let begun = Instant::now();
        // Another node may repair from now on.
        repairing.abort();
        let finishing = async {
            open.wait().await;
            // A buyer that disconnected may have an order in flight.
            service.finish().await;
        };
        if timeout(patience, finishing).await.is_err() {
            tracing::warn!("some requests did not end in time: a client that retries learns their outcome");
        }
        if let Some(tenure) = locks.get() {
            let left = patience.saturating_sub(begun.elapsed()).max(GOODBYE);
            let _ = timeout(left, tenure.clone().close()).await;
        }
        Ok(())
    }

    fn secrets(&self) -> Result<Secrets> {
        if self.dev {
            tracing::warn!(
                "DEVELOPMENT MODE: ANY CLIENT MAY BUY AS ANY BUYER, AND OPEN SALES. NEVER SERVE THE PUBLIC LIKE THIS."
            );
            return Ok(Secrets { buyers: None, admin: None });
        }
        let secret = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        match (secret("SECKILL_SECRET"), secret("SECKILL_ADMIN_TOKEN")) {
            (Some(buyers), Some(admin)) => Ok(Secrets { buyers: Some(buyers), admin: Some(admin) }),
            _ => Err("set SECKILL_SECRET, which signs buyers, and SECKILL_ADMIN_TOKEN; or, to try it out, say --dev".into()),
        }
    }

    fn rules(&self) -> Result<Rules> {
        let denied = match &self.denied {
            Some(file) => {
                let text = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
                denied(&text).map_err(|error| format!("{}{error}", file.display()))?
            }
            None => HashSet::new(),
        };
        Ok(Rules { denied, per_buyer: self.per_buyer, per_address: self.per_address })
    }
}

/// Names from a list, also as a spreadsheet writes it: with a mark at its beginning, quotes, blanks and empty lines.
fn denied(text: &[u8]) -> std::result::Result<HashSet<Name>, String> {
    let text =
        std::str::from_utf8(text).map_err(|_| " is not in UTF-8: save it as CSV in UTF-8".to_owned())?;
    let mut names = HashSet::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let name = line.trim().trim_matches('"').trim();
        let wrong = |error| {
            format!(
                ", line {number}: \"{}\" names no buyer: {error}; take a heading away",
                name.escape_debug()
            )
        };
        if !name.is_empty() {
            names.insert(name.parse().map_err(wrong)?);
        }
    }
    Ok(names)
}

/// Prepares the database, now or, if it is down, as soon as it is up. The returned task ends when it is prepared.
///
/// # Errors
/// Permanent errors, such as a refused login.
async fn prepare(books: Books) -> Result<JoinHandle<()>> {
    match books.prepare().await {
        Err(error) if error.is_away() => tracing::warn!(%error, "purchases fail until the database answers"),
        prepared => {
            prepared?;
            return Ok(tokio::spawn(async {}));
        }
    }
    Ok(tokio::spawn(async move {
        let mut logged = String::new();
        while let Err(error) = books.prepare().await {
            let message = error.to_string();
            if !error.is_away() && message != logged {
                tracing::error!(error = %message, "purchases fail: the database cannot be prepared");
                logged = message;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        tracing::warn!("the database answers now");
    }))
}

/// The exporter buffers histogram samples until a scrape or an upkeep.
async fn tidy_up(metrics: PrometheusHandle) {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

pub(crate) fn shutdown_signal() -> Result<impl Future<Output = ()> + Send + 'static> {
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s6_a_list_from_a_spreadsheet_is_read_or_its_line_is_named() {
        let list = "\u{feff}email\r\n\"ann@example.com\"\r\n  bob \r\n\r\n";
        let denied = denied(list.as_bytes()).unwrap();
        assert!(
            ["ann@example.com", "bob"].iter().all(|name| denied.contains(&name.parse::<Name>().unwrap()))
        );
        for (list, named) in [
            ("ann\nEve Lee\n", ", line 2: \"Eve Lee\""),
            ("ann,Ann Lee\n", ", line 1: \"ann,Ann Lee\""),
            ("ann;1\n", ", line 1"),
        ] {
            let error = super::denied(list.as_bytes()).unwrap_err();
            assert!(error.starts_with(named), "{error}");
        }
        assert!(super::denied(b"\xff\xfea\0").unwrap_err().contains("UTF-8"));
    }
}
