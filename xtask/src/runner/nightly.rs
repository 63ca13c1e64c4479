//! The stages of the nightly run. A job that compiles runs alongside servers only in the background.

use super::job::{Job, Tests, largest_first, shuffled};
use super::pool::Share;
use super::programs::{Kind, top_module};
use super::{Check, Depth, Stage, Workspace, servers};
use crate::check::{ALL_FEATURES, OTHER_LINTS};

pub(crate) const CHECK: Check = Check {
    name: "nightly",
    depth: Depth::Full,
    during_build: &[],
    stages: &[
        Stage { name: "static", summary: "Lints, documentation and licenses", plan: lints },
        Stage { name: "quick", summary: "Doctests, unit tests and integration tests", plan: quick },
        Stage { name: "suite", summary: "The conformance suite on every engine", plan: suite },
        Stage { name: "faults", summary: "Fault injection, and the other slow tests", plan: faults },
        Stage {
            name: "network",
            summary: "Packet loss and silent name servers, between network namespaces",
            plan: |workspace| shuffled(workspace.tests(Kind::Network), Share::Eighth),
        },
        Stage {
            name: "load",
            summary: "Large stores, many clients and the benchmark commands",
            plan: |workspace| shuffled(workspace.tests(Kind::Load), Share::Half),
        },
        Stage {
            name: "search",
            summary: "The simulators and the flash sale, with new seeds",
            plan: |workspace| shuffled(workspace.tests(Kind::Search), Share::Third),
        },
        Stage {
            name: "models",
            summary: "The models of Redlock and of a lease",
            plan: |_| vec![Job::lint("models")],
        },
        Stage {
            name: "compatibility",
            summary: "Released data, mixed fleets, and other languages",
            plan: |workspace| {
                largest_first(
                    workspace.tests(Kind::Compatibility).map(|tests| tests.together(4, Share::Third)),
                )
            },
        },
        Stage {
            name: "rotation",
            summary: "One other server version, with the tests that the release check omits for it",
            plan: |workspace| {
                largest_first(servers::in_rotation(workspace).map(|tests| tests.together(8, Share::Half)))
            },
        },
    ],
};

/// The targets and top modules in `faults` whose tests mostly wait, and use about a quarter of a core or less.
const WAITING: [&str; 6] = ["cron", "dialling", "recipes", "recovery", "slow_replies", "zookeeper"];

fn lints(_: &Workspace) -> Vec<Job<'_>> {
    let others = ["dependencies", "licenses", "cloud", "determinism", "minimal", "docs", "macos"];
    OTHER_LINTS.into_iter().chain(others).map(Job::lint).collect()
}

fn quick(workspace: &Workspace) -> Vec<Job<'_>> {
    let tests = workspace.tests(Kind::Quick).filter_map(|tests| workspace.turns.of_quick_tests(tests));
    largest_first(tests.map(|tests| tests.together(8, Share::Half)).chain([Job::doctests(&ALL_FEATURES)]))
}

fn suite(workspace: &Workspace) -> Vec<Job<'_>> {
    let tests = workspace.tests(Kind::Suite).filter_map(|tests| workspace.turns.of_suite(tests));
    largest_first(tests.flat_map(Tests::by_deployment))
}

fn faults(workspace: &Workspace) -> Vec<Job<'_>> {
    // The servers of Kubernetes and S3 take long to start, so their tests share them.
    let (cloud, others): (Vec<_>, Vec<_>) =
        workspace.tests(Kind::Faults).partition(|tests| tests.program.needs_cloud());
    let mostly_waits = |tests: &Tests<'_>, name: &str| {
        WAITING.contains(&tests.program.target.as_str()) || WAITING.contains(&top_module(name))
    };
    let busy = others.iter().filter_map(|tests| tests.only(|name| !mostly_waits(tests, name)));
    let waiting = others.iter().filter_map(|tests| tests.only(|name| mostly_waits(tests, name)));
    let cloud = cloud.into_iter().map(|tests| tests.together(3, Share::Quarter));
    let sale = workspace.tests(Kind::Sale).map(|tests| tests.together(8, Share::Half));
    cloud.chain(sale).chain(shuffled(busy, Share::Quarter)).chain(shuffled(waiting, Share::Eighth)).collect()
}
