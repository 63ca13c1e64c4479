//! Checks what the dependencies cost Tenure's users: the Rust version that they require and their number.

use std::collections::HashSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::process::output;

/// The maximum number of crates that a feature of the library may add to a program.
const MAX_CRATES: [(&str, usize); 2] = [("redis", 49), ("redis-plain", 37)];

/// Checks the Rust version of every package in `Cargo.lock`, and the limits in [`MAX_CRATES`].
pub(crate) fn violations(root: &Path) -> Result<Vec<String>, String> {
    let metadata = cargo(root, &["metadata", "--locked", "--all-features", "--format-version", "1"])?;
    let metadata: Value = serde_json::from_str(&metadata).map_err(|error| error.to_string())?;
    let packages = metadata["packages"].as_array().ok_or("cargo metadata lists no packages")?;
    let minimum = minimum_rust_version(root)?;
    let mut violations: Vec<String> =
        packages.iter().filter_map(|package| check_rust_version(package, minimum).err()).collect();
    for (feature, max) in MAX_CRATES {
        let count = count_crates(root, feature)?;
        println!("the feature {feature} adds {count} crates");
        if count > max {
            violations.push(format!("the feature {feature} must add at most {max} crates, but adds {count}"));
        }
    }
    println!("checked the Rust version of {} packages", packages.len());
    Ok(violations)
}

fn cargo(root: &Path, arguments: &[&str]) -> Result<String, String> {
    output(Command::new("cargo").args(arguments).current_dir(root))
}

fn count_crates(root: &Path, feature: &str) -> Result<usize, String> {
    let arguments =
        ["tree", "--locked", "--package=tenure", "--edges=normal", "--prefix=none", "--features", feature];
    let tree = cargo(root, &arguments)?;
    // The first line is the library itself, and `(*)` marks a repeated crate.
    let crates: HashSet<&str> = tree.lines().skip(1).map(|line| line.trim_end_matches(" (*)")).collect();
    Ok(crates.len())
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RustVersion {
    major: u64,
    minor: u64,
}

impl RustVersion {
    fn parse(text: &str) -> RustVersion {
        let mut parts = text.split('.').map(|part| part.parse().unwrap_or(0));
        RustVersion { major: parts.next().unwrap_or(0), minor: parts.next().unwrap_or(0) }
    }
}

fn minimum_rust_version(root: &Path) -> Result<RustVersion, String> {
    let manifest = std::fs::read_to_string(root.join("Cargo.toml")).map_err(|error| error.to_string())?;
    let version = manifest.lines().find_map(|line| line.strip_prefix("rust-version = "));
    Ok(RustVersion::parse(version.ok_or("Cargo.toml must declare a rust-version")?.trim_matches('"')))
}

/// Compares the declared versions only. Nothing is compiled with the minimum version.
fn check_rust_version(package: &Value, minimum: RustVersion) -> Result<(), String> {
    let required = package["rust_version"].as_str().unwrap_or("1.0");
    if RustVersion::parse(required) <= minimum {
        return Ok(());
    }
    let name = format!("{} {}", package["name"], package["version"]).replace('"', "");
    Err(format!("{name} needs Rust {required}, which is newer than the rust-version in Cargo.toml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_that_needs_a_newer_rust_is_reported() {
        let package = serde_json::json!({"name": "a", "version": "1.0.0", "rust_version": "1.90.1"});
        let error = check_rust_version(&package, RustVersion::parse("1.88")).unwrap_err();
        assert!(error.contains("a 1.0.0 needs Rust 1.90.1"), "{error}");
        assert_eq!(check_rust_version(&package, RustVersion::parse("1.90")), Ok(()));
    }

    #[test]
    fn the_dependencies_of_this_repository_pass() {
        assert_eq!(violations(&crate::root()), Ok(Vec::new()));
    }
}
