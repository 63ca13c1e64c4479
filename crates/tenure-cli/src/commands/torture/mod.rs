//! `tenure torture`: injects faults into a locking workload, and checks the recorded history against the engine's
//! guarantees.
//!
//! The main process starts worker processes ([`pool`], [`worker`]), each of which appends its events to a log file. It
//! then injects random faults ([`faults`]), while a dedicated thread performs routine operations on the servers
//! ([`operator`]). [`phases`] has the sequence of a run, and [`report`] checks the merged history.

mod deployment;
mod faults;
mod full_disk;
mod history_lines;
pub(crate) mod judge;
mod kind;
mod local;
mod local_arg;
mod operator;
mod phases;
mod pool;
mod prune;
mod report;
mod selection;
mod simulated;
pub(crate) mod worker;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use rand::RngExt;
use tenure::Guarantees;
use tenure_lab::broken::Broken;
use tenure_lab::judge::Annotation;

use self::deployment::Deployment;
use self::faults::{Fault, Injector};
use self::judge::RunInfo;
use self::kind::Kind;
use self::local::Plan;
use self::local_arg::LocalArg;
use self::operator::Schedule;
use self::pool::WorkerPool;
use self::report::Format;
use self::selection::Selection;
use self::worker::Job;
use crate::args::engine_url::UrlArgs;
use crate::args::{duration, heading};
use crate::client::database::delete_keys_with_prefix;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::signals::Signals;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The TTL of all locks, unless the engine's minimum is longer.
const DEFAULT_TTL: Duration = Duration::from_secs(2);
/// The interval at which faults are injected and healed.
const STEP: Duration = Duration::from_millis(20);

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure torture redis://127.0.0.1:6379
  tenure torture --local redlock --for 10m --kind mixed
  tenure torture --local etcd3 --faults operations --kind all
  tenure torture --local sqlite --faults pause --without-fence
  tenure torture --local 'redis?restart_wait=0' --faults wipe --kind slow
  tenure torture memory: --broken counter_restarts

Exit statuses:
  0      all guarantees held
  1      a guarantee was violated; the report shows the surrounding events
  64     invalid usage
  69     the run could not be completed
  128+N  interrupted by signal N";

/// `tenure torture`.
#[derive(Args)]
pub(crate) struct Torture {
    #[command(flatten)]
    url: UrlArgs,

    /// Start STORE from locally installed servers, and also inject faults into those servers.
    ///
    /// To change the wait after a restart or a failover of Redis, append `?restart_wait=DURATION`.
    #[arg(long, value_name = "STORE", value_parser = local_arg::Parser, conflicts_with = "UrlArgs",
          help_heading = heading::CONNECTION)]
    local: Option<LocalArg>,

    /// Inject faults for DURATION, and until each selected operation has been performed. A few seconds without faults
    /// follow.
    #[arg(long = "for", value_name = "DURATION", default_value = "60s", value_parser = duration::positive,
          help_heading = heading::FAULTS)]
    span: Duration,

    /// Run WORKERS worker processes.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256),
          help_heading = heading::WORKLOAD)]
    workers: u16,

    /// Let the workers contend for KEYS keys.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256),
          help_heading = heading::WORKLOAD)]
    keys: u16,

    /// Use locks of this KIND.
    #[arg(long, value_enum, default_value_t = Kind::Mutex, help_heading = heading::WORKLOAD)]
    kind: Kind,

    /// Inject these faults, separated by commas. Operations need --local, and are not part of `all`.
    #[arg(long, value_name = "FAULT", value_delimiter = ',', default_value = "all",
          help_heading = heading::FAULTS)]
    faults: Vec<Fault>,

    /// Seed the choice of faults, to repeat an earlier run [default: random, or 0 for simulated runs]
    #[arg(long, help_heading = heading::FAULTS)]
    seed: Option<u64>,

    /// Do not check fencing tokens at the resource. A holder that is paused past its TTL then overwrites newer data.
    #[arg(long, help_heading = heading::WORKLOAD)]
    without_fence: bool,

    /// Allow workers to notice a loss, or to be served, up to DURATION late on a busy machine [default: no allowance]
    ///
    /// Mutual exclusion is always checked exactly.
    #[arg(long, value_name = "DURATION", value_parser = duration::positive, help_heading = heading::WORKLOAD)]
    slack: Option<Duration>,

    /// Save the history to FILE, for `tenure judge`.
    #[arg(long, value_name = "FILE", help_heading = heading::OUTPUT)]
    save: Option<PathBuf>,

    /// Write an HTML report with a timeline to FILE.
    #[arg(long, value_name = "FILE", help_heading = heading::OUTPUT)]
    report: Option<PathBuf>,

    /// Enable the deliberate bug NAME, to verify that the checker finds it. This works on memory: and on a single Redis
    /// server.
    #[arg(long, value_name = "NAME", value_parser = simulated::bug_parser(), hide_possible_values = true,
        conflicts_with_all = ["workers", "keys", "kind", "faults", "without_fence", "slack", "save", "report"],
        help_heading = heading::FAULTS)]
    broken: Option<Broken>,

    /// Print the report as JSON.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// Runs `tenure torture`.
pub(crate) async fn torture(args: Torture) -> Result<Exit, Failure> {
    let failed = |error| Failure::in_subcommand("torture", error);
    if let Some(local) = args.local {
        local.deployment.prepare()?;
    }
    let mut signals = Signals::catch_or_unavailable()?;
    let (url, store) = match args.local {
        Some(local) => {
            let operations = selection::operations(&args.faults, Some(local.deployment));
            let plan = Plan { ttl: DEFAULT_TTL, operations };
            let store = local.deployment.start(&plan).await.map_err(failed)?;
            (local.apply_to(store.url()), Some(store))
        }
        None => (args.url.resolve()?.secret().to_owned(), None),
    };
    if args.broken.is_some() || url == "memory:" {
        return signals.interrupt(simulated::run(&args, &url)).await?.map_err(failed);
    }
    run_on(&url, store, &args, &mut signals).await.map_err(failed)
}

async fn run_on(
    url: &str,
    store: Option<Arc<dyn Deployment>>,
    args: &Torture,
    signals: &mut Signals,
) -> Result<Exit> {
    // Report an invalid URL before anything else.
    let tenure = tenure::connect(url).await?;
    let guarantees = tenure.guarantees().clone();
    if args.kind.supported_by(&guarantees).is_empty() {
        let reason =
            format!("{}: the engine does not support --kind {}", guarantees.engine, name_of(&args.kind));
        return Ok(log::explain(Exit::Usage, &reason));
    }
    let seed = args.seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    let ttl = DEFAULT_TTL.max(guarantees.shortest_term);
    let prefix = format!("tenure-torture/{:08x}/", rand::rng().random::<u32>());
    let local = args.local.map(|local| local.deployment);
    let Selection { random, operations, mut skipped } = Selection::of(&args.faults, url, local);
    let mut job = job_of(args, &guarantees, &prefix, ttl)?;
    job.loses_locks = operations.contains(&Fault::Wipe);
    if job.loses_locks && job.kinds.iter().any(|kind| kind.is_job()) {
        let reason = "a tick can run again after Redis has lost its record";
        job.kinds.retain(|kind| !kind.is_job());
        if job.kinds.is_empty() {
            let advice = "so --faults wipe must be used with another --kind";
            return Ok(log::explain(Exit::Usage, &format!("{reason}, {advice}")));
        }
        skipped.push(format!("jobs: {reason}"));
    }
    job.has_operations = !operations.is_empty();
    if operations.contains(&Fault::DiskFull) {
        job.disk_full_flag = store.as_ref().and_then(|store| store.disk_full_flag());
    }
    match signals.interrupt(phases::await_first_grants(&tenure, &job.keys)).await {
        Ok(granted) => granted?,
        Err(signal) => return Ok(Exit::of_signal(signal.as_raw())),
    }
    let restart_wait = args.local.map_or(Duration::ZERO, LocalArg::restart_wait);
    let mut pool = WorkerPool::start(url, store.clone(), &job, usize::from(args.workers))?;
    // In a run with operations, servers are not also crashed at random.
    let servers = if job.has_operations { None } else { store.as_deref().map(Deployment::servers) };
    let mut injector = Injector::new(random, seed, ttl, restart_wait, servers.unwrap_or_default());
    let operated = if job.has_operations { store.clone() } else { None };
    let schedule =
        operated.map(|deployment| Schedule { deployment, operations, keys: job.keys, ttl, restart_wait });
    let run = async {
        phases::inject(&mut pool, &mut injector, schedule, args.span).await?;
        phases::conclude(&mut pool, &tenure, &prefix, ttl, restart_wait, args.span).await
    };
    let ended = signals.interrupt(run).await;
    // Kill the workers first, so that no new rows appear during the cleanup.
    drop(pool);
    if store.is_none()
        && let Err(error) = delete_keys_with_prefix(url, &prefix).await
    {
        log::message(&format!("the rows of the keys {prefix}… remain until they are pruned: {error}"));
    }
    let history = match ended {
        Ok(history) => history?.annotated(args.slack.map(|allowed| Annotation::Slack { allowed })),
        Err(signal) => return Ok(Exit::of_signal(signal.as_raw())),
    };
    tenure.close().await?;
    // Without a FIFO queue, a waiter may be overtaken many times.
    let max_wait = ttl * if guarantees.fifo { 2 } else { 15 } + args.slack.unwrap_or_default();
    let info = RunInfo {
        engine: guarantees.engine.to_owned(),
        ttl_ms: job.ttl_ms,
        max_wait_ms: u64::try_from(max_wait.as_millis())?,
        again: repeat_command(args, seed),
        faults: injector.injected.iter().map(|(fault, count)| (fault.to_string(), *count)).collect(),
        spared: skipped,
    };
    if let Some(file) = &args.save {
        info.save(&history, file)?;
    }
    let format = if args.json { Format::Json } else { Format::Text };
    report::show(&info, &history, format, args.report.as_deref())
}

/// The workers' job in a run without operations. All keys begin with `prefix`.
fn job_of(args: &Torture, guarantees: &Guarantees, prefix: &str, ttl: Duration) -> Result<Job> {
    let kinds = args.kind.supported_by(guarantees);
    let min_keys = if args.kind == Kind::All { kinds.len() } else { 1 };
    let keys = (0..usize::from(args.keys).max(min_keys)).map(|key| format!("{prefix}{key}")).collect();
    Ok(Job {
        keys,
        kinds,
        ttl_ms: u64::try_from(ttl.as_millis())?,
        slack: args.slack.unwrap_or_default(),
        fenced: !args.without_fence,
        has_operations: false,
        loses_locks: false,
        disk_full_flag: None,
    })
}

/// Lists each kind of fault with the number of times that it was injected.
fn format_counts(injected: &BTreeMap<impl Display, usize>) -> String {
    let counts: Vec<String> = injected.iter().map(|(fault, count)| format!("{fault} {count}")).collect();
    counts.join(", ")
}

/// The command line that repeats this run. It never contains the URL, which may have a password.
fn repeat_command(args: &Torture, seed: u64) -> String {
    let store = args.local.map_or("URL".to_owned(), |local| format!("--local {local}"));
    let kind = name_of(&args.kind);
    let span = written(args.span);
    let slack = args.slack.map(|slack| format!(" --slack {}", written(slack))).unwrap_or_default();
    let faults: Vec<String> = args.faults.iter().map(Fault::to_string).collect();
    let fence = if args.without_fence { " --without-fence" } else { "" };
    format!(
        "tenure torture {store} --for {span} --workers {} --keys {} --kind {kind} --faults {}{fence}{slack} --seed {seed}",
        args.workers,
        args.keys,
        faults.join(",")
    )
}

/// A duration as it is written in a flag or a URL.
fn written(duration: Duration) -> String {
    match duration.subsec_nanos() {
        0 => format!("{}s", duration.as_secs()),
        _ => format!("{}us", duration.as_micros()),
    }
}

/// The value's name on the command line.
fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
