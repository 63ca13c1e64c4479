//! Measures when a holder could not run, which tells a busy machine from a late loss notification.

use std::convert::Infallible;
use std::io::Write as _;
use std::ops::Range;
use std::time::Duration;

use tenure::engine::Moment;

use crate::judge::{Annotation, Recorder};

const PROBE_INTERVAL: Duration = Duration::from_millis(3);
/// A timer fires up to this late even on an idle machine.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);
/// A stall leaves work behind, so it counts even if it ended this long before the validity did.
const BACKLOG_TIME: Duration = Duration::from_millis(100);

/// Reports each interval for which a timer of the calling task was overdue.
pub async fn measure(now: impl Fn() -> Moment, mut report: impl FnMut(Range<Moment>)) -> Infallible {
    let mut woken = now();
    loop {
        let due = woken + PROBE_INTERVAL;
        tokio::time::sleep(PROBE_INTERVAL).await;
        woken = now();
        if woken.since(due) > TIMER_RESOLUTION {
            report(due..woken);
        }
    }
}

/// Adds the stalls of the current runtime to a history, for the clients whose tasks run on it.
pub async fn record(recorder: Recorder, clients: Range<u32>) -> Infallible {
    let annotate = |stall: Range<Moment>| {
        for client in clients.clone() {
            recorder.annotate(Annotation::Stalled { client, from: stall.start, until: stall.end });
        }
    };
    measure(|| recorder.now(), annotate).await
}

/// Returns for how long a holder went on after its validity, less the time for which it could not run.
pub fn unexplained(valid_until: Moment, stopped: Moment, mut stalls: Vec<Range<Moment>>) -> Duration {
    stalls.sort_by_key(|stall| stall.start);
    let mut delay = stopped.since(valid_until);
    // An injected pause is also measured, and must count only once.
    let mut counted_until = valid_until - BACKLOG_TIME;
    for stall in stalls {
        let end = stall.end.min(stopped);
        delay = delay.saturating_sub(end.since(stall.start.max(counted_until)));
        counted_until = counted_until.max(end);
    }
    delay
}

/// Writes the current test's history to a new file in `TENURE_HISTORIES`, or else in the temporary folder.
///
/// # Panics
/// If the file cannot be written.
pub fn keep_history(text: &str) {
    let folder = std::env::var_os("TENURE_HISTORIES").map_or_else(std::env::temp_dir, Into::into);
    let prefix = format!("{}.", std::thread::current().name().unwrap_or_default().replace("::", "-"));
    let file = tempfile::Builder::new().prefix(&prefix).suffix(".history").tempfile_in(folder);
    let (mut file, path) = file.and_then(|file| Ok(file.keep()?)).expect("failed to create a history file");
    file.write_all(text.as_bytes()).expect("failed to write a history");
    println!("the history is in {}", path.display());
}
