//! The nightly run: timing guarantees, slow tests, other server versions, long simulations and slow checks.
//!
//! The run is divided into [parts](parts). Each result goes into a [journal], so that a later run continues with the
//! parts that have not passed. Several processes can run parts concurrently, and [locks] keep them from disturbing each
//! other.

use std::path::Path;
use std::time::Instant;

use self::journal::{Journal, Record, Revision};
use self::locks::{Locks, PartLock};
use self::parts::Part;
use crate::process::run_steps;

mod filter;
mod journal;
mod locks;
mod parts;
mod steps;
mod table;

pub(crate) const HELP: &str = "\
Usage: cargo xtask nightly [PART... | FILTER | --status]

  (no argument)  Run the parts that have not passed on this commit
  PART...        Run these parts, even if they have passed
  FILTER         Run the nightly tests whose names contain FILTER, such as an engine's name, and record nothing
  --status       Print each part with its commit, result and duration

The results are in target/nightly. A result counts for a commit only if the working tree had no changes.
Several processes can run concurrently. They divide the remaining parts among themselves.
";

/// The folder of the journal and the lock files, relative to the root.
const FOLDER: &str = "target/nightly";

/// What the command line asks for.
#[derive(Debug, PartialEq, Eq)]
enum Request<'a> {
    Remaining,
    Parts(&'a [&'a str]),
    Filter(&'a str),
    Status,
}

impl<'a> Request<'a> {
    fn parse(arguments: &'a [&'a str], parts: &[Part]) -> Result<Request<'a>, String> {
        let unknown = arguments.iter().find(|name| !parts.iter().any(|part| part.name == **name));
        match (arguments, unknown) {
            ([], _) => Ok(Request::Remaining),
            (["--status"], _) => Ok(Request::Status),
            (names, None) => Ok(Request::Parts(names)),
            (_, Some(option)) if option.starts_with('-') => Err(format!("unexpected {option}\n\n{HELP}")),
            ([filter], _) => Ok(Request::Filter(filter)),
            (_, Some(name)) => {
                Err(format!("no part is named {name}; `cargo xtask nightly --status` lists the parts"))
            }
        }
    }
}

pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let parts = parts::all(root);
    let request = Request::parse(arguments, &parts)?;
    let runner = Runner::new(root)?;
    let outcome = match request {
        Request::Filter(word) => {
            eprintln!(
                "nightly: no part is named {word}, so it selects tests by name, and nothing is recorded"
            );
            let _machine = runner.locks.enter(filter::sharing(word))?;
            return run_steps(root, &filter::steps(root, word));
        }
        Request::Status => Ok(()),
        Request::Remaining => runner.run_remaining(&parts),
        Request::Parts(names) => {
            let selected = names.iter().filter_map(|name| parts.iter().find(|part| part.name == *name));
            runner.run_named(&selected.collect::<Vec<_>>())
        }
    };
    print!("{}", table::render(&parts, &runner.journal.read()?, &Revision::current(root)?));
    outcome
}

struct Runner<'a> {
    root: &'a Path,
    journal: Journal,
    locks: Locks,
}

impl Runner<'_> {
    fn new(root: &Path) -> Result<Runner<'_>, String> {
        let folder = root.join(FOLDER);
        std::fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        Ok(Runner { root, journal: Journal::new(&folder), locks: Locks::new(&folder) })
    }

    fn run_named(&self, parts: &[&Part]) -> Result<(), String> {
        let mut failed = Vec::new();
        for part in parts {
            if !self.run_part(part, self.locks.lock_part(&part.name)?)? {
                failed.push(part.name.as_str());
            }
        }
        require_no_failure(&failed)
    }

    /// Runs the parts that have not passed, except those that another process runs meanwhile. It waits for their
    /// results.
    fn run_remaining(&self, parts: &[Part]) -> Result<(), String> {
        let earlier = self.journal.read()?;
        let mut failed = Vec::new();
        let mut settle = |part: &Part, lock: PartLock| -> Result<(), String> {
            let records = self.journal.read()?;
            let recent = records.get(earlier.len()..).unwrap_or_default();
            let passed = match journal::result(recent, &part.name, &Revision::current(self.root)?) {
                Some(record) => record.passed,
                None => self.run_part(part, lock)?,
            };
            if !passed {
                failed.push(part.name.clone());
            }
            Ok(())
        };
        let mut taken = Vec::new();
        for part in remaining(parts, &earlier, &Revision::current(self.root)?) {
            match self.locks.try_lock_part(&part.name)? {
                Some(lock) => settle(part, lock)?,
                None => taken.push(part),
            }
        }
        for part in taken {
            settle(part, self.locks.lock_part(&part.name)?)?;
        }
        require_no_failure(&failed)
    }

    /// Runs a part, and returns whether it passed. The lock is kept until the result is in the journal.
    fn run_part(&self, part: &Part, _lock: PartLock) -> Result<bool, String> {
        let _machine = self.locks.enter(part.sharing)?;
        let mut revision = Revision::current(self.root)?;
        eprintln!("\nnightly: running {} on {revision}", part.name);
        let started = Instant::now();
        let passed = run_steps(self.root, &part.steps).inspect_err(|error| eprintln!("{error}")).is_ok();
        let seconds = started.elapsed().as_secs();
        // A tree that was edited, or moved to another commit, while the part ran is not the commit either.
        revision.modified |= Revision::current(self.root)? != revision;
        self.journal.append(&Record { part: part.name.clone(), revision, passed, seconds })?;
        Ok(passed)
    }
}

/// Returns the parts that have not passed. Those that failed come last, so that they cannot keep the others from
/// running.
fn remaining<'a>(parts: &'a [Part], records: &[Record], revision: &Revision) -> Vec<&'a Part> {
    let passed = |part: &Part| journal::result(records, &part.name, revision).map(|record| record.passed);
    let mut remaining: Vec<&Part> = parts.iter().filter(|part| passed(part) != Some(true)).collect();
    remaining.sort_by_key(|part| passed(part).is_some());
    remaining
}

fn require_no_failure(failed: &[impl std::borrow::Borrow<str>]) -> Result<(), String> {
    if failed.is_empty() { Ok(()) } else { Err(format!("these parts failed: {}", failed.join(" "))) }
}

#[cfg(test)]
mod tests;
