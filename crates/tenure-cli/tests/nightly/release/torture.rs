//! Variants of the nightly runs of `tenure torture`: operations without other faults, and mistakes on a real server.

use std::time::Duration;

use crate::support::{Launch, Running, Setup, tenure};
use crate::torture::operations::on_each_deployment;
use crate::torture::{MISTAKES, assert_breaks_its_invariant};

on_each_deployment!("operations");

/// Seven runs share the machine already.
mod alone {
    use super::*;

    #[test]
    fn mistakes_are_found_on_redis() {
        let setup = Setup::new();
        for together in MISTAKES.chunks(7) {
            let begin = |(name, _, seed): &(&str, u32, u32)| {
                let url = setup.url();
                let seed = seed.to_string();
                // Timing varies on a real server, so the run may need further seeds.
                let words = ["torture", &url, "--json", "--broken", name, "--seed", &seed, "--for", "5m"];
                tenure(&words).launch()
            };
            let runs: Vec<Running> = together.iter().map(begin).collect();
            for run in runs {
                assert_breaks_its_invariant(&run.end_within(Duration::from_secs(440)).exits(1).json());
            }
        }
    }
}
