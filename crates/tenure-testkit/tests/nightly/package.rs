//! A temporary Cargo package outside this workspace.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A package that has these dependencies in addition to the library.
pub(crate) struct Package(pub(crate) TempDir);

impl Package {
    pub(crate) fn new(dependencies: &str) -> Package {
        let folder = TempDir::new().unwrap();
        std::fs::copy(root().join("Cargo.lock"), folder.path().join("Cargo.lock")).unwrap();
        // All packages share a target folder, so each needs a unique name.
        let head = format!(
            "[package]\nname = \"outside{}\"\nedition = \"2024\"\n[workspace]\n[profile.dev]\ndebug = false\nincremental = false\n[dependencies]\n",
            rand::random::<u32>()
        );
        let dependencies = dependencies.replace("PATH", &root().join("crates/tenure").display().to_string());
        std::fs::write(folder.path().join("Cargo.toml"), format!("{head}{dependencies}")).unwrap();
        std::fs::create_dir(folder.path().join("src")).unwrap();
        Package(folder)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    pub(crate) fn cargo(&self, words: &[&str]) -> String {
        cargo(self.0.path(), words)
    }
}

pub(crate) fn cargo(folder: &Path, words: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(words).current_dir(folder).env("CARGO_TARGET_DIR", root().join("target/outside"));
    let ended = cargo.output().unwrap();
    let [out, err] = [&ended.stdout[..], &ended.stderr].map(String::from_utf8_lossy);
    assert!(ended.status.success(), "{words:?}: {out}{err}");
    out.into_owned()
}

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}
