//! Builds the workspace's examples for the tests that run them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Builds the examples and returns their folder. Under `cargo xtask`, the runner has built them already.
///
/// # Panics
/// If they cannot be built.
#[must_use]
pub fn folder() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let built = profile_folder();
        // The runner may have used other features, and allows no build alongside its tests.
        if std::env::var_os("TENURE_EXAMPLES_BUILT").is_some() {
            return built.join("examples");
        }
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--quiet", "--locked", "--workspace", "--no-default-features", "--examples"]);
        cargo.args([
            "--features=tenure/full,tenure/tls-ring,tenure-cli/lab,tenure-cli/_server-tests",
            "--exclude=tenure-kubernetes",
        ]);
        cargo.args(["--manifest-path", concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml")]);
        // Cargo set these for the test: crates that read them would be rebuilt, and so would their dependents.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") || text == "OUT_DIR" {
                cargo.env_remove(&name);
            }
        }
        cargo.arg(if built.ends_with("release") { "--release" } else { "--profile=test" });
        assert!(cargo.stdin(Stdio::null()).status().expect("failed to start cargo").success());
        built.join("examples")
    })
}

/// Returns the path of the program behind `cargo xtask store`. It is built only if the build of the tests left it out.
///
/// # Panics
/// If it cannot be built.
#[must_use]
pub fn launcher() -> PathBuf {
    let built = profile_folder().join("examples/store");
    if built.exists() { built } else { folder().join("store") }
}

/// Returns the folder of the running test's profile, such as `target/debug`. Cargo keeps the test below its `build`.
fn profile_folder() -> PathBuf {
    let test = std::env::current_exe().expect("failed to locate the test program");
    let build = test.ancestors().find(|folder| folder.ends_with("build"));
    build.and_then(Path::parent).expect("the test must be in a target folder").to_owned()
}
