//! A service that processes each order under a lock. It waits up to 10 s for the lock, and releases it whether or not
//! the work succeeds.
//!
//! ```text
//! cargo example order_service
//! cargo example order_service --features tenure/redis-plain -- redis://127.0.0.1:6379
//! ```

use std::time::Duration;

use tenure::{ErrorKind, Lease, Tenure};

/// How the payment provider treats a card.
#[derive(Clone, Copy)]
enum Card {
    Accepted,
    Declined,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let tenure = tenure::connect(engine_url()).await?;

    // The second order fails. Its retry succeeds, because the failure left no lock behind.
    process(&tenure, 42, Card::Accepted).await;
    process(&tenure, 43, Card::Declined).await;
    process(&tenure, 43, Card::Accepted).await;

    // Another holder works on an order for longer than this caller is willing to wait.
    let other = tenure.mutex("orders/44").acquire().await?;
    let lock = tenure.mutex("orders/44");
    match lock.acquire_within(Duration::from_millis(200)).await {
        Err(error) if error.kind() == ErrorKind::TimedOut => println!("order 44: busy, try later"),
        Err(error) => return Err(error.into()),
        Ok(_) => return Err("two clients hold the lock at the same time".into()),
    }
    other.release().await?.or_lost()?;

    tenure.close().await?;
    Ok(())
}

async fn process(tenure: &Tenure, order: u32, card: Card) {
    match try_to_process(tenure, order, card).await {
        Ok(()) => println!("order {order}: done"),
        Err(error) => println!("order {order}: {error}"),
    }
}

async fn try_to_process(tenure: &Tenure, order: u32, card: Card) -> Result<(), Box<dyn std::error::Error>> {
    let lock = tenure.mutex(format!("orders/{order}")).ttl(Duration::from_secs(30)).class("orders");
    let lease = lock.acquire_within(Duration::from_secs(10)).await?;
    // The first `?` handles a lost lease, and the second handles failed work. In both cases the lease is dropped on
    // return, which releases the lock in the background.
    lease.run(charge(&lease, card)).await??;
    // The order is paid, so a failed release must not turn into an error.
    drop(lease);
    Ok(())
}

/// Does the work. The fencing token goes with every write, so that the database can reject a stale one.
async fn charge(lease: &Lease, card: Card) -> Result<(), String> {
    println!("{}: charging with token {}", lease.key(), lease.token());
    tokio::time::sleep(Duration::from_millis(50)).await;
    match card {
        Card::Accepted => Ok(()),
        Card::Declined => Err("the card was declined".to_owned()),
    }
}

fn engine_url() -> String {
    let configured = std::env::args().nth(1).or_else(|| std::env::var("TENURE_URL").ok());
    configured.unwrap_or_else(|| "memory:".to_owned())
}
