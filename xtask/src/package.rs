//! Builds the release packages.

use std::path::Path;

use crate::process::{Step, run_steps};

pub(crate) const HELP: &str = "\
Usage: cargo xtask package [x86_64 | aarch64 | tools]

  x86_64, aarch64  Build the packages in target/package, and take a lock with each [default: x86_64]
  tools            Install what that needs (requires root on Debian)
";

/// Builds the packages for one architecture. Once the tools are installed, this needs no network.
pub(crate) fn build(root: &Path, architecture: &str) -> Result<(), String> {
    run_steps(root, &[Step::new("scripts/package.sh", &[architecture])])
}

/// Returns the step that builds the manual in target/manual.
pub(crate) fn manual() -> Step {
    Step::new("scripts/tool.sh", &["mdbook", "build"])
}

/// Downloads everything that [`build`] needs. Requires root on Debian.
pub(crate) fn install_tools(root: &Path) -> Result<(), String> {
    let packages = ["musl-tools", "gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross", "qemu-user-static"];
    let steps = [
        Step::new("apt-get", &["update"]),
        Step::new("apt-get", &["install", "-y"]).args(&packages),
        Step::new("rustup", &["target", "add", "x86_64-unknown-linux-musl", "aarch64-unknown-linux-musl"]),
        Step::new("python3", &["-m", "venv", "target/package-tools"]),
        Step::new("target/package-tools/bin/pip", &["install", "maturin==1.17.3"]),
        Step::new("scripts/tool.sh", &["mdbook", "--version"]),
        Step::cargo(&["fetch", "--locked"]),
    ];
    run_steps(root, &steps)
}
