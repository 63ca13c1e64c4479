//! Tests what the README's first command compiles. Unlike its duration, that does not depend on the machine.

use std::collections::HashSet;

use serde_json::Value;

use crate::process::{clean_command, output};

/// About 5% above the count on Linux, which takes three minutes on two slow cores.
const MAX_CRATES: usize = 245;

/// Returns Cargo's plan for `cargo tenure`, which has one unit for each call of the compiler or of a build script.
fn units() -> Vec<Value> {
    let alias = include_str!("../../.cargo/config.toml")
        .lines()
        .find_map(|line| line.strip_prefix("tenure = \"run ")?.strip_suffix(" --\""))
        .unwrap();
    let mut cargo = clean_command("cargo");
    // The option that prints the plan is unstable. Nothing is compiled.
    cargo
        .arg("build")
        .args(alias.split(' '))
        .args(["-Zunstable-options", "--unit-graph"])
        .env("RUSTC_BOOTSTRAP", "1");
    let graph: Value = serde_json::from_str(&output(cargo.current_dir(crate::root())).unwrap()).unwrap();
    graph["units"].as_array().unwrap().clone()
}

#[test]
fn few_crates_are_compiled_and_none_is_optimized() {
    let units = units();
    let crates: HashSet<_> = units.iter().map(|unit| &unit["pkg_id"]).collect();
    assert!(crates.len() <= MAX_CRATES, "it compiles {} crates", crates.len());
    for unit in &units {
        assert_eq!(unit["profile"]["opt_level"], "0", "{}", unit["pkg_id"]);
    }
}

/// Stripping can misalign a procedural macro with Xcode 27, and macOS then refuses to load it.
#[test]
fn no_procedural_macro_is_stripped() {
    let mut macros = units();
    macros.retain(|unit| unit["target"]["kind"][0] == "proc-macro");
    assert!(!macros.is_empty());
    for unit in macros {
        assert_eq!(unit["profile"]["strip"]["resolved"], "None", "{}", unit["target"]["name"]);
    }
}
