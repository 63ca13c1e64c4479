//! The first screen of the README: its first command works, and its transcript is what the command prints.
//!
//! `scripts/check-first-command.sh` runs the first command with its build.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Launch, shell, until};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn read(file: &str) -> String {
    std::fs::read_to_string(Path::new(ROOT).join(file)).unwrap()
}

/// Returns the README's first code block in a language.
fn block(language: &str) -> String {
    let readme = read("README.md");
    let (_, rest) = readme.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// A folder that looks like a clone after `cargo tenure`. It is also the home, and so has the file of `local:`.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Checkout {
        let configuration = read(".cargo/config.toml");
        let alias = configuration.lines().find(|line| line.starts_with("tenure = ")).unwrap();
        let profile = alias.split(' ').skip_while(|word| *word != "--profile").nth(1).unwrap();
        let folder = TempDir::new().unwrap();
        let built = folder.path().join("target").join(profile);
        std::fs::create_dir_all(&built).unwrap();
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_tenure"), built.join("tenure")).unwrap();
        Checkout(folder)
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = shell(script);
        shell.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", self.0.path()).current_dir(&self.0);
        shell
    }
}

/// Removes what differs between runs: the numbers, the host, and the widths of the columns that contain them.
fn normalize(transcript: &str) -> Vec<String> {
    let mut host_column = None;
    let normalize_line = |line: &str| {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        if let Some(column) = host_column.take() {
            words[column] = "HOST";
            return words
                .join(" ")
                .split(char::is_numeric)
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join("0");
        }
        host_column = words.iter().position(|word| *word == "HOST");
        if let Some(holder) = words.iter_mut().find(|word| word.contains('@')) {
            *holder = "PID@HOST";
        }
        words.join(" ")
    };
    transcript.lines().map(normalize_line).collect()
}

#[test]
fn the_first_command_runs_a_program_under_a_lock() {
    let command = block("sh");
    let arguments = command.strip_prefix("cargo tenure ").unwrap();
    let output = Checkout::new().shell(&format!("\"$0\" {arguments}")).exits(0).out;
    let token = output.strip_prefix("held with token ").unwrap_or_default();
    assert!(token.trim_end().parse::<u64>().is_ok(), "{output}");
}

#[test]
fn the_transcript_is_reproduced() {
    let expected = block("console");
    let checkout = Checkout::new();
    let mut transcript = String::new();
    let mut assignments = String::new();
    let mut holders = Vec::new();
    let mut status = 0;
    for line in expected.lines().filter_map(|line| line.strip_prefix("$ ")) {
        transcript += &format!("$ {line}\n");
        let run =
            |command: &str| checkout.shell(&format!("{assignments}exec 2>&1; (exit {status}); {command}"));
        if line.starts_with("export ") {
            assignments += &format!("{line}; ");
        } else if let Some(command) = line.strip_suffix(" &") {
            holders.push(run(&format!("exec {command}")).launch());
            // A person takes longer to type the next line than the holder takes to start.
            until("the lock is renewed", || run("tenure who").finish().out.contains("until exit"));
        } else {
            let end = run(line).finish();
            transcript += &end.out;
            status = end.code();
        }
    }
    assert_eq!(normalize(&transcript), normalize(&expected), "the command now prints:\n{transcript}");
    assert_eq!(holders.len(), 1);
}

#[test]
fn the_alert_does_not_pass_on_a_store_that_lacks_the_job() {
    let readme = read("README.md");
    let alert = readme.split(['\n', '`']).find(|text| text.starts_with("tenure jobs --check")).unwrap();
    let checkout = Checkout::new();
    let shell = |script: &str| checkout.shell(&format!("TENURE_URL=local: {script}"));
    shell("\"$0\" run --tick 1 other -- true").exits(0);
    shell(&alert.replacen("tenure", "\"$0\"", 1)).exits(1).says("\"shop/backup\"");
}

#[test]
fn the_figures_are_those_of_the_benchmarks() {
    let readme = read("README.md");
    let benchmarks = read("docs/benchmarks.md");
    let rows: Vec<&str> = readme.lines().filter(|line| line.contains("/s |")).collect();
    assert!(!rows.is_empty());
    for row in rows {
        // A cell can begin with the name of a peer.
        let figures: Vec<&str> = row.split('|').skip(2).filter_map(|cell| cell.rsplit(':').next()).collect();
        assert!(benchmarks.lines().any(|line| figures.iter().all(|figure| line.contains(figure))), "{row}");
    }
}
