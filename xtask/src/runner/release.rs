//! The stages of the release check: what needs optimized builds, and what the nightly run omits.

use super::job::Job;
use super::nightly::{largest_first, shuffled, suite};
use super::programs::Kind;
use super::servers;
use super::{Check, Stage, Workspace};
use crate::process::Step;

pub(crate) const CHECK: Check = Check {
    name: "release",
    stages: &[
        Stage {
            name: "variants",
            summary: "The suite's large cases on other transports and lock variants",
            concurrency: 3,
            plan: |workspace| suite(workspace, Kind::Variants),
        },
        Stage {
            name: "search",
            summary: "3,000 new seeds for each simulator without a server",
            concurrency: 1,
            plan: search,
        },
        Stage {
            name: "versions",
            summary: "Other server versions",
            concurrency: 2,
            plan: |workspace| {
                largest_first(servers::on_every_version(workspace).map(|tests| tests.together(6)))
            },
        },
        Stage {
            name: "programs",
            summary: "Dependent programs, packaged crates, and the largest workloads",
            concurrency: 2,
            plan: |workspace| shuffled(workspace.tests(Kind::Release)),
        },
        Stage {
            name: "platforms",
            summary: "The tests on the backend for macOS",
            concurrency: 1,
            plan: platforms,
        },
        Stage {
            name: "packages",
            summary: "Packages, installations, other targets and the first command",
            concurrency: 2,
            plan: packages,
        },
        Stage {
            name: "benchmarks",
            summary: "Instruction counts, and the benchmarks' lints",
            concurrency: 1,
            plan: |_| vec![Job::xtask(&["bench", "instructions"]), Job::xtask(&["bench", "check", "lints"])],
        },
    ],
};

fn search(_: &Workspace) -> Vec<Job<'_>> {
    let test =
        Step::cargo(&["test", "--locked", "--profile=search", "-p", "tenure-testkit", "--test=simulators"]);
    vec![Job::script(test.env("TENURE_SEEDS", "3000"))]
}

fn platforms(_: &Workspace) -> Vec<Job<'_>> {
    // With the features of the other stages, only the workspace's own crates are built again.
    vec![Job::script(Step::cargo(&["xtask", "check", "posix"]).env("TENURE_CLOUD", "1"))]
}

fn packages(_: &Workspace) -> Vec<Job<'_>> {
    vec![
        Job::script(Step::new("scripts/check-first-command.sh", &[])).alone(),
        Job::xtask(&["package", "tools"]).alone(),
        // This builds all packages, and takes a lock with each. The lints use the core that linking leaves idle.
        Job::script(Step::new("scripts/check-python-install.sh", &[])),
        Job::xtask(&["check", "features", "musl", "windows"]),
    ]
}
