//! `tenure torture`: runs clients under locks while processes, connections, clocks and servers are broken, and checks that all
//! promises held.

mod crew;
mod faults;
pub(crate) mod judge;
mod local;
mod simulated;
pub(crate) mod worker;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use rand::Rng;
use serde::{Deserialize, Serialize};
use tenure::{Promises, Tenure};
use tenure_testkit::broken::Broken;
use tenure_testkit::judge::{History, What};
use tenure_testkit::server::clock_library;

use self::crew::Crew;
use self::faults::{Fault, Trouble};
use self::judge::About;
use self::local::{Local, Store};
use self::worker::Job;
use crate::engine_url::UrlArgs;
use crate::exit::{Exit, Failure};
use crate::fence::store::forget_keys;
use crate::progress::Progress;
use crate::signals::Signals;
use crate::{duration, say};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The term of all locks, unless the engine's shortest is longer.
const TERM: Duration = Duration::from_secs(2);
/// How long all work in peace at the end, at least.
const PEACE: Duration = Duration::from_secs(2);
/// How often something is broken or mended, at most.
const STEP: Duration = Duration::from_millis(20);

/// Shown below `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure torture redis://127.0.0.1:6379
  tenure torture --local redlock --for 10m --kind mixed
  tenure torture --local sqlite --faults pause --without-fence
  tenure torture memory: --broken counter_restarts

Exit codes:
  0    all held that was promised
  1    something did not: what, and what happened around it, is shown
  64   wrong usage
  69   it could not run
  130  interrupted (128 + the signal's number)";

/// `tenure torture`.
#[derive(Args)]
pub(crate) struct Torture {
    #[command(flatten)]
    url: UrlArgs,

    /// Start a store from what is installed, and break its servers, too.
    #[arg(long, value_name = "STORE", conflicts_with = "UrlArgs")]
    local: Option<Local>,

    /// For how long things are broken. Some seconds of peace come after it.
    #[arg(long = "for", value_name = "DURATION", default_value = "60s", value_parser = duration::above_zero)]
    span: Duration,

    /// How many processes work.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    workers: u16,

    /// How many keys they want.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    keys: u16,

    /// What they use.
    #[arg(long, value_enum, default_value_t = Kind::Mutex)]
    kind: Kind,

    /// What is broken; several with commas.
    #[arg(long, value_name = "FAULT", value_delimiter = ',', default_value = "all")]
    faults: Vec<Fault>,

    /// Draws the same faults again.
    #[arg(long)]
    seed: Option<u64>,

    /// Protect the data by the lock alone: a process that pauses for too long then destroys what others wrote.
    #[arg(long)]
    without_fence: bool,

    /// Keep what happened in this file, for `tenure judge`.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,

    /// Write a page that shows it, for a browser.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,

    /// Make a mistake on purpose, to see that it is found: on memory: and on one Redis server.
    #[arg(long, value_name = "NAME", value_parser = simulated::mistakes(), hide_possible_values = true,
        conflicts_with_all = ["workers", "keys", "kind", "faults", "without_fence", "save", "report"])]
    broken: Option<Broken>,

    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// What workers use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Mutexes.
    Mutex,
    /// Readers and writers.
    Rw,
    /// Up to two of three permits.
    Permits,
    /// Leaders.
    Election,
    /// Each key another of these, as far as the engine knows them.
    Mixed,
}

impl Kind {
    /// What the keys are, in turns; nothing where the engine does not know it.
    fn known_to(self, promises: &Promises) -> Vec<Kind> {
        let mut kinds = match self {
            Kind::Mixed => vec![Kind::Mutex, Kind::Rw, Kind::Permits, Kind::Election],
            one => vec![one],
        };
        kinds.retain(|kind| match kind {
            Kind::Rw => promises.shared,
            Kind::Permits => promises.permits,
            _ => true,
        });
        kinds
    }
}

/// Runs `tenure torture`.
pub(crate) async fn torture(args: Torture) -> Result<Exit, Failure> {
    let failed = |error| Failure::of("torture", error);
    let mut signals = Signals::catch_for_the_lab()?;
    let (url, store) = match args.local {
        Some(local) => {
            local.start(TERM).await.map(|store| (store.url.clone(), Some(store))).map_err(failed)?
        }
        None => (args.url.choose()?.secret().to_owned(), None),
    };
    if args.broken.is_some() || url == "memory:" {
        return signals.interrupt(simulated::run(&args, &url)).await?.map_err(failed);
    }
    run_on(&url, store, &args, &mut signals).await.map_err(failed)
}

async fn run_on(url: &str, store: Option<Store>, args: &Torture, signals: &mut Signals) -> Result<Exit> {
    // Report a wrong URL before anything else.
    let tenure = tenure::connect(url).await?;
    let promises = tenure.promises().clone();
    let kinds_of_keys = args.kind.known_to(&promises);
    if kinds_of_keys.is_empty() {
        let what = format!("{}: does not know --kind {}", promises.engine, name_of(&args.kind));
        return Ok(say::because(Exit::Usage, &what));
    }
    let seed = args.seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    let term = TERM.max(promises.shortest_term);
    let own = format!("tenure-torture/{:08x}/", rand::rng().random::<u32>());
    let keys = (0..args.keys).map(|key| format!("{own}{key}")).collect();
    let term_ms = u64::try_from(term.as_millis())?;
    let job = Job { keys, kinds: kinds_of_keys, term_ms, fenced: !args.without_fence };
    let (kinds, spared) = what_can_be_broken(&args.faults, url, args.local == Some(Local::Redlock));
    let mut crew = Crew::start(url, &job, usize::from(args.workers))?;
    let servers = store.as_ref().map_or(&[][..], |store| &store.servers);
    let mut trouble = Trouble::new(kinds, seed, term, servers);
    let ended = signals.interrupt(course(&mut crew, &mut trouble, args.span, &tenure, &own)).await;
    // End the workers first, so that the rows that they write meanwhile are removed too.
    drop(crew);
    if store.is_none()
        && let Err(error) = forget_keys(url, &own).await
    {
        say::line(&format!("rows of the keys {own}… stay until they are pruned: {error}"));
    }
    let history = match ended {
        Ok(history) => history?,
        Err(signal) => return Ok(Exit::of_signal(signal.as_raw())),
    };
    tenure.close().await?;
    let about = About {
        engine: promises.engine.to_owned(),
        term_ms,
        // Where there is no queue, chance decides.
        patience_ms: term_ms * if promises.fifo { 2 } else { 15 },
        again: again(args, seed),
        faults: trouble.made.iter().map(|(fault, count)| (fault.to_string(), *count)).collect(),
        spared,
    };
    if let Some(file) = &args.save {
        about.save(&history, file)?;
    }
    judge::show(&about, &history, args.json, args.report.as_deref())
}

/// The kinds of faults, and why others are left out.
fn what_can_be_broken(wanted: &[Fault], url: &str, outlives_wipes: bool) -> (Vec<Fault>, Vec<String>) {
    let (mut kinds, mut spared) = (Fault::chosen(wanted), Vec::new());
    if !outlives_wipes {
        kinds.retain(|kind| *kind != Fault::Wipe);
        if wanted.contains(&Fault::Wipe) {
            spared.push(
                "data: only servers of --local redlock promise to outlive that one loses them".to_owned(),
            );
        }
    }
    if kinds.iter().any(|kind| kind.needs_proxy()) && !worker::can_be_broken(url) {
        kinds.retain(|kind| !kind.needs_proxy());
        spared.push("lines: what goes to this store is encrypted, or there is no line".to_owned());
    }
    if kinds.contains(&Fault::Clock) && clock_library().is_none() {
        kinds.retain(|kind| *kind != Fault::Clock);
        spared.push("clocks: libfaketime is not installed (package faketime)".to_owned());
    }
    (kinds, spared)
}

/// Each kind of fault and how often it was made.
fn counted(made: &BTreeMap<impl Display, usize>) -> String {
    let counts: Vec<String> = made.iter().map(|(fault, count)| format!("{fault} {count}")).collect();
    counts.join(", ")
}

/// Never with a URL: it may hold a password.
fn again(args: &Torture, seed: u64) -> String {
    let store = args.local.map_or("URL".to_owned(), |local| format!("--local {}", name_of(&local)));
    let kind = name_of(&args.kind);
    let span = match args.span.subsec_nanos() {
        0 => format!("{}s", args.span.as_secs()),
        _ => format!("{}us", args.span.as_micros()),
    };
    let faults: Vec<String> = args.faults.iter().map(Fault::to_string).collect();
    let fence = if args.without_fence { " --without-fence" } else { "" };
    format!(
        "tenure torture {store} --for {span} --workers {} --keys {} --kind {kind} --faults {}{fence} --seed {seed}",
        args.workers,
        args.keys,
        faults.join(",")
    )
}

/// As it is written on the command line.
fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Breaks things for a while, lets them heal, and lets all work in peace. `own`: what all keys begin with.
async fn course(
    crew: &mut Crew,
    trouble: &mut Trouble<'_>,
    span: Duration,
    tenure: &Tenure,
    own: &str,
) -> Result<History> {
    let (mut progress, over, mut shown) = (Progress::new(), Instant::now() + span, None);
    while Instant::now() < over {
        trouble.step(crew)?;
        let left = over.saturating_duration_since(Instant::now()).as_secs();
        if shown.replace(left) != Some(left) {
            progress.show(&format!("{left} s to go; broken: {}", counted(&trouble.made)));
        }
        tokio::time::sleep(STEP).await;
    }
    progress.show("nothing is broken any more; all work on for a while");
    trouble.end(crew)?;
    // The leases of killed workers expire, and disconnected workers reconnect.
    tokio::time::sleep(trouble.term * 2 + Duration::from_secs(1)).await;
    crew.note(u32::MAX, What::Calm);
    tokio::time::sleep(PEACE.max(span / 10)).await;
    crew.end().await?;
    progress.show("judging");
    let holders = still_held(tenure, own, trouble.term).await?;
    crew.note(u32::MAX, What::End { holders, waiters: 0, listeners: 0 });
    Ok(crew.history()?)
}

/// How many keys are still held when every term had its time.
async fn still_held(tenure: &Tenure, own: &str, term: Duration) -> Result<usize> {
    let deadline = Instant::now() + term * 2;
    loop {
        let held = tenure.held(own, 1000).await?.keys.len();
        if held == 0 || Instant::now() > deadline {
            return Ok(held);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
