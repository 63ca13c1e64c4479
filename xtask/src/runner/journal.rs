//! The folder of a check: the log of each job, and the results from which an interrupted check continues.
//!
//! The journal has one JSON object per line. The first identifies the inputs, and each further one is a job's result.
//! A failure is kept like a success, so that continuing a check cannot repeat a failed test until it passes.

use std::collections::HashMap;
use std::fs::File;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::output::Counts;
use crate::tidy::tracked_files;

const UNFINISHED: &str = "unfinished.jsonl";
const FINISHED: &str = "results.jsonl";

/// Seeds stay short enough to be read and typed.
const SEED_RANGE: u64 = 1_000_000_000;
/// Linux allows 255 bytes, including the extension.
const MAX_FILE_NAME: usize = 240;

/// The result of a job.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) failure: Option<String>,
    pub(super) counts: Counts,
    pub(super) seconds: f64,
}

pub(super) struct Journal {
    folder: PathBuf,
    file: File,
    /// The results from before an interruption.
    earlier: HashMap<String, Outcome>,
    pub(super) first_seed: u64,
}

impl Journal {
    /// Continues the unfinished check in a folder if it had the same inputs. Otherwise, or if the inputs are not known,
    /// it empties the folder.
    pub(super) fn open(folder: &Path, inputs: Option<u64>, first_seed: u64) -> Result<Journal, String> {
        let path = folder.join(UNFINISHED);
        let lines = unfinished(folder, inputs);
        if lines.is_empty() {
            let header = json!({ "inputs": inputs, "first_seed": first_seed });
            start(folder, &header).map_err(|error| at(folder, &error))?;
        }
        let earlier = lines.iter().filter_map(parse_result).collect();
        let file = File::options().append(true).open(&path).map_err(|error| at(&path, &error))?;
        Ok(Journal { folder: folder.to_owned(), file, earlier, first_seed })
    }

    pub(super) fn is_continued(&self) -> bool {
        !self.earlier.is_empty()
    }

    pub(super) fn earlier(&self, job: &str) -> Option<&Outcome> {
        self.earlier.get(job)
    }

    pub(super) fn record(&self, job: &str, outcome: &Outcome) -> Result<(), String> {
        let Outcome { failure, counts, seconds } = outcome;
        let line = json!({
            "job": job,
            "failure": failure,
            "passed": counts.passed,
            "failed": counts.failed,
            "omitted": counts.omitted,
            "skipped": counts.skipped,
            "seconds": seconds,
        });
        // The line break comes first, in case the previous line was cut short.
        (&self.file).write_all(format!("\n{line}").as_bytes()).map_err(|error| at(&self.folder, &error))
    }

    /// Returns the path of one of a job's files.
    pub(super) fn path(&self, job: &str, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", file_name(job)))
    }

    /// Ends the check, so that the next one starts from the beginning with new seeds.
    pub(super) fn finish(self) -> Result<(), String> {
        std::fs::rename(self.folder.join(UNFINISHED), self.folder.join(FINISHED))
            .map_err(|error| at(&self.folder, &error))
    }
}

/// Returns the lines of the unfinished check in a folder, or none if it had other inputs.
fn unfinished(folder: &Path, inputs: Option<u64>) -> Vec<Value> {
    let Some(inputs) = inputs else { return Vec::new() };
    let text = std::fs::read_to_string(folder.join(UNFINISHED)).unwrap_or_default();
    let lines: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    if lines.first().is_some_and(|header| header["inputs"] == inputs) { lines } else { Vec::new() }
}

fn start(folder: &Path, header: &Value) -> io::Result<()> {
    if folder.exists() {
        std::fs::remove_dir_all(folder)?;
    }
    std::fs::create_dir_all(folder)?;
    std::fs::write(folder.join(UNFINISHED), header.to_string())
}

fn parse_result(line: &Value) -> Option<(String, Outcome)> {
    let outcome = Outcome {
        failure: line["failure"].as_str().map(str::to_owned),
        counts: Counts {
            passed: line["passed"].as_u64()?,
            failed: line["failed"].as_u64()?,
            omitted: line["omitted"].as_u64()?,
            skipped: line["skipped"].as_u64()?,
        },
        seconds: line["seconds"].as_f64()?,
    };
    Some((line["job"].as_str()?.to_owned(), outcome))
}

/// Returns the seed of the check that would be continued, or else a new one.
pub(super) fn first_seed(folder: &Path, inputs: Option<u64>) -> Result<u64, String> {
    if let Some(seed) = unfinished(folder, inputs).first().and_then(|header| header["first_seed"].as_u64()) {
        return Ok(seed);
    }
    match std::env::var("TENURE_FIRST_SEED") {
        Ok(text) => text.parse().map_err(|_| format!("TENURE_FIRST_SEED must be a number, but is {text:?}")),
        Err(_) => Ok(RandomState::new().hash_one(()) % SEED_RANGE),
    }
}

pub(super) fn at(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}

/// Returns a name that needs no quotes, and cannot lead out of its folder.
pub(super) fn file_name(text: &str) -> String {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || letter == '_' { letter } else { '-' };
    text.chars().map(plain).take(MAX_FILE_NAME).collect()
}

/// Hashes the content of the working tree, and the variables that can shorten a test or replace its server.
pub(super) fn hash_inputs(root: &Path) -> Result<u64, String> {
    let mut hasher = DefaultHasher::new();
    let mut files = tracked_files(root)?;
    files.sort();
    for file in files {
        if let Ok(content) = std::fs::read(root.join(&file)) {
            (file, content).hash(&mut hasher);
        }
    }
    let mut settings: Vec<_> =
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"TENURE_")).collect();
    settings.sort();
    settings.hash(&mut hasher);
    Ok(hasher.finish())
}
