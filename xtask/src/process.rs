//! Runs other programs: one for its output, or several in sequence with a report of the time that each took.

use std::ffi::OsStr;
use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// Creates a command without the variables that Cargo set for xtask.
///
/// A nested Cargo would otherwise rebuild every crate whose build script reads them, and all dependents of those
/// crates.
pub(crate) fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Runs a command that must succeed, and returns its standard output. Its standard error is inherited.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::inherit()).output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program}: {}", output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A command that runs in the root of the workspace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Step {
    /// A path relative to the root if it contains a slash, and otherwise a program on the search path.
    program: String,
    arguments: Vec<String>,
    variables: Vec<(&'static str, String)>,
}

impl Step {
    pub(crate) fn new(program: &str, arguments: &[&str]) -> Step {
        Step { program: program.to_owned(), arguments: Vec::new(), variables: Vec::new() }.args(arguments)
    }

    pub(crate) fn cargo(arguments: &[&str]) -> Step {
        Step::new("cargo", arguments)
    }

    pub(crate) fn args(mut self, arguments: &[&str]) -> Step {
        self.arguments.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        self
    }

    pub(crate) fn env(mut self, name: &'static str, value: &str) -> Step {
        self.variables.push((name, value.to_owned()));
        self
    }

    /// Returns this step behind `nice`, so that it yields the processors to all other work.
    pub(crate) fn at_lowest_priority(&self) -> Step {
        let mut nice = Step::new("nice", &["-n", "19", &self.program]);
        nice.arguments.extend_from_slice(&self.arguments);
        Step { variables: self.variables.clone(), ..nice }
    }

    pub(crate) fn command(&self, root: &Path) -> Command {
        let program =
            if self.program.contains('/') { root.join(&self.program) } else { (&self.program).into() };
        let mut command = clean_command(program);
        command.args(&self.arguments).envs(self.variables.iter().cloned()).current_dir(root);
        command
    }

    fn run(&self, root: &Path) -> Result<(), String> {
        let status = self.command(root).status().map_err(|error| format!("{self}: {error}"))?;
        if status.success() { Ok(()) } else { Err(format!("{self}: {status}")) }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.variables {
            write!(f, "{name}={value} ")?;
        }
        f.write_str(&self.program)?;
        for argument in &self.arguments {
            write!(f, " {argument}")?;
        }
        Ok(())
    }
}

/// Runs the steps in order. It continues after a failure, so that one run reports all failures.
pub(crate) fn run_steps(root: &Path, steps: &[Step]) -> Result<(), String> {
    let mut outcomes = Vec::new();
    let mut summary = String::new();
    for step in steps {
        eprintln!("==> {step}");
        let started = Instant::now();
        let outcome = step.run(root);
        let seconds = started.elapsed().as_secs_f64();
        let verdict = if outcome.is_ok() { "ok" } else { "FAILED" };
        summary.push_str(&format!("{verdict:6} {seconds:7.1} s  {step}\n"));
        outcomes.push(outcome);
    }
    eprint!("\n{summary}");
    merge_errors(outcomes)
}

/// Succeeds if all outcomes do. Otherwise the error lists one failure per line.
pub(crate) fn merge_errors(outcomes: impl IntoIterator<Item = Result<(), String>>) -> Result<(), String> {
    let errors: Vec<String> = outcomes.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}
