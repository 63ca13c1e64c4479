//! Tests what the README's first command compiles. Unlike its duration, that does not depend on the machine.

use serde_json::Value;

use crate::process::{clean_command, output};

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
