//! A run of the nightly tests whose names contain a word. If the word is an engine, all of that engine's checks run.

use std::path::Path;

use super::locks::Sharing;
use super::steps::{
    CLOUD_ENGINES, REDIS_VERSIONS, RELEASES, SUITE_ENGINES, build_release, downloaded_servers, nightly_tests,
    suite_on_redis_version, timed_tests, with_cloud_engines,
};
use crate::process::Step;

/// The modules of compatibility tests that the cloud engines have too.
const CLOUD_MODULES: [&str; 2] = ["released", "mixed_fleet"];

pub(super) fn sharing(filter: &str) -> Sharing {
    // Any other filter may select tests that depend on timing.
    if CLOUD_ENGINES.contains(&filter) { Sharing::Cloud } else { Sharing::Alone }
}

pub(super) fn steps(root: &Path, filter: &str) -> Vec<Step> {
    let mut steps = Vec::from(RELEASES.map(build_release));
    let cloud_command = with_cloud_engines(&["--test", "cloud", "--", filter]);
    if CLOUD_ENGINES.contains(&filter) {
        steps.push(with_cloud_engines(&["--lib", "--test", &format!("suite_{filter}"), "--test", filter]));
        steps.push(cloud_command);
        return steps;
    }
    if SUITE_ENGINES.contains(&filter) {
        steps.push(timed_tests("suite").args(&[filter]));
        // The test script fails if it finds no test.
        if !["cas", "memory", "sqlite"].contains(&filter) {
            steps.push(timed_tests("nightly").args(&[&format!("torture::holds_on::{filter}")]));
        }
    }
    steps.push(nightly_tests(&["suite", "suite_nightly", "nightly", "peers", "languages"]).args(&[filter]));
    let servers = downloaded_servers(root);
    steps.extend(servers.iter().filter(|server| server.engine == filter).map(|server| server.tests()));
    if filter == "redis" {
        steps.push(Step::cargo(&["xtask", "bench", "instructions"]));
        steps.extend(REDIS_VERSIONS.map(suite_on_redis_version));
    }
    if CLOUD_MODULES.contains(&filter) {
        steps.push(cloud_command);
    }
    steps
}
