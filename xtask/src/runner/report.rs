//! The report at the end of a check: where its time went, what has failed, and the number of tests.

use std::time::Instant;

use super::job::Job;
use super::journal::Outcome;

const LONGEST_JOBS: usize = 5;

pub(super) struct Report {
    start: Reading,
    /// The name and the end of each phase.
    phases: Vec<(&'static str, Reading)>,
    jobs: Vec<Finished>,
    /// The missed time bounds for which a test was repeated.
    pub(super) repetitions: Vec<String>,
    pub(super) failures: Vec<String>,
}

struct Finished {
    stage: &'static str,
    name: String,
    /// The job's share of the machine.
    fraction: f64,
    outcome: Outcome,
}

impl Report {
    pub(super) fn start() -> Report {
        Report {
            start: Reading::now(),
            phases: Vec::new(),
            jobs: Vec::new(),
            repetitions: Vec::new(),
            failures: Vec::new(),
        }
    }

    pub(super) fn end_phase(&mut self, name: &'static str) {
        self.phases.push((name, Reading::now()));
    }

    pub(super) fn add(&mut self, job: &Job<'_>, outcome: Outcome) {
        self.failures.extend(outcome.failure.clone());
        let fraction = job.share.fraction();
        self.jobs.push(Finished { stage: job.stage, name: job.name.clone(), fraction, outcome });
    }

    /// Prints the report, and fails if a job has failed. The failures and the number of tests come last, because CI may
    /// keep only the end of a long log.
    pub(super) fn conclude(mut self) -> Result<(), String> {
        self.print_phases();
        self.print_stages();
        self.print_longest_jobs();
        println!();
        for repetition in &self.repetitions {
            println!("repeated alone: {repetition}");
        }
        let counts = || self.jobs.iter().map(|job| job.outcome.counts);
        let tests = format!(
            "{} passed, {} failed, {} skipped, {} omitted",
            counts().map(|counts| counts.passed).sum::<u64>(),
            counts().map(|counts| counts.failed).sum::<u64>(),
            counts().map(|counts| counts.skipped).sum::<u64>(),
            counts().map(|counts| counts.omitted).sum::<u64>(),
        );
        if self.failures.is_empty() {
            println!("All jobs have passed. Tests: {tests}");
            return Ok(());
        }
        Err(format!("{}\n\nFAILED jobs: {}. Tests: {tests}", self.failures.join("\n\n"), self.failures.len()))
    }

    fn print_phases(&self) {
        println!("\nPHASE          SECONDS  CPU BUSY");
        let mut start = &self.start;
        for (name, end) in &self.phases {
            print_phase(name, start, end);
            start = end;
        }
        print_phase("total", &self.start, start);
    }

    /// Stages overlap, so a stage's part of the elapsed time is the sum of its jobs' times, weighted by their shares.
    fn print_stages(&self) {
        println!("\nSTAGE          JOBS  JOB SECONDS  WEIGHTED  PASSED  OMITTED");
        let mut stages: Vec<_> = self.jobs.iter().map(|job| job.stage).collect();
        stages.sort_unstable();
        stages.dedup();
        for stage in stages {
            let jobs = || self.jobs.iter().filter(|job| job.stage == stage);
            println!(
                "{stage:15}{:4}{:13.0}{:10.0}{:8}{:9}",
                jobs().count(),
                jobs().map(|job| job.outcome.seconds).sum::<f64>(),
                jobs().map(|job| job.outcome.seconds * job.fraction).sum::<f64>(),
                jobs().map(|job| job.outcome.counts.passed).sum::<u64>(),
                jobs().map(|job| job.outcome.counts.omitted).sum::<u64>(),
            );
        }
    }

    fn print_longest_jobs(&mut self) {
        println!("\nSECONDS  LONGEST JOBS");
        self.jobs.sort_by(|one, other| other.outcome.seconds.total_cmp(&one.outcome.seconds));
        for job in self.jobs.iter().take(LONGEST_JOBS) {
            println!("{:7.0}  {} {}", job.outcome.seconds, job.stage, job.name);
        }
    }
}

/// The load of the processors tells whether a phase computes or waits.
fn print_phase(name: &str, start: &Reading, end: &Reading) {
    let seconds = (end.time - start.time).as_secs_f64();
    let busy = 100 * end.busy.saturating_sub(start.busy) / end.all.saturating_sub(start.all).max(1);
    println!("{name:15}{seconds:7.0}{busy:9}%");
}

/// The clock, and the ticks of all processors of the machine.
struct Reading {
    time: Instant,
    busy: u64,
    all: u64,
}

impl Reading {
    fn now() -> Reading {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let ticks: Vec<u64> = stat.split_whitespace().skip(1).map_while(|word| word.parse().ok()).collect();
        let (busy, idle) = match ticks[..] {
            [user, nice, system, idle, iowait, irq, softirq, ..] => {
                (user + nice + system + irq + softirq, idle + iowait)
            }
            _ => (0, 0),
        };
        Reading { time: Instant::now(), busy, all: busy + idle }
    }
}
