//! The stages of the nightly run. A job that compiles never runs alongside one that starts servers.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::job::{Job, Tests};
use super::programs::Kind;
use super::{Check, Stage, Workspace, servers};
use crate::check::ALL_FEATURES;
use crate::process::Step;

pub(crate) const CHECK: Check = Check {
    name: "nightly",
    stages: &[
        Stage { name: "static", summary: "Lints, documentation and licenses", concurrency: 2, plan: lints },
        Stage {
            name: "quick",
            summary: "Doctests, unit tests and integration tests",
            concurrency: 2,
            plan: quick,
        },
        Stage {
            name: "suite",
            summary: "The conformance suite on every engine",
            concurrency: 3,
            plan: |workspace| suite(workspace, Kind::Suite),
        },
        Stage {
            name: "faults",
            summary: "Fault injection, and the other slow tests",
            concurrency: 4,
            plan: faults,
        },
        Stage {
            name: "network",
            summary: "Packet loss and silent name servers, between network namespaces",
            concurrency: 5,
            plan: |workspace| shuffled(workspace.tests(Kind::Network)),
        },
        Stage {
            name: "load",
            summary: "Large stores, many clients and the benchmark commands",
            concurrency: 2,
            plan: |workspace| shuffled(workspace.tests(Kind::Load)),
        },
        Stage {
            name: "search",
            summary: "The simulators and the flash sale, with new seeds",
            concurrency: 3,
            plan: |workspace| workspace.tests(Kind::Search).flat_map(Tests::separately).collect(),
        },
        Stage {
            name: "models",
            summary: "The models of Redlock and of a lease",
            concurrency: 1,
            plan: |_| vec![Job::xtask(&["check", "models"])],
        },
        Stage {
            name: "compatibility",
            summary: "Released data, mixed fleets, and other languages",
            concurrency: 3,
            plan: |workspace| workspace.tests(Kind::Compatibility).map(|tests| tests.together(4)).collect(),
        },
        Stage {
            name: "rotation",
            summary: "One other server version, with the tests that the release check omits for it",
            concurrency: 2,
            plan: |workspace| largest_first(servers::in_rotation(workspace).map(|tests| tests.together(8))),
        },
    ],
};

fn lints(_: &Workspace) -> Vec<Job<'_>> {
    // The second list shares one target folder, which Cargo locks. The first can run alongside it.
    let checks: [&[&str]; 2] = [
        &["check", "licenses", "format", "python", "node", "macos"],
        &["check", "determinism", "cloud", "minimal", "tidy", "dependencies", "docs"],
    ];
    checks.map(Job::xtask).into()
}

fn quick(workspace: &Workspace) -> Vec<Job<'_>> {
    let doctests = Step::cargo(&["test", "--doc", "--workspace", "--locked", "--no-fail-fast"]);
    let mut doctests = Job::script(doctests.args(&ALL_FEATURES)).alone();
    doctests.name = "doctests".to_owned();
    largest_first(workspace.tests(Kind::Quick).map(|tests| tests.together(8)).chain([doctests]))
}

/// Each job runs its large cases one at a time.
pub(super) fn suite(workspace: &Workspace, kind: Kind) -> Vec<Job<'_>> {
    largest_first(workspace.tests(kind).flat_map(|tests| tests.by_deployment(8)))
}

/// A long job that started last would leave the machine almost idle.
pub(super) fn largest_first<'a>(jobs: impl Iterator<Item = Job<'a>>) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = jobs.collect();
    jobs.sort_by_key(|job| std::cmp::Reverse(job.tests().len()));
    jobs
}

fn faults(workspace: &Workspace) -> Vec<Job<'_>> {
    // The servers of Kubernetes and S3 take long to start, so their tests share them.
    let (cloud, others): (Vec<_>, Vec<_>) =
        workspace.tests(Kind::Faults).partition(|tests| tests.program.needs_cloud());
    cloud.into_iter().map(|tests| tests.together(3)).chain(shuffled(others)).collect()
}

/// Returns a job for each test, in a fixed order that keeps the similar tests of a module apart.
pub(super) fn shuffled<'a>(tests: impl IntoIterator<Item = Tests<'a>>) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = tests.into_iter().flat_map(Tests::separately).collect();
    jobs.sort_by_key(|job| BuildHasherDefault::<DefaultHasher>::new().hash_one(&job.name));
    jobs
}
