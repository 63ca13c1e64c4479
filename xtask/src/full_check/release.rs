//! The stages of the release check: what needs optimized builds, and what the nightly run omits.

use super::job::{Job, Tests};
use super::nightly::suite_groups;
use super::programs::Kind;
use super::servers;
use super::{Check, Group, Stage, Workspace};
use crate::process::Step;

pub(crate) const CHECK: Check = Check {
    name: "release",
    stages: &[
        Stage {
            name: "variants",
            summary: "The suite's large cases on other transports and lock variants",
            plan: variants,
        },
        Stage {
            name: "search",
            summary: "10,000 new seeds for each simulator without a server",
            plan: search,
        },
        Stage {
            name: "versions",
            summary: "Other server versions, and mixed fleets with every release",
            plan: versions,
        },
        Stage {
            name: "programs",
            summary: "Dependent programs, packaged crates, and the largest workloads",
            plan: programs,
        },
        Stage { name: "platforms", summary: "The tests on the backend for macOS", plan: platforms },
        Stage {
            name: "packages",
            summary: "Packages, installations, other targets and the README's time",
            plan: packages,
        },
        Stage {
            name: "benchmarks",
            summary: "Instruction counts, and the benchmarks' lints",
            plan: benchmarks,
        },
    ],
};

fn variants(workspace: &Workspace) -> Vec<Group<'_>> {
    suite_groups(workspace, Kind::Variants)
}

fn search(_: &Workspace) -> Vec<Group<'_>> {
    let test =
        Step::cargo(&["test", "--locked", "--profile=search", "-p", "tenure-testkit", "--test=simulators"]);
    vec![Group::new(1, [Job::script(test.env("TENURE_SEEDS", "10000"))])]
}

fn versions(workspace: &Workspace) -> Vec<Group<'_>> {
    // At this test's latency, a login to MySQL over TLS takes 1.7 s of its 2 s timeout even on an idle machine.
    let runs_alone = |name: &str| name == "mysql-tls::faults::a_lease_survives_a_slow_reconnect";
    let repeated = servers::tests(workspace);
    let alone = repeated.iter().filter_map(|tests| tests.only(runs_alone)).flat_map(Tests::separately);
    let others = repeated.iter().filter_map(|tests| tests.only(|name| !runs_alone(name)));
    let mut jobs: Vec<_> = others.map(|tests| tests.together(6)).collect();
    for commit in &workspace.releases {
        // A release has a fixture for each of its engines.
        let has_cloud = crate::root().join(format!("released/{commit}/data/kubernetes.recorded")).exists();
        let supported =
            workspace.tests(Kind::Compatibility).filter(|tests| has_cloud || !tests.program.needs_cloud());
        for mut fleets in supported.filter_map(|tests| tests.only(|name| name.contains("::mixed_fleet::"))) {
            fleets.release = Some(commit);
            jobs.push(fleets.together(4));
        }
    }
    vec![Group::new(1, alone), Group::new(2, jobs)]
}

fn programs(workspace: &Workspace) -> Vec<Group<'_>> {
    vec![Group::new(1, workspace.tests(Kind::Release).flat_map(Tests::separately))]
}

fn platforms(_: &Workspace) -> Vec<Group<'_>> {
    // With the features of the other stages, only the workspace's own crates are built again.
    let posix = Step::cargo(&["xtask", "check", "posix"]).env("TENURE_CLOUD", "1");
    vec![Group::new(1, [Job::script(posix)])]
}

fn packages(_: &Workspace) -> Vec<Group<'_>> {
    let python = |source| Job::script(Step::new("scripts/check-python-install.sh", &[source]));
    let jobs = [
        Job::script(Step::new("scripts/check-first-command.sh", &[])),
        Job::xtask(&["check", "features"]),
        Job::xtask(&["check", "musl"]),
        Job::xtask(&["check", "windows"]),
        Job::xtask(&["package", "tools"]),
        // This builds all packages, and takes a lock with each.
        python("wheel"),
        python("sdist"),
        python("git"),
    ];
    vec![Group::new(1, jobs)]
}

fn benchmarks(_: &Workspace) -> Vec<Group<'_>> {
    vec![Group::new(1, [Job::xtask(&["bench", "instructions"]), Job::xtask(&["bench", "check", "lints"])])]
}
