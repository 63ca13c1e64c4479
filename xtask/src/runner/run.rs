//! Runs the jobs of a check, and judges their results.
//!
//! In a full check, a test that misses a time bound notes that in a file and continues, so all of its other assertions
//! still apply. If it passes those, it is repeated once at the end, alone and without that file. A second miss then
//! fails it. A test that has failed is never repeated.
//!
//! The threads of the pool share only the journal, to which they append whole lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use super::Depth;
use super::job::Job;
use super::journal::{Journal, Outcome, at};
use super::output::{self, Counts};
use super::pool::{self, Share};
use super::report::Report;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Alone,
}

pub(super) struct Run<'a> {
    root: &'a Path,
    depth: Depth,
    journal: Journal,
}

impl<'a> Run<'a> {
    pub(super) fn new(root: &'a Path, depth: Depth, journal: Journal) -> Run<'a> {
        if depth == Depth::Full {
            let verb = if journal.is_continued() { "continuing an interrupted check" } else { "starting" };
            println!("{verb} with TENURE_FIRST_SEED={}", journal.first_seed);
        }
        Run { root, depth, journal }
    }

    pub(super) fn run_all(&self, jobs: &[Job<'_>], report: &mut Report) -> Result<(), String> {
        let (alone, others): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.share == Share::Alone);
        let mut passed = self.run_in_pool(&alone, report)?;
        report.end_phase("alone");
        passed.extend(self.run_in_pool(&others, report)?);
        report.end_phase("together");
        if self.depth == Depth::Full {
            passed.into_iter().try_for_each(|job| self.repeat_late_tests(job, report))?;
            report.end_phase("repetitions");
        }
        Ok(())
    }

    /// Returns the jobs that have passed.
    pub(super) fn run_in_pool<'j>(
        &self,
        jobs: &[&'j Job<'j>],
        report: &mut Report,
    ) -> Result<Vec<&'j Job<'j>>, String> {
        let mut passed = Vec::new();
        for (job, outcome) in
            pool::run(jobs, |job| job.share, |job| (*job, self.run_job(job, Attempt::First)))
        {
            let outcome = outcome?;
            if outcome.failure.is_none() {
                passed.push(job);
            }
            report.add(job, outcome);
        }
        Ok(passed)
    }

    fn repeat_late_tests(&self, job: &Job<'_>, report: &mut Report) -> Result<(), String> {
        let path = self.journal.path(&label(job, Attempt::First), "late");
        let notes = std::fs::read_to_string(&path).map_err(|error| at(&path, &error))?;
        let misses: BTreeMap<&str, &str> =
            notes.lines().map(|line| line.split_once('\t').unwrap_or(("", line))).collect();
        for (thread, miss) in misses {
            if let Some(test) = job.single_test(thread) {
                report.repetitions.push(format!("{}: {miss}", test.name));
                report.failures.extend(self.run_job(&test, Attempt::Alone)?.failure);
            } else {
                report.failures.push(format!("{}: an unknown test missed a time bound: {miss}", job.name));
            }
        }
        Ok(())
    }

    /// Runs a job, unless it has a result from before an interruption.
    fn run_job(&self, job: &Job<'_>, attempt: Attempt) -> Result<Outcome, String> {
        let label = label(job, attempt);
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
            Some(failure) => println!("FAILED {:5.0} s  {} {failure}", outcome.seconds, job.stage),
        }
        Ok(outcome)
    }

    fn execute(&self, job: &Job<'_>, attempt: Attempt, log: &Path) -> std::io::Result<Outcome> {
        let mut command = job.command(self.root);
        command.env("TENURE_REQUIRE_ALL", "1").env("TENURE_EXAMPLES_BUILT", "1");
        command.envs(log.parent().map(|folder| ("TENURE_HISTORIES", folder)));
        command.env_remove("TENURE_MISSED_BOUNDS");
        if self.depth == Depth::Full {
            self.select_strict_form(&mut command);
            if attempt == Attempt::First {
                let misses = log.with_extension("late");
                File::create(&misses)?;
                command.env("TENURE_MISSED_BOUNDS", misses);
            }
        }
        let file = File::create(log)?;
        let started = Instant::now();
        let status = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status()?;
        let seconds = started.elapsed().as_secs_f64();

        let text = read_log(log)?;
        let counts = Counts::read(&text);
        let ran = counts.passed + counts.omitted;
        let problem = if !status.success() {
            Some(status.to_string())
        } else if counts.skipped > 0 {
            Some("a test was skipped".to_owned())
        } else if ran < job.expected_tests() {
            Some(format!("only {ran} of {} tests ran", job.expected_tests()))
        } else {
            None
        };
        let failure = problem.map(|problem| describe_failure(job, &problem, log, &text));
        Ok(Outcome { failure, counts, seconds })
    }

    fn select_strict_form(&self, command: &mut Command) {
        command.env("TENURE_FIGURES", "1").env("TENURE_NIGHT", "1");
        let first_seed = self.journal.first_seed.to_string();
        command.env("TENURE_FIRST_SEED", &first_seed).env("TENURE_LATE_SEED", &first_seed);
        // Each run samples other delivery steps, so one for each message is enough.
        command.env("TENURE_LATE_SAMPLES", std::env::var_os("TENURE_LATE_SAMPLES").unwrap_or("1".into()));
    }

    pub(super) fn finish(self) -> Result<(), String> {
        if self.depth == Depth::Full {
            println!("\nTENURE_FIRST_SEED={}", self.journal.first_seed);
        }
        if self.journal.is_continued() {
            println!("The phases do not include the time before the interruption.");
        }
        self.journal.finish()
    }
}

fn label(job: &Job<'_>, attempt: Attempt) -> String {
    match attempt {
        Attempt::First => format!("{} {}", job.stage, job.name),
        Attempt::Alone => format!("{} repeated {}", job.stage, job.name),
    }
}

/// A job that was interrupted starts again, unless one of its tests had failed by then.
fn failure_before_interruption(job: &Job<'_>, log: &Path) -> Option<Outcome> {
    let text = read_log(log).ok()?;
    let failed = output::failed_tests(&text).len() as u64;
    (failed > 0).then(|| Outcome {
        failure: Some(describe_failure(job, "failed before the interruption", log, &text)),
        counts: Counts { failed, ..Counts::default() },
        seconds: 0.0,
    })
}

fn describe_failure(job: &Job<'_>, problem: &str, log: &Path, text: &str) -> String {
    format!("{}: {problem}{}\nlog: {}", job.name, output::explain_failure(text), log.display())
}

fn read_log(log: &Path) -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(log)?).into_owned())
}
