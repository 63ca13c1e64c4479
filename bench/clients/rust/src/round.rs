//! One round of lock/unlock cycles, and its reply.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

use crate::Result;
use crate::libraries::Library;

/// How long a contended lock is held.
const HOLD_TIME: Duration = Duration::from_millis(1);
/// How many rate limits each task uses in turn if there are many. The Go program has the same value.
const NAMES_PER_TASK: usize = 100;

/// Which keys the tasks lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    NewEachCycle,
    OnePerTask,
    /// One key for all tasks, which hold it for `HOLD_TIME`.
    Shared,
    /// One rate limit for all tasks.
    OneName,
    /// `NAMES_PER_TASK` rate limits for each task.
    ManyNames,
}

/// Returns a key prefix that no other round uses.
pub(crate) fn unique_prefix() -> String {
    static ROUNDS: AtomicUsize = AtomicUsize::new(0);
    format!("k{}-{}", std::process::id(), ROUNDS.fetch_add(1, Ordering::Relaxed))
}

/// Runs one task for each client, and prints the reply.
pub(crate) async fn run<L: Library>(clients: Vec<L>, keys: Keys, duration: Duration) -> Result<()> {
    let meter = Meter::start();
    let round = Arc::new(Round {
        keys,
        prefix: unique_prefix(),
        end: Instant::now() + duration,
        last_holder: AtomicUsize::new(usize::MAX),
    });
    let mut tasks = JoinSet::new();
    for (task, client) in clients.into_iter().enumerate() {
        let round = round.clone();
        tasks.spawn(async move { round.run_task(task, client).await });
    }
    let mut total = Tally::default();
    let mut shares = Vec::new();
    for tally in tasks.join_all().await {
        let tally = tally?;
        shares.push(tally.cycles);
        total.add(tally);
    }
    meter.report_with_shares(total, duration, &shares);
    Ok(())
}

struct Round {
    keys: Keys,
    prefix: String,
    end: Instant,
    /// The task that last held the shared key.
    last_holder: AtomicUsize,
}

impl Round {
    async fn run_task(&self, task: usize, client: impl Library) -> Result<Tally> {
        let mut tally = Tally::default();
        // Every task runs at least one cycle, so that even a short warm-up opens all connections.
        while tally.cycles == 0 || Instant::now() < self.end {
            let key = match self.keys {
                Keys::NewEachCycle => format!("{}-{task}-{}", self.prefix, tally.cycles),
                Keys::OnePerTask => format!("{}-{task}", self.prefix),
                Keys::Shared | Keys::OneName => self.prefix.clone(),
                Keys::ManyNames => format!("{}-{task}-{}", self.prefix, tally.cycles % NAMES_PER_TASK),
            };
            let requested = Instant::now();
            client.with_lock(&key, || self.hold(task, requested, &mut tally)).await?;
        }
        Ok(tally)
    }

    fn hold(&self, task: usize, requested: Instant, tally: &mut Tally) {
        let granted = Instant::now();
        let is_new_holder =
            self.keys != Keys::Shared || self.last_holder.swap(task, Ordering::Relaxed) != task;
        tally.cycles += 1;
        tally.counted += usize::from(is_new_holder && granted < self.end);
        tally.waits.push(granted - requested);
        // The timers of the four languages differ too much for a sleep of this length.
        while self.keys == Keys::Shared && granted.elapsed() < HOLD_TIME {}
    }
}

/// What a task, or a whole round, has done.
#[derive(Default)]
pub(crate) struct Tally {
    /// All cycles, including those that ended after the round's time was up.
    pub(crate) cycles: usize,
    /// The cycles that count toward the rate.
    pub(crate) counted: usize,
    pub(crate) waits: Vec<Duration>,
}

impl Tally {
    /// A tally without wait times, in which every operation counts.
    pub(crate) fn of(operations: usize) -> Tally {
        Tally { cycles: operations, counted: operations, waits: Vec::new() }
    }

    pub(crate) fn add(&mut self, other: Tally) {
        self.cycles += other.cycles;
        self.counted += other.counted;
        self.waits.extend(other.waits);
    }
}

/// Measures the CPU time of this process between the two lines of a reply.
pub(crate) struct Meter {
    cpu_at_start: Duration,
}

impl Meter {
    pub(crate) fn start() -> Meter {
        println!("started");
        Meter { cpu_at_start: process_cpu() }
    }

    /// `shares` are the cycles of each task or client.
    pub(crate) fn report_with_shares(self, tally: Tally, duration: Duration, shares: &[usize]) {
        let fewest = shares.iter().copied().min().unwrap_or(0);
        let most = shares.iter().copied().max().unwrap_or(0);
        self.report(tally, duration, &[("fewest", fewest as f64), ("most", most as f64)]);
    }

    pub(crate) fn report(self, mut tally: Tally, duration: Duration, further: &[(&str, f64)]) {
        let cpu = process_cpu() - self.cpu_at_start;
        let mut figures = vec![
            ("cycles", tally.cycles as f64),
            ("per_second", tally.counted as f64 / duration.as_secs_f64()),
            ("cpu_seconds", cpu.as_secs_f64()),
        ];
        tally.waits.sort_unstable();
        if let Some(longest) = tally.waits.last() {
            figures.push(("p99_ms", tally.waits[tally.waits.len() * 99 / 100].as_secs_f64() * 1e3));
            figures.push(("max_ms", longest.as_secs_f64() * 1e3));
        }
        figures.extend(further);
        let fields: Vec<String> = figures.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        println!("{{{}}}", fields.join(","));
    }
}

fn process_cpu() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
