//! The exit statuses of all subcommands.

use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};

use rustix::process::Signal;
use tenure::{Error, ErrorKind};

use crate::errors;
use crate::output::columns::{self, HELP_WIDTH};

/// The exit status of `tenure`. [`STATUSES`] describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// A literal status: success, a negative result, the command's own status, or 128 plus a signal number.
    Status(u8),
    Usage,
    Unavailable,
    Internal,
    NotAcquired,
    Lost,
    NotExecutable,
    NotFound,
}

impl Exit {
    pub(crate) const OK: Exit = Exit::Status(0);

    /// A failure with this status and a message.
    pub(crate) fn because(self, reason: impl Into<String>) -> Failure {
        Failure { exit: self, reason: Some(reason.into()) }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            Exit::Status(code) => code,
            Exit::Usage => 64,
            Exit::Unavailable => 69,
            Exit::Internal => 70,
            Exit::NotAcquired => 75,
            Exit::Lost => 76,
            Exit::NotExecutable => 126,
            Exit::NotFound => 127,
        }
    }

    /// The status that a shell reports for a process that this signal terminated.
    pub(crate) fn of_signal(signal: i32) -> Exit {
        Exit::Status(u8::try_from(128 + signal).unwrap_or(u8::MAX))
    }

    /// The status that a shell reports for this child process.
    pub(crate) fn of_child(status: ExitStatus) -> Exit {
        match (status.code(), status.signal()) {
            (Some(code), _) => Exit::Status(u8::try_from(code).unwrap_or(u8::MAX)),
            (None, Some(signal)) => Exit::of_signal(signal),
            (None, None) => Exit::Internal,
        }
    }

    /// The status for an error from the library.
    pub(crate) fn of_error(error: &Error) -> Exit {
        match error.kind() {
            ErrorKind::Invalid | ErrorKind::Unsupported => Exit::Usage,
            ErrorKind::NotALock | ErrorKind::Denied | ErrorKind::Unavailable | ErrorKind::RunUnknown => {
                Exit::Unavailable
            }
            ErrorKind::RunFailed => Exit::Status(1),
            // A full queue also means that the lock is busy, so the caller should retry later.
            ErrorKind::TimedOut | ErrorKind::Full => Exit::NotAcquired,
            ErrorKind::Lost => Exit::Lost,
            _ => Exit::Internal,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// The reason why a subcommand stops early: an error, a signal or a closed output.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// The message to print, or `None` if the status needs no explanation.
    pub(crate) reason: Option<String>,
}

impl Failure {
    /// Adds that the command was not started. Callers rely on this wording to tell such a failure from the command's
    /// own.
    pub(crate) fn not_run(self) -> Failure {
        Failure { reason: self.reason.map(|reason| format!("{reason}; the command was not run")), ..self }
    }

    /// Converts an error of a subcommand that uses other clients besides the library.
    #[cfg(lab)]
    pub(crate) fn in_subcommand(
        subcommand: &str,
        error: Box<dyn std::error::Error + Send + Sync>,
    ) -> Failure {
        let exit = error.downcast_ref().map_or(Exit::Unavailable, Exit::of_error);
        let reason = error.downcast_ref().map_or_else(|| error.to_string(), errors::describe);
        exit.because(format!("{subcommand}: {reason}"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Exit::of_error(&error).because(errors::describe(&error))
    }
}

impl From<Signal> for Failure {
    fn from(signal: Signal) -> Failure {
        Failure { exit: Exit::of_signal(signal.as_raw()), reason: None }
    }
}

/// Every exit status and its meaning. `tenure --help` and `docs/reference/cli.md` are generated from this table.
pub(crate) const STATUSES: [(&str, &str); 12] = [
    ("0", "success, or a run-once job was skipped"),
    (
        "1",
        "a failed tick (`run`), no holder (`release`), a failed check (`jobs`), a finding (`doctor`), or a violation \
         (`torture`, `judge`)",
    ),
    ("64", "invalid usage or input, or an operation that the engine does not support"),
    (
        "69",
        "the store is unavailable or rejected the request, the key is not a lock, a job's run is unknown, or I/O failed",
    ),
    ("70", "an internal error occurred, or the supervisor was killed"),
    ("75", "the lock was not acquired in time, its queue is full, or `bench` exceeded --max-time"),
    ("76", "the lock was lost, or --max-hold was reached"),
    ("126", "the command could not be executed"),
    ("127", "the command was not found"),
    ("130", "interrupted by SIGINT, or a confirmation was declined"),
    ("141", "standard output was closed"),
    ("128+N", "interrupted by signal N"),
];

/// What `run` and `elect` add to [`STATUSES`].
pub(crate) const COMMAND_STATUS_NOTE: &str = "`run` and `elect` exit with the command's own status, or with \
    128+N if signal N terminated the command. That status can coincide with any of those above.";

/// The end of `tenure --help`.
pub(crate) fn help() -> String {
    let mut text = "Exit statuses:\n".to_owned();
    for (status, meaning) in STATUSES {
        text.push_str(&columns::hang(&format!("  {status:<6} "), meaning, HELP_WIDTH));
        text.push('\n');
    }
    format!("{text}\n{COMMAND_STATUS_NOTE}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_exit_codes() {
        let table = [
            (Exit::Status(3), 3),
            (Exit::of_signal(15), 143),
            (Exit::of_signal(9), 137),
            (Exit::of_signal(2), 130),
            (Exit::Usage, 64),
            (Exit::Unavailable, 69),
            (Exit::Internal, 70),
            (Exit::NotAcquired, 75),
            (Exit::Lost, 76),
            (Exit::NotExecutable, 126),
            (Exit::NotFound, 127),
        ];
        for (exit, code) in table {
            assert_eq!(exit.code(), code, "{exit:?}");
        }
    }

    #[test]
    fn golden_exit_codes_of_errors() {
        let table = [
            (ErrorKind::Invalid, 64),
            (ErrorKind::Unsupported, 64),
            (ErrorKind::NotALock, 69),
            (ErrorKind::Denied, 69),
            (ErrorKind::Unavailable, 69),
            (ErrorKind::TimedOut, 75),
            (ErrorKind::Full, 75),
            (ErrorKind::Lost, 76),
            (ErrorKind::Closed, 70),
            (ErrorKind::Internal, 70),
            (ErrorKind::RunFailed, 1),
            (ErrorKind::RunUnknown, 69),
        ];
        for (kind, code) in table {
            assert_eq!(Exit::of_error(&Error::new(kind, "x")).code(), code, "{kind:?}");
        }
    }

    #[test]
    fn a_childs_status_is_reported_as_a_shell_reports_it() {
        assert_eq!(Exit::of_child(ExitStatus::from_raw(7 << 8)), Exit::Status(7));
        assert_eq!(Exit::of_child(ExitStatus::from_raw(9)), Exit::Status(137));
        assert_eq!(Exit::of_child(ExitStatus::from_raw(255 << 8)), Exit::Status(255));
    }
}
