//! The conformance suite, which every engine must pass. Each case is a plain function that takes a [`Harness`].
//!
//! The `cases!` macro defines and registers the cases of a module. [`main`] runs every case against every
//! [`Contender`], as a test named `engine::group::case`. The mutex's cases also run for each lock variant, as
//! `engine::variant::group::case`.
//!
//! - A case that an engine cannot run never counts as passed. It is reported as `ignored (omitted: REASON)`.
//! - If a contender can never meet a need, the cases with that need are omitted. The test `engine::lacks::need`
//!   confirms the lack, so the list of exceptions cannot go stale.
//! - If the engine does not offer a guarantee, its case is omitted, but fails unless the engine rejects the operation.
//! - If a case cannot run because a server is not installed, it is reported as ignored, with the reason. With
//!   `TENURE_REQUIRE_ALL=1`, which CI sets, it fails instead.

use std::future::Future;
use std::pin::Pin;
use std::process::ExitCode;

use libtest_mimic::{Arguments, Completion, Failed, Trial};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tenure_lab::server::all_are_required;

pub use self::tools::losses::assert_loss_reported_in_time;
use self::tools::runner::{check_need_is_unmet, omitted, run_case, run_on_named_thread};
use crate::guise::{self, Guise};
use crate::harness::{Harness, Need};

mod tools;

/// Defines cases and registers them: `cases! { group: /// Doc. async fn name(h) needs [..] is [..] { .. } }`.
///
/// A case that needs the machine alone on some engines has `alone on ["engine"]` before its body.
macro_rules! cases {
    ($group:ident: $(
        $(#[doc = $doc:literal])*
        async fn $name:ident($harness:ident) $(needs [$($need:ident),+])? $(is [$($mark:ident),+])?
        $(alone on [$($engine:literal),+])? $body:block
    )+) => {
        $(
            $(#[doc = $doc])*
            pub async fn $name($harness: &dyn $crate::harness::Harness) $body
        )+

        /// The cases of this group.
        pub(super) const CASES: &[$crate::suite::Case] = &[
            $($crate::suite::Case {
                group: stringify!($group),
                name: stringify!($name),
                needs: &[$($($crate::harness::Need::$need),+)?],
                marks: &[$($($crate::suite::Mark::$mark),+)?],
                alone_on: &[$($($engine),+)?],
                run: |harness| Box::pin($name(harness)),
            }),+
        ];
    };
}

pub mod access;
pub mod admission;
pub mod bursts;
pub mod cancel;
pub mod claims;
pub mod crowds;
pub mod elections;
pub mod faults;
pub mod jobs;
pub mod leases;
pub mod locks;
pub mod maintenance;
pub mod model;
pub mod once;
pub mod operators;
pub mod outages;
pub mod overload;
pub mod owners;
pub mod permits;
pub mod queues;
pub mod readers;
pub mod redis;
pub mod renewals;
pub mod security;
pub mod sets;
pub mod slow_replies;
pub mod slow_stores;
pub mod startup;
pub mod sweeps;
pub mod totals;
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
    slow_replies::CASES,
    bursts::CASES,
    crowds::CASES,
    outages::CASES,
    overload::CASES,
    owners::CASES,
    waiters::CASES,
    readers::CASES,
    permits::CASES,
    totals::CASES,
    sets::CASES,
    elections::CASES,
    once::CASES,
    jobs::CASES,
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

/// The number of cases that run concurrently. Cases spend most of their time waiting.
const CONCURRENT_CASES: usize = 14;

type Run = for<'a> fn(&'a dyn Harness) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A test of one behavior that every engine must have.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The module that defines the case.
    pub group: &'static str,
    /// The name of the case's function, which states what must be true.
    pub name: &'static str,
    /// What the case needs besides clients.
    pub needs: &'static [Need],
    marks: &'static [Mark],
    /// The engines on which no other test may run meanwhile. The names of their contenders start with these.
    alone_on: &'static [&'static str],
    run: Run,
}

/// How a case is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    /// The case reads or delays messages but drops no reply, so its clients use a long request timeout.
    LongTimeout,
    /// The case pauses or restarts its server.
    Disruptive,
    /// The case waits for too long to be among the quick tests.
    Nightly,
}

tokio::task_local! {
    static DISRUPTS_SERVER: bool;
}

/// Returns whether the case for which [`Contender::start`] is being called pauses or restarts its server. The other
/// cases can share a server. Anywhere else, it returns `false`.
#[must_use]
pub fn disrupts_server() -> bool {
    DISRUPTS_SERVER.try_get().unwrap_or(false)
}

impl Case {
    /// Returns the group and the [name](Case::name), with which the names of the case's [`trials`] end.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}::{}", self.group, self.name)
    }

    /// Returns whether the case runs only in the nightly tests, on every engine.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.needs.contains(&Need::Processors) || self.marks.contains(&Mark::Nightly)
    }

    /// A case that injects faults concerns the connection, and permits have their own path for a cancellation.
    fn is_repetition(&self, contender: &Contender, guise: Guise) -> bool {
        let is_other_transport =
            ["-tls", "-unix", "-pooled"].iter().any(|suffix| contender.name.ends_with(suffix));
        let repeats_transport = is_other_transport && !self.needs.contains(&Need::Faults);
        let repeats_variant = guise != Guise::Mutex && (guise, self.group) != (Guise::OnePermit, "cancel");
        self.is_large() && (repeats_transport || repeats_variant)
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
        let is_quick = quick.iter().any(|prefix| path.starts_with(prefix));
        if is_quick && guise == Guise::Mutex && !case.is_large() { When::Quick } else { When::Nightly }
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
    let planned = plan(contenders, quick, require_all).into_iter();
    planned.filter(|(traits, _)| !traits.is_omitted).map(|(traits, trial)| (traits.when, trial)).collect()
}

/// What decides which test program runs a test.
#[derive(Clone, Copy, Debug)]
pub struct Traits {
    /// Whether the test is quick.
    pub when: When,
    /// Whether the test repeats a large case on a transport or with a lock variant that the case does not concern.
    pub is_repetition: bool,
    /// Whether the contender lacks a need of the case.
    is_omitted: bool,
    /// Whether the test needs the machine alone. Its kind then ends with `alone`, even if its server is missing.
    is_alone: bool,
}

fn plan(contenders: &[Contender], quick: Quick, require_all: bool) -> Vec<(Traits, Trial)> {
    let mut trials = Vec::new();
    for contender in contenders {
        let missing = (contender.missing)();
        let quick = quick(contender);
        let contender = *contender;
        let mut add = |traits: Traits,
                       name: String,
                       run: Box<dyn FnOnce() -> Result<Completion, Failed> + Send>| {
            let trial = match missing.clone() {
                None => Trial::ignorable_test(name.clone(), move || run_on_named_thread(name, run))
                    .with_kind(if traits.is_alone { "alone" } else { "" }),
                Some(reason) => {
                    let mark = if traits.is_alone { ", alone" } else { "" };
                    let kind = format!("cannot run: {reason}{mark}");
                    Trial::test(name, || Err(reason.into())).with_kind(kind).with_ignored_flag(!require_all)
                }
            };
            trials.push((traits, trial));
        };
        for (need, _) in contender.lacks {
            let name = format!("{}::lacks::{need:?}", contender.name);
            let when = if quick.contains(&"") { When::Quick } else { When::Nightly };
            let traits = Traits { when, is_repetition: false, is_omitted: false, is_alone: false };
            add(traits, name, Box::new(move || check_need_is_unmet(contender, *need)));
        }
        for case in contender.cases() {
            let lack = contender.lacks.iter().find(|(need, _)| case.needs.contains(need));
            let guises = if guise::GROUPS.contains(&case.group) { contender.guises } else { &[] };
            for guise in [Guise::Mutex].iter().chain(guises) {
                let infix =
                    if *guise == Guise::Mutex { String::new() } else { format!("{}::", guise.name()) };
                let name = format!("{}::{infix}{}", contender.name, case.path());
                let traits = Traits {
                    when: When::of(case, *guise, quick),
                    is_repetition: case.is_repetition(&contender, *guise),
                    is_omitted: lack.is_some(),
                    is_alone: case.alone_on.iter().any(|engine| contender.name.starts_with(engine)),
                };
                let run = move || match lack {
                    Some((_, reason)) => Ok(omitted(reason)),
                    None => run_case(contender, case, *guise),
                };
                add(traits, name, Box::new(run));
            }
        }
    }
    trials
}

/// Runs all tests. Call it from the `main` function of a test target with `harness = false`.
pub fn main(contenders: &[Contender]) -> ExitCode {
    // No prefix selects a quick test, so every test counts as nightly.
    main_at(When::Nightly, contenders, |_| &[])
}

/// Like [`main`], but runs only the quick or only the nightly tests.
pub fn main_at(now: When, contenders: &[Contender], quick: Quick) -> ExitCode {
    main_where(contenders, quick, |traits| traits.when == now)
}

/// Like [`main`], but runs only the wanted tests.
pub fn main_where(contenders: &[Contender], quick: Quick, is_wanted: impl Fn(Traits) -> bool) -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(CONCURRENT_CASES);
    let trials = plan(contenders, quick, all_are_required()).into_iter();
    let mut trials: Vec<Trial> =
        trials.filter(|(traits, _)| is_wanted(*traits)).map(|(_, trial)| trial).collect();
    // The shuffle makes processor-bound cases run alongside cases that mostly wait. Its seed is fixed.
    trials.shuffle(&mut StdRng::seed_from_u64(1));
    libtest_mimic::run(&arguments, trials).exit_code()
}
