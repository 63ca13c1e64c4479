//! Repairs what a crash left between cache and database, and ends orders that are not paid: one node does it for all.

use std::fmt::Display;
use std::time::Duration;

use futures_util::future::try_join_all;
use metrics::counter;
use tenure::Policy;
use uuid::Uuid;

use crate::books::BooksError;
use crate::cache::{self, Cache, Known, Open};
use crate::sale::{Name, Sale};
use crate::service::Service;
use crate::turns::Locks;

/// The pause between rounds.
const EVERY: Duration = Duration::from_millis(500);
/// How long a dead node keeps the office.
const TERM: Duration = Duration::from_secs(10);
/// Every so many rounds the buyers' names are compared, too.
const NAMES: u64 = 20;
/// How many orders are ended at a time.
const OVERDUE: i64 = 200;
/// How many at a time: buyers want the database, too.
const TOGETHER: usize = 8;

/// Campaigns for the office, and repairs while it leads. While the lock's store is down every node repairs, which is safe because
/// each step checks for concurrent changes. Never returns.
pub async fn run(service: Service, locks: Locks) {
    loop {
        if let Some(tenure) = locks.get() {
            match tenure.election("seckill/reconciler").ttl(TERM).policy(Policy::new()).campaign(b"").await {
                Ok(office) => {
                    let _ = office.run(again_and_again(&service)).await;
                }
                Err(error) => tracing::warn!(%error, "repairs are made without an election"),
            }
        }
        look(&service, true).await;
    }
}

async fn again_and_again(service: &Service) {
    for round in 0_u64.. {
        look(service, round.is_multiple_of(NAMES)).await;
    }
}

async fn look(service: &Service, names: bool) {
    if let Err(error) = once(service, service.abandoned_after(), names).await {
        tracing::warn!(error, "what could not be repaired is tried again");
    }
    tokio::time::sleep(EVERY).await;
}

/// Runs one round of repairs; it may be repeated, and run on several nodes. With `names` the buyers themselves are compared, and
/// not only their number: that needs a large reply, and rarely finds a difference.
///
/// # Errors
/// If the database or the cache fails.
pub async fn once(service: &Service, abandoned: Duration, names: bool) -> Result<(), String> {
    let books = service.books();
    let overdue = books.overdue(OVERDUE).await.map_err(text)?;
    for some in overdue.chunks(TOGETHER) {
        let mut ending = Vec::new();
        for number in some {
            ending.push(service.expire(number));
        }
        try_join_all(ending).await.map_err(text)?;
    }
    let Some(cache) = service.cache() else { return Ok(()) };
    for sale in books.sales().await.map_err(text)? {
        repair(&sale, service, cache, abandoned, names).await?;
    }
    Ok(())
}

fn text(error: impl Display) -> String {
    error.to_string()
}

async fn repair(
    sale: &Sale,
    service: &Service,
    cache: &dyn Cache,
    abandoned: Duration,
    names: bool,
) -> Result<(), String> {
    let Some(known) = cache.known(&sale.id).await.map_err(text)? else {
        return reload(sale, service, cache, None).await;
    };
    let hours = cache.hours(&sale.id).await.map_err(text)?;
    if hours.is_some_and(|hours| hours != (sale.opens_at, sale.closes_at)) {
        cache.keep(sale).await.map_err(text)?;
    }
    for some in known.open.chunks(TOGETHER) {
        let mut ending = Vec::new();
        for open in some {
            if Duration::from_millis(u64::try_from(open.age_ms).unwrap_or(0)) >= abandoned {
                ending.push(end(&sale.id, open, service, cache));
            }
        }
        try_join_all(ending).await?;
    }
    // A request in flight is counted in the cache, and perhaps in the database, so the two cannot be compared. While the sale is
    // busy there always is one; once the cache is sold out there is none.
    if !known.open.is_empty() {
        return Ok(());
    }
    let books = service.books();
    let mut agrees = known.agrees(&books.tally(&sale.id).await.map_err(text)?);
    if agrees && names {
        agrees = cache::agrees(cache, books, &sale.id).await.map_err(text)? != Some(false);
    }
    if agrees { Ok(()) } else { reload(sale, service, cache, Some(known)).await }
}

/// Ends an abandoned request: it has an order, or its units go back.
async fn end(sale: &Name, open: &Open, service: &Service, cache: &dyn Cache) -> Result<(), String> {
    if service.books().order_of(sale, &open.buyer, &open.request).await.map_err(text)?.is_some() {
        return cache.settle(sale, open).await.map_err(text);
    }
    if cache.undo(sale, open).await.map_err(text)? {
        let what = format!("{} was given up half way: its units are back", open.buyer);
        note(sale, service, "RECONCILE", &what).await.map_err(text)?;
    }
    Ok(())
}

/// Fills the cache from the database, unless it has changed since it was looked at.
async fn reload(
    sale: &Sale,
    service: &Service,
    cache: &dyn Cache,
    known: Option<Known>,
) -> Result<(), String> {
    let truth = service.books().truth(&sale.id).await.map_err(text)?;
    if truth.available.is_empty() {
        // It was removed a moment ago.
        return Ok(());
    }
    let changes = known.as_ref().map(|known| known.changes);
    if !cache.load(sale, &truth, changes).await.map_err(text)? {
        return Ok(());
    }
    let kind = if known.is_some() { "ADJUST" } else { "REBUILD" };
    let before = known.map_or_else(|| "nothing".to_owned(), |known| cache::words(&known.available));
    let what = format!("{before} became {}", cache::words(&truth.available));
    note(&sale.id, service, kind, &what).await.map_err(text)
}

/// Follows each repair of the cache.
async fn note(sale: &Name, service: &Service, kind: &str, what: &str) -> Result<(), BooksError> {
    service.forget_sold_out();
    counter!("seckill_repairs_total", "kind" => kind.to_owned()).increment(1);
    tracing::info!(%sale, kind, what, "the cache was repaired");
    let reason: String = what.chars().filter(char::is_ascii).take(200).collect();
    service.books().repaired(sale, &Uuid::now_v7().to_string(), kind, &reason).await
}
