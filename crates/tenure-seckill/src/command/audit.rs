//! `seckill audit`: checks the invariants of a sale.

use std::time::{Duration, Instant};

use clap::Args;
use tenure_seckill::cache::{self, Cache, RedisCache};
use tenure_seckill::database::{Database, Finding, Guard};
use tenure_seckill::sale::Name;
use tokio::time::sleep;

use crate::Result;

/// A difference between the cache and the database that lasts this long is a finding.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
pub(crate) struct Audit {
    /// The id of the sale.
    sale: Name,

    /// The database, as for `seckill serve`. It is required.
    #[arg(long, env = "SECKILL_DB", hide_env_values = true)]
    db: Option<String>,

    /// Also compare this cache with the database. The result is meaningful once purchases have stopped.
    #[arg(long, env = "SECKILL_CACHE", hide_env_values = true)]
    cache: Option<String>,
}

impl Audit {
    /// Returns whether there are no findings.
    pub(crate) async fn run(self) -> Result<bool> {
        let db = self.db.as_deref().ok_or(
            "no database is set; pass --db or set SECKILL_DB to the database of the nodes, which is \
             sqlite:seckill.sqlite for `seckill serve --dev`",
        )?;
        // An audit creates neither a file nor tables.
        let database = Database::later(&only_existing(db), Guard::Decrement, 2)?;
        database.find().await?;
        let missing = |error| {
            format!("no sale {} was found: {error}; check its name, and --db or SECKILL_DB", self.sale)
        };
        database.sale(&self.sale).await.map_err(missing)?;
        let mut findings = database.audit(&self.sale).await?;
        let mut cache_agrees = None;
        if let Some(url) = self.cache.as_deref().filter(|url| url.contains(':')) {
            let cache = RedisCache::connect(url).await?;
            // A database that only version 0.1.0 has used has no identity, and its sales have the shared keys.
            if database.identify().await.is_ok() {
                cache.belongs_to(database.shop());
            }
            cache_agrees = agrees(&cache, &database, &self.sale, &mut findings).await?;
        }
        let totals = database.totals(&self.sale).await?;
        println!("{}", totals.report(&findings, cache_agrees));
        Ok(findings.is_empty())
    }
}

/// Returns a URL of the same database with which SQLite creates no file.
fn only_existing(db: &str) -> String {
    let url = tenure::internals::spelled(db);
    if !url.starts_with("sqlite:") {
        return db.to_owned();
    }
    let (base, query) = url.split_once('?').unwrap_or((url.as_str(), ""));
    // For sqlx `mode=rw` overrides no other mode: `ro` still counts, and so would `rwc`.
    let kept = query.split('&').filter(|pair| !pair.is_empty() && *pair != "mode=rwc");
    format!("{base}?{}", kept.chain(["mode=rw"]).collect::<Vec<_>>().join("&"))
}

/// Whether the cache agrees with the database; `None` if it does not know the sale, or purchases prevent a comparison.
/// Only a difference that persists without purchases is a finding.
async fn agrees(
    cache: &RedisCache,
    database: &Database,
    sale: &Name,
    findings: &mut Vec<Finding>,
) -> Result<Option<bool>> {
    let start = Instant::now();
    let before = cache.known(sale).await?;
    loop {
        if cache::agrees(cache, database, sale).await? == Some(true) {
            return Ok(Some(true));
        }
        let Some(known) = cache.known(sale).await?.filter(|known| known.open.is_empty()) else {
            return Ok(None);
        };
        if start.elapsed() > REPAIR_TIMEOUT {
            if before.is_none_or(|before| before.changes != known.changes) {
                return Ok(None);
            }
            let tally = database.tally(sale).await?;
            let counted = cache::words(&known.available);
            let left = cache::words(&tally.available);
            let what = format!(
                "the cache counts {counted} and {} buyers, the database {left} and {}",
                known.buyers, tally.buyers
            );
            findings.push(Finding { invariant: "cache", what });
            return Ok(Some(false));
        }
        sleep(REPAIR_TIMEOUT / 6).await;
    }
}
