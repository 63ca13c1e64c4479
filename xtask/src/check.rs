//! `cargo xtask check`: the checks that are not tests.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::process::{Step, clean_command, merge_errors, output, run_steps};
use crate::{bench, dependencies, package, steady, tidy};

pub(crate) const HELP: &str = "\
Usage: cargo xtask check [NAME...]

By default, run the checks of CI:
  clippy        Lint the code and its tests, with the features of the quick tests
  tidy          Check links, layers, comment widths and the other rules that clippy does not cover
  dependencies  Check the Rust version that the dependencies require, and their number
  format        Check the formatting of the Rust code
  python        Lint and type-check the Python code
  node          Lint the Node example and the buyer's page

The nightly run also has these:
  cloud         Lint with Kubernetes and S3 too
  minimal       Lint the command without features, the examples, and the library for only Redis or Kubernetes
  determinism   Lint the library's use of clocks and random numbers
  docs          Build the API documentation without warnings, and the manual
  licenses      Check the licenses and sources of the dependencies
  models        Search the models of Redlock and of a lease exhaustively
  macos         Type-check and lint the command for macOS

The release check has these:
  features      Lint the library without features, and with each one alone
  posix         Run the tests of the command, the SQLite engine and the Python package on the backend for macOS
  musl          Lint the library for musl
  windows       Lint the library for Windows, with all engines

These run only on demand:
  advisories    Look for security advisories on the dependencies (requires access to GitHub)
  flakes[=N]    Run the quick tests N times under CPU and disk load, and list the failures [default: 10]
";

/// Selects all features, with one TLS provider.
pub(crate) const ALL_FEATURES: [&str; 3] = [
    "--no-default-features",
    "--features=tenure/full,tenure/tls-ring,tenure-cli/lab,tenure-cli/_server-tests",
    "--features=tenure-cli/kubernetes,tenure-cli/s3,tenure-testkit/s3,tenure-testkit/mysql-async",
];

/// Selects the features of the quick tests. The engines for Kubernetes and S3 take long to build.
pub(crate) const QUICK_FEATURES: [&str; 3] =
    [ALL_FEATURES[0], ALL_FEATURES[1], "--exclude=tenure-kubernetes"];

/// The checks of CI that need Cargo's locks, for which they would wait during a build.
pub(crate) const CARGO_LINTS: [&str; 2] = ["clippy", "dependencies"];
/// The other checks of CI.
pub(crate) const OTHER_LINTS: [&str; 4] = ["python", "node", "format", "tidy"];

/// The features that need no C compiler.
const MUSL_FEATURES: [&str; 1] = ["--features=daily,etcd,mysql,postgres,redis,zookeeper"];
const WINDOWS_FEATURES: [&str; 2] = [
    "--package=tenure-kubernetes",
    "--features=tenure/full,tenure/s3,tenure/tls-ring,tenure-kubernetes/tls-ring",
];

const DENY_WARNINGS: [&str; 2] = ["--", "-Dwarnings"];

/// Runs the named checks, or those of CI. It continues after a failure, so that one run reports all failures.
pub(crate) fn run(root: &Path, names: &[&str]) -> Result<(), String> {
    let names = if names.is_empty() { &[&CARGO_LINTS[..], &OTHER_LINTS].concat() } else { names };
    merge_errors(names.iter().map(|name| run_one(root, name)))
}

fn run_one(root: &Path, name: &str) -> Result<(), String> {
    let script = |path: &str, arguments: &[&str]| run_steps(root, &[Step::new(path, arguments)]);
    let linter = |path: &str| script("scripts/packages.sh", &["linters"]).and_then(|()| script(path, &[]));
    if let Some(runs) = name.strip_prefix("flakes=") {
        return steady::run(root, parse_runs(runs)?);
    }
    match name {
        "clippy" => {
            let targets = targets_without_cloud(root)?;
            let targets: Vec<&str> = targets.iter().map(String::as_str).collect();
            run_steps(root, &lint_workspace(&QUICK_FEATURES, &targets))
        }
        "minimal" => run_steps(root, &lint_minimal_builds()),
        "cloud" => run_steps(root, &lint_workspace(&ALL_FEATURES, &["--test=*"])),
        "determinism" => run_steps(root, &[lint_determinism(root)]),
        "tidy" => require_none(tidy::violations(root)?),
        "dependencies" => require_none(dependencies::violations(root)?),
        "format" => merge_errors([
            run_steps(root, &[Step::cargo(&["fmt", "--all", "--check"])]),
            bench::run(root, &["check", "format"]),
        ]),
        "python" => linter("scripts/check-python.sh"),
        "node" => linter("scripts/check-node.sh"),
        "docs" => run_steps(root, &[rustdoc(), package::manual()]),
        "features" => run_steps(root, &single_features(root)?),
        "models" => script("scripts/check-models.sh", &[]),
        "licenses" => run_steps(root, &[cargo_deny(&["licenses", "sources"])]),
        "musl" => run_steps(root, &[lint_for("x86_64-unknown-linux-musl", &MUSL_FEATURES)]),
        "windows" => {
            script("scripts/packages.sh", &["windows"]).and_then(|()| run_steps(root, &[windows_lint()]))
        }
        "macos" => script("scripts/check-macos.sh", &[]),
        "posix" => script("scripts/packages.sh", &["nightly"]).and_then(|()| run_steps(root, &posix_tests())),
        "advisories" => run_steps(root, &[cargo_deny(&["advisories"])]),
        "flakes" => steady::run(root, 10),
        _ => Err(format!("there is no check named {name}; `cargo xtask check --help` lists them")),
    }
}

/// `--all-targets` omits the targets with `test = false`, and overrides each `--test`. They need a pass of their own.
fn lint_workspace(features: &[&str], other_targets: &[&str]) -> [Step; 2] {
    [&["--all-targets"], other_targets].map(|targets| {
        Step::cargo(&["clippy", "--workspace", "--locked"]).args(targets).args(features).args(&DENY_WARNINGS)
    })
}

/// Selects the test targets with `test = false` that need neither Kubernetes nor S3.
fn targets_without_cloud(root: &Path) -> Result<BTreeSet<String>, String> {
    let packages = workspace_packages(root)?;
    let included = packages.iter().filter(|package| package["name"] != "tenure-kubernetes");
    let targets = included.filter_map(|package| package["targets"].as_array()).flatten();
    Ok(targets
        .filter(|target| target["kind"][0] == "test" && target["test"] == false)
        .filter(|target| target["required-features"].as_array().is_none_or(|features| !needs_cloud(features)))
        .filter_map(|target| Some(format!("--test={}", target["name"].as_str()?)))
        .collect())
}

fn needs_cloud(features: &[Value]) -> bool {
    features.iter().any(|feature| feature == "kubernetes" || feature == "s3")
}

fn workspace_packages(root: &Path) -> Result<Vec<Value>, String> {
    let arguments = ["metadata", "--locked", "--no-deps", "--format-version=1"];
    let metadata = output(clean_command("cargo").args(arguments).current_dir(root))?;
    let metadata: Value =
        serde_json::from_str(&metadata).map_err(|error| format!("cargo metadata: {error}"))?;
    metadata["packages"].as_array().cloned().ok_or_else(|| "cargo metadata lists no packages".to_owned())
}

fn lint_determinism(root: &Path) -> Step {
    // An example of the library selects no other crate, while `--workspace` keeps the features of the dependencies.
    let lint =
        Step::cargo(&["clippy", "--workspace", "--locked", "--example=fenced_write"]).args(&ALL_FEATURES);
    lint.args(&DENY_WARNINGS).env("CLIPPY_CONF_DIR", &root.join("xtask/determinism").to_string_lossy())
}

/// Lints what the README tells users to build, and the library as `tenure-kubernetes` uses it. The lint of the
/// workspace cannot, because it enables all features.
fn lint_minimal_builds() -> [Step; 4] {
    let command =
        Step::cargo(&["clippy", "--package=tenure-cli", "--locked", "--no-default-features", "--no-deps"]);
    let examples =
        Step::cargo(&["clippy", "--package=tenure-examples", "--locked", "--features=sql", "--no-deps"]);
    [command.args(&DENY_WARNINGS), examples.args(&DENY_WARNINGS), lint_library("redis"), lint_library("cas")]
}

fn lint_library(features: &str) -> Step {
    Step::cargo(&["clippy", "--package", "tenure", "--lib", "--locked", "--no-default-features"])
        .args(&[&format!("--features={features}")])
        .args(&DENY_WARNINGS)
}

/// A program that depends on the library by its path sees the library's warnings, and most programs enable few
/// features.
fn single_features(root: &Path) -> Result<Vec<Step>, String> {
    let packages = workspace_packages(root)?;
    let library = packages.iter().find(|package| package["name"] == "tenure");
    let features = library.and_then(|package| package["features"].as_object());
    let names = features.ok_or("cargo metadata does not list the library's features")?.keys();
    // Programs must not enable the features whose names start with an underscore.
    Ok(names
        .filter(|name| !name.starts_with('_'))
        .map(String::as_str)
        .chain([""])
        .map(lint_library)
        .collect())
}

fn lint_for(target: &str, features: &[&str]) -> Step {
    let lint =
        Step::new("scripts/cross.sh", &[target, "clippy", "--package=tenure", "--no-default-features"]);
    lint.args(features).args(&DENY_WARNINGS)
}

fn windows_lint() -> Step {
    // On this target, Clippy also reports initializers that are already `const`. The other targets keep the lint.
    lint_for("x86_64-pc-windows-gnu", &WINDOWS_FEATURES).args(&["-Aclippy::missing_const_for_thread_local"])
}

fn posix_tests() -> [Step; 2] {
    let test = || {
        let test = Step::new("scripts/posix.sh", &["scripts/ram-disk.sh", "cargo", "test", "--workspace"]);
        // With the features of the release check, only the workspace's own crates are built again. The time bounds are
        // those of the backend for Linux, so only the deadlines of safety are enforced.
        test.args(&["--locked", "--no-fail-fast"]).args(&ALL_FEATURES).env("TENURE_FIGURES", "safety")
    };
    [
        test().args(&["--lib", "--bin=tenure", "--test=it", "--test=it_sqlite", "--", "--test-threads=12"]),
        test().args(&["--test=suite", "--test=suite_nightly", "--", "sqlite"]),
    ]
}

fn rustdoc() -> Step {
    // With `--examples`, the dependencies have the same features as in the lint run, so they are not checked again.
    let rustdoc = Step::cargo(&["doc", "--workspace", "--lib", "--examples", "--no-deps", "--locked"]);
    rustdoc.args(&ALL_FEATURES).env("RUSTDOCFLAGS", "-Dwarnings")
}

fn cargo_deny(checks: &[&str]) -> Step {
    Step::new("scripts/tool.sh", &["cargo-deny", "--locked", "--workspace", "check"]).args(checks)
}

fn parse_runs(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(runs) if runs > 0 => Ok(runs),
        _ => Err(format!("the number of runs must be a positive integer, but is {text}")),
    }
}

/// Turns violations into an error that lists one per line.
fn require_none(violations: Vec<String>) -> Result<(), String> {
    if violations.is_empty() {
        return Ok(());
    }
    Err(format!("{}\nviolations: {}", violations.join("\n"), violations.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_lints_the_slow_tests_that_its_features_can_build() {
        let targets = targets_without_cloud(&crate::root()).unwrap();
        for (name, is_linted) in [("it", true), ("nightly", true), ("cloud", false), ("kubernetes", false)] {
            assert_eq!(targets.contains(&format!("--test={name}")), is_linted, "{name}");
        }
    }
}
