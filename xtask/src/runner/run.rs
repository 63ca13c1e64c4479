//! Runs the jobs of a check, and reports their results.
//!
//! A test that misses a time bound notes that in a file and continues, so all of its other assertions still apply. If
//! it passes those, it is repeated once at the end of its stage, alone and without that file. A second miss then fails
//! it. A test that has failed is never repeated.
//!
//! The threads of a stage share only the index of the next job and the journal, to which they append whole lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::Stage;
use super::job::Job;
use super::journal::{Journal, Outcome, at};

/// The variables that select the strict and complete form of each test.
const SETTINGS: [&str; 4] = ["TENURE_FIGURES", "TENURE_NIGHT", "TENURE_REQUIRE_ALL", "TENURE_EXAMPLES_BUILT"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Alone,
}

/// A row of the final table.
#[derive(Default)]
struct Row {
    stage: &'static str,
    elapsed: Duration,
    passed: u64,
    omitted: u64,
}

pub(super) struct Run<'a> {
    root: &'a Path,
    journal: Journal,
    rows: Vec<Row>,
    pub(super) repetitions: Vec<String>,
    failures: Vec<String>,
}

impl<'a> Run<'a> {
    pub(super) fn new(root: &'a Path, journal: Journal, build_time: Duration) -> Run<'a> {
        let verb = if journal.is_continued() { "continuing an interrupted check" } else { "starting" };
        println!("{verb} with TENURE_FIRST_SEED={}", journal.first_seed);
        let rows = vec![Row { stage: "build", elapsed: build_time, ..Row::default() }];
        Run { root, journal, rows, repetitions: Vec::new(), failures: Vec::new() }
    }

    pub(super) fn run_stage(&mut self, stage: &Stage, jobs: &[Job<'_>]) -> Result<(), String> {
        let started = Instant::now();
        let mut row = Row { stage: stage.name, ..Row::default() };
        let (alone, others): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.is_alone);
        let mut finished = self.run_concurrently(stage.name, &alone, 1)?;
        finished.extend(self.run_concurrently(stage.name, &others, stage.concurrency)?);
        for (job, outcome) in finished {
            row.passed += outcome.passed;
            row.omitted += outcome.omitted;
            match outcome.failure {
                Some(failure) => self.failures.push(failure),
                None => self.repeat_late_tests(stage.name, job)?,
            }
        }
        self.rows.push(Row { elapsed: started.elapsed(), ..row });
        Ok(())
    }

    fn run_concurrently<'j>(
        &self,
        stage: &str,
        jobs: &[&'j Job<'j>],
        concurrency: usize,
    ) -> Result<Vec<(&'j Job<'j>, Outcome)>, String> {
        let next = AtomicUsize::new(0);
        let work = || -> Vec<_> {
            let jobs = std::iter::from_fn(|| jobs.get(next.fetch_add(1, Ordering::Relaxed)).copied());
            jobs.map(|job| Ok((job, self.run_job(stage, job, Attempt::First)?))).collect()
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..concurrency).map(|_| scope.spawn(work)).collect();
            workers.into_iter().flat_map(|worker| worker.join().expect("a worker does not panic")).collect()
        })
    }

    fn repeat_late_tests(&mut self, stage: &str, job: &Job<'_>) -> Result<(), String> {
        let path = self.journal.path(&label(stage, job, Attempt::First), "late");
        let notes = std::fs::read_to_string(&path).map_err(|error| at(&path, &error))?;
        let misses: BTreeMap<&str, &str> =
            notes.lines().map(|line| line.split_once('\t').unwrap_or(("", line))).collect();
        for (thread, miss) in misses {
            if let Some(test) = job.single_test(thread) {
                self.repetitions.push(format!("{}: {miss}", test.name));
                self.failures.extend(self.run_job(stage, &test, Attempt::Alone)?.failure);
            } else {
                self.failures.push(format!("{}: an unknown test missed a time bound: {miss}", job.name));
            }
        }
        Ok(())
    }

    /// Runs a job, unless it has a result from before an interruption.
    fn run_job(&self, stage: &str, job: &Job<'_>, attempt: Attempt) -> Result<Outcome, String> {
        let label = label(stage, job, attempt);
        if let Some(outcome) = self.journal.earlier(&label) {
            return Ok(outcome.clone());
        }
        let log = self.journal.path(&label, "log");
        let outcome = match failure_before_interruption(job, &log) {
            Some(outcome) => outcome,
            None => self.execute(job, attempt, &log).map_err(|error| at(&log, &error))?,
        };
        self.journal.record(&label, &outcome)?;
        match &outcome.failure {
            None => println!("ok     {:5.0} s  {label}", outcome.seconds),
            Some(failure) => println!("FAILED {:5.0} s  {stage} {failure}", outcome.seconds),
        }
        Ok(outcome)
    }

    fn execute(&self, job: &Job<'_>, attempt: Attempt, log: &Path) -> std::io::Result<Outcome> {
        let mut command = job.command(self.root);
        command.envs(SETTINGS.map(|name| (name, "1")));
        let first_seed = self.journal.first_seed.to_string();
        command.env("TENURE_FIRST_SEED", &first_seed).env("TENURE_LATE_SEED", &first_seed);
        // Each run samples other delivery steps, so one for each message is enough.
        command.env("TENURE_LATE_SAMPLES", std::env::var_os("TENURE_LATE_SAMPLES").unwrap_or("1".into()));
        command.envs(log.parent().map(|folder| ("TENURE_HISTORIES", folder)));
        if attempt == Attempt::First {
            let misses = log.with_extension("late");
            File::create(&misses)?;
            command.env("TENURE_MISSED_BOUNDS", misses);
        } else {
            command.env_remove("TENURE_MISSED_BOUNDS");
        }
        let file = File::create(log)?;
        let started = Instant::now();
        let status = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status()?;
        let seconds = started.elapsed().as_secs_f64();

        let output = String::from_utf8_lossy(&std::fs::read(log)?).into_owned();
        let passed = count_passed(&output);
        let omitted = output.matches("(omitted: ").count() as u64;
        let expected = job.tests().len() as u64;
        let problem = if !status.success() {
            Some(status.to_string())
        } else if passed + omitted < expected {
            Some(format!("only {} of {expected} tests ran", passed + omitted))
        } else {
            None
        };
        let failure = problem.map(|problem| {
            format!("{}: {problem}{}\n    log: {}", job.name, failed_tests(&output), log.display())
        });
        Ok(Outcome { failure, passed, omitted, seconds })
    }

    /// Prints the report, and fails if a job has failed.
    pub(super) fn finish(mut self) -> Result<(), String> {
        self.rows.push(Row {
            stage: "total",
            elapsed: self.rows.iter().map(|row| row.elapsed).sum(),
            passed: self.rows.iter().map(|row| row.passed).sum(),
            omitted: self.rows.iter().map(|row| row.omitted).sum(),
        });
        println!("\nSTAGE          MINUTES  PASSED  OMITTED");
        for Row { stage, elapsed, passed, omitted } in &self.rows {
            println!("{stage:15}{:7.1}{passed:8}{omitted:9}", elapsed.as_secs_f64() / 60.0);
        }
        if self.journal.is_continued() {
            println!("The minutes do not include the time before the interruption.");
        }
        println!("\nTENURE_FIRST_SEED={}", self.journal.first_seed);
        for repetition in &self.repetitions {
            println!("repeated alone: {repetition}");
        }
        self.journal.finish()?;
        if self.failures.is_empty() {
            println!("All jobs have passed.");
            return Ok(());
        }
        Err(format!("These jobs have failed:\n{}", self.failures.join("\n")))
    }
}

fn label(stage: &str, job: &Job<'_>, attempt: Attempt) -> String {
    match attempt {
        Attempt::First => format!("{stage} {}", job.name),
        Attempt::Alone => format!("{stage} repeated {}", job.name),
    }
}

/// A job that was interrupted starts again, unless one of its tests had failed by then.
fn failure_before_interruption(job: &Job<'_>, log: &Path) -> Option<Outcome> {
    let failed = failed_tests(&String::from_utf8_lossy(&std::fs::read(log).ok()?));
    let failure = format!("{}: failed before the interruption{failed}\n    log: {}", job.name, log.display());
    (!failed.is_empty()).then_some(Outcome { failure: Some(failure), passed: 0, omitted: 0, seconds: 0.0 })
}

/// Adds up the passed tests of all lines such as `test result: ok. 3 passed; 0 failed; 1 ignored`.
fn count_passed(output: &str) -> u64 {
    let summaries = output.lines().filter(|line| line.starts_with("test result: "));
    summaries.filter_map(|line| line.split_once(" passed")?.0.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Returns an indented line for each test that has failed.
fn failed_tests(output: &str) -> String {
    let names = output.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix("... FAILED"));
    names.map(|name| format!("\n    {}", name.trim())).collect()
}
