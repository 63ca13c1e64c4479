//! The files that worker processes update under a lock. Their content shows afterwards whether mutual exclusion held.
//!
//! A process can be killed between any two system calls, but that loses no write that the kernel has accepted.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

/// An unprotected number in a file, which loses one of two concurrent updates. A killed writer leaves either the old or
/// the new number.
#[derive(Clone, Debug)]
pub struct Counter(PathBuf);

impl Counter {
    /// Returns the counter in a folder. A missing file counts as 0.
    #[must_use]
    pub fn within(folder: &Path) -> Counter {
        Counter(folder.join("counter"))
    }

    /// Reads the number.
    ///
    /// # Errors
    /// If the file cannot be read or holds no number.
    pub fn read(&self) -> io::Result<u64> {
        match std::fs::read_to_string(&self.0) {
            Ok(text) => text.trim().parse().map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Replaces the number.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, number: u64) -> io::Result<()> {
        let new = self.0.with_extension(std::process::id().to_string());
        std::fs::write(&new, number.to_string())?;
        std::fs::rename(new, &self.0)
    }
}

/// Appends lines to a file, one system call each, so that lines of several processes do not mix.
#[derive(Debug)]
pub struct Journal(File);

impl Journal {
    /// Opens the journal, and creates its file if necessary.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Journal> {
        Ok(Journal(File::options().create(true).append(true).open(path)?))
    }

    /// Appends a line.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn note(&mut self, line: &str) -> io::Result<()> {
        self.0.write_all(format!("{line}\n").as_bytes())
    }
}

/// A number in a file that rejects writers with a stale fencing token. A file lock makes each step atomic, and ends
/// with the process that holds it.
#[derive(Clone, Debug)]
pub struct Register(PathBuf);

/// The state of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Registered {
    /// The high-water mark: the largest token that the register has seen.
    pub mark: u64,
    /// The stored number.
    pub value: u64,
    /// The number of accepted writes.
    pub accepted: u64,
    /// The number of rejected writes.
    pub refused: u64,
}

impl Register {
    /// The register in a folder.
    #[must_use]
    pub fn within(folder: &Path) -> Register {
        Register(folder.join("register"))
    }

    /// Returns the register's current state.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(&self) -> io::Result<Registered> {
        self.step(|state| *state)
    }

    /// Raises the high-water mark for a new holder, so that older holders are rejected. Returns the value, or `None` if
    /// the token is stale.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn enter(&self, token: u64) -> io::Result<Option<u64>> {
        self.step(|state| {
            if token < state.mark {
                return None;
            }
            state.mark = token;
            Some(state.value)
        })
    }

    /// Writes a value, unless the token is stale. Returns whether the write was accepted.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, token: u64, value: u64) -> io::Result<bool> {
        self.write_and(token, value, |_| ())
    }

    /// Like [`write`](Register::write), but calls `report` with the result while the register is still
    /// locked.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_and(&self, token: u64, value: u64, report: impl FnOnce(bool)) -> io::Result<bool> {
        self.step(|state| {
            let accepted = token >= state.mark;
            if accepted {
                *state = Registered { mark: token, value, accepted: state.accepted + 1, ..*state };
            } else {
                state.refused += 1;
            }
            report(accepted);
            accepted
        })
    }

    fn step<T>(&self, step: impl FnOnce(&mut Registered) -> T) -> io::Result<T> {
        let guard = File::options().create(true).append(true).open(self.0.with_extension("lock"))?;
        flock(&guard, FlockOperation::LockExclusive)?;
        let mut state = self.load()?;
        let result = step(&mut state);
        let new = self.0.with_extension("new");
        let Registered { mark, value, accepted, refused } = state;
        std::fs::write(&new, format!("{mark} {value} {accepted} {refused}"))?;
        std::fs::rename(new, &self.0)?;
        Ok(result)
    }

    fn load(&self) -> io::Result<Registered> {
        let text = match std::fs::read_to_string(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Registered::default()),
            text => text?,
        };
        let numbers: Vec<u64> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
        match numbers[..] {
            [mark, value, accepted, refused] => Ok(Registered { mark, value, accepted, refused }),
            _ => Err(io::Error::other(format!("invalid register file: {text:?}"))),
        }
    }
}
