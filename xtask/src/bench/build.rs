//! Builds the programs of `bench/clients` and the command, and knows how to start them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::options::Options;
use super::rows::{Row, Runner};
use crate::process::{clean_command, output};

pub(super) const RUST_CLIENTS: &str = "bench/clients/rust";
pub(super) const GO_CLIENTS: &str = "bench/clients/go";
const PYTHON_CLIENTS: &str = "bench/clients/python";
const JAVA_SOURCES: [&str; 5] =
    ["Clients.java", "Libraries.java", "Round.java", "ShedLockClient.java", "Workload.java"];
const COPY_DEPENDENCIES: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies";
/// How the URL of a temporary etcd cluster ends.
const ACCEPT_OLD_ETCD: &str = "?accept=lease-revocation";

/// A program that speaks the protocol in `bench/clients/README.md`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Rust,
    RustCurrentThread,
    /// The Rust program, built against the library of an earlier commit.
    EarlierCommit,
    Go,
    Java,
    Python,
    /// The Python program, in an environment that has Tenure's package. Installing that takes minutes.
    PythonPackage,
}

pub(super) fn target_folder(root: &Path) -> PathBuf {
    root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

pub(super) fn work_folder(root: &Path) -> PathBuf {
    target_folder(root).join("bench")
}

pub(super) fn build_release(root: &Path, package: &str) -> Result<(), String> {
    eprintln!("==> building {package}");
    let arguments = ["build", "--release", "--locked", "--package", package];
    output(clean_command("cargo").args(arguments).current_dir(root)).map(drop)
}

pub(super) struct Programs {
    pub(super) root: PathBuf,
    pub(super) folder: PathBuf,
    /// Builds of the command, with their names. There is at least one, and the first is the reference.
    pub(super) commands: Vec<(String, PathBuf)>,
    builds_command: bool,
    pub(super) baseline: Option<String>,
}

impl Programs {
    pub(super) fn new(root: &Path, options: &Options) -> Programs {
        let builds_command = options.commands.is_empty();
        let mut commands = options.commands.clone();
        if builds_command {
            commands.push(("release".to_owned(), target_folder(root).join("release/tenure")));
        }
        let baseline = options.baseline.clone();
        Programs { root: root.to_owned(), folder: work_folder(root), commands, builds_command, baseline }
    }

    pub(super) fn command(&self, program: Program, url: &str) -> Command {
        let mut command = Command::new(self.path(program));
        match program {
            Program::Java => {
                let java = self.folder.join("java");
                let class_path = format!("{0}/classes:{0}/libraries/*", java.display());
                command.args(["-cp", &class_path, "Clients", url])
            }
            Program::Python | Program::PythonPackage => {
                command.arg(self.root.join(PYTHON_CLIENTS).join("clients.py")).arg(url)
            }
            Program::RustCurrentThread => command.args([url, "current-thread"]),
            // A dedicated schema lets the commit use its own functions.
            Program::EarlierCommit if url.starts_with("postgres:") => {
                command.arg(format!("{url}{}schema=baseline", if url.contains('?') { '&' } else { '?' }))
            }
            Program::EarlierCommit if url.ends_with(ACCEPT_OLD_ETCD) && !self.baseline_checks_etcd() => {
                command.arg(url.trim_end_matches(ACCEPT_OLD_ETCD))
            }
            Program::Rust | Program::EarlierCommit | Program::Go => command.arg(url),
        };
        command
    }

    /// A commit that does not check etcd's version rejects the parameter that skips the check.
    fn baseline_checks_etcd(&self) -> bool {
        let mut git = Command::new("git");
        git.args(["grep", "--quiet", "lease-revocation"])
            .args(&self.baseline)
            .args(["--", "crates/tenure/src"]);
        output(git.current_dir(&self.root)).is_ok()
    }

    fn path(&self, program: Program) -> PathBuf {
        match program {
            Program::Rust | Program::RustCurrentThread => self.folder.join("rust-clients"),
            Program::EarlierCommit => self.folder.join("baseline-clients"),
            Program::Go => self.folder.join("go-clients"),
            Program::Java => "java".into(),
            Program::Python => self.folder.join("python/bin/python"),
            Program::PythonPackage => self.folder.join("python-package/bin/python"),
        }
    }

    /// Builds what the rows need. If a peer cannot be built, its measurements fail later and the others still run.
    pub(super) fn build_for(&self, rows: &[Row]) -> Result<(), String> {
        let runners: Vec<Runner> =
            rows.iter().flat_map(|row| row.contenders(self)).map(|one| one.runner).collect();
        let needs = |wanted| {
            runners.iter().any(|one| matches!(one, Runner::Worker(program, _) if *program == wanted))
        };
        self.build_rust()?;
        if let Some(commit) = &self.baseline {
            self.build_clients(&self.check_out(commit)?, Program::EarlierCommit)?;
        }
        if self.builds_command && runners.iter().any(|runner| !matches!(runner, Runner::Worker(..))) {
            build_release(&self.root, "tenure-cli")?;
        }
        if needs(Program::PythonPackage) {
            let package = self.root.join("python").display().to_string();
            self.pip_install("python-package", &["--requirement", "package-requirements.txt", &package])?;
        }
        let outcomes = [
            needs(Program::Go).then(|| self.build_go()),
            needs(Program::Java).then(|| self.build_java()),
            needs(Program::Python)
                .then(|| self.pip_install("python", &["--requirement", "requirements.txt"])),
        ];
        for error in outcomes.into_iter().flatten().filter_map(Result::err) {
            eprintln!("==> a peer cannot be built, so its measurements will fail: {error}");
        }
        Ok(())
    }

    pub(super) fn build_rust(&self) -> Result<(), String> {
        self.build_clients(&self.root, Program::Rust)
    }

    /// Builds the Rust program of a source tree. All builds share a target folder, and so their dependencies.
    fn build_clients(&self, tree: &Path, program: Program) -> Result<(), String> {
        eprintln!("==> building {}", tree.join(RUST_CLIENTS).display());
        let target = target_folder(&self.root);
        let mut cargo = clean_command("cargo");
        cargo.args(["build", "--release", "--target-dir"]).arg(&target).current_dir(tree.join(RUST_CLIENTS));
        output(&mut cargo)?;
        fs::create_dir_all(&self.folder).map_err(|error| format!("{}: {error}", self.folder.display()))?;
        copy(&target.join("release/clients"), &self.path(program))
    }

    /// Checks out a commit and copies the current benchmark into it, so that only the library differs.
    fn check_out(&self, commit: &str) -> Result<PathBuf, String> {
        let hash =
            output(Command::new("git").args(["rev-parse", "--short", commit]).current_dir(&self.root))?;
        let tree = self.folder.join(hash.trim());
        if !tree.exists() {
            let mut git = Command::new("git");
            git.current_dir(&self.root).args(["worktree", "add", "--force", "--detach"]);
            output(git.arg(&tree).arg(commit))?;
        }
        let destination = tree.join(RUST_CLIENTS);
        fs::create_dir_all(&destination).map_err(|error| format!("{}: {error}", destination.display()))?;
        let mut copy = Command::new("cp");
        copy.args(["-R", "Cargo.toml", "Cargo.lock", "src"]).arg(destination);
        output(copy.current_dir(self.root.join(RUST_CLIENTS)))?;
        Ok(tree)
    }

    fn build_go(&self) -> Result<(), String> {
        eprintln!("==> building {GO_CLIENTS}");
        let mut go = Command::new("go");
        go.args(["build", "-buildvcs=false", "-o"]).arg(self.path(Program::Go));
        output(go.current_dir(self.root.join(GO_CLIENTS))).map(drop)
    }

    fn build_java(&self) -> Result<(), String> {
        eprintln!("==> building bench/clients/java");
        let source = self.root.join("bench/clients/java");
        let java = self.folder.join("java");
        let libraries = java.join("libraries");
        // The copy of the POM records which versions the folder contains.
        if fs::read(source.join("pom.xml")).ok() != fs::read(libraries.join("pom.xml")).ok() {
            let _ = fs::remove_dir_all(&libraries);
            let mut maven = Command::new("mvn");
            maven.args(["--quiet", "--batch-mode", COPY_DEPENDENCIES, "-DincludeScope=runtime"]);
            output(maven.arg(format!("-DoutputDirectory={}", libraries.display())).current_dir(&source))?;
            copy(&source.join("pom.xml"), &libraries.join("pom.xml"))?;
        }
        let mut javac = Command::new("javac");
        javac.args(["-Xlint:all,-classfile,-path", "-Werror", "-cp"]).arg(libraries.join("*"));
        javac.arg("-d").arg(java.join("classes")).args(JAVA_SOURCES);
        output(javac.current_dir(&source)).map(drop)
    }

    /// Installs into the named virtual environment, and creates it if necessary.
    fn pip_install(&self, environment: &str, arguments: &[&str]) -> Result<(), String> {
        eprintln!("==> pip install {}", arguments.join(" "));
        let environment = self.folder.join(environment);
        let python = environment.join("bin/python");
        if !python.exists() {
            output(Command::new("python3").args(["-m", "venv"]).arg(environment))?;
        }
        let mut pip = clean_command(python);
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]).args(arguments);
        output(pip.current_dir(self.root.join(PYTHON_CLIENTS))).map(drop)
    }
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    fs::copy(from, to)
        .map(drop)
        .map_err(|error| format!("cannot copy {} to {}: {error}", from.display(), to.display()))
}
