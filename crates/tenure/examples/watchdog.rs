//! Work that takes longer than the TTL. The client renews the lease while the work runs, and cancels the work when it
//! finds that the lease is lost.
//!
//! ```text
//! cargo example watchdog
//! cargo example watchdog --features tenure/redis-plain -- redis://127.0.0.1:6379
//! ```

use std::time::Duration;

use tenure::engine::{LockEntry, Mode};
use tenure::{Lease, Result, Tenure};

const TTL: Duration = Duration::from_millis(600);

#[tokio::main]
async fn main() -> Result<()> {
    let tenure = tenure::connect(engine_url()).await?;
    let lock = tenure.mutex("reports/nightly").ttl(TTL).class("reports");

    let lease = lock.acquire().await?;
    let pages = lease.run(write_report(3)).await?;
    println!("wrote {pages} pages in three TTLs; still held: {}", lease.is_held());
    lease.release().await?.or_lost()?;

    // Now an operator removes the lock during the work. The next renewal detects that.
    let lease = lock.acquire().await?;
    let (outcome, ()) = tokio::join!(lease.run(write_report(30)), remove(&tenure, &lease));
    match outcome {
        Ok(_) => println!("the loss went unnoticed"),
        Err(error) => println!("stopped: {error}"),
    }
    println!("still held: {}", lease.is_held());
    println!("released: {:?}", lease.release().await?);

    tenure.close().await
}

/// Each page takes a whole TTL.
async fn write_report(pages: u32) -> u32 {
    for page in 1..=pages {
        tokio::time::sleep(TTL).await;
        println!("page {page}");
    }
    pages
}

/// Acts as an operator who deletes the key. The store forgets the lock without notifying its holder.
async fn remove(tenure: &Tenure, lease: &Lease) {
    tokio::time::sleep(TTL / 2).await;
    let key = lease.key().clone();
    let owner = lease.owner();
    let entry = LockEntry { key, owner, mode: Mode::Exclusive, term: TTL, raw: Some(lease.token().raw()) };
    match tenure.engine().release(&entry).await {
        Ok(_) => println!("an operator removed the lock"),
        Err(error) => println!("the operator failed: {error}"),
    }
}

fn engine_url() -> String {
    let configured = std::env::args().nth(1).or_else(|| std::env::var("TENURE_URL").ok());
    configured.unwrap_or_else(|| "memory:".to_owned())
}
