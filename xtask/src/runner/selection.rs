//! The command line of a full check, and the jobs that it selects.

use super::job::Job;
use super::{Check, Stage, Workspace};

/// Engines whose tests are also named after a server.
const SERVERS_OF_ENGINES: [(&str, &str); 2] = [("mysql", "mariadb"), ("redis", "sentinel")];

/// An empty list of stages or words selects everything.
#[derive(Default)]
pub(super) struct Selection<'a> {
    stages: Vec<&'a str>,
    words: Vec<&'a str>,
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
            } else if check.stages.iter().any(|stage| stage.name == argument) {
                selection.stages.push(argument);
            } else {
                selection.words.push(argument);
            }
        }
        Ok(selection)
    }

    /// Each selection has its own journal, so that a short run does not discard an interrupted one.
    pub(super) fn folder_name(&self) -> String {
        let arguments = [&self.stages[..], &self.words].concat().join("-");
        if arguments.is_empty() { "all".to_owned() } else { super::journal::file_name(&arguments) }
    }

    /// Returns each stage that has selected jobs, with those jobs.
    pub(super) fn plan<'w>(
        &self,
        check: &Check,
        workspace: &'w Workspace,
    ) -> Result<Vec<(&'static Stage, Vec<Job<'w>>)>, String> {
        let mut unmatched = self.words.clone();
        let mut is_selected = |name: &str| {
            unmatched.retain(|word| !selects(word, name));
            self.words.is_empty() || self.words.iter().any(|word| selects(word, name))
        };
        let mut stages = Vec::new();
        for stage in check.stages {
            if !self.stages.is_empty() && !self.stages.contains(&stage.name) {
                continue;
            }
            let mut jobs: Vec<_> =
                (stage.plan)(workspace).into_iter().flat_map(Job::split_off_alone).collect();
            if jobs.is_empty() {
                return Err(format!("the build lacks tests of the stage {}", stage.name));
            }
            jobs.retain_mut(|job| job.restrict(&mut is_selected));
            if !jobs.is_empty() {
                stages.push((stage, jobs));
            }
        }
        if let Some(word) = unmatched.first() {
            return Err(format!("{word:?} is not a stage, and selects no test\n\n{}", check.help()));
        }
        Ok(stages)
    }
}

fn selects(word: &str, name: &str) -> bool {
    name.contains(word)
        || SERVERS_OF_ENGINES.iter().any(|(engine, server)| word == *engine && name.contains(server))
}
