//! The parts of the nightly run. Each must take at most 15 minutes on two cores.
//!
//! The first parts build what the others share. A part that runs without them still works, but builds what it lacks.
//!
//! A part's name must be neither an engine nor a piece of a test's name, because such a word is a filter.

use std::path::Path;

use super::locks::Sharing;
use super::steps::{
    CLOUD_ENGINES, ONE_THREAD, REDIS_VERSIONS, RELEASES, SUITE_ENGINES, build_release, build_tests,
    downloaded_servers, nightly_tests, suite_on_redis_version, tests, timed_tests, variable_or,
    with_cloud_engines,
};
use crate::process::Step;

/// The parts whose tests run one at a time, because they use all cores or depend on TTLs below a second.
const SERIAL_PARTS: [(&str, &[&str]); 5] = [
    ("released-programs", &["outside::programs_of"]),
    ("packaged-crates", &["outside::the_program_of_the_readme"]),
    ("dependent-programs", &["outside::"]),
    ("sale-kills", &["many_buyers"]),
    ("many-clients", &["many::"]),
];

/// The parts whose tests contain timing guarantees, and run in no other part.
const TIMED_ONLY_PARTS: [(&str, &[&str]); 5] = [
    ("timed-simulation", &["sim::"]),
    ("timed-maintenance", &["maintenance::"]),
    (
        "timed-operations-redis",
        &["torture::operations::redis", "torture::operations::cluster", "torture::operations::redlock"],
    ),
    (
        "timed-operations-sql",
        &["torture::operations::postgres", "torture::operations::mysql", "torture::operations::sqlite"],
    ),
    ("timed-operations-remaining", &["torture::operations::"]),
];

/// The parts whose tests run the programs of the [`RELEASES`], or open their data.
const COMPATIBILITY_PARTS: [(&str, &[&str]); 2] =
    [("mixed-fleet", &["mixed_fleet::"]), ("released-data", &["released::"])];

/// The parts that take their tests before the engines do.
const SLOW_PARTS: [(&str, &[&str]); 2] =
    [("python-package", &["python::", "frameworks::"]), ("broken-engines", &["mistake"])];

/// The modules of the command's tests. Those of their tests that name an engine belong to that engine.
const COMMAND_MODULES: [&str; 6] =
    ["bench::", "dialling::", "doctor::", "examples::", "recipes::", "torture::"];

/// The groups of the suite whose cases run one at a time. They would make an engine's part too long.
const LARGE_SUITE_GROUPS: [(&str, &str); 3] =
    [("bursts-suite", "bursts::"), ("maintenance-suite", "maintenance::"), ("startup-suite", "startup::")];

/// The engines that have most of the suite's timing guarantees.
const TIMED_ENGINES: [&str; 5] = ["zookeeper", "etcd", "postgres", "mysql", "redis"];

/// The suite's large cases that contain timing guarantees, apart from the bursts.
const TIMED_BACKLOG_CASES: [&str; 2] =
    ["one_client_holds_a_thousand_keys", "requests_time_out_when_socket_buffers_are_full"];

/// The tests of the command that contain timing guarantees.
const TIMED_COMMAND_TESTS: [&str; 9] = [
    "supervisor::",
    "lost::",
    "signals::",
    "waiting::",
    "codes::an_unresponsive_store_gives_status_69",
    "hold::a_closed_output_releases",
    "holding::max_hold_stops_the_command",
    "input::a_wrong_password_fails_immediately",
    "modes::the_command_starts_as_soon_as_the_last_key_is_acquired",
];

/// The test kit's tests outside the suite that contain timing guarantees.
const TIMED_STORE_TESTS: [&str; 12] = [
    "etcd::revoking_a_lease_notifies_all_its_holders",
    "etcd::waiters_keep_their_position_across_a_compaction",
    "etcd::r3_an_acquire_that_arrives_after_its_undo_expires",
    "etcd::false_grants::a_waiter_whose_lease_is_revoked",
    "outages::r13_",
    "batches::the_queues_of_overlapping_batches_are_served",
    "batches::a_locked_row_delays_only_its_own_key",
    "batches::a_batch_waits_only_briefly_for_a_key_that_is_being_inserted",
    "postgres_server::a_pooler_shares_connections_and_closes_old_ones",
    "postgres_server::nothing_outlives_a_run_that_is_killed",
    "servers::a_failed_start_shows_the_log",
    "zookeeper::entries::r6_tokens_outlive_the_directory",
];

pub(super) struct Part {
    pub(super) name: String,
    pub(super) sharing: Sharing,
    pub(super) steps: Vec<Step>,
}

impl Part {
    pub(super) fn new(name: &str, sharing: Sharing, steps: impl IntoIterator<Item = Step>) -> Part {
        Part { name: name.to_owned(), sharing, steps: steps.into_iter().collect() }
    }
}

/// Divides the tests of a target among parts. A test goes to the first part that has a piece of its name, so it runs
/// once.
#[derive(Default)]
struct Division {
    taken: Vec<String>,
}

impl Division {
    /// Restricts a step to the remaining tests whose names contain one of `patterns`.
    fn take(&mut self, step: Step, patterns: &[&str]) -> Step {
        let step = self.rest(step).args(patterns);
        self.taken.extend(patterns.iter().map(|pattern| (*pattern).to_owned()));
        step
    }

    /// Restricts a step to the tests that no part has taken.
    fn rest(&self, step: Step) -> Step {
        self.taken.iter().fold(step, |step, pattern| step.args(&["--skip", pattern]))
    }
}

/// Returns all parts, in the order in which they run.
pub(super) fn all(root: &Path) -> Vec<Part> {
    // Parts that can run concurrently are adjacent, so that two processes rarely wait for each other.
    let (serial, concurrent): (Vec<Part>, Vec<Part>) =
        nightly_target_parts().into_iter().partition(|part| part.sharing == Sharing::Alone);
    let groups = [
        build_parts(),
        suite_parts(),
        concurrent,
        other_test_parts(root),
        timed_parts(),
        serial,
        cloud_parts(),
        check_parts(),
    ];
    groups.into_iter().flatten().collect()
}

fn build_parts() -> Vec<Part> {
    let targets = ["it", "suite", "suite_nightly", "nightly", "peers", "languages"];
    let mut parts = vec![Part::new("build-tests", Sharing::Alone, [build_tests(&targets)])];
    for commit in RELEASES {
        parts.push(Part::new(&format!("build-{commit}"), Sharing::Alone, [build_release(commit)]));
    }
    parts
}

/// Divides the conformance suite by engine. Its harness accepts only one pattern.
fn suite_parts() -> Vec<Part> {
    let suite = || nightly_tests(&["suite", "suite_nightly"]);
    let mut division = Division::default();
    let mut parts = Vec::new();
    for (name, group) in LARGE_SUITE_GROUPS {
        parts.push(Part::new(name, Sharing::Default, [division.take(suite(), &[group])]));
    }
    // The memory engine stays in the last part, because the test script fails if it finds no test.
    for engine in SUITE_ENGINES.into_iter().filter(|engine| *engine != "memory") {
        // The letters of `cas` also occur in words.
        let step = division.take(suite(), &[if engine == "cas" { "cas::" } else { engine }]);
        parts.push(Part::new(&format!("{engine}-suite"), Sharing::Default, [step]));
    }
    parts.push(Part::new("remaining-suite", Sharing::Default, [division.rest(suite())]));
    parts
}

/// Divides the target `nightly`, which the test kit, the command and the flash sale each have.
fn nightly_target_parts() -> Vec<Part> {
    let nightly = || nightly_tests(&["nightly"]);
    let mut division = Division::default();
    let mut parts = Vec::new();
    for (name, patterns) in SERIAL_PARTS {
        let step = division.take(tests(&["nightly"]).args(&ONE_THREAD), patterns);
        parts.push(Part::new(name, Sharing::Alone, [step]));
    }
    for (name, patterns) in TIMED_ONLY_PARTS {
        parts.push(Part::new(name, Sharing::Alone, [division.take(timed_tests("nightly"), patterns)]));
    }
    for (name, patterns) in COMPATIBILITY_PARTS {
        let steps = RELEASES.map(build_release).into_iter().chain([division.take(nightly(), patterns)]);
        parts.push(Part::new(name, Sharing::Default, steps));
    }
    for (name, patterns) in SLOW_PARTS {
        parts.push(Part::new(name, Sharing::Default, [division.take(nightly(), patterns)]));
    }
    // The engines without a store have too few tests for a part.
    for engine in SUITE_ENGINES.into_iter().filter(|engine| !["cas", "memory"].contains(engine)) {
        let patterns: &[&str] = match engine {
            "mysql" => &["mysql", "mariadb"],
            "redis" => &["redis", "sentinel"],
            _ => &[engine],
        };
        let step = division.take(nightly(), patterns);
        parts.push(Part::new(&format!("{engine}-faults"), Sharing::Default, [step]));
    }
    parts.push(Part::new("command-tests", Sharing::Default, [division.take(nightly(), &COMMAND_MODULES)]));
    parts.push(Part::new("remaining-tests", Sharing::Default, [division.rest(nightly())]));
    parts
}

fn other_test_parts(root: &Path) -> Vec<Part> {
    let seeds = variable_or("TENURE_SIM_SEEDS", "250");
    let simulation = || tests(&["it"]).env("TENURE_SIM_SEEDS", &seeds);
    let mut simulators = Division::default();
    let mut steps = vec![
        ("other-languages".to_owned(), nightly_tests(&["peers", "languages"])),
        ("cas-simulation".to_owned(), simulators.take(simulation(), &["cas::sim::"])),
        ("redlock-simulation".to_owned(), simulators.take(simulation(), &["votes::"])),
        ("core-simulation".to_owned(), simulators.take(simulation(), &["sim::"])),
    ];
    for version in REDIS_VERSIONS {
        steps.push((format!("on-{version}"), suite_on_redis_version(version)));
    }
    for server in downloaded_servers(root) {
        steps.push((format!("on-{}", server.name), server.tests()));
    }
    steps.into_iter().map(|(name, step)| Part::new(&name, Sharing::Default, [step])).collect()
}

fn timed_parts() -> Vec<Part> {
    let part = |name: &str, step: Step| Part::new(&format!("timed-{name}"), Sharing::Alone, [step]);
    let mut division = Division::default();
    let mut parts =
        Vec::from(TIMED_ENGINES.map(|engine| part(engine, division.take(timed_tests("suite"), &[engine]))));
    let mut stores = Division::default();
    let mut torture = |patterns: &[&str]| stores.take(timed_tests("nightly"), patterns);
    parts.extend([
        part("remaining", division.rest(timed_tests("suite"))),
        part("bursts", timed_tests("suite_nightly").args(&["bursts::"])),
        Part::new(
            "timed-backlogs",
            Sharing::Alone,
            TIMED_BACKLOG_CASES.map(|case| timed_tests("suite_nightly").args(&[case])),
        ),
        part("command", timed_tests("it").args(&TIMED_COMMAND_TESTS)),
        part("stores", timed_tests("it").args(&TIMED_STORE_TESTS)),
        part("bench", timed_tests("nightly").args(&["bench::golden_json_on_redis"])),
        part("sale", timed_tests("nightly").args(&["dead_node::"])),
        part("torture-sql", torture(&["torture::holds_on::postgres", "torture::holds_on::mysql"])),
        part("torture-remaining", torture(&["torture::holds_on::"])),
        part("histories", timed_tests("nightly").args(&["judged::"])),
        part("python", timed_tests("nightly").args(&["python::it_works_with_gevent"])),
        part("readme", Step::new("scripts/check-first-command.sh", &[])),
    ]);
    parts
}

fn cloud_parts() -> Vec<Part> {
    let part =
        |name: &str, arguments: &[&str]| Part::new(name, Sharing::Cloud, [with_cloud_engines(arguments)]);
    let mut build = with_cloud_engines(&["--no-run", "--test", "cloud"]);
    let mut parts = Vec::new();
    for engine in CLOUD_ENGINES {
        let suite = format!("suite_{engine}");
        build = build.args(&["--test", &suite, "--test", engine]);
        parts.push(part(&format!("{engine}-suite"), &["--test", &suite]));
        parts.push(part(&format!("{engine}-faults"), &["--test", engine]));
    }
    parts.insert(0, Part::new("build-cloud", Sharing::Alone, [build]));

    let command = || with_cloud_engines(&["--test", "cloud", "--"]);
    let mut division = Division::default();
    let compatibility = division.take(command(), &["mixed_fleet::", "released::"]);
    let steps = RELEASES.map(build_release).into_iter().chain([compatibility]);
    parts.extend([
        Part::new("cloud-compatibility", Sharing::Cloud, steps),
        Part::new("kubernetes-command", Sharing::Cloud, [division.take(command(), &["kubernetes"])]),
        Part::new("s3-command", Sharing::Cloud, [division.rest(command())]),
        part("cloud-units", &["--lib", "--bins"]),
        part("cloud-doctests", &["--doc"]),
    ]);
    parts
}

fn check_parts() -> Vec<Part> {
    let check = |name: &str| {
        Part::new(&format!("check-{name}"), Sharing::Default, [Step::cargo(&["xtask", "check", name])])
    };
    // These builds write the same files, and use all cores.
    let python = |way: &str| {
        Part::new(
            &format!("python-{way}"),
            Sharing::Alone,
            [Step::new("scripts/check-python-install.sh", &[way])],
        )
    };
    vec![
        Part::new("install-semver", Sharing::Alone, [Step::new("scripts/check-semver.sh", &["install"])]),
        Part::new("install-package-tools", Sharing::Alone, [Step::cargo(&["xtask", "package", "tools"])]),
        check("semver"),
        check("docs"),
        check("features"),
        check("licenses"),
        check("targets"),
        python("wheel"),
        python("sdist"),
        python("git"),
        // Both copy the benchmark's program, which they build with different features, from the same path.
        Part::new("check-instructions", Sharing::Alone, [Step::cargo(&["xtask", "bench", "instructions"])]),
        Part::new("check-bench", Sharing::Alone, [Step::cargo(&["xtask", "bench", "check", "lints"])]),
    ]
}
