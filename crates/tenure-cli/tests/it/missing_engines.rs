//! A build without the features `kubernetes` and `s3` says how to get these engines.

use std::process::Command;

use crate::support::{Launch, tenure};

/// The URLs of the engines that this build lacks, with their features. No test here sends a request.
fn missing() -> Vec<(&'static str, &'static str)> {
    let built = tenure(&["engines", "--json"]).exits(0).rows();
    let mut engines = vec![
        ("kubernetes", "kubernetes:?kubeconfig=/nowhere"),
        ("s3", "s3://locks?endpoint=http://127.0.0.1:1"),
    ];
    engines.retain(|(name, _)| built.iter().all(|row| row["name"] != *name));
    assert!(!engines.is_empty());
    engines
}

/// Asserts that a text has the commands that install a feature.
#[track_caller]
fn assert_advises(text: &str, feature: &str) {
    for start in ["cargo install --locked --profile quick --path crates/tenure-cli", "MATURIN_PEP517_ARGS='"]
    {
        let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("{text}"));
        let features = rest.trim_start().strip_prefix("--features ").unwrap_or_else(|| panic!("{text}"));
        let features = features.split(['`', '\'', '\n']).next().unwrap();
        assert!(features.split(',').any(|name| name == feature), "{text}");
    }
}

#[test]
fn every_subcommand_names_the_feature() {
    let mut lines = vec![
        "run k -- true",
        "elect k -- true",
        "observe k",
        "hold k",
        "hold --many --protocol 2",
        "who",
        "release --force k",
        "init",
        "prune",
        "fence show -",
        "doctor",
    ];
    if cfg!(feature = "lab") {
        lines.extend(["bench", "torture"]);
    }
    for (feature, url) in missing() {
        for line in &lines {
            let end = tenure(&line.split(' ').collect::<Vec<_>>()).env("TENURE_URL", url).exits(64);
            let text = end.out + &end.err;
            assert!(text.contains(&format!("lacks the feature {feature};")), "{line}: {text}");
            assert_advises(&text, feature);
        }
        if cfg!(feature = "lab") {
            assert_advises(&tenure(&["torture", "--local", feature]).exits(64).err, feature);
        }
        assert_advises(&tenure(&["engines"]).exits(0).out, feature);
    }
}

#[test]
fn python_names_the_feature() {
    let script = "import sys, tenure\nwith tenure.Client(sys.argv[1]).lock('k'): pass";
    for (feature, url) in missing() {
        let mut python = Command::new("python3");
        python.args(["-B", "-c", script, url]).env("TENURE_COMMAND", env!("CARGO_BIN_EXE_tenure"));
        python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/src"));
        assert_advises(&python.exits(1).says("Invalid: ").err, feature);
    }
}
