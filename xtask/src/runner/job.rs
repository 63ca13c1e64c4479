//! A job is one process of a check: a script, or some tests of one program.

use std::path::Path;
use std::process::Command;

use super::Workspace;
use super::pool::Share;
use super::programs::{Kind, Program, top_module};
use super::turns::stable_hash;
use crate::process::{Step, clean_command};

/// Detects a test program that hangs.
const TIMEOUT: &str = "60m";

#[derive(Clone)]
pub(super) struct Job<'a> {
    /// Empty until the job is selected.
    pub(super) stage: &'static str,
    /// Unique within a stage.
    pub(super) name: String,
    pub(super) share: Share,
    work: Work<'a>,
}

#[derive(Clone)]
enum Work<'a> {
    Script(Step),
    Doctests(Step),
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
    pub(super) fn together(self, threads: usize, share: Share) -> Job<'a> {
        Tests { threads, ..self }.into_job(None, share)
    }

    /// Returns one job for each deployment of the conformance suite. Each job runs its large cases one at a time.
    pub(super) fn by_deployment(self) -> Vec<Job<'a>> {
        let deployments = self.names.chunk_by(|one, next| top_module(one) == top_module(next));
        let job = |names: &[&'a str]| {
            let tests = Tests { names: names.to_vec(), threads: 8, ..self };
            tests.into_job(Some(top_module(names[0])), Share::Third)
        };
        deployments.map(job).collect()
    }

    /// Returns one job for each test.
    fn separately(self, share: Share) -> Vec<Job<'a>> {
        let job = |name: &&'a str| Tests { names: vec![*name], ..self }.into_job(Some(name), share);
        self.names.iter().map(job).collect()
    }

    fn into_job(self, part: Option<&str>, share: Share) -> Job<'a> {
        let Program { package, target, .. } = self.program;
        let words = [Some(package.as_str()), Some(target), part, self.server];
        let name = words.into_iter().flatten().collect::<Vec<_>>().join(" ");
        // An API server can use a whole core. With less, it cannot renew a short TTL, or start in time.
        let needs_a_core = self.program.starts_kubernetes() && share != Share::Alone;
        let share = if needs_a_core { Share::ThreeQuarters } else { share };
        Job { stage: "", name, share, work: Work::Tests(self) }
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
    pub(super) fn script(step: Step, share: Share) -> Job<'a> {
        Job { stage: "", name: step.to_string(), share, work: Work::Script(step) }
    }

    pub(super) fn xtask(arguments: &[&str], share: Share) -> Job<'a> {
        // `cargo xtask` would wait for the lock of a build.
        let xtask = std::env::current_exe().expect("failed to locate xtask");
        let step = Step::new(&xtask.to_string_lossy(), arguments);
        Job { name: format!("xtask {}", arguments.join(" ")), ..Job::script(step, share) }
    }

    /// Returns the job that runs `cargo xtask check NAME` in the background.
    pub(super) fn lint(name: &str) -> Job<'a> {
        Job::xtask(&["check", name], Share::Background)
    }

    /// The doctests run alone, because they would otherwise wait for Cargo's lock behind a lint in the background.
    pub(super) fn doctests(features: &[&str]) -> Job<'a> {
        let step =
            Step::cargo(&["test", "--doc", "--workspace", "--locked", "--no-fail-fast"]).args(features);
        Job { stage: "", name: "doctests".to_owned(), share: Share::Alone, work: Work::Doctests(step) }
    }

    /// Returns a job for each test that needs the machine alone, and this job with the other tests.
    pub(super) fn split_off_alone(mut self) -> Vec<Job<'a>> {
        let Work::Tests(tests) = &mut self.work else { return vec![self] };
        let alone = tests.names.extract_if(.., |name| tests.program.is_alone(name)).collect();
        let alone = Tests { names: alone, ..*tests }.separately(Share::Alone);
        alone.into_iter().chain([self]).collect()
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
        let job = tests.only(|name| name == test)?.separately(Share::Alone).pop()?;
        Some(Job { stage: self.stage, ..job })
    }

    /// Returns the names of the job's tests. A script has none.
    pub(super) fn tests(&self) -> &[&'a str] {
        match &self.work {
            Work::Script(_) | Work::Doctests(_) => &[],
            Work::Tests(tests) => &tests.names,
        }
    }

    /// Returns how many tests must run at least.
    pub(super) fn expected_tests(&self) -> u64 {
        match &self.work {
            Work::Script(_) => 0,
            Work::Doctests(_) => 1,
            Work::Tests(tests) => tests.names.len() as u64,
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
            Work::Script(step) if self.share == Share::Background => step.at_lowest_priority().command(root),
            Work::Script(step) | Work::Doctests(step) => step.command(root),
            Work::Tests(tests) => tests.command(root),
        }
    }
}

/// A long job that started last would leave the machine almost idle.
pub(super) fn largest_first<'a>(jobs: impl Iterator<Item = Job<'a>>) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = jobs.collect();
    jobs.sort_by_key(|job| std::cmp::Reverse(job.tests().len()));
    jobs
}

/// Returns a job for each test, in a fixed order that keeps the similar tests of a module apart.
pub(super) fn shuffled<'a>(tests: impl Iterator<Item = Tests<'a>>, share: Share) -> Vec<Job<'a>> {
    let mut jobs: Vec<_> = tests.flat_map(|tests| tests.separately(share)).collect();
    jobs.sort_by_key(|job| stable_hash(&job.name));
    jobs
}
