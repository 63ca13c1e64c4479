//! The conformance suite, which every engine must pass. Each case is a plain function that takes a [`Harness`].
//!
//! The `cases!` macro defines and registers the cases of a module. [`main`] runs every case against every [`Contender`], as a
//! test named `engine::group::case`. The mutex's cases also run for each lock variant, as `engine::variant::group::case`.
//!
//! - If a contender can never meet a need, the cases with that need are omitted. The test `engine::lacks::need` confirms the
//!   lack, so the list of exceptions cannot go stale.
//! - If the engine does not offer a guarantee, its case instead checks that the engine rejects the operation.
//! - If a case cannot run because a server is not installed, it is reported as ignored, with the reason. With
//!   `TENURE_REQUIRE_ALL=1`, which CI sets, it fails instead.

use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use libtest_mimic::{Arguments, Failed, Trial};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::guise::{self, Disguised, Guise};
use crate::harness::{Harness, IS_ANSWERED, Need};
use crate::patience::figures_count;
use crate::server::{all_are_required, tail};

mod tools;

/// Defines cases and registers them: `cases! { group: /// Doc. async fn name(h) needs [..] is [..] { .. } }`.
macro_rules! cases {
    ($group:ident: $(
        $(#[$attribute:meta])*
        async fn $name:ident($harness:ident) $(needs [$($need:ident),+])? $(is [$($mark:ident),+])? $body:block
    )+) => {
        $(
            $(#[$attribute])*
            pub async fn $name($harness: &dyn $crate::harness::Harness) $body
        )+

        /// The cases of this group.
        pub(super) const CASES: &[$crate::suite::Case] = &[
            $($crate::suite::Case {
                group: stringify!($group),
                name: stringify!($name),
                needs: &[$($($crate::harness::Need::$need),+)?],
                marks: &[$($($crate::suite::Mark::$mark),+)?],
                run: |harness| Box::pin($name(harness)),
            }),+
        ];
    };
}

pub mod access;
pub mod admission;
#[doc(hidden)]
pub mod bursts;
pub mod cancel;
pub mod claims;
pub mod elections;
pub mod faults;
pub mod leases;
pub mod locks;
#[doc(hidden)]
pub mod maintenance;
pub mod model;
pub mod once;
pub mod operators;
pub mod outages;
#[doc(hidden)]
pub mod owners;
pub mod permits;
pub mod queues;
pub mod readers;
pub mod redis;
pub mod renewals;
#[doc(hidden)]
pub mod security;
pub mod sets;
#[doc(hidden)]
pub mod slow_stores;
#[doc(hidden)]
pub mod startup;
pub mod sweeps;
pub mod views;
pub mod waiters;

/// All groups of cases: one for each module.
const GROUPS: &[&[Case]] = &[
    claims::CASES,
    queues::CASES,
    admission::CASES,
    renewals::CASES,
    views::CASES,
    operators::CASES,
    maintenance::CASES,
    locks::CASES,
    leases::CASES,
    cancel::CASES,
    faults::CASES,
    slow_stores::CASES,
    bursts::CASES,
    outages::CASES,
    owners::CASES,
    waiters::CASES,
    readers::CASES,
    permits::CASES,
    sets::CASES,
    elections::CASES,
    once::CASES,
    sweeps::CASES,
    model::CASES,
    redis::CASES,
    access::CASES,
    security::CASES,
    startup::CASES,
];

/// The groups that do not depend on the transport: they test the store itself, or code above all engines.
pub const OF_THE_STORE: [&str; 10] =
    ["locks", "leases", "outages", "readers", "permits", "sets", "elections", "once", "sweeps", "model"];

/// The timeout of a case. Each wait inside a case has a shorter one.
const CASE_LIMIT: Duration = Duration::from_secs(180);
/// The number of cases that run concurrently. Cases spend most of their time waiting.
const AT_ONCE: usize = 14;

type Run = for<'a> fn(&'a dyn Harness) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A test of one behavior that every engine must have.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The module that defines the case.
    pub group: &'static str,
    /// The name, which states what must be true.
    pub name: &'static str,
    /// What the case needs besides clients.
    pub needs: &'static [Need],
    marks: &'static [Mark],
    run: Run,
}

/// How a case is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    /// Its clients wait for every reply: it reads or delays messages, and drops no reply.
    Patient,
    /// The case checks a timing guarantee, which is enforced only on an idle machine.
    Timed,
    /// The case pauses or restarts its server.
    Disruptive,
    /// The case waits for too long to be among the quick tests.
    Nightly,
}

tokio::task_local! {
    static DISRUPTS_SERVER: bool;
}

/// Returns whether the case for which [`Contender::start`] is being called pauses or restarts its server. The other cases
/// can share a server. Anywhere else, it returns `false`.
#[must_use]
pub fn disrupts_server() -> bool {
    DISRUPTS_SERVER.try_get().unwrap_or(false)
}

impl Case {
    /// Returns the last part of the names of the case's tests.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}::{}", self.group, self.name)
    }

    /// Returns whether the case runs only in the nightly tests, on every engine.
    #[doc(hidden)]
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.needs.contains(&Need::Processors) || self.marks.contains(&Mark::Nightly)
    }

    /// Runs the case; panics if the engine fails it.
    pub async fn run(&self, harness: &dyn Harness) {
        (self.run)(harness).await;
    }
}

/// All cases.
#[must_use]
pub fn all() -> Vec<&'static Case> {
    GROUPS.iter().copied().flatten().collect()
}

/// An engine in one form of deployment.
#[derive(Clone, Copy, Debug)]
pub struct Contender {
    /// The contender's name, with which the names of its tests start.
    pub name: &'static str,
    /// Why the contender cannot run here; `None` if it can.
    pub missing: fn() -> Option<String>,
    /// Starts a deployment for one case.
    pub start: fn() -> Box<dyn Harness>,
    /// The needs that the contender can never meet, and why.
    pub lacks: &'static [(Need, &'static str)],
    /// The other lock variants with which the mutex's cases run. One contender per engine is enough for them.
    pub guises: &'static [Guise],
    /// Groups of cases that another contender covers: the same store behind another transport.
    pub skips: &'static [&'static str],
}

/// The name prefixes of a contender's cases that run in the quick tests; the others run nightly.
pub type Quick = fn(&Contender) -> &'static [&'static str];

/// When a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// In every test run.
    Quick,
    /// By `cargo xtask nightly`: expensive tests, and those that other tests mostly cover.
    Nightly,
}

impl Contender {
    /// The cases that the contender must pass.
    pub fn cases(&self) -> impl Iterator<Item = &'static Case> {
        let skips = self.skips;
        all().into_iter().filter(move |case| !skips.contains(&case.group))
    }
}

impl When {
    fn of(case: &Case, guise: Guise, quick: &[&str]) -> When {
        let path = case.path();
        let is_quick = quick.iter().any(|start| path.starts_with(start));
        match is_quick && guise == Guise::Mutex && !case.is_large() {
            true => When::Quick,
            false => When::Nightly,
        }
    }
}

/// Returns one test for each contender and case, for each lock variant, and for each need that a contender lacks. With
/// `require_all`, a test that cannot run fails.
#[must_use]
pub fn trials(contenders: &[Contender], require_all: bool) -> Vec<Trial> {
    schedule(contenders, |_| &[], require_all).into_iter().map(|(_, trial)| trial).collect()
}

/// Like [`trials`], but also says whether each test is quick or nightly.
#[must_use]
pub fn schedule(contenders: &[Contender], quick: Quick, require_all: bool) -> Vec<(When, Trial)> {
    schedule_only(None, contenders, quick, require_all)
}

fn schedule_only(
    only: Option<Mark>,
    contenders: &[Contender],
    quick: Quick,
    require_all: bool,
) -> Vec<(When, Trial)> {
    let is_wanted = |case: &&Case| only.is_none_or(|mark| case.marks.contains(&mark));
    let mut trials = Vec::new();
    for contender in contenders {
        let missing = (contender.missing)();
        let quick = quick(contender);
        let contender = *contender;
        let mut add = |when, name: String, run: Box<dyn FnOnce() -> Result<(), Failed> + Send>| {
            let trial = match missing.clone() {
                None => Trial::test(name.clone(), move || on_a_thread(name, run)),
                Some(reason) => {
                    let kind = format!("cannot run: {reason}");
                    Trial::test(name, || Err(reason.into())).with_kind(kind).with_ignored_flag(!require_all)
                }
            };
            trials.push((when, trial));
        };
        for (need, _) in contender.lacks {
            let name = format!("{}::lacks::{need:?}", contender.name);
            let when = if quick.contains(&"") { When::Quick } else { When::Nightly };
            add(when, name, Box::new(move || check_that_it_lacks(contender, *need)));
        }
        let is_met = |case: &&Case| !contender.lacks.iter().any(|(need, _)| case.needs.contains(need));
        for case in contender.cases().filter(is_wanted).filter(is_met) {
            let guises = if guise::GROUPS.contains(&case.group) { contender.guises } else { &[] };
            for guise in [Guise::Mutex].iter().chain(guises) {
                let infix =
                    if *guise == Guise::Mutex { String::new() } else { format!("{}::", guise.name()) };
                let name = format!("{}::{infix}{}", contender.name, case.path());
                add(When::of(case, *guise, quick), name, Box::new(move || in_time(contender, case, *guise)));
            }
        }
    }
    trials
}

/// Runs a test on a thread named after it, so that a panic message names the test.
fn on_a_thread(
    name: String,
    run: impl FnOnce() -> Result<(), Failed> + Send + 'static,
) -> Result<(), Failed> {
    let thread = std::thread::Builder::new().name(name).spawn(run)?;
    thread.join().unwrap_or_else(|panic| Err(message_of(&*panic).into()))
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

fn runtime() -> Result<tokio::runtime::Runtime, Failed> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

fn in_time(contender: Contender, case: &'static Case, guise: Guise) -> Result<(), Failed> {
    // Processor-bound cases take the longest, so soon only they would run, and starve each other.
    static PROCESSORS: Mutex<()> = Mutex::new(());
    let _one_at_a_time = case.needs.contains(&Need::Processors).then(|| PROCESSORS.lock());
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let inner = DISRUPTS_SERVER.sync_scope(case.marks.contains(&Mark::Disruptive), contender.start);
        let harness = Disguised { inner, guise };
        let mut needs = case.needs.iter().copied().chain(guise.need());
        // Needs other than promises were checked earlier.
        let unmet = needs.find(|need| !need.met_by(&harness));
        let run = async {
            match unmet {
                Some(need) => tools::refuses(&harness, need).await,
                None => case.run(&harness).await,
            }
        };
        let breaks = [Need::Faults, Need::Words].iter().any(|need| case.needs.contains(need));
        let run = IS_ANSWERED.scope(!breaks || case.marks.contains(&Mark::Patient), run);
        let failure = match tokio::time::timeout(CASE_LIMIT, AssertUnwindSafe(run).catch_unwind()).await {
            Ok(Ok(())) => {
                harness.passed();
                return Ok(());
            }
            Ok(Err(panic)) => message_of(&*panic),
            Err(_) => format!("it did not end within {CASE_LIMIT:?}"),
        };
        Err(Failed::from(format!("{failure}\n{}", evidence(&harness))))
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    ended
}

/// Diagnostics for a failure: the last messages on the wire, and the end of the server's log.
fn evidence(harness: &dyn Harness) -> String {
    let messages = harness.faults().map(|faults| faults.line().last()).unwrap_or_default();
    format!("--- the last messages:\n{messages}--- the log of the server ends:\n{}", tail(&harness.log()))
}

fn check_that_it_lacks(contender: Contender, need: Need) -> Result<(), Failed> {
    let runtime = runtime()?;
    let _entered = runtime.enter();
    if need.met_by(&*(contender.start)()) {
        let name = contender.name;
        return Err(format!("{name} has {need:?} now: take it off the list of what it lacks").into());
    }
    Ok(())
}

/// Runs all tests. Call it from the `main` function of a test target with `harness = false`.
#[must_use]
pub fn main(contenders: &[Contender]) -> ExitCode {
    // Where no test is quick, all are nightly.
    main_at(When::Nightly, contenders, |_| &[])
}

/// Like [`main`], but runs only the quick or only the nightly tests.
#[must_use]
pub fn main_at(now: When, contenders: &[Contender], quick: Quick) -> ExitCode {
    let only = figures_count().then_some(Mark::Timed);
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(AT_ONCE);
    let trials = schedule_only(only, contenders, quick, all_are_required()).into_iter();
    let mut trials: Vec<Trial> = trials.filter(|(when, _)| *when == now).map(|(_, trial)| trial).collect();
    // Shuffled with a fixed seed, so that processor-bound cases run beside waiting ones, not beside each other.
    trials.shuffle(&mut StdRng::seed_from_u64(1));
    libtest_mimic::run(&arguments, trials).exit_code()
}
