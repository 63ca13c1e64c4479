//! The stages of the nightly run. A job that compiles never shares a group with one that starts servers.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::job::{Job, Tests};
use super::programs::Kind;
use super::{Check, Group, Stage, Workspace};
use crate::check::ALL_FEATURES;
use crate::process::Step;

pub(crate) const CHECK: Check = Check {
    name: "nightly",
    stages: &[
        Stage { name: "static", summary: "Lints, API documentation, semver and licenses", plan: lints },
        Stage { name: "quick", summary: "Doctests, unit tests and integration tests", plan: quick },
        Stage { name: "suite", summary: "The conformance suite on every engine", plan: suite },
        Stage { name: "faults", summary: "Fault injection, and the other slow tests", plan: faults },
        Stage { name: "load", summary: "Large stores, many clients and the benchmark commands", plan: load },
        Stage { name: "search", summary: "The simulators and the flash sale, with new seeds", plan: search },
        Stage { name: "compatibility", summary: "Releases, and other languages", plan: compatibility },
    ],
};

fn lints(_: &Workspace) -> Vec<Group<'_>> {
    // The check of semver has its own target folder, so it can run alongside the others.
    let checks: [&[&str]; 2] = [
        &["check", "semver", "licenses", "format", "python", "node", "macos"],
        &["check", "determinism", "cloud", "minimal", "tidy", "dependencies", "docs"],
    ];
    vec![Group::new(2, checks.map(Job::xtask))]
}

fn quick(workspace: &Workspace) -> Vec<Group<'_>> {
    let doctests = Step::cargo(&["test", "--doc", "--workspace", "--locked", "--no-fail-fast"]);
    let mut doctests = Job::script(doctests.args(&ALL_FEATURES));
    doctests.name = "doctests".to_owned();
    vec![
        Group::new(1, [doctests]),
        Group::new(2, largest_first(workspace.tests(Kind::Quick).map(|tests| tests.together(8)))),
    ]
}

fn suite(workspace: &Workspace) -> Vec<Group<'_>> {
    suite_groups(workspace, Kind::Suite)
}

/// Each job runs its large cases one at a time.
pub(super) fn suite_groups(workspace: &Workspace, kind: Kind) -> Vec<Group<'_>> {
    // On etcd, this case saturates two cores for almost a minute, and can reach its timeout if it shares them.
    let runs_alone = |name: &str| {
        name.starts_with("etcd") && name.ends_with("::r24_holders_are_not_disturbed_in_a_large_store")
    };
    let alone = workspace.tests(kind).filter_map(|tests| tests.only(runs_alone));
    let others = workspace.tests(kind).filter_map(|tests| tests.only(|name| !runs_alone(name)));
    vec![
        Group::new(1, alone.flat_map(Tests::separately)),
        Group::new(3, largest_first(others.flat_map(|tests| tests.by_deployment(8)))),
    ]
}

/// A long job that started last would leave the machine almost idle.
fn largest_first<'a>(jobs: impl Iterator<Item = Job<'a>>) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = jobs.collect();
    jobs.sort_by_key(|job| std::cmp::Reverse(job.tests().len()));
    jobs
}

fn faults(workspace: &Workspace) -> Vec<Group<'_>> {
    // The servers of Kubernetes and S3 take long to start, so their tests share them.
    let (cloud, others): (Vec<_>, Vec<_>) =
        workspace.tests(Kind::Faults).partition(|tests| tests.program.needs_cloud());
    let cloud = cloud.into_iter().map(|tests| tests.together(3));
    vec![Group::new(4, cloud.chain(shuffled(others)))]
}

fn load(workspace: &Workspace) -> Vec<Group<'_>> {
    // A single timeout fails these tests, and others of this stage saturate the machine. The simulator's request
    // timeout is only 250 ms, and the cron jobs saturate two cores themselves.
    let runs_alone =
        |name: &str| name.starts_with("load::sim::") || name.starts_with("load::cron::three_hundred_jobs");
    let alone = workspace.tests(Kind::Load).filter_map(|tests| tests.only(runs_alone));
    let others = workspace.tests(Kind::Load).filter_map(|tests| tests.only(|name| !runs_alone(name)));
    vec![Group::new(1, shuffled(alone)), Group::new(2, shuffled(others))]
}

fn search(workspace: &Workspace) -> Vec<Group<'_>> {
    vec![Group::new(3, workspace.tests(Kind::Search).flat_map(Tests::separately))]
}

fn compatibility(workspace: &Workspace) -> Vec<Group<'_>> {
    let mut compiling = Vec::new();
    let mut running = Vec::new();
    for mut tests in workspace.tests(Kind::Compatibility) {
        tests.release = workspace.releases.last().map(String::as_str);
        let compiles = |name: &str| name.starts_with("compatibility::programs::");
        compiling.extend(tests.only(compiles).into_iter().flat_map(Tests::separately));
        running.extend(tests.only(|name| !compiles(name)).map(|tests| tests.together(4)));
    }
    vec![Group::new(1, compiling), Group::new(3, running)]
}

/// Returns a job for each test, in a fixed order that keeps the similar tests of a module apart.
fn shuffled<'a>(tests: impl IntoIterator<Item = Tests<'a>>) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = tests.into_iter().flat_map(Tests::separately).collect();
    jobs.sort_by_key(|job| BuildHasherDefault::<DefaultHasher>::new().hash_one(&job.name));
    jobs
}
