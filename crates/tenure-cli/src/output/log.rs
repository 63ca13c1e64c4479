//! Messages to the user: one line each on standard error, prefixed with `tenure:`.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};

use tenure::internals::redact::Redactor;
use tracing_subscriber::filter::{LevelFilter, dynamic_filter_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::exit::{Exit, Failure};
use crate::output::names::escape_for_terminal;
use crate::output::stderr;

/// Whether notices are suppressed.
static QUIET: AtomicBool = AtomicBool::new(false);

/// Redacts URLs with passwords among the arguments. A user may pass one in place of a file or a program, and messages
/// quote those.
static ARGUMENTS: LazyLock<Redactor> = LazyLock::new(|| {
    let mut redactor = Redactor::default();
    for argument in std::env::args_os() {
        redactor.add_argument(&argument.to_string_lossy());
    }
    redactor
});

/// Redacts the parts of the engine's URL that may be secret.
static ENGINE_URL: OnceLock<Redactor> = OnceLock::new();

/// Whether `--verbose` was passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verbosity {
    Normal,
    Verbose,
}

/// Redacts the secrets of the engine's URL in all later messages.
pub(crate) fn hide_secrets_of(url: &str) {
    ENGINE_URL.get_or_init(|| Redactor::new(url));
}

/// Suppresses notices, for `--quiet`. The reason why a command failed, did not run or was stopped is still printed.
pub(crate) fn set_quiet() {
    QUIET.store(true, Ordering::Relaxed);
}

pub(crate) fn is_quiet() -> bool {
    QUIET.load(Ordering::Relaxed)
}

/// Prints a message, even with `--quiet`.
pub(crate) fn message(text: &str) {
    let mut text = ARGUMENTS.text(text);
    if let Some(redactor) = ENGINE_URL.get() {
        text = redactor.text(&text);
    }
    stderr::write(format!("tenure: {}\n", escape_for_terminal(&text)));
}

/// Prints an informational message, unless `--quiet` was passed.
pub(crate) fn notice(text: &str) {
    if !is_quiet() {
        message(text);
    }
}

/// Prints an expected outcome, but only on a terminal or with `--verbose`. Cron would otherwise send a mail for each
/// run.
pub(crate) fn expected(verbosity: Verbosity, text: &str) {
    if verbosity == Verbosity::Verbose || io::stderr().is_terminal() {
        notice(text);
    }
}

/// Also prints the library's warnings from now on.
pub(crate) fn enable_library_warnings() {
    enable_warnings("tenure");
}

/// Also prints the library's warnings about run-once jobs from now on.
pub(crate) fn enable_job_warnings() {
    enable_warnings("tenure::once");
}

/// Also prints why a server that has just started delays a lock.
pub(crate) fn enable_restart_warnings() {
    enable_warnings("tenure::restart");
}

fn enable_warnings(target: &'static str) {
    static TARGETS: Mutex<Vec<&str>> = Mutex::new(Vec::new());
    let targets = || TARGETS.lock().unwrap_or_else(PoisonError::into_inner);
    targets().push(target);
    let format = tracing_subscriber::fmt().with_max_level(LevelFilter::WARN);
    let format = format.without_time().with_target(false).with_ansi(false).with_writer(|| WarningWriter);
    // Other crates may log secrets, such as a reply with cloud credentials that they cannot parse.
    let is_enabled =
        dynamic_filter_fn(move |event, _| targets().iter().any(|target| event.target().starts_with(target)));
    // A second call fails, and its target takes effect through the first subscriber.
    let _ = format.finish().with(is_enabled.with_max_level_hint(LevelFilter::WARN)).try_init();
}

/// Receives each of the library's warnings in one write. It never fails, because the subscriber would report the
/// failure on standard error, and panic if that failed too.
struct WarningWriter;

impl Write for WarningWriter {
    fn write(&mut self, warning: &[u8]) -> io::Result<usize> {
        stderr::write(ARGUMENTS.text(&String::from_utf8_lossy(warning)));
        Ok(warning.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints the reason for an exit status, and returns the status.
pub(crate) fn explain(exit: Exit, text: &str) -> Exit {
    message(text);
    exit
}

/// Prints the reason for a failure, if it has one, and returns its status.
pub(crate) fn report(failure: Failure) -> Exit {
    if let Some(reason) = &failure.reason {
        message(reason);
    }
    failure.exit
}
