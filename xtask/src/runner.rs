//! The two full checks: `cargo xtask nightly` and `cargo xtask release`.
//!
//! A check builds all test [programs] once, and divides their tests and some scripts into [jobs](job). A [run]
//! executes them stage by stage, and writes each result to a [journal], from which an interrupted check continues.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::Instant;

use self::job::Job;
use self::journal::Journal;
use self::programs::Program;
use self::run::Run;
use self::selection::Selection;
use crate::process::{Step, run_steps};

mod job;
mod journal;
pub(crate) mod nightly;
mod programs;
pub(crate) mod release;
mod run;
mod selection;
mod servers;

/// The definition of a full check.
pub(crate) struct Check {
    /// The name of its task.
    name: &'static str,
    stages: &'static [Stage],
}

/// A part of a check that can be selected by its name.
struct Stage {
    name: &'static str,
    summary: &'static str,
    /// How many of its jobs run alongside each other. Those that need the machine alone run first, one at a time.
    concurrency: usize,
    plan: fn(&Workspace) -> Vec<Job<'_>>,
}

/// What the stages make their jobs from.
struct Workspace {
    programs: Vec<Program>,
    /// Also selects the server version whose turn it is.
    first_seed: u64,
}

impl Workspace {
    fn build(root: &Path, first_seed: u64) -> Result<Workspace, String> {
        run_steps(root, &[Step::new("scripts/packages.sh", &["nightly"])])?;
        Ok(Workspace { programs: programs::build(root)?, first_seed })
    }
}

impl Check {
    pub(crate) fn help(&self) -> String {
        let name = self.name;
        let stages: String =
            self.stages.iter().map(|stage| format!("  {:15}{}\n", stage.name, stage.summary)).collect();
        format!(
            "Usage: cargo xtask {name} [--list] [STAGE...] [WORD...]\n\n\
             Build the tests, and run these stages. Nothing else should run on the machine.\n\n\
             {stages}\n\
             STAGE selects a stage. WORD, such as an engine, selects the tests whose names contain it.\n\
             --list prints the selected jobs instead of running them.\n\n\
             After an interruption, the same command continues unless a file has changed.\n\
             The logs are in target/{name}.\n"
        )
    }

    pub(crate) fn run(&self, root: &Path, arguments: &[&str]) -> Result<(), String> {
        let selection = Selection::parse(self, arguments)?;
        let started = Instant::now();
        let inputs = journal::hash_inputs(root)?;
        let folder = root.join("target").join(self.name).join(selection.folder_name());
        let first_seed = journal::first_seed(&folder, inputs)?;
        let workspace = Workspace::build(root, first_seed)?;
        let stages = selection.plan(self, &workspace)?;
        let mut preparations = BTreeSet::new();
        for (stage, jobs) in &stages {
            for job in jobs {
                if selection.only_lists {
                    println!("{:15}{}", stage.name, job.name);
                }
                preparations.extend(job.preparations());
            }
        }
        if selection.only_lists {
            return Ok(());
        }
        let _only_check = lock(root)?;
        run_steps(root, &Vec::from_iter(preparations))?;

        let mut runner = Run::new(root, Journal::open(&folder, inputs, first_seed)?, started.elapsed());
        for (stage, jobs) in &stages {
            runner.run_stage(stage, jobs)?;
        }
        runner.finish()?;
        if journal::hash_inputs(root)? != inputs {
            return Err("files have changed during the check, so its result does not cover them".to_owned());
        }
        Ok(())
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
