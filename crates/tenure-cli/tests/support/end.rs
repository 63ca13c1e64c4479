//! How a command ended, and assertions about it. Each failure shows the command and all that it wrote.

use std::process::ExitStatus;

use serde_json::Value;

/// The exit status and the output of a command.
#[derive(Debug)]
pub(crate) struct End {
    pub(crate) command: String,
    pub(crate) status: ExitStatus,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl End {
    /// The exit status. Panics if a signal ended the command.
    pub(crate) fn code(&self) -> i32 {
        self.status.code().unwrap_or_else(|| panic!("ended by a signal: {self:?}"))
    }

    /// Parses standard output as one JSON value.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Parses standard output as one JSON value per line.
    pub(crate) fn rows(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> End {
        assert_eq!(self.code(), code, "{self:?}");
        self
    }

    /// Asserts that standard output is exactly `out`.
    #[track_caller]
    pub(crate) fn prints(&self, out: &str) -> &End {
        assert_eq!(self.out, out, "{self:?}");
        self
    }

    /// Asserts that standard output contains `part`.
    #[track_caller]
    pub(crate) fn shows(&self, part: &str) -> &End {
        assert!(self.out.contains(part), "standard output lacks {part:?}: {self:?}");
        self
    }

    /// Asserts that standard error contains `part`.
    #[track_caller]
    pub(crate) fn says(&self, part: &str) -> &End {
        assert!(self.err.contains(part), "standard error lacks {part:?}: {self:?}");
        self
    }

    /// Asserts that standard error does not contain `part`.
    #[track_caller]
    pub(crate) fn omits(&self, part: &str) -> &End {
        assert!(!self.err.contains(part), "standard error has {part:?}: {self:?}");
        self
    }

    /// Asserts that standard error is empty.
    #[track_caller]
    pub(crate) fn is_silent(&self) -> &End {
        assert_eq!(self.err, "", "{self:?}");
        self
    }
}
