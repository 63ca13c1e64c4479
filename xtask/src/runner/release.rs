//! The stages of the release check: what needs optimized builds, and what the nightly run omits.
//!
//! A job that compiles takes the whole machine, unless it runs in the background.

use super::job::{Job, Tests, largest_first, shuffled};
use super::pool::Share;
use super::programs::Kind;
use super::{Check, Depth, Stage, Workspace, servers};
use crate::process::Step;

pub(crate) const CHECK: Check = Check {
    name: "release",
    depth: Depth::Full,
    during_build: &[],
    stages: &[
        Stage {
            name: "variants",
            summary: "The suite's large cases on other transports and lock variants",
            plan: variants,
        },
        Stage {
            name: "search",
            summary: "3,000 new seeds for each simulator without a server",
            plan: search,
        },
        Stage {
            name: "versions",
            summary: "The oldest and the newest version of each server",
            plan: |workspace| {
                largest_first(
                    servers::on_outer_versions(workspace).map(|tests| tests.together(6, Share::Half)),
                )
            },
        },
        Stage {
            name: "programs",
            summary: "Dependent programs, packaged crates, and the largest workloads",
            plan: |workspace| shuffled(workspace.tests(Kind::Release), Share::Half),
        },
        Stage {
            name: "platforms",
            summary: "The tests on the backend for macOS",
            plan: |_| vec![Job::xtask(&["check", "posix"], Share::Whole)],
        },
        Stage {
            name: "packages",
            summary: "Packages, installations, other targets and the first command",
            plan: packages,
        },
        Stage {
            name: "benchmarks",
            summary: "Instruction counts, and the benchmarks' lints",
            plan: |_| {
                let tasks: [&[&str]; 2] = [&["bench", "instructions"], &["bench", "check", "lints"]];
                tasks.map(|task| Job::xtask(task, Share::Whole)).into()
            },
        },
    ],
};

fn variants(workspace: &Workspace) -> Vec<Job<'_>> {
    let all = workspace.tests(Kind::Variants);
    let tests = all.filter_map(|tests| tests.only(|name| workspace.turns.includes(name)));
    largest_first(tests.flat_map(Tests::by_deployment))
}

fn search(_: &Workspace) -> Vec<Job<'_>> {
    let test =
        Step::cargo(&["test", "--locked", "--profile=search", "-p", "tenure-testkit", "--test=simulators"]);
    vec![Job::script(test.env("TENURE_SEEDS", "3000"), Share::Whole)]
}

fn packages(workspace: &Workspace) -> Vec<Job<'_>> {
    let source = workspace.turns.pick(&["sdist", "git"]);
    vec![
        Job::script(Step::new("scripts/check-first-command.sh", &[]), Share::Alone),
        // The jobs that run alone come first, so the others find the tools.
        Job::xtask(&["package", "tools"], Share::Alone),
        // This builds all packages, and takes a lock with each.
        Job::script(Step::new("scripts/check-python-install.sh", &["wheel", source]), Share::Whole),
        Job::lint("features"),
        Job::lint("musl"),
        Job::lint("windows"),
    ]
}
