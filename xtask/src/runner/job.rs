//! A job is one process of a full check: a script, or some tests of one program.

use std::path::Path;
use std::process::Command;

use super::Workspace;
use super::programs::{Kind, Program, top_module};
use crate::process::{Step, clean_command};

/// Detects a test program that hangs.
const TIMEOUT: &str = "60m";

#[derive(Clone)]
pub(super) struct Job<'a> {
    /// Unique within a stage.
    pub(super) name: String,
    /// Whether no other job may run meanwhile.
    pub(super) is_alone: bool,
    work: Work<'a>,
}

#[derive(Clone)]
enum Work<'a> {
    Script(Step),
    Tests(Tests<'a>),
}

/// Some tests of one program.
#[derive(Clone)]
pub(super) struct Tests<'a> {
    pub(super) program: &'a Program,
    /// Sorted.
    names: Vec<&'a str>,
    threads: usize,
    /// The download that replaces an installed server.
    pub(super) server: Option<&'static str>,
}

impl Workspace {
    /// Returns the tests of a kind, for each program that has any.
    pub(super) fn tests(&self, kind: Kind) -> impl Iterator<Item = Tests<'_>> {
        let all = self.programs.iter().map(Tests::all_of);
        all.filter_map(move |tests| tests.only(|name| tests.program.kind_of(name) == kind))
    }
}

impl<'a> Tests<'a> {
    pub(super) fn all_of(program: &'a Program) -> Tests<'a> {
        let names = program.tests.iter().map(String::as_str).collect();
        // With a single thread, the harness would not name that thread after the test.
        Tests { program, names, threads: 2, server: None }
    }

    /// Returns the wanted tests, if there are any.
    pub(super) fn only(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Tests<'a>> {
        let names: Vec<&str> = self.names.iter().copied().filter(|name| is_wanted(name)).collect();
        (!names.is_empty()).then_some(Tests { names, ..*self })
    }

    /// Returns one job, whose tests can share servers.
    pub(super) fn together(self, threads: usize) -> Job<'a> {
        Tests { threads, ..self }.into_job(None)
    }

    /// Returns one job for each deployment of the conformance suite.
    pub(super) fn by_deployment(self, threads: usize) -> Vec<Job<'a>> {
        let deployments = self.names.chunk_by(|one, next| top_module(one) == top_module(next));
        let job = |names: &[&'a str]| {
            Tests { names: names.to_vec(), threads, ..self }.into_job(Some(top_module(names[0])))
        };
        deployments.map(job).collect()
    }

    /// Returns one job for each test.
    pub(super) fn separately(self) -> Vec<Job<'a>> {
        self.names.iter().map(|name| Tests { names: vec![name], ..self }.into_job(Some(name))).collect()
    }

    fn into_job(self, part: Option<&str>) -> Job<'a> {
        let Program { package, target, .. } = self.program;
        let words = [Some(package.as_str()), Some(target), part, self.server];
        let name = words.into_iter().flatten().collect::<Vec<_>>().join(" ");
        // An API server can use a whole core. Alongside other jobs it gets a quarter of one, which is too little to
        // renew a short TTL, or to start in time.
        Job { name, is_alone: self.program.starts_kubernetes(), work: Work::Tests(self) }
    }

    fn download(&self) -> Option<&'static str> {
        self.server.or(self.program.needs_cloud().then_some("cloud"))
    }

    fn command(&self, root: &Path) -> Command {
        let Program { path, folder, tests, .. } = self.program;
        let mut command = clean_command(root.join("scripts/ram-disk.sh"));
        if let Some(download) = self.download() {
            command.arg(root.join("scripts/download.sh")).arg(download);
        }
        // In the foreground, the tests receive Ctrl-C.
        command.args(["timeout", "--foreground", "--verbose", TIMEOUT]).arg(path);
        command.args(["--show-output", "--exact", &format!("--test-threads={}", self.threads)]);
        // The suite's harness can select only one name, but can skip any number of them.
        if let [name] = self.names[..] {
            command.arg(name);
        } else {
            let others = tests.iter().filter(|test| self.names.binary_search(&test.as_str()).is_err());
            command.args(others.map(|test| format!("--skip={test}")));
        }
        command.current_dir(folder);
        command
    }
}

impl<'a> Job<'a> {
    pub(super) fn script(step: Step) -> Job<'a> {
        Job { name: step.to_string(), is_alone: false, work: Work::Script(step) }
    }

    pub(super) fn xtask(arguments: &[&str]) -> Job<'a> {
        Job::script(Step::cargo(&["xtask"]).args(arguments))
    }

    pub(super) fn alone(self) -> Job<'a> {
        Job { is_alone: true, ..self }
    }

    /// Returns a job for each test that needs the machine alone, and this job with the other tests.
    pub(super) fn split_off_alone(mut self) -> Vec<Job<'a>> {
        let Work::Tests(tests) = &mut self.work else { return vec![self] };
        let alone = tests.names.extract_if(.., |name| tests.program.is_alone(name)).collect();
        let alone = Tests { names: alone, ..*tests }.separately();
        alone.into_iter().map(Job::alone).chain([self]).collect()
    }

    /// Keeps only the selected tests, or all if the job's own name is selected. Returns whether anything remains.
    pub(super) fn restrict(&mut self, mut is_selected: impl FnMut(&str) -> bool) -> bool {
        let Work::Tests(tests) = &mut self.work else { return is_selected(&self.name) };
        tests.names.retain(|test| is_selected(&format!("{} {test}", self.name)));
        !tests.names.is_empty()
    }

    /// Returns the job for one of this job's tests.
    pub(super) fn single_test(&self, test: &str) -> Option<Job<'a>> {
        let Work::Tests(tests) = &self.work else { return None };
        tests.only(|name| name == test)?.separately().pop()
    }

    /// Returns the names of the job's tests. A script has none.
    pub(super) fn tests(&self) -> &[&'a str] {
        match &self.work {
            Work::Script(_) => &[],
            Work::Tests(tests) => &tests.names,
        }
    }

    /// Returns the downloads and builds that the job would otherwise make while other tests run.
    pub(super) fn preparations(&self) -> Vec<Step> {
        let Work::Tests(tests) = &self.work else { return Vec::new() };
        let download = tests.download().map(|name| Step::new("scripts/download.sh", &[name, "true"]));
        let needs_release = tests.names.iter().any(|name| name.contains("::mixed_fleet::"));
        let build = needs_release.then(|| Step::new("scripts/released.sh", &[]));
        download.into_iter().chain(build).collect()
    }

    pub(super) fn command(&self, root: &Path) -> Command {
        match &self.work {
            Work::Script(step) => step.command(root),
            Work::Tests(tests) => tests.command(root),
        }
    }
}
