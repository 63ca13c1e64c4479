//! `tenure who --watch`: shows the held locks and each change, until it is interrupted.

use std::io::{self, IsTerminal};
use std::time::Duration;

use tenure::Tenure;
use tenure::engine::Wake;
use tokio::time;

use super::{Snapshot, Who, snapshot};
use crate::exit::{Exit, Failure};
use crate::output::{json, streams};

/// The shortest interval between two lookups.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval for one key. It catches the changes for which the engine sends no notification.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval for a listing, which costs the store more.
const LISTING_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `tenure who --watch`. A failed lookup ends it, because a frozen display would look like one where nothing
/// changes.
pub(super) async fn watch(args: &Who, tenure: &Tenure, engine: &str) -> Result<Exit, Failure> {
    let interval = if args.key.is_some() { KEY_POLL_INTERVAL } else { LISTING_POLL_INTERVAL };
    let mut last = None;
    loop {
        let mut next = snapshot(args, tenure).await?;
        show(args, engine, last, &next)?;
        time::sleep(MIN_INTERVAL).await;
        let _ = time::timeout(interval - MIN_INTERVAL, next.wake.take().unwrap_or_else(Wake::never)).await;
        last = Some(next);
    }
}

fn show(args: &Who, engine: &str, last: Option<Snapshot>, next: &Snapshot) -> Result<(), Failure> {
    if args.json {
        return print_changes(last, next);
    }
    let remark = next.remark(args, engine).map(|remark| format!("tenure: {remark}"));
    let table = next.table(args);
    let text = [Some(table).filter(|table| !table.is_empty()), remark].into_iter().flatten();
    let text = text.collect::<Vec<_>>().join("\n");
    if io::stdout().is_terminal() {
        return redraw(&text);
    }
    let is_equivalent = |last: &Snapshot| {
        last.rows.len() == next.rows.len()
            && last
                .rows
                .iter()
                .zip(&next.rows)
                .all(|(one, other)| one.0 == other.0 && one.1.is_equivalent(other.1))
    };
    match last {
        None => streams::print(&text),
        Some(last) if is_equivalent(&last) => Ok(()),
        // An empty line separates the tables.
        Some(_) => streams::print(&format!("\n{text}")),
    }
}

/// Prints a JSON line for each key that has changed.
fn print_changes(last: Option<Snapshot>, next: &Snapshot) -> Result<(), Failure> {
    let mut before = last.map(|last| last.rows).unwrap_or_default();
    for (key, row) in &next.rows {
        let is_new = before.remove(key).is_none_or(|last| !last.is_equivalent(row));
        if is_new {
            streams::print(&json::line(row))?;
        }
    }
    for row in before.into_values() {
        streams::print(&json::line(&row.free()))?;
    }
    Ok(())
}

/// Overwrites the screen line by line, so that it does not flicker.
fn redraw(text: &str) -> Result<(), Failure> {
    // Lines that do not fit are omitted, because they would scroll the screen.
    let size =
        rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 1 && size.ws_col > 0);
    let (rows, columns) = size.map_or((24, 80), |size| (usize::from(size.ws_row), usize::from(size.ws_col)));
    let truncate = |line: &str| line.chars().take(columns).collect::<String>() + "\x1b[K\r\n";
    let lines: String = text.lines().take(rows - 1).map(truncate).collect();
    streams::write(&format!("\x1b[H{lines}\x1b[J"))
}
