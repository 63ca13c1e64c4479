//! Selects the repetitions that a full check runs. They take turns by its seed, while every kind of case always runs.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;

use super::job::Tests;
use super::programs::top_module;

/// A repetition runs with one seed in this many.
pub(super) const PERIOD: u64 = 3;

/// The endings of the suite's deployments that only reach the same store in another way.
const TRANSPORTS: [&str; 3] = ["-tls", "-unix", "-pooled"];
/// The groups of the suite that concern the transport itself.
const TRANSPORT_GROUPS: [&str; 4] = ["access", "lacks", "security", "startup"];

/// What a quick test uses if a full check makes it stricter or longer.
const STRICT_FORMS: [&str; 8] = [
    "TENURE_FIRST_SEED",
    "TENURE_NIGHT",
    "assert_loss_reported_in_time",
    "check_bound",
    "figures_count",
    "miss_bound",
    "promised",
    "rounds(",
];

#[derive(Clone, Copy)]
pub(super) struct Turns {
    pub(super) seed: u64,
    /// Tests that are selected by name run whether or not it is their turn.
    pub(super) runs_all: bool,
}

impl Turns {
    pub(super) fn includes(self, repetition: &str) -> bool {
        self.runs_all || stable_hash(repetition) % PERIOD == self.seed % PERIOD
    }

    /// Returns the choice whose turn it is.
    pub(super) fn pick<T: Copy>(self, choices: &[T]) -> T {
        choices[usize::try_from(self.seed).unwrap_or(0) % choices.len()]
    }

    /// Keeps the suite's cases for the mutex on each store. Other lock variants and transports take turns.
    pub(super) fn of_suite(self, tests: Tests<'_>) -> Option<Tests<'_>> {
        tests.only(|name| !repeats_a_case(name) || self.includes(name))
    }

    /// Keeps the modules of integration tests whose source asks for the strict form. The others take turns, because CI
    /// has run them, and only a helper could make them stricter. Unit tests stay, because they depend on the features.
    pub(super) fn of_quick_tests(self, tests: Tests<'_>) -> Option<Tests<'_>> {
        let program = tests.program;
        if !program.target.starts_with("it") {
            return Some(tests);
        }
        let mut strict = BTreeSet::from_iter(program.tests.iter().map(|name| top_module(name)));
        strict.retain(|module| {
            let folder = program.source.with_file_name(module);
            may_be_strict(&folder.with_extension("rs")) || (folder.is_dir() && may_be_strict(&folder))
        });
        tests.only(|name| strict.contains(top_module(name)) || self.includes(name))
    }
}

/// The name of a case is `DEPLOYMENT::GROUP::CASE` or `DEPLOYMENT::VARIANT::GROUP::CASE`.
fn repeats_a_case(name: &str) -> bool {
    match name.split("::").collect::<Vec<_>>()[..] {
        [deployment, group, _] => {
            TRANSPORTS.iter().any(|ending| deployment.ends_with(ending)) && !TRANSPORT_GROUPS.contains(&group)
        }
        [_, _, _, _] => true,
        _ => false,
    }
}

/// Searches a file or a folder. What cannot be read counts as strict.
fn may_be_strict(path: &Path) -> bool {
    if let Ok(mut entries) = std::fs::read_dir(path) {
        return entries.any(|entry| entry.map_or(true, |entry| may_be_strict(&entry.path())));
    }
    std::fs::read_to_string(path).map_or(true, |text| STRICT_FORMS.iter().any(|form| text.contains(form)))
}

/// Returns the same hash in every run.
pub(super) fn stable_hash(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}
