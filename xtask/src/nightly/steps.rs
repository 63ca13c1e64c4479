//! The steps that both the parts and a filtered run consist of.

use std::path::Path;

use crate::process::Step;

const TEST_SCRIPT: &str = "scripts/test.sh";
const DOWNLOAD_SCRIPT: &str = "scripts/download.sh";

/// The names of the engines in the conformance suite. A test whose name contains two of them belongs to the earlier
/// one.
pub(super) const SUITE_ENGINES: [&str; 10] =
    ["zookeeper", "etcd", "postgres", "mysql", "redlock", "cluster", "redis", "sqlite", "cas", "memory"];

/// The engines that the other tests do not build. Each has a test target of this name, and one for the conformance
/// suite.
pub(super) const CLOUD_ENGINES: [&str; 2] = ["kubernetes", "s3"];

/// The released versions whose programs the tests run.
pub(super) const RELEASES: [&str; 2] = ["bd52f63", "ec28f570"];

/// The versions of Redis and Valkey on which the suite also runs.
pub(super) const REDIS_VERSIONS: [&str; 5] =
    ["redis-6.2", "redis-7.2", "redis-8.0", "valkey-8.1", "valkey-9.1"];

pub(super) const ONE_THREAD: [&str; 2] = ["--test-threads", "1"];

/// Returns a step that runs the given test targets of all crates. Further arguments go to the test programs.
pub(super) fn tests(targets: &[&str]) -> Step {
    test_script(targets).args(&["--"])
}

/// Returns a step that installs the packages of the nightly tests, and builds the given test targets.
pub(super) fn build_tests(targets: &[&str]) -> Step {
    test_script(targets).args(&["--no-run"]).env("TENURE_NIGHT", "1")
}

fn test_script(targets: &[&str]) -> Step {
    let mut step = Step::new(TEST_SCRIPT, &["--workspace"]);
    for target in targets {
        step = step.args(&["--test", target]);
    }
    step
}

/// Like [`tests`], with the settings of the nightly run.
pub(super) fn nightly_tests(targets: &[&str]) -> Step {
    with_torture_duration(tests(targets))
        .env("TENURE_NIGHT", "1")
        // Each test keeps several servers busy, so fewer tests run concurrently than in the quick run.
        .env("RUST_TEST_THREADS", &variable_or("RUST_TEST_THREADS", "4"))
}

fn with_torture_duration(step: Step) -> Step {
    step.env("TENURE_TORTURE_FOR", &variable_or("TENURE_TORTURE_FOR", "1m"))
}

/// Returns a step that enforces the timing guarantees of a test target.
pub(super) fn timed_tests(target: &str) -> Step {
    with_torture_duration(tests(&[target])).args(&ONE_THREAD).env("TENURE_FIGURES", "1")
}

/// Returns a step that passes `arguments` to the test script, with the [`CLOUD_ENGINES`] and their servers.
pub(super) fn with_cloud_engines(arguments: &[&str]) -> Step {
    Step::new(DOWNLOAD_SCRIPT, &["cloud", TEST_SCRIPT, "--workspace"])
        .args(arguments)
        .env("TENURE_CLOUD", "1")
        .env("RUST_TEST_THREADS", &variable_or("RUST_TEST_THREADS", "4"))
}

/// The tests would build the released programs on demand, but the build would then compete with them for the CPU.
pub(super) fn build_release(commit: &str) -> Step {
    Step::new("scripts/released.sh", &["build", commit])
}

pub(super) fn suite_on_redis_version(version: &str) -> Step {
    let suite = [TEST_SCRIPT, "--workspace", "--test", "suite", "--", "redis"];
    Step::new(DOWNLOAD_SCRIPT, &[version]).args(&suite)
}

pub(super) fn variable_or(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}

/// A server version that `cargo xtask download` has put into `target/servers`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Server {
    pub(super) engine: &'static str,
    /// The name of its folder, such as `etcd-3.7.4`.
    pub(super) name: String,
}

impl Server {
    /// Recognizes a complete download named `ENGINE-VERSION`.
    fn at(folder: &Path) -> Option<Server> {
        let name = folder.file_name()?.to_str()?.to_owned();
        let engine =
            ["etcd", "mysql", "postgres", "zookeeper"].into_iter().find(|engine| name.starts_with(engine))?;
        folder.join("complete").exists().then_some(Server { engine, name })
    }

    pub(super) fn tests(&self) -> Step {
        let mut step = Step::new(DOWNLOAD_SCRIPT, &[&self.name, TEST_SCRIPT]).args(&[
            "--workspace",
            "--test",
            "suite",
            "--test",
            "it",
            "--",
            self.engine,
        ]);
        // The downloaded databases were built without TLS, or support only obsolete versions of it.
        if matches!(self.engine, "mysql" | "postgres") {
            step = step.args(&["--skip", "tls"]);
        }
        step
    }
}

pub(super) fn downloaded_servers(root: &Path) -> Vec<Server> {
    let Ok(entries) = std::fs::read_dir(root.join("target/servers")) else { return Vec::new() };
    let mut servers: Vec<Server> = entries.flatten().filter_map(|entry| Server::at(&entry.path())).collect();
    servers.sort();
    servers
}
