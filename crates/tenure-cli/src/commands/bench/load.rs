//! A closed-loop load generator that works with any client, and its statistics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tenure::{Lock, Released};
use tenure_measure::cpu::process_cpu;
use tokio::task::JoinSet;

use super::Result;
use super::figures::Figures;
use crate::output::latency::Latencies;

/// The largest number of connections for the baselines.
const MAX_CONNECTIONS: usize = 32;

/// How many connections `tasks` tasks share.
pub(super) fn connections(tasks: usize) -> usize {
    tasks.clamp(1, MAX_CONNECTIONS)
}

/// The measurement window, which begins after a warm-up.
#[derive(Clone, Copy)]
pub(super) struct Window {
    begin: Instant,
    end: Instant,
}

impl Window {
    /// The warm-up of 100 ms lets scripts be uploaded, queues fill and caches warm.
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

/// Counts how often the holder changes.
struct Changes {
    last: AtomicUsize,
    count: AtomicU64,
}

/// The measurements of one task. A cycle is timed until its end, or only until the acquisition if the task reports
/// that.
pub(super) struct Cycles {
    task: usize,
    window: Window,
    changes: Arc<Changes>,
    /// When the current cycle began.
    cycle_start: Option<Instant>,
    granted: Option<Instant>,
    times: Latencies,
}

impl Cycles {
    /// Ends the current cycle, and begins the next. Returns false if the window has ended.
    pub(super) fn next_cycle(&mut self) -> bool {
        let now = Instant::now();
        let until = self.granted.take().unwrap_or(now);
        if let Some(cycle_start) = self.cycle_start.replace(now)
            && self.window.contains(until)
        {
            self.times.record(until - cycle_start);
        }
        !self.window.is_over(now)
    }

    /// Records the acquisition of a contended key.
    pub(super) fn granted(&mut self) {
        let now = *self.granted.insert(Instant::now());
        if self.window.contains(now) && self.changes.last.swap(self.task, Ordering::Relaxed) != self.task {
            self.changes.count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Repeats a measurement until it has counted something, because a busy machine may make no progress for a while.
#[cfg(all(test, feature = "_server-tests"))]
pub(super) async fn until_counted<M: Future<Output = Result<Load>>>(
    mut measure: impl FnMut(Duration) -> M,
) -> Load {
    let begun = Instant::now();
    loop {
        let load = measure(Duration::from_millis(100)).await.unwrap();
        if load.grants > 0 && load.fewest > 0 {
            return load;
        }
        assert!(begun.elapsed() < tenure_lab::patience::HANG, "nothing was counted");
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
    times: Latencies,
}

impl Load {
    /// The figures of uncontended cycles.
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

    /// Acquisitions per second, where each cycle counts as `each` acquisitions.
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

/// Runs `task` for each client. The task must acquire and release until [`Cycles::next_cycle`] returns false.
pub(super) async fn closed_loop<C, F: Future<Output = Result<Cycles>> + Send + 'static>(
    clients: impl IntoIterator<Item = C>,
    span: Duration,
    task: impl Fn(C, Cycles) -> F,
) -> Result<Load> {
    let window = Window::after_warming_up(span);
    let changes = Arc::new(Changes { last: AtomicUsize::new(usize::MAX), count: AtomicU64::new(0) });
    let mut tasks = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        let changes = changes.clone();
        let times = Latencies::default();
        tasks.spawn(task(
            client,
            Cycles { task: number, window, changes, cycle_start: None, granted: None, times },
        ));
    }
    let cpu = tokio::spawn(window.cpu());
    let mut times = Latencies::default();
    let mut grants = Vec::new();
    for counted in joined(tasks).await? {
        times.0.add(&counted.times.0)?;
        grants.push(counted.times.0.len());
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

/// Whether the tasks of a loop compete for one key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contention {
    /// Each task has its own key, and the whole cycle is timed.
    None,
    /// All tasks share a key, and only the wait is timed.
    OneKey,
}

/// Runs a closed loop on Tenure's locks.
pub(super) async fn of_locks(
    locks: impl IntoIterator<Item = Lock>,
    contention: Contention,
    span: Duration,
) -> Result<Load> {
    let task = |lock: Lock, mut turns: Cycles| async move {
        while turns.next_cycle() {
            let lease = lock.acquire().await?;
            if contention == Contention::OneKey {
                turns.granted();
            }
            if lease.release().await? == Released::WasLost {
                return Err(
                    "a lease was lost during the measurement; the machine or the store is overloaded".into(),
                );
            }
        }
        Ok(turns)
    };
    closed_loop(locks, span, task).await
}

/// Opens the connections that `tasks` tasks share. Returns the index and the connection of each task.
pub(super) async fn shared<C: Clone, F: Future<Output = Result<C>>>(
    tasks: usize,
    open: impl Fn() -> F,
) -> Result<Vec<(usize, C)>> {
    let mut pool = Vec::new();
    for _ in 0..connections(tasks) {
        pool.push(open().await?);
    }
    Ok((0..tasks).zip(pool.into_iter().cycle()).collect())
}

/// Collects the results of all tasks. The first failure cancels the others.
pub(super) async fn joined<T: 'static>(mut tasks: JoinSet<Result<T>>) -> Result<Vec<T>> {
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

/// Spawns `work` immediately, so that it runs on a worker thread as it would in a service. Dropping the result cancels
/// it.
pub(super) fn in_a_task<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let mut task = JoinSet::from_iter([work]);
    async move { task.join_next().await.ok_or("the task was cancelled")?? }
}

/// Sends after an idle period. Returns the time until another task has received the message, and what it received.
pub(super) async fn delivery_time<T: Send + 'static>(
    idle: Duration,
    receive: impl Future<Output = Result<T>> + Send + 'static,
    send: impl Future<Output = Result<()>>,
) -> Result<(Duration, T)> {
    let listening = in_a_task(async move { receive.await.map(|received| (Instant::now(), received)) });
    tokio::time::sleep(idle).await;
    let sent = Instant::now();
    send.await?;
    let (at, received) = listening.await?;
    Ok((at.saturating_duration_since(sent), received))
}
