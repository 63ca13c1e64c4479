//! The command line of a check, and the jobs that it selects.

use super::job::Job;
use super::turns::Turns;
use super::{Check, Stage, Workspace};

/// Engines whose tests are also named after a server.
const SERVERS_OF_ENGINES: [(&str, &str); 2] = [("mysql", "mariadb"), ("redis", "sentinel")];

/// An empty list of stages or words selects everything.
#[derive(Default)]
pub(super) struct Selection<'a> {
    stages: Vec<&'a str>,
    words: Vec<&'a str>,
    /// The words that have selected no job so far.
    unmatched: Vec<&'a str>,
    pub(super) only_lists: bool,
}

impl<'a> Selection<'a> {
    pub(super) fn parse(check: &Check, arguments: &[&'a str]) -> Result<Selection<'a>, String> {
        let mut selection = Selection::default();
        for &argument in arguments {
            if argument == "--list" {
                selection.only_lists = true;
            } else if argument.is_empty() || argument.starts_with('-') {
                return Err(format!("unexpected argument {argument:?}\n\n{}", check.help()));
            } else if check.all_stages().any(|stage| stage.name == argument) {
                selection.stages.push(argument);
            } else {
                selection.words.push(argument);
                selection.unmatched.push(argument);
            }
        }
        Ok(selection)
    }

    /// Each selection has its own journal, so that a short run does not discard an interrupted one.
    pub(super) fn folder_name(&self) -> String {
        let arguments = [&self.stages[..], &self.words].concat().join("-");
        if arguments.is_empty() { "all".to_owned() } else { super::journal::file_name(&arguments) }
    }

    pub(super) fn turns(&self, seed: u64) -> Turns {
        Turns { seed, runs_all: !self.words.is_empty() }
    }

    /// Returns the selected jobs of these stages.
    pub(super) fn plan<'w>(
        &mut self,
        stages: &[Stage],
        workspace: &'w Workspace,
    ) -> Result<Vec<Job<'w>>, String> {
        let mut is_selected = |name: &str| {
            self.unmatched.retain(|word| !selects(word, name));
            self.words.is_empty() || self.words.iter().any(|word| selects(word, name))
        };
        let mut selected = Vec::new();
        for stage in stages {
            if !self.stages.is_empty() && !self.stages.contains(&stage.name) {
                continue;
            }
            let jobs = (stage.plan)(workspace);
            if jobs.is_empty() {
                return Err(format!("the build lacks tests of the stage {}", stage.name));
            }
            for mut job in jobs.into_iter().flat_map(Job::split_off_alone) {
                job.stage = stage.name;
                if job.restrict(&mut is_selected) {
                    selected.push(job);
                }
            }
        }
        Ok(selected)
    }

    /// Fails if a word has selected nothing in the stages that were planned.
    pub(super) fn require_matches(&self, check: &Check) -> Result<(), String> {
        match self.unmatched.first() {
            Some(word) => Err(format!("{word:?} is not a stage, and selects no test\n\n{}", check.help())),
            None => Ok(()),
        }
    }
}

fn selects(word: &str, name: &str) -> bool {
    name.contains(word)
        || SERVERS_OF_ENGINES.iter().any(|(engine, server)| word == *engine && name.contains(server))
}
