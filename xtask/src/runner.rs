//! The runner of the [quick] tests, the [nightly] run and the [release] check.
//!
//! A check builds its test [programs] once, and divides their tests and some scripts into [jobs](job). A [run] executes
//! the jobs of all stages in one [pool]. It writes each result to a [journal], and ends with a [report].

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use self::job::Job;
use self::journal::Journal;
pub(crate) use self::output::failed_tests;
use self::programs::Program;
use self::report::Report;
use self::run::Run;
use self::selection::Selection;
use self::turns::Turns;
use crate::process::{Step, run_steps};

mod job;
mod journal;
pub(crate) mod nightly;
mod output;
mod pool;
mod programs;
pub(crate) mod quick;
pub(crate) mod release;
mod report;
mod run;
mod selection;
mod servers;
mod turns;

/// The definition of a check.
pub(crate) struct Check {
    /// The name of its task.
    name: &'static str,
    depth: Depth,
    /// Stages that need no test program and start no server. They run while the tests are built.
    during_build: &'static [Stage],
    stages: &'static [Stage],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// Builds only the quick tests, without Kubernetes and S3. No test is ever repeated.
    Quick,
    /// Builds all tests, and enforces their time bounds. The check needs the machine alone, and can be continued.
    Full,
}

/// A part of a check that can be selected by its name.
struct Stage {
    name: &'static str,
    summary: &'static str,
    plan: fn(&Workspace) -> Vec<Job<'_>>,
}

/// What the stages make their jobs from.
struct Workspace {
    programs: Vec<Program>,
    turns: Turns,
}

impl Check {
    pub(crate) fn help(&self) -> String {
        let name = self.name;
        let stages: String =
            self.all_stages().map(|stage| format!("  {:15}{}\n", stage.name, stage.summary)).collect();
        let remarks = match self.depth {
            Depth::Quick => "",
            Depth::Full => {
                "Nothing else should run on the machine. Without a WORD, the seed selects which repetitions run.\n\
                 After an interruption, the same command continues unless a file has changed.\n"
            }
        };
        format!(
            "Usage: cargo xtask {name} [--list] [STAGE...] [WORD...]\n\n\
             Build the tests, and run these stages.\n\n\
             {stages}\n\
             STAGE selects a stage. WORD, such as an engine, selects the tests whose names contain it.\n\
             --list prints the selected jobs instead of running them.\n\n\
             {remarks}\
             The logs are in target/{name}.\n"
        )
    }

    fn all_stages(&self) -> impl Iterator<Item = &'static Stage> {
        self.during_build.iter().chain(self.stages)
    }

    pub(crate) fn run(&self, root: &Path, arguments: &[&str]) -> Result<(), String> {
        let mut selection = Selection::parse(self, arguments)?;
        let is_full = self.depth == Depth::Full;
        let inputs = is_full.then(|| journal::hash_inputs(root)).transpose()?;
        let folder = root.join("target").join(self.name).join(selection.folder_name());
        let first_seed = journal::first_seed(&folder, inputs)?;
        let turns = selection.turns(first_seed);
        let unbuilt = Workspace { programs: Vec::new(), turns };
        let early_jobs = selection.plan(self.during_build, &unbuilt)?;
        if selection.only_lists {
            let workspace = Workspace { programs: self.build(root)?, turns };
            let jobs = selection.plan(self.stages, &workspace)?;
            for job in early_jobs.iter().chain(&jobs) {
                println!("{:15}{}", job.stage, job.name);
            }
            return selection.require_matches(self);
        }

        let _only_check = is_full.then(|| lock(root)).transpose()?;
        let run = Run::new(root, self.depth, Journal::open(&folder, inputs, first_seed)?);
        let mut report = Report::start();
        let programs = std::thread::scope(|scope| {
            let build = scope.spawn(|| self.build(root));
            run.run_in_pool(&early_jobs.iter().collect::<Vec<_>>(), &mut report)?;
            build.join().expect("the build does not panic")
        })?;
        let workspace = Workspace { programs, turns };
        let jobs = selection.plan(self.stages, &workspace)?;
        selection.require_matches(self)?;
        for step in BTreeSet::from_iter(jobs.iter().flat_map(Job::preparations)) {
            run_steps(root, &[step])?;
        }
        report.end_phase("build");

        run.run_all(&jobs, &mut report)?;
        run.finish()?;
        report.conclude()?;
        if is_full && Some(journal::hash_inputs(root)?) != inputs {
            return Err("files have changed during the check, so its result does not cover them".to_owned());
        }
        Ok(())
    }

    /// The build needs no server, so missing packages are installed meanwhile.
    fn build(&self, root: &Path) -> Result<Vec<Program>, String> {
        let packages = match self.depth {
            Depth::Quick => "quick",
            Depth::Full => "nightly",
        };
        let mut programs = std::thread::scope(|scope| {
            let build = scope.spawn(|| programs::build(root, self.depth));
            run_steps(root, &[Step::new("scripts/packages.sh", &[packages])])?;
            build.join().expect("the build does not panic")
        })?;
        programs.iter_mut().try_for_each(Program::list_tests)?;
        Ok(programs)
    }
}

/// Rejects a second check, which would disturb the first one's timing and could delete its journal.
fn lock(root: &Path) -> Result<File, String> {
    let folder = File::open(root).map_err(|error| journal::at(root, &error))?;
    folder.try_lock().map_err(|error| format!("only one check can run in a checkout at a time: {error}"))?;
    Ok(folder)
}

#[cfg(test)]
mod tests;
