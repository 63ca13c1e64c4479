//! A closed loop of tasks that acquire and release through any client, and its statistics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tenure::{Lock, Released};
use tokio::task::JoinSet;

use super::Result;
use super::figures::Figures;
use super::machine::process_cpu;

/// Longer times are recorded as this.
const LONGEST: Duration = Duration::from_secs(600);

/// Times to within one percent.
pub(super) struct Times(Histogram<u64>);

impl Times {
    pub(super) fn new() -> Result<Times> {
        Ok(Times(Histogram::new_with_bounds(1, nanos(LONGEST), 2)?))
    }

    pub(super) fn record(&mut self, time: Duration) {
        self.0.saturating_record(nanos(time));
    }

    pub(super) fn add(&mut self, others: &Times) -> Result<()> {
        Ok(self.0.add(&others.0)?)
    }

    /// In milliseconds.
    pub(super) fn quantile(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e6
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// When to count: after a while of warming up, for a while.
#[derive(Clone, Copy)]
pub(super) struct Window {
    begin: Instant,
    end: Instant,
}

impl Window {
    /// Scripts are uploaded, queues filled and caches warm after a tenth of a second.
    pub(super) fn after_warming_up(span: Duration) -> Window {
        let begin = Instant::now() + Duration::from_millis(100);
        Window { begin, end: begin + span }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.end
    }

    pub(super) fn contains(&self, moment: Instant) -> bool {
        self.begin <= moment && moment < self.end
    }

    /// The CPU time of this process within the window.
    async fn cpu(self) -> Duration {
        tokio::time::sleep_until(self.begin.into()).await;
        let before = process_cpu();
        tokio::time::sleep_until(self.end.into()).await;
        process_cpu().saturating_sub(before)
    }
}

/// Which time is recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Timed {
    /// From the call to the grant, for tasks that contend for one key.
    Wait,
    /// From the call to the end of the release, for uncontended tasks.
    Pair,
}

/// A client that acquires and releases in a loop.
pub(super) trait Contender: Send + 'static {
    /// Acquires, calls `entered` if waiting is timed, and releases.
    fn turn(&mut self, entered: impl FnMut() + Send) -> impl Future<Output = Result<()>> + Send;
}

impl Contender for Lock {
    async fn turn(&mut self, mut entered: impl FnMut() + Send) -> Result<()> {
        let lease = self.acquire().await?;
        entered();
        match lease.release().await? {
            Released::WasLost => {
                Err("a lease was lost while it was measured: the machine or the engine is overloaded".into())
            }
            _ => Ok(()),
        }
    }
}

/// Counts how often the holder changes.
struct Changes {
    last: AtomicUsize,
    count: AtomicU64,
}

/// What one task counted.
struct Counted {
    grants: u64,
    times: Times,
}

/// Measures again until something was counted: a busy machine may do nothing for a while.
#[cfg(test)]
pub(super) async fn until_counted<M: Future<Output = Result<Load>>>(
    mut measure: impl FnMut(Duration) -> M,
) -> Load {
    let begun = Instant::now();
    loop {
        let load = measure(Duration::from_millis(100)).await.unwrap();
        if load.grants > 0 && load.fewest > 0 {
            return load;
        }
        assert!(begun.elapsed() < tenure_testkit::patience::HANG, "nothing was counted");
    }
}

/// The totals of all tasks.
pub(super) struct Load {
    grants: u64,
    most: u64,
    fewest: u64,
    changes: u64,
    span: Duration,
    cpu: Duration,
    times: Times,
}

impl Load {
    /// The figures of uncontended pairs.
    pub(super) fn pairs(&self) -> Figures {
        vec![
            ("pairs_per_s", self.per_second(self.grants)),
            ("pair_p50_ms", self.times.quantile(0.5)),
            ("pair_p99_ms", self.times.quantile(0.99)),
            ("pair_p999_ms", self.times.quantile(0.999)),
            ("client_cpu_us", self.cpu_us()),
        ]
    }

    /// The figures of contention for one key.
    pub(super) fn turns(&self) -> Figures {
        vec![
            ("grants_per_s", self.per_second(self.grants)),
            ("hand_overs_per_s", self.per_second(self.changes)),
            ("wait_p50_ms", self.times.quantile(0.5)),
            ("wait_p99_ms", self.times.quantile(0.99)),
            // Infinite if a task got no grant.
            ("most_over_fewest", self.most as f64 / self.fewest as f64),
            ("fewest_grants", self.fewest as f64),
            ("client_cpu_us", self.cpu_us()),
        ]
    }

    /// Grants per second, where each turn counts as `each` grants.
    pub(super) fn rate(&self, each: usize) -> f64 {
        self.per_second(self.grants) * each as f64
    }

    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.span.as_secs_f64()
    }

    fn cpu_us(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.grants as f64
    }
}

/// Each acquires and releases in a task of its own until the window is over.
pub(super) async fn closed_loop<C: Contender>(
    contenders: impl IntoIterator<Item = C>,
    timed: Timed,
    span: Duration,
) -> Result<Load> {
    let window = Window::after_warming_up(span);
    let changes = Arc::new(Changes { last: AtomicUsize::new(usize::MAX), count: AtomicU64::new(0) });
    let mut tasks = JoinSet::new();
    for (who, contender) in contenders.into_iter().enumerate() {
        tasks.spawn(one_task(who, contender, timed, window, changes.clone()));
    }
    let cpu = tokio::spawn(window.cpu());
    let (mut times, mut grants) = (Times::new()?, Vec::new());
    while let Some(counted) = tasks.join_next().await {
        let counted = counted??;
        times.add(&counted.times)?;
        grants.push(counted.grants);
    }
    Ok(Load {
        grants: grants.iter().sum(),
        most: grants.iter().copied().max().unwrap_or(0),
        fewest: grants.iter().copied().min().unwrap_or(0),
        changes: changes.count.load(Ordering::Relaxed),
        span,
        cpu: cpu.await?,
        times,
    })
}

async fn one_task(
    who: usize,
    mut contender: impl Contender,
    timed: Timed,
    window: Window,
    changes: Arc<Changes>,
) -> Result<Counted> {
    let mut counted = Counted { grants: 0, times: Times::new()? };
    let mut asked = Instant::now();
    while !window.is_over(asked) {
        let mut granted = asked;
        let entered = || {
            if timed == Timed::Wait {
                granted = Instant::now();
                if window.contains(granted) && changes.last.swap(who, Ordering::Relaxed) != who {
                    changes.count.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        contender.turn(entered).await?;
        let released = Instant::now();
        let until = if timed == Timed::Wait { granted } else { released };
        if window.contains(until) {
            counted.grants += 1;
            counted.times.record(until - asked);
        }
        asked = released;
    }
    Ok(counted)
}

/// Sends after an idle period. Returns the time until another task has received the message, and what it received.
pub(super) async fn delivery_time<T: Send + 'static>(
    quiet: Duration,
    receive: impl Future<Output = Result<T>> + Send + 'static,
    send: impl Future<Output = Result<()>>,
) -> Result<(Duration, T)> {
    let mut listening = JoinSet::new();
    listening.spawn(async move { receive.await.map(|received| (Instant::now(), received)) });
    tokio::time::sleep(quiet).await;
    let sent = Instant::now();
    send.await?;
    let (at, received) = listening.join_next().await.ok_or("the listener is gone")???;
    Ok((at.saturating_duration_since(sent), received))
}
