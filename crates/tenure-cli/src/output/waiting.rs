//! The progress messages while another client holds the lock.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::engine::Holder;
use tenure::{Key, LockSet, Tenure};
use tokio::time;

use crate::output::duration;
use crate::output::holder::{foreign_name, reason};
use crate::output::log;
use crate::output::names::{escape_controls, quoted};
use crate::output::progress::Progress;

/// On a terminal, the delay before the first message. A lock that is acquired sooner causes no message.
const FIRST_DRAW_DELAY: Duration = Duration::from_millis(250);
/// On a terminal, the interval between redraws.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Without a terminal, the delay of the first message and the interval of later ones. Some CI services kill a job that
/// prints nothing for ten minutes.
const FIRST_LOG_DELAY: Duration = Duration::from_secs(30);
const LOG_INTERVAL: Duration = Duration::from_secs(300);
/// Longer keys are truncated in the message.
const MAX_KEY_CHARS: usize = 40;

/// Awaits `acquiring`, and meanwhile reports who holds the lock. A terminal gets a status line, and a log gets
/// occasional messages. If `locks` is given, it determines the awaited key and the position in the queue.
pub(crate) async fn reporting<T>(
    tenure: &Tenure,
    key: &str,
    locks: Option<&LockSet>,
    acquiring: impl Future<Output = T>,
) -> T {
    let awaited = || match locks {
        Some(locks) => locks.waits_for().and_then(|lock| Some((lock.key().ok()?.clone(), lock.ahead()))),
        None => Some((Key::new(key).ok()?, None)),
    };
    let mut progress = Progress::new();
    let reports = async {
        let is_terminal = stderr().is_terminal();
        let mut delay = if is_terminal { FIRST_DRAW_DELAY } else { FIRST_LOG_DELAY };
        loop {
            time::sleep(delay).await;
            delay = if is_terminal { REDRAW_INTERVAL } else { LOG_INTERVAL };
            let Some((key, ahead)) = awaited() else { continue };
            let mut holders = tenure.blocking_holders(&key).await;
            // A set that has acquired this lock meanwhile may have found itself as the holder.
            if awaited().is_none_or(|(current, _)| current != key) {
                holders = Ok(Vec::new());
            }
            // A job waits for its scheduled time every day, which is no reason for a mail from cron.
            let awaits_time = locks.is_none() && holders.as_ref().is_ok_and(Vec::is_empty);
            let engine = tenure.guarantees().engine;
            let mut text = text(&key, engine, &holders.unwrap_or_default(), ahead, progress.elapsed());
            if awaits_time && !is_terminal {
                continue;
            } else if awaits_time {
                text.push_str("; its scheduled time has not come yet");
            }
            if is_terminal { progress.draw(&format!("tenure: {text}")) } else { log::message(&text) }
        }
    };
    tokio::select! {
        biased;
        acquired = acquiring => acquired,
        never = reports, if !log::is_quiet() => never,
    }
}

fn text(key: &Key, engine: &str, holders: &[Holder], ahead: Option<usize>, waited: Duration) -> String {
    let key: String = key.as_str().chars().take(MAX_KEY_CHARS).collect();
    let mut text = format!("waiting {} for {} on {engine}", duration::brief(waited), quoted(&key));
    // A narrow terminal cuts the end of the line, so the position comes first.
    match ahead {
        None => {}
        Some(0) => text.push_str("; next in the queue"),
        Some(ahead) => text.push_str(&format!("; {ahead} ahead in the queue")),
    }
    if let Some(holder) = holders.first() {
        let host = holder.host.as_deref().map(escape_controls).or_else(|| foreign_name(engine, holder));
        text.push_str(&format!("; held by {}", host.as_deref().unwrap_or("an unknown client")));
        if let Some(since) = holder.since_unix_ms {
            text.push_str(&format!(" for {}", duration::brief(elapsed_since(since))));
        }
        if let Some(reason) = reason(holder) {
            text.push_str(&format!(" with the value {reason}"));
        }
        if holders.len() > 1 {
            text.push_str(&format!(", and {} more", holders.len() - 1));
        }
    }
    text
}

/// Compares the holder's wall clock with the local one, so the result is only approximate.
fn elapsed_since(unix_ms: u64) -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .saturating_sub(Duration::from_millis(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_shows_the_holder_and_the_queue_position() {
        let key = Key::new("jobs/nightly").unwrap();
        let owner = tenure::engine::Owner::from_id(1);
        let mut holder = Holder::new(Some(owner), tenure::Mode::Exclusive, Duration::ZERO);
        holder.host = Some("7@db\u{1b}".to_owned());
        holder.since_unix_ms = Some(1_700_000_000_000);
        holder.value = b"build 7".to_vec();
        let text = text(&key, "redis", std::slice::from_ref(&holder), Some(2), Duration::from_secs(65));
        assert!(
            text.starts_with(
                "waiting 1m05s for \"jobs/nightly\" on redis; 2 ahead in the queue; held by 7@db\\u{1b} for "
            ),
            "{text}"
        );
        assert!(text.ends_with("h with the value \"build 7\""), "{text}");
        let two = super::text(&key, "redis", &[holder.clone(), holder], None, Duration::from_secs(65));
        assert!(two.ends_with("\"build 7\", and 1 more"), "{two}");
    }
}
