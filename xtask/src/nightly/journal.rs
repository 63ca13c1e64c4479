//! The results of the parts, in a file with one JSON object per line.
//!
//! Lines are only appended, under a file lock, so concurrent processes lose no result.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::process::output;

/// `.cargo/config.toml` sets this variable for every run.
const CONSTANT_VARIABLE: &str = "TENURE_REQUIRE_ALL";

/// The prefixes of the variables that can shorten a test or replace its server. `TENURE_URL` may contain a password.
const SETTING_PREFIXES: [&str; 2] = ["TENURE_", "SECKILL_OPTIMIZED"];
const URL_PREFIX: &str = "TENURE_URL";

/// What a part has tested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Revision {
    pub(super) commit: String,
    /// Whether the working tree differed from the commit. Untracked files count, because Cargo may compile them.
    pub(super) modified: bool,
    /// The test settings in the environment, as `NAME=VALUE` words.
    pub(super) settings: String,
}

impl Revision {
    pub(super) fn current(root: &Path) -> Result<Revision, String> {
        // Without optional locks, `git status` cannot make a concurrent git command fail.
        let git = |arguments: &[&str]| {
            output(Command::new("git").arg("--no-optional-locks").args(arguments).current_dir(root))
        };
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
        Ok(Revision {
            commit: git(&["rev-parse", "HEAD"])?.trim_end().to_owned(),
            modified: !git(&["status", "--porcelain", "--untracked-files=normal"])?.is_empty(),
            settings: settings(variables),
        })
    }

    /// Returns the abbreviated commit, with a mark if the tree was modified.
    pub(super) fn label(&self) -> String {
        format!("{:.8}{}", self.commit, if self.modified { "+changes" } else { "" })
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label())?;
        if self.settings.is_empty() { Ok(()) } else { write!(f, " with {}", self.settings) }
    }
}

pub(super) fn settings(variables: impl Iterator<Item = (String, String)>) -> String {
    let mut words: Vec<String> = variables
        .filter(|(name, _)| SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        .filter(|(name, _)| name != CONSTANT_VARIABLE && !name.starts_with(URL_PREFIX))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    words.sort();
    words.join(" ")
}

/// One finished run of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) part: String,
    pub(super) revision: Revision,
    pub(super) passed: bool,
    pub(super) seconds: u64,
}

impl Record {
    fn to_json(&self) -> Value {
        json!({
            "part": self.part,
            "commit": self.revision.commit,
            "modified": self.revision.modified,
            "settings": self.revision.settings,
            "passed": self.passed,
            "seconds": self.seconds,
        })
    }

    fn parse(line: &str) -> Option<Record> {
        let json: Value = serde_json::from_str(line).ok()?;
        let text = |field: &str| json[field].as_str().map(str::to_owned);
        let revision = Revision {
            commit: text("commit")?,
            modified: json["modified"].as_bool()?,
            settings: text("settings")?,
        };
        Some(Record {
            part: text("part")?,
            revision,
            passed: json["passed"].as_bool()?,
            seconds: json["seconds"].as_u64()?,
        })
    }
}

/// Returns the latest result of a part that counts for a revision. None counts for a modified tree, whose content is
/// unknown.
pub(super) fn result<'a>(records: &'a [Record], part: &str, revision: &Revision) -> Option<&'a Record> {
    records.iter().rfind(|record| record.part == part && record.revision == *revision && !revision.modified)
}

pub(super) struct Journal {
    path: PathBuf,
}

impl Journal {
    pub(super) fn new(folder: &Path) -> Journal {
        Journal { path: folder.join("results.jsonl") }
    }

    /// Returns all records, oldest first. A damaged line is skipped, so its part runs again.
    pub(super) fn read(&self) -> Result<Vec<Record>, String> {
        self.with_file(|_, text| Ok(text.lines().filter_map(Record::parse).collect()))
    }

    pub(super) fn append(&self, record: &Record) -> Result<(), String> {
        self.with_file(|mut file, text| {
            // A full disk may have cut the last line short.
            let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            file.write_all(format!("{separator}{}\n", record.to_json()).as_bytes())
        })
    }

    /// Calls `action` with the locked file and its content.
    fn with_file<T>(&self, action: impl FnOnce(&File, &str) -> io::Result<T>) -> Result<T, String> {
        let file = File::options().read(true).append(true).create(true).open(&self.path);
        let outcome = file.and_then(|mut file| {
            file.lock()?;
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            action(&file, &String::from_utf8_lossy(&content))
        });
        outcome.map_err(|error| format!("{}: {error}", self.path.display()))
    }
}
