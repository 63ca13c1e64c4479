//! A Rust service with a lock, an election and a rate limit. It prints each success, error and false answer.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tenure::{Outage, Policy, Result, Tenure};
use tokio::time::sleep;

pub(crate) const ARGUMENT: &str = "--client";
pub(crate) const ELECTION: &str = "service";
const TTL: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_millis(400);
/// Longer than one fault, and shorter than the time from the start of the first to the end of the second.
const OUTAGE_WAIT: Duration = Duration::from_secs(12);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run() {
    let tenure = Tenure::builder().url_from_env().lazy().connect().await.unwrap();
    let mut last_token = 0;
    let lock = repeat(async || {
        let lease = tenure.mutex("rust").ttl(TTL).acquire().await?;
        let token = lease.token().get();
        report("lock", std::mem::replace(&mut last_token, token) < token);
        lease.extend(TTL).await?;
        lease.release().await.map(drop)
    });
    let election = repeat(async || {
        let leadership = tenure.election(ELECTION).ttl(TTL).campaign("").await?;
        println!("ok election");
        sleep(PAUSE).await;
        leadership.resign().await.map(drop)
    });
    let limit = async {
        if tenure.guarantees().engine != "etcd" {
            repeat(async || wait_for_limit(&tenure).await).await;
        }
    };
    tokio::join!(lock, election, limit);
}

async fn repeat(mut work: impl AsyncFnMut() -> Result<()>) {
    loop {
        if let Err(error) = work().await {
            println!("error: {error}");
        }
        sleep(PAUSE).await;
    }
}

fn report(work: &str, is_true: bool) {
    println!("{} {work}", if is_true { "ok" } else { "false answer:" });
}

/// Queues enough waiters for both faults. None may give up before an outage has lasted for its whole time.
async fn wait_for_limit(tenure: &Tenure) -> Result<()> {
    let limit = tenure.rate_limit("limit", 1, PAUSE).policy(Policy::new().outage(Outage::Wait(OUTAGE_WAIT)));
    let mut waiters: FuturesUnordered<_> = (0..250).map(|_| limit.take(1)).collect();
    let mut last_grant = Instant::now();
    while let Some(result) = waiters.next().await {
        // A reservation can fall due a little after the outage has begun.
        let is_early = last_grant.elapsed() < OUTAGE_WAIT - TTL;
        if let Err(error) = &result
            && error.is_unavailable()
            && is_early
        {
            println!("false answer: a waiter has failed after only {:?}: {error}", last_grant.elapsed());
        }
        report("limit", !result?.is_degraded());
        last_grant = Instant::now();
    }
    Ok(())
}
