//! The stages of the quick tests, and those of CI, which adds the lints.

use super::job::{Job, largest_first};
use super::pool::Share;
use super::programs::Kind;
use super::{Check, Depth, Stage, Workspace};
use crate::check::{CARGO_LINTS, OTHER_LINTS, QUICK_FEATURES};

pub(crate) const TESTS: Check =
    Check { name: "test", depth: Depth::Quick, during_build: &[], stages: &[QUICK, SUITE] };

pub(crate) const CI: Check = Check {
    name: "ci",
    depth: Depth::Quick,
    during_build: &[Stage {
        name: "linters",
        summary: "The lints of Python and Node, the formatting, and the rules of the source tree",
        plan: |_| OTHER_LINTS.map(|name| Job::xtask(&["check", name], Share::Whole)).into(),
    }],
    stages: &[
        Stage {
            name: "static",
            summary: "Clippy, and the limits on the dependencies",
            plan: |_| CARGO_LINTS.map(Job::lint).into(),
        },
        QUICK,
        SUITE,
    ],
};

const QUICK: Stage = Stage {
    name: "quick",
    summary: "Doctests, unit tests and integration tests",
    plan: |workspace| {
        [Job::doctests(&QUICK_FEATURES)].into_iter().chain(whole(workspace, Kind::Quick)).collect()
    },
};

const SUITE: Stage = Stage {
    name: "suite",
    summary: "The quick cases of the conformance suite",
    plan: |workspace| whole(workspace, Kind::Suite),
};

/// Returns one job for each program, so that its tests share servers.
fn whole(workspace: &Workspace, kind: Kind) -> Vec<Job<'_>> {
    largest_first(workspace.tests(kind).map(|tests| tests.together(8, Share::Half)))
}
