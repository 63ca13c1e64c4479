//! The list of measurements, and the code that runs each of them.

use std::fmt;
use std::time::{Duration, Instant};

use tenure::{Lease, Tenure};
use tenure_measure::cpu::{process_cpu, thread_cpu};
use tokio::task::JoinSet;

use super::figures::{Figures, Kind, Row};
use super::load::{Contention, delivery_time, in_a_task, joined, of_locks};
use super::machine::resident_bytes;
use super::target::{Store, Target};
use super::{Bench, BenchArgs, Part, Result, fence};
use crate::output::latency::Latencies;

/// How many requests the baselines keep in flight.
const DEPTH: usize = 64;
const HANDOFFS: usize = 100;
const HELD_TTL: Duration = Duration::from_secs(30);
/// How many tasks acquire the leases that are held.
const ACQUIRING_TASKS: usize = 64;
/// How often the remaining validity of the held leases is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// How long one measurement takes.
pub(super) fn span(args: &BenchArgs) -> Duration {
    if args.quick { Duration::from_millis(100) } else { args.span }
}

/// One measurement.
#[derive(Clone, Copy)]
pub(super) struct Step {
    kind: Kind,
    size: usize,
    span: Duration,
}

/// The description in the status line.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = Row { kind: self.kind, size: self.size, figures: Vec::new() };
        match self.kind {
            Kind::Pairs => write!(f, "uncontended cycles, {row}"),
            Kind::OneKey => write!(f, "one key, {row} of one client"),
            Kind::Clients | Kind::Poller | Kind::Service => write!(f, "one key, {row}"),
            Kind::Fence => write!(f, "fenced transactions, {row}"),
            Kind::Held => write!(f, "{row} held"),
            _ => row.fmt(f),
        }
    }
}

/// The levels of concurrency that are measured.
struct Sizes {
    /// Tasks with separate keys.
    tasks: &'static [usize],
    /// Tasks of one client that share a key.
    contenders: &'static [usize],
    /// Clients that share a key.
    clients: &'static [usize],
}

fn sizes(args: &BenchArgs, target: &Target) -> Sizes {
    if args.quick {
        let tasks: &[usize] = if target.is_sql() { &[1, 8] } else { &[1, 16] };
        Sizes { tasks, contenders: &[8], clients: &[8] }
    } else if target.is_sql() {
        // Each client has several connections, and a database allows about a hundred by default.
        Sizes { tasks: &[1, 8, 32, 256], contenders: &[8, 64], clients: &[8, 16] }
    } else {
        Sizes { tasks: &[1, 16, 64, 256], contenders: &[8, 64], clients: &[8, 64] }
    }
}

/// Lists the measurements of one run, and creates their tables. Each baseline runs next to the measurement that it is
/// compared with.
pub(super) async fn steps(args: &BenchArgs, target: &Target) -> Result<Vec<Step>> {
    let is_wanted = |part| args.only.is_empty() || args.only.contains(&part);
    let span = span(args);
    let Sizes { tasks, contenders, clients } = sizes(args, target);
    let given_tasks: Vec<usize> = args.tasks.iter().copied().map(usize::from).collect();
    let tasks = if given_tasks.is_empty() { tasks } else { &given_tasks };
    let is_raw_only = args.only.contains(&Part::Raw) && !is_wanted(Part::Pairs);
    let mut steps = Vec::new();
    let mut add = |kind, size, span| steps.push(Step { kind, size, span });
    if is_wanted(Part::Pairs) {
        pairs(target, tasks, |kind, size| add(kind, size, span));
    }
    if is_raw_only {
        raw_limits(target, tasks, |kind, size| add(kind, size, span));
    }
    if is_wanted(Part::OneKey) {
        for tasks in contenders {
            add(Kind::OneKey, *tasks, span);
        }
    }
    if is_wanted(Part::Clients) && target.is_shared {
        // Handoffs between clients are slow, so each client needs more time for a meaningful number of acquisitions.
        let span = span * 2;
        for clients in clients {
            add(Kind::Clients, *clients, span);
            match target.store {
                Some(Store::Redis(_)) => add(Kind::Poller, *clients, span),
                Some(Store::Etcd(_)) => add(Kind::Service, *clients, span),
                _ => {}
            }
        }
    }
    if is_wanted(Part::HandOver) {
        add(Kind::HandOver, if args.quick { 5 } else { HANDOFFS }, span);
    }
    let fixture = if is_wanted(Part::Fence) { target.fixture.as_ref() } else { None };
    if fixture.is_some() {
        // SQLite allows only one writer at a time.
        let tasks: &[usize] = if target.is_sql() && !args.quick { &[1, 8] } else { &[1] };
        for tasks in tasks {
            add(Kind::Fence, *tasks, span);
        }
    }
    if is_wanted(Part::Held) {
        let counts: &[usize] = if args.quick { &[200] } else { &args.held };
        let held_for = if args.quick { Duration::from_millis(500) } else { args.held_for };
        for leases in counts {
            add(Kind::Held, *leases, held_for);
        }
    }
    if (is_wanted(Part::Pairs) || is_raw_only)
        && let Some(store) = &target.store
    {
        store.prepare().await?;
    }
    if let Some(fixture) = fixture {
        fixture.prepare().await?;
    }
    Ok(steps)
}

/// Adds the uncontended cycles, interleaved with their baselines.
fn pairs(target: &Target, tasks: &[usize], mut add: impl FnMut(Kind, usize)) {
    if target.redis().is_some() {
        add(Kind::Plain, DEPTH);
    }
    for size in tasks {
        if !matches!(target.store, None | Some(Store::Redis(_) | Store::Voters(_))) {
            add(Kind::Raw, *size);
        }
        add(Kind::Pairs, *size);
    }
}

/// Adds the baselines of the store's conventional lock.
fn raw_limits(target: &Target, tasks: &[usize], mut add: impl FnMut(Kind, usize)) {
    match target.store {
        None => {}
        Some(Store::Redis(_) | Store::Voters(_)) => add(Kind::Plain, DEPTH),
        Some(_) => {
            for size in tasks {
                add(Kind::Raw, *size);
            }
        }
    }
}

impl Step {
    pub(super) fn has_many_connections(&self) -> bool {
        matches!(self.kind, Kind::Clients | Kind::Poller | Kind::Service)
    }

    /// Runs the measurement. Its leases are released at the latest when its clients are closed.
    pub(super) async fn measure(&self, bench: &Bench) -> Result<Row> {
        let Step { size, span, .. } = *self;
        let rate = |pairs: f64| vec![("pairs_per_s", pairs)];
        let figures = match (self.kind, &bench.target.store) {
            (Kind::Plain, Some(Store::Redis(server))) => rate(server.plain(size, span).await?),
            (Kind::Plain, Some(Store::Voters(servers))) => rate(servers.plain(size, span).await?),
            (Kind::Raw, Some(store)) => store.raw(size, span).await?.pairs(),
            (Kind::Poller, Some(Store::Redis(server))) => server.pollers(size, span).await?.turns(),
            (Kind::Service, Some(Store::Etcd(server))) => server.service(size, span).await?.turns(),
            (Kind::Pairs, _) => {
                let tenure = bench.connect().await?;
                let lock = |n| tenure.mutex(bench.target.key(&format!("pairs:{n}")));
                of_locks((0..size).map(lock), Contention::None, span).await?.pairs()
            }
            (Kind::OneKey, _) => {
                let tenure = bench.connect().await?;
                let lock = |_| tenure.mutex(bench.target.key("one-key"));
                of_locks((0..size).map(lock), Contention::OneKey, span).await?.turns()
            }
            (Kind::Clients, _) => {
                let mut locks = Vec::new();
                for _ in 0..size {
                    locks.push(bench.connect().await?.mutex(bench.target.key("clients")));
                }
                of_locks(locks, Contention::OneKey, span).await?.turns()
            }
            (Kind::HandOver, _) => handoff(bench, size).await?,
            (Kind::Fence, _) => fence::measure(bench, size, span).await?,
            (Kind::Held, _) => held(bench, size, span).await?,
            _ => return Err("this measurement needs direct access to the server".into()),
        };
        Ok(Row { kind: self.kind, size, figures })
    }
}

/// Measures the time from calling `release` until the waiter's `acquire` returns, after 20 to 70 ms of idleness. If the
/// store has notifications, a raw one is measured alternately under the same conditions.
async fn handoff(bench: &Bench, count: usize) -> Result<Figures> {
    let holder = bench.connect().await?;
    // If clients do not share a store, the handoff is between two tasks of one client.
    let waiter = if bench.target.is_shared { bench.connect().await? } else { holder.clone() };
    let key = bench.target.key("hand-over");
    let with_messages = bench.target.store.as_ref().and_then(|store| Some((store, store.messages()?)));
    let mut handoffs = Latencies::default();
    let mut message = Latencies::default();
    for n in 0..count {
        let idle = Duration::from_millis(20 + (n as u64 * 37) % 50);
        if let Some((store, _)) = with_messages {
            message.record(in_a_task(store.clone().message(idle)).await?);
        }
        let once = one_handoff(holder.clone(), waiter.clone(), key.clone(), idle);
        handoffs.record(in_a_task(once).await?);
    }
    let mut figures =
        vec![("hand_over_p50_ms", handoffs.quantile(0.5)), ("hand_over_p99_ms", handoffs.quantile(0.99))];
    if let Some((_, [p50, p99, over])) = with_messages {
        figures.push((p50, message.quantile(0.5)));
        figures.push((p99, message.quantile(0.99)));
        figures.push((over, handoffs.quantile(0.5) / message.quantile(0.5)));
    }
    Ok(figures)
}

async fn one_handoff(holder: Tenure, waiter: Tenure, key: String, idle: Duration) -> Result<Duration> {
    let lease = holder.mutex(&key).acquire().await?;
    let lock = waiter.mutex(&key);
    let acquire = async move { Ok(lock.acquire().await?) };
    let release = async { Ok(lease.release().await.map(drop)?) };
    let (took, lease) = delivery_time(idle, acquire, release).await?;
    let _ = lease.release().await?;
    Ok(took)
}

/// Acquires many leases, measures the cost of renewal and the lowest remaining validity, and releases them.
async fn held(bench: &Bench, count: usize, watched: Duration) -> Result<Figures> {
    let tenure = bench.connect().await?;
    let memory = resident_bytes();
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for task in 0..ACQUIRING_TASKS {
        let target = bench.target.clone();
        let tenure = tenure.clone();
        tasks.spawn(async move {
            let mut leases = Vec::new();
            for n in (task..count).step_by(ACQUIRING_TASKS) {
                leases.push(tenure.mutex(target.key(&format!("held:{n}"))).ttl(HELD_TTL).acquire().await?);
            }
            Ok(leases)
        });
    }
    let leases: Vec<Vec<Lease>> = joined(tasks).await?;
    let acquired_in = began.elapsed();
    let grown = resident_bytes().saturating_sub(memory);

    let before = commands(bench).await?;
    let watching = Instant::now();
    let cpu = process_cpu();
    let mut lowest = HELD_TTL;
    // The CPU time of the sampling itself is subtracted from the result.
    let mut sampling_cpu = Duration::ZERO;
    while watching.elapsed() < watched {
        tokio::time::sleep(SAMPLE_INTERVAL.min(watched.saturating_sub(watching.elapsed()))).await;
        let cpu = thread_cpu();
        lowest = leases.iter().flatten().map(Lease::remaining).min().unwrap_or_default().min(lowest);
        sampling_cpu += thread_cpu().saturating_sub(cpu);
    }
    let elapsed = watching.elapsed().as_secs_f64();
    let cpu = process_cpu().saturating_sub(cpu).saturating_sub(sampling_cpu);
    let after = commands(bench).await?;
    let lost = leases.iter().flatten().filter(|lease| !lease.is_held()).count();
    release_all(leases).await?;

    let mut figures = vec![
        ("acquired_in_ms", acquired_in.as_secs_f64() * 1e3),
        ("client_cpu_percent", cpu.as_secs_f64() / elapsed * 100.0),
        ("memory_mb", grown as f64 / 1e6),
        ("lowest_remaining_of_term", lowest.as_secs_f64() / HELD_TTL.as_secs_f64()),
        ("lost", lost as f64),
    ];
    if let (Some(before), Some(after)) = (before, after) {
        figures.push(("commands_per_s", (after - before) / elapsed));
    }
    Ok(figures)
}

async fn release_all(leases: Vec<Vec<Lease>>) -> Result<()> {
    let mut tasks = JoinSet::new();
    for some in leases {
        tasks.spawn(async move {
            for lease in some {
                let _ = lease.release().await?;
            }
            Ok(())
        });
    }
    joined(tasks).await.map(drop)
}

/// The total number of commands that the Redis server has executed, including those in scripts.
async fn commands(bench: &Bench) -> Result<Option<f64>> {
    let Some(server) = bench.target.redis() else { return Ok(None) };
    Ok(server.info("stats", "total_commands_processed").await?.parse().ok())
}
