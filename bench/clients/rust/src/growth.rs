//! The workloads that show how Tenure's cost grows with the number of waiters, permits and leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tenure::{Lease, Lock, Retry, Tenure};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::round::{Meter, Tally, unique_prefix};
use crate::{Request, Result};

/// How many tasks acquire the leases that are held.
const LEASE_TASKS: usize = 256;
/// How many waiters join the store's queue concurrently. Some stores commit each of them separately, so a thousand at
/// once would exceed the request timeout.
const JOINING_WAITERS: usize = 64;
/// How long the store's queue may take to fill. After that, it is measured with the length that it has reached.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// Waiters that poll have backed off to this interval while the queue was filling.
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn serve(url: &str, request: &Request) -> Result<()> {
    let tenure = tenure::connect(url).await?;
    match request.workload.as_str() {
        "waiters" => store_waiters(&tenure, request).await?,
        "local-waiters" => local_waiters(&tenure, request).await?,
        "permits" => permits(&tenure, request).await?,
        _ => leases(&tenure, request).await?,
    }
    // The reply has been sent, so a failure to clean up must not fail the next request.
    if let Err(error) = tenure.close().await {
        eprintln!("after {} {}: {error}", request.workload, request.count);
    }
    Ok(())
}

/// Holds `count` leases for one renewal interval, in which each of them is renewed once.
///
/// The leases are acquired at an even pace during the interval before. Each is renewed one interval after it was
/// acquired, so a burst of acquires would return as a burst of renewals.
async fn leases(tenure: &Tenure, request: &Request) -> Result<()> {
    let Request { count, duration: interval, .. } = *request;
    let prefix = unique_prefix();
    let start = Instant::now();
    let mut acquiring = JoinSet::new();
    for task in 0..LEASE_TASKS {
        let tenure = tenure.clone();
        let prefix = prefix.clone();
        acquiring.spawn(async move {
            let mut leases = Vec::new();
            for number in (task..count).step_by(LEASE_TASKS) {
                sleep_until((start + interval.mul_f64(number as f64 / count as f64)).into()).await;
                leases.push(acquire(&tenure.mutex(format!("{prefix}-{number}")).ttl(interval * 3)).await?);
            }
            Ok(leases)
        });
    }
    let groups = acquiring.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    let meter = Meter::start();
    sleep(interval).await;
    let lost = groups.iter().flatten().filter(|lease| !lease.is_held()).count();
    meter.report(Tally::of(count), interval, &[("lost", lost as f64), ("resident_bytes", resident_bytes()?)]);
    Ok(())
}

/// Acquires a free lock. A store that is busy with renewals may time out, which must not end the series.
async fn acquire(lock: &Lock) -> Result<Lease> {
    Ok(lock.acquire_retrying(&Retry::default()).await?)
}

/// Passes a lock around `count` entries in the store's queue.
///
/// The tasks of one client would share one entry for a mutex, but each candidate of an election has its own. One client
/// can therefore fill the queue, where separate clients would exceed the server's connection limit.
async fn store_waiters(tenure: &Tenure, request: &Request) -> Result<()> {
    let key = unique_prefix();
    let candidate = || tenure.election(&key).lock().clone();
    let first = acquire(&candidate()).await?;
    let mut ring = Ring::default();
    let deadline = Instant::now() + QUEUE_TIMEOUT;
    let mut queued = 0;
    while queued < request.count && Instant::now() < deadline {
        while ring.tasks.len() < request.count.min(queued + JOINING_WAITERS) {
            ring.add(candidate());
        }
        sleep(POLL_INTERVAL).await;
        // A store that is busy with the waiters' requests may time out.
        queued = tenure.inspect(&key).await.map_or(queued, |view| view.waiters.len());
    }
    drop(first);
    sleep(LONGEST_BACKOFF).await;
    ring.measure(queued, request.duration).await;
    Ok(())
}

/// Passes a mutex around `count` tasks of one client.
async fn local_waiters(tenure: &Tenure, request: &Request) -> Result<()> {
    let key = unique_prefix();
    let first = tenure.mutex(&key).acquire().await?;
    let mut ring = Ring::default();
    for _ in 0..request.count {
        ring.add(tenure.mutex(&key));
    }
    while ring.counts.started.load(Ordering::Relaxed) < request.count {
        sleep(POLL_INTERVAL).await;
    }
    drop(first);
    ring.measure(request.count, request.duration).await;
    Ok(())
}

/// Tasks that release a lock as soon as they get it, and then wait for it again.
#[derive(Default)]
struct Ring {
    tasks: JoinSet<()>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    started: AtomicUsize,
    handoffs: AtomicUsize,
    /// The failed acquires and releases, including those before the measurement.
    errors: AtomicUsize,
}

impl Ring {
    fn add(&mut self, lock: Lock) {
        self.tasks.spawn(take_turns(lock, self.counts.clone()));
    }

    async fn measure(mut self, queued: usize, duration: Duration) {
        let meter = Meter::start();
        self.counts.handoffs.store(0, Ordering::Relaxed);
        sleep(duration).await;
        let handoffs = self.counts.handoffs.load(Ordering::Relaxed);
        let errors = self.counts.errors.load(Ordering::Relaxed);
        meter.report(Tally::of(handoffs), duration, &[("queued", queued as f64), ("errors", errors as f64)]);
        self.tasks.shutdown().await;
    }
}

async fn take_turns(lock: Lock, counts: Arc<Counts>) {
    counts.started.fetch_add(1, Ordering::Relaxed);
    loop {
        let Err(error) = async { lock.acquire().await?.release().await?.or_lost() }.await else {
            counts.handoffs.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        if counts.errors.fetch_add(1, Ordering::Relaxed) == 0 {
            eprintln!("the first error of a waiter: {error}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Acquires and releases the last of `count` permits, while all the others are held.
async fn permits(tenure: &Tenure, request: &Request) -> Result<()> {
    let semaphore = tenure.semaphore(unique_prefix(), u32::try_from(request.count)?);
    let mut held = Vec::new();
    for _ in 1..request.count {
        held.push(acquire(&semaphore.permits(1)).await?);
    }
    let meter = Meter::start();
    let started = Instant::now();
    let mut cycles = 0;
    while started.elapsed() < request.duration {
        semaphore.acquire().await?.release().await?.or_lost()?;
        cycles += 1;
    }
    meter.report(Tally::of(cycles), started.elapsed(), &[]);
    // Each release reads all holders, so concurrent releases would wait for each other until they time out.
    for lease in held {
        let _ = lease.release().await;
    }
    Ok(())
}

fn resident_bytes() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("no VmRSS")?;
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? * 1024.0)
}
