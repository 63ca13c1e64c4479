//! Programs of released versions, built from the repository's history.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::support::Launch;

/// A cold build competes with other tests for the processors.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) static V0_1_0: Release = Release::new("bd52f63");
pub(crate) static V0_1_1: Release = Release::new("ec28f570");

/// A version that the compatibility guarantees cover.
#[derive(Debug)]
pub(crate) struct Release {
    commit: &'static str,
    program: OnceLock<PathBuf>,
}

impl Release {
    const fn new(commit: &'static str) -> Release {
        Release { commit, program: OnceLock::new() }
    }

    /// Returns the release's `tenure` command, and builds it unless it is cached. Panics without the git history.
    pub(crate) fn tenure(&self) -> &Path {
        self.program.get_or_init(|| {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/released.sh");
            let build = Command::new(script).args(["build", self.commit]).launch();
            let folder = build.end_within(BUILD_TIMEOUT).exits(0).out;
            Path::new(folder.trim_end()).join("tenure")
        })
    }
}
