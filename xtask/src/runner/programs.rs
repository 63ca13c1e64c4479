//! Builds the test programs, lists their tests, and says of what kind each test is.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Depth;
use crate::check::{ALL_FEATURES, QUICK_FEATURES};
use crate::process::{clean_command, output};

/// The modules of the flash sale's nightly target that start a browser, or wait for long.
const LONG_SALE_TESTS: [&str; 4] = ["buyer_page", "dashboard", "dead_node", "slow_database"];

/// The executable of a test target.
pub(super) struct Program {
    pub(super) package: String,
    /// The name of an integration test's target, or the kind and the name of a target with unit tests.
    pub(super) target: String,
    /// Whether the target has unit tests or quick integration tests.
    pub(super) is_quick: bool,
    pub(super) path: PathBuf,
    /// The file with the target's root module.
    pub(super) source: PathBuf,
    /// The package's folder, in which the tests expect to run.
    pub(super) folder: PathBuf,
    pub(super) tests: Vec<String>,
    /// The cases of the conformance suite that its listing marks as `alone`.
    pub(super) marked_alone: Vec<String>,
}

/// The kind of a test, which decides its stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Quick,
    Suite,
    Faults,
    /// The flash sale's short tests that CI leaves to the nightly run.
    Sale,
    Network,
    Load,
    Search,
    Compatibility,
    /// Tests that need a downloaded server version.
    OtherServers,
    /// The suite's cases that only the release check runs.
    Variants,
    /// The other tests that only the release check runs.
    Release,
}

impl Program {
    /// The target and the top module of a test decide its kind, so a new test runs without being registered.
    pub(super) fn kind_of(&self, test: &str) -> Kind {
        match (self.target.as_str(), top_module(test)) {
            ("suite_release", _) => Kind::Variants,
            (target, _) if target.starts_with("suite") => Kind::Suite,
            ("peers" | "languages", _) => Kind::Compatibility,
            _ if self.is_quick => Kind::Quick,
            (_, "network") => Kind::Network,
            (_, "load") => Kind::Load,
            ("simulators", _) | (_, "search") => Kind::Search,
            (_, "compatibility") => Kind::Compatibility,
            (_, "other_servers") => Kind::OtherServers,
            (_, "release") => Kind::Release,
            ("nightly", module) if self.package == "tenure-seckill" && !LONG_SALE_TESTS.contains(&module) => {
                Kind::Sale
            }
            _ => Kind::Faults,
        }
    }

    /// Returns whether a test declares that it needs the machine alone, by its mark or by a module named `alone`.
    pub(super) fn is_alone(&self, test: &str) -> bool {
        test.contains("::alone::") || self.marked_alone.iter().any(|marked| marked == test)
    }

    /// Returns whether the tests start the servers of Kubernetes or S3.
    pub(super) fn needs_cloud(&self) -> bool {
        matches!(self.target.trim_start_matches("suite_"), "cloud" | "kubernetes" | "s3")
    }

    /// Returns whether the tests start a Kubernetes API server.
    pub(super) fn starts_kubernetes(&self) -> bool {
        matches!(self.target.trim_start_matches("suite_"), "cloud" | "kubernetes")
    }

    /// Reads a message of Cargo, if it announces a test program.
    fn from_message(message: &Value) -> Option<Program> {
        if message["profile"]["test"] != true {
            return None;
        }
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?;
        let kind = message["target"]["kind"][0].as_str()?;
        let name = message["target"]["name"].as_str()?;
        Some(Program {
            package: folder.file_name()?.to_str()?.to_owned(),
            target: if kind == "test" { name.to_owned() } else { format!("{kind}-{name}") },
            is_quick: message["target"]["test"] == true || name.starts_with("it"),
            path: message["executable"].as_str()?.into(),
            source: message["target"]["src_path"].as_str()?.into(),
            folder: folder.to_owned(),
            tests: Vec::new(),
            marked_alone: Vec::new(),
        })
    }

    pub(super) fn list_tests(&mut self) -> Result<(), String> {
        let listing = output(clean_command(&self.path).arg("--list").current_dir(&self.folder))?;
        for line in listing.lines().filter_map(|line| line.strip_suffix(": test")) {
            // A kind in brackets may precede the name. Before the download of the test's server, it also says why the
            // test cannot run.
            let (kind, name) = line.rsplit_once(' ').unwrap_or(("", line));
            if kind.ends_with("alone]") {
                self.marked_alone.push(name.to_owned());
            }
            self.tests.push(name.to_owned());
        }
        self.tests.sort();
        Ok(())
    }
}

/// In the conformance suite, the top module is the deployment.
pub(super) fn top_module(test: &str) -> &str {
    test.split_once("::").map_or(test, |(module, _)| module)
}

/// Builds the test programs and the examples. Their tests are not listed yet.
pub(super) fn build(root: &Path, depth: Depth) -> Result<Vec<Program>, String> {
    let (features, other_targets): (_, &[&str]) = match depth {
        Depth::Quick => (QUICK_FEATURES, &["--test=it*", "--test=suite"]),
        Depth::Full => (ALL_FEATURES, &["--test=*"]),
    };
    let mut programs = Vec::new();
    // The default targets are the examples, and the tests without `test = false`. They need a call of their own,
    // because `--lib` and `--bins` would also build the programs that have no tests.
    for targets in [&[], other_targets] {
        let mut cargo = clean_command("cargo");
        cargo.args(["test", "--no-run", "--locked", "--workspace"]).args(features).args(targets);
        let messages = output(cargo.arg("--message-format=json-render-diagnostics").current_dir(root))?;
        for line in messages.lines() {
            let message = serde_json::from_str(line).map_err(|error| format!("cargo test: {error}"))?;
            programs.extend(Program::from_message(&message));
        }
    }
    programs.sort_by_key(|program| (program.package.clone(), program.target.clone()));
    programs.dedup_by(|one, other| one.path == other.path);
    Ok(programs)
}
