//! `tenure bench`: measures an engine, and compares it with the baselines of the same server in the same run.
//!
//! A *baseline* is what a minimal hand-written client achieves without Tenure. A *pair* is one lock/unlock cycle.
//!
//! Each measurement has its own thread, runtime and clients. The main thread receives signals, so it can cancel a
//! measurement and remove its keys.

mod etcd;
mod fence;
mod figures;
mod goals;
mod load;
mod machine;
mod plan;
mod plot;
mod redis;
mod report;
mod sql;
mod target;
mod zookeeper;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tenure::Tenure;
use tenure::internals::unpoisoned::Mutex;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use self::figures::{Row, add_ratios, medians};
use self::plan::Step;
use self::target::{Store, Target};
use crate::args::engine_url::UrlArgs;
use crate::args::{duration, heading};
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::progress::Progress;
use crate::signals::Signals;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The largest value of `--held`.
const MAX_LEASES: usize = 100_000;
/// The timeout for shutting a measurement down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// `tenure bench`.
#[derive(Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    url: UrlArgs,

    /// Print one JSON object per line instead of tables.
    #[arg(long, conflicts_with = "markdown", help_heading = heading::OUTPUT)]
    json: bool,

    /// Print the tables as Markdown.
    #[arg(long, help_heading = heading::OUTPUT)]
    markdown: bool,

    /// Write the charts pairs.svg, latency.svg and waits.svg into DIR.
    #[arg(long, value_name = "DIR", help_heading = heading::OUTPUT)]
    plot: Option<PathBuf>,

    /// Measure only PART. Repeat the option or use commas to select several [default: all except raw]
    #[arg(long, value_name = "PART", value_delimiter = ',', help_heading = heading::WORKLOAD)]
    only: Vec<Part>,

    /// Repeat each measurement RUNS times, and report the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99),
          help_heading = heading::WORKLOAD)]
    runs: u8,

    /// Run each measurement for DURATION, or twice as long with separate clients.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration::positive,
          help_heading = heading::WORKLOAD)]
    span: Duration,

    /// Run COUNT tasks in the `pairs` and `raw` parts, at most 4,096. Use commas to measure several counts [default:
    /// 1,16,64,256, or 1,8,32,256 on databases]
    #[arg(long, value_name = "COUNT", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=4096),
          help_heading = heading::WORKLOAD)]
    tasks: Vec<u16>,

    /// Hold COUNT leases concurrently in the `held` part, at most 100,000. Use commas to measure several counts.
    #[arg(long, value_name = "COUNT", value_delimiter = ',', default_values_t = [1_000, 10_000, 100_000],
          help_heading = heading::WORKLOAD)]
    held: Vec<usize>,

    /// Hold the leases of the `held` part for DURATION. Their TTL is 30s.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration::positive,
          help_heading = heading::WORKLOAD)]
    held_for: Duration,

    /// Use `Builder::current_runtime` on a single-threaded runtime [default: `connect` on a runtime with two workers]
    #[arg(long, help_heading = heading::WORKLOAD)]
    beside: bool,

    /// Stop after DURATION, and exit with status 75.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = duration::positive,
          help_heading = heading::WORKLOAD)]
    max_time: Duration,

    /// Run a short smoke test of each part. Its results are not meaningful.
    #[arg(long, help_heading = heading::WORKLOAD)]
    quick: bool,
}

/// A group of measurements that `--only` can select.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Uncontended lock/unlock cycles, and the baselines.
    Pairs,
    /// Only the baseline of a conventional lock, without Tenure.
    Raw,
    /// Contention for one key among 8 and 64 tasks of one client.
    OneKey,
    /// Contention for one key among 8 and 64 clients (8 and 16 on databases), compared with polling or the server's
    /// lock service.
    Clients,
    /// Handoff latency after an idle period, compared with a raw PUBLISH, NOTIFY or watch event.
    HandOver,
    /// The cost of a fence in a transaction, on databases and SQLite.
    Fence,
    /// The cost of holding and renewing many leases.
    Held,
}

/// The results, and a description of the setup.
struct Results {
    engine: &'static str,
    place: &'static str,
    runs: u8,
    span: Duration,
    machine: Vec<(&'static str, String)>,
    rows: Vec<Row>,
    notes: Vec<&'static str>,
}

/// The resources of one measurement.
struct Bench {
    target: Target,
    /// Whether requests run on the caller's runtime instead of the client's own thread.
    beside: bool,
    clients: Mutex<Vec<Tenure>>,
}

impl Bench {
    /// Connects a client that is closed when the measurement ends, even if it is cancelled.
    async fn connect(&self) -> tenure::Result<Tenure> {
        let url = &self.target.url;
        let tenure = if self.beside {
            Tenure::builder().url(url).current_runtime().connect().await?
        } else {
            tenure::connect(url).await?
        };
        self.clients.lock().push(tenure.clone());
        Ok(tenure)
    }

    /// Closes all clients, which releases their leases.
    async fn close(&self) -> tenure::Result<()> {
        let clients = std::mem::take(&mut *self.clients.lock());
        let closing = clients.into_iter().map(|client| tokio::spawn(client.close()));
        for one in closing.collect::<Vec<_>>() {
            // A panic has been printed already, and a runtime that shuts down has nothing left to close.
            one.await.unwrap_or(Ok(()))?;
        }
        Ok(())
    }
}

/// Runs `tenure bench`.
pub(crate) async fn run(args: BenchArgs) -> Result<Exit, Failure> {
    let url = args.url.resolve()?;
    if let Some(engine) = cloud::name_of(url.secret()) {
        return Err(Exit::Usage.because(format!(
            "bench does not support {engine}, because it would leave thousands of records in the store; \
             `tenure doctor` measures the latency"
        )));
    }
    if let Some(count) = args.held.iter().find(|count| !(1..=MAX_LEASES).contains(*count)) {
        return Err(Exit::Usage.because(format!("--held {count} must be between 1 and {MAX_LEASES}")));
    }
    let target = Target::of(url.secret());
    let (stop, stopped) = watch::channel(false);
    let measuring = timeout(args.max_time, all_runs(&args, &target, stopped));
    let measured = Signals::catch_or_unavailable()?.interrupt(measuring).await;
    let _ = stop.send(true);
    // An interrupted measurement releases its leases, then drops the last receiver.
    let _ = timeout(SHUTDOWN_TIMEOUT, stop.closed()).await;
    let removed = target.remove_all().await;
    let Ok(results) = measured? else {
        let reason = format!(
            "the benchmark did not finish within --max-time {:?}; select fewer parts with --only",
            args.max_time
        );
        return Err(Exit::NotAcquired.because(reason));
    };
    let results = results.map_err(|error| Failure::in_subcommand("bench", error))?;
    let printed =
        removed.map_err(|error| format!("cannot remove the benchmark's data from the server: {error}"));
    printed.and_then(|()| print(&args, &results)).map_err(|reason| Exit::Unavailable.because(reason))
}

fn print(args: &BenchArgs, results: &Results) -> Result<Exit, String> {
    if let Some(folder) = &args.plot {
        let names = plot::write(folder, &results.rows)
            .map_err(|error| format!("cannot write the charts to {}: {error}", folder.display()))?;
        log::message(&format!("wrote to {}: {}", folder.display(), names.join(", ")));
    }
    let text = if args.json {
        report::json_lines(results)
    } else if args.markdown {
        report::markdown(results)
    } else {
        report::text(results)
    };
    let written = std::io::stdout().lock().write_all(text.as_bytes());
    written.map(|()| Exit::OK).map_err(|error| format!("cannot write the results: {error}"))
}

async fn all_runs(args: &BenchArgs, target: &Target, stop: watch::Receiver<bool>) -> Result<Results> {
    // Report an invalid URL before anything else.
    let tenure = tenure::connect(&target.url).await?;
    let engine = tenure.guarantees().engine;
    tenure.close().await?;
    let steps = plan::steps(args, target).await?;
    let runs = if args.quick { 1 } else { args.runs };
    let mut progress = Progress::new();
    let total = steps.len() * usize::from(runs);
    let mut done = 0;
    let mut measured = Vec::new();
    for _ in 0..runs {
        let mut rows = Vec::new();
        for step in &steps {
            done += 1;
            progress.show(&format!("[{done}/{total}] {step}"));
            let bench = Bench { target: target.clone(), beside: args.beside, clients: Mutex::default() };
            rows.push(on_a_thread(*step, bench, stop.clone()).await?);
        }
        add_ratios(&mut rows);
        measured.push(rows);
    }
    let mut machine = machine::facts();
    if let Some(store) = &target.store
        && let Some(facts) = store.facts().await?
    {
        machine.push(("server", facts));
    }
    let rows = medians(&measured);
    let notes = notes(target);
    let place = if args.beside { "current_runtime on one thread" } else { "connect on two workers" };
    Ok(Results { engine, place, runs, span: plan::span(args), machine, rows, notes })
}

fn notes(target: &Target) -> Vec<&'static str> {
    let mut notes = Vec::new();
    match target.store {
        Some(Store::Postgres(_) | Store::Mysql(_)) => {
            notes.push("Polling clients are measured only on redis://.")
        }
        Some(_) => {}
        None => notes.push(
            "Baselines are measured only on redis://, redlock://, etcd://, zk://, postgres:// and \
             mysql://, without TLS.",
        ),
    }
    if !target.is_shared {
        notes
            .push("Separate clients are not measured, because each client of this engine has its own store.");
    }
    notes
}

/// Runs a step on a dedicated thread and runtime. If this future is dropped, the thread continues until the step has
/// released its leases.
async fn on_a_thread(step: Step, bench: Bench, stop: watch::Receiver<bool>) -> Result<Row> {
    let (done, outcome) = oneshot::channel();
    let thread = std::thread::Builder::new().name("tenure-bench".to_owned());
    thread.spawn(move || drop(done.send(run_step(&step, &bench, stop))))?;
    outcome.await.map_err(|_| "the measurement panicked")?
}

fn run_step(step: &Step, bench: &Bench, mut stop: watch::Receiver<bool>) -> Result<Row> {
    // Separate clients always share a runtime with two workers, even with `--beside`.
    let runtime = if bench.beside && !step.has_many_connections() {
        Builder::new_current_thread().enable_all().build()?
    } else {
        Builder::new_multi_thread().worker_threads(2).enable_all().build()?
    };
    let row = runtime.block_on(async {
        let row = tokio::select! {
            biased;
            // Also completes when the sender is dropped.
            _ = stop.wait_for(|stop| *stop) => Err("interrupted".into()),
            row = step.measure(bench) => row,
        };
        let closed = bench.close().await;
        let row = row?;
        closed?;
        Ok(row)
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    row
}
