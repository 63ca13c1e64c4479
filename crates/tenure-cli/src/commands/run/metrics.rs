//! `--metrics-file`: writes the outcome of a run for the textfile collector of the Prometheus node exporter.

use std::cell::Cell;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::engine::Moment;

use crate::exit::Exit;
use crate::output::log;
use crate::output::names::metric_label;

const MAX_FILE_BYTES: u64 = 1 << 20;

const STARTED: &str = "tenure_run_last_start_timestamp_seconds";
const SUCCEEDED: &str = "tenure_run_last_success_timestamp_seconds";

/// The metrics and their help texts. The first two keep their values across runs that did not start the command.
const METRICS: [(&str, &str); 6] = [
    (STARTED, "Time at which the command was last started on this machine."),
    (SUCCEEDED, "Time at which the command last exited with status 0 on this machine."),
    (
        "tenure_run_last_try_timestamp_seconds",
        "Time at which tenure run last exited, whether or not it ran the command.",
    ),
    ("tenure_run_exit_code", "Exit status of the last invocation, before --busy-code and --lost-code."),
    ("tenure_run_waited_seconds", "How long the last invocation waited for the lock."),
    ("tenure_run_lost", "1 if the last invocation lost the lock."),
];

/// Records the timing of one invocation.
pub(crate) struct RunMetrics {
    begun: Moment,
    /// When the lock was acquired, on the monotonic clock and on the wall clock.
    granted: Cell<Option<(Moment, SystemTime)>>,
}

impl RunMetrics {
    pub(crate) fn new() -> RunMetrics {
        RunMetrics { begun: Moment::now(), granted: Cell::new(None) }
    }

    /// Records that the lock has been acquired.
    pub(crate) fn granted(&self) {
        self.granted.set(Some((Moment::now(), SystemTime::now())));
    }

    /// Records that the lock was lost before the command had started.
    pub(crate) fn not_started(&self) {
        self.granted.set(None);
    }

    pub(super) fn was_granted(&self) -> bool {
        self.granted.get().is_some()
    }

    /// Writes the file. A failure is reported, but does not change the exit status.
    pub(crate) fn write(&self, path: &Path, key: &str, exit: Exit) {
        let report = |problem: &str| log::message(&format!("--metrics-file {}: {problem}", path.display()));
        let written = previous_text(path).and_then(|mut previous| {
            let label = format!("{{key=\"{}\"}} ", metric_label(key));
            let is_foreign = !previous.is_empty() && !previous.contains(&label);
            if is_foreign || path.is_symlink() {
                let what = if is_foreign {
                    "other content, or the metrics of another key"
                } else {
                    "a symbolic link"
                };
                let backup = path.with_added_extension("replaced");
                // An earlier backup is kept, because it is more likely to have what the user misses.
                let kept = match std::fs::hard_link(path, &backup) {
                    Ok(()) => format!(", now in {}", backup.display()),
                    Err(_) => String::new(),
                };
                report(&format!("replacing {what}{kept}; give each key its own regular file"));
            }
            if is_foreign {
                previous.clear();
            }
            replace(path, &self.text(&previous, key, exit, SystemTime::now()))
        });
        if let Err(error) = written {
            report(&error.to_string());
        }
    }

    fn text(&self, previous: &str, key: &str, exit: Exit, now: SystemTime) -> String {
        let granted = self.granted.get();
        let waited = granted.map_or(Moment::now(), |(moment, _)| moment).since(self.begun);
        let started = granted.map(|(_, time)| unix_seconds(time));
        let succeeded = (started.is_some() && exit == Exit::OK).then(|| unix_seconds(now));
        let lost = f64::from(u8::from(exit == Exit::Lost));
        let values = [
            started.or_else(|| value_in(previous, STARTED)),
            succeeded.or_else(|| value_in(previous, SUCCEEDED)),
            Some(unix_seconds(now)),
            Some(f64::from(exit.code())),
            Some(waited.as_secs_f64()),
            Some(lost),
        ];
        let key = metric_label(key);
        let mut text = String::new();
        for ((name, help), value) in METRICS.into_iter().zip(values) {
            let Some(value) = value else { continue };
            let _ = write!(
                text,
                "# HELP {name} {help}\n# TYPE {name} gauge\n{name}{{key=\"{key}\"}} {value:.3}\n"
            );
        }
        text
    }
}

/// Reads the existing file. Fails for anything that must not be replaced.
fn previous_text(path: &Path) -> io::Result<String> {
    let reject = |reason| Err(io::Error::other(reason));
    // A link such as /dev/stdout leads to a regular file if the output is redirected.
    let is_descriptor = path.read_link().is_ok_and(|target| target.starts_with("/proc"));
    match path.metadata() {
        Ok(metadata) if is_descriptor || !metadata.is_file() => return reject("it must be a regular file"),
        Ok(metadata) if metadata.len() > MAX_FILE_BYTES => {
            return reject("the existing file exceeds the limit of 1 MiB, so it was not replaced");
        }
        Ok(_) => {}
        // If the path is unusable, writing reports why.
        Err(_) => return Ok(String::new()),
    }
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).trim().to_owned())
}

/// Reads the value of a metric from the file that an earlier invocation wrote.
fn value_in(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')))?;
    line.rsplit_once("} ")?.1.parse().ok()
}

/// Replaces the file atomically, so that the collector never reads a partial file.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_added_extension(std::process::id().to_string());
    // Writing to a link that has this name would change the link's target.
    let _ = std::fs::remove_file(&new);
    let replaced =
        File::create_new(&new)?.write_all(text.as_bytes()).and_then(|()| std::fs::rename(&new, path));
    replaced.inspect_err(|_| drop(std::fs::remove_file(&new)))
}

fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_run_keeps_the_earlier_timestamps() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let ran = RunMetrics::new();
        ran.granted.set(Some((ran.begun, at(100))));
        let first = ran.text("", r#"a "b"\c"#, Exit::Status(0), at(160));
        assert!(
            first.contains("tenure_run_last_start_timestamp_seconds{key=\"a \\\"b\\\"\\\\c\"} 100.000\n"),
            "{first}"
        );
        assert_eq!(
            (value_in(&first, SUCCEEDED), value_in(&first, "tenure_run_waited_seconds")),
            (Some(160.0), Some(0.0))
        );
        let skipped = RunMetrics::new().text(&first, "k", Exit::NotAcquired, at(200));
        assert_eq!((value_in(&skipped, STARTED), value_in(&skipped, SUCCEEDED)), (Some(100.0), Some(160.0)));
        assert_eq!(value_in(&skipped, "tenure_run_exit_code"), Some(75.0));
        let failed = RunMetrics::new();
        failed.granted.set(Some((failed.begun, at(300))));
        let failed = failed.text(&skipped, "k", Exit::Lost, at(400));
        assert_eq!((value_in(&failed, STARTED), value_in(&failed, SUCCEEDED)), (Some(300.0), Some(160.0)));
        assert_eq!(value_in(&failed, "tenure_run_lost"), Some(1.0));
    }
}
